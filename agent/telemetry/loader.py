"""Import and start the telemetry exporter only when it is needed.

Until then, the agent only watches the config entry `telemetry/global` and reads one FIFO for each Envoy, to which Envoy
writes its spans and access logs. The FIFOs are opened at startup because their paths are part of Envoy's listener
configuration. Otherwise a restarted agent would first send listeners without those paths, and that change would make
Envoy drain its existing listeners.
"""

import asyncio
import importlib
import time
from contextlib import AsyncExitStack

from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.context import Agent
from rostra.agent.proxies.flows.pipes import Pipes
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.mesh.kinds.telemetry import OF_ALL
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as _log
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.wire.transport.scheduler import get_scheduler


class Telemetry:
    """The telemetry task of an agent. The constructor starts it; create it before the Envoys start."""

    def __init__(self, agent: Agent, link: ServerLink) -> None:
        self._agent = agent
        self._link = link
        self._since_ns = time.time_ns()
        self._tasks = Tasks("agent.telemetry")
        self._pipes = Pipes(agent.telemetry.hear)
        self._limited = _log.RateLimited(_log.get("agent.telemetry"), 60.0)
        agent.envoys.on_change.append(self._follow_envoys)
        self._tasks.supervise("telemetry", self._run)

    async def stop(self) -> None:
        await self._tasks.stop()
        self._pipes.follow(set())

    def _follow_envoys(self) -> None:
        envoys = self._agent.envoys
        try:
            if not self._tasks.stopped:
                self._pipes.follow({envoys.directory / f"{name}.records" for name in envoys.names})
                envoys.recorded = envoys.names
        except OSError as error:
            self._limited.warn("the spans and access logs of Envoy cannot be read", error=str(error))

    async def _run(self) -> None:
        inbox = self._agent.telemetry
        async with AsyncExitStack() as ends:
            live = self._agent.results.live(ConfigEntries(*OF_ALL))
            version = -1
            ends.callback(live.on_change(inbox.has_news.set))
            while not (live.rows or inbox.waiting):
                await inbox.news()
            loaded = await asyncio.to_thread(importlib.import_module, "rostra.agent.telemetry.proxies")
            exporter = loaded.Exporter(self._agent, self._link, self._since_ns)
            proxies = loaded.Proxies(self._agent, exporter)
            ends.push_async_callback(exporter.stop)
            ends.push_async_callback(proxies.lines.flush)
            self._agent.flows.on_connections.append(proxies.take_connections)
            ends.callback(self._agent.flows.on_connections.remove, proxies.take_connections)
            (await ends.enter_async_context(Tasks("agent.telemetry"))).supervise("write access logs", proxies.lines.run)
            while True:
                if live.version != version:
                    version = live.version
                    await exporter.follow(entries_in(live.rows).get(OF_ALL, {}))
                elif inbox.waiting:
                    await get_scheduler().wait_turn()
                    self._lose(inbox.give_some(proxies.take))
                else:
                    await inbox.news()

    def _lose(self, records: int) -> None:
        self._agent.metrics.count("telemetry.dropped", records, {"signal": "records"})
        if records:
            self._limited.warn("spans or access logs of proxies are lost", hint="if it lasts, lower their Sampling")
