"""Starts and stops all parts of an agent. They start in this order:

    join port  →  connection to a server  →  local state  →  HTTP  →  anti-entropy, DNS  →  sidecars

Once the HTTP writes under way have ended, parts stop in reverse order, within two seconds. On a server, `agent/run.py`
spawns the server process before it imports this module, because that process takes longer to start.
"""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rostra import __version__
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.connection.server_process import ServerProcess
from rostra.agent.cluster.membership.discovery import Discovery
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.cluster.sites.wan_join import ConfiguredLinks
from rostra.agent.config import Config
from rostra.agent.config.reconnect import SHORT_TIMEOUT_REMEDY, short_timeout
from rostra.agent.config.tls import HTTPS
from rostra.agent.context import Agent
from rostra.agent.process.job_process import Handlers
from rostra.agent.process.own_address import AddressWatch
from rostra.agent.process.reload import Reload
from rostra.agent.proxies.envoy.ads_ports import AdsPorts
from rostra.agent.proxies.supervision.maintenance import enforce_maintenance
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.usage_report import UsageReport
from rostra.agent.telemetry.gauges import log_metrics_at_each
from rostra.agent.telemetry.statsd import push_to_statsd
from rostra.agent.wiring.connection import Connection
from rostra.agent.wiring.departure import Departure
from rostra.agent.wiring.dns import serve_dns
from rostra.agent.wiring.join_port import open_join_port
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.listening import build_http, serve_http, tls_context
from rostra.agent.wiring.mesh import listen_ads, serve_mesh
from rostra.agent.wiring.migration_loader import FrontLoader
from rostra.agent.wiring.offline import start_offline_state
from rostra.agent.wiring.own_node import OwnNode
from rostra.agent.wiring.parts import build_agent
from rostra.agent.wiring.reloading import apply_config, use_check_tls
from rostra.agent.wiring.server_search import ServerSearch
from rostra.dns.serve import DnsServer
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.observability.loop_lag import LoopSteps
from rostra.runtime.observability.metrics import Metrics
from rostra.runtime.process import build, systemd, tuning

log = logging.get("agent")


class RunningAgent:
    """All parts of one agent. `start` raises RostraError for problems that an operator must fix."""

    def __init__(
        self,
        config: Config,
        server_process: ServerProcess | None,
        request_stop: Callable[[], None],
        *,
        read: Callable[[Config], Config],
        hang_up: asyncio.Event,
        given_tokens: dict[str, str] | None = None,
    ) -> None:
        """Prepare the agent without starting it.

        Calling `request_stop` makes the agent exit. The event `hang_up` is set on SIGHUP. The agent then calls `read`
        to reload its configuration. `given_tokens` were set over HTTP before a restart in place.
        """
        self._read = read
        self._hang_up = hang_up
        self.metrics_requested = asyncio.Event()
        self._given_tokens = given_tokens
        self.lifetime = Lifetime(request_stop)
        self.node = OwnNode(config, server_process, self.lifetime)
        self.search = ServerSearch(self.node, self.lifetime)
        self.departure = Departure(self.node, self.lifetime)
        self._tasks = self.lifetime.tasks

    async def start(self) -> None:
        node = self.node
        lifetime = self.lifetime
        config = node.config
        known = self.search.known
        metrics = Metrics()
        LoopSteps(metrics.histogram("loop.step")).start()
        node_id = await node.open()
        if config.start_join:
            await self.search.join_now()
        connection = Connection(node, lifetime, self.search, node_id)
        link = self._link = self.departure.link = connection.link
        if data_dir(config):
            await node.load_identity()
        agent, reload = self._build(node_id, metrics)
        if data_dir(config):
            await agent.proxies.host_denies.load(Path(config.data_dir))
        self.departure.offline = agent.offline
        await start_offline_state(lifetime, link, agent, known)
        reload.parts.append(partial(apply_config, node, lifetime, link, agent))
        http = build_http(lifetime, agent, reload)
        self.departure.holders_may_wait_s = http.lock_clients.holders_may_wait_s
        if not config.dev:
            await open_join_port(node, lifetime, link, known)
        connection.start(agent.tokens)
        self._tasks.start("learn the start index", agent.start_index.learn(link))
        await self._start_local_state(agent.local, reload)
        http_url, own_url = await serve_http(node, http, reload)  # waiting requests must find the local services
        await self._start_sync(agent)
        dns = await serve_dns(node, lifetime, agent, reload, known)
        dns_port = config.dns_port if dns is None else dns.port
        ads_ports = await serve_mesh(node, lifetime, link, agent, reload, own_url)
        await serve_front(node, lifetime, agent, reload, dns, ads_ports)
        self._start_handlers(agent, reload, config, http_url or own_url)
        self._start_tasks(agent, reload)
        tuning.freeze_startup_objects()
        log.info("agent is running", node=config.node_name, http=http_url, dns=dns_port, server=node.is_server)

    async def stop(self) -> None:
        await self.lifetime.stop()

    def watch_address(self, watch: AddressWatch) -> None:
        """Stop the agent when its host has a new address, and fail the node while it has none."""
        self._tasks.supervise(
            "watch this host's address", partial(watch.run, self.lifetime.request_stop, self._link.suspend)
        )

    def _build(self, node_id: str, metrics: Metrics) -> tuple[Agent, Reload]:
        self.parts, reload = build_agent(
            self.node,
            self.lifetime,
            self._link,
            self.search,
            self.departure,
            node_id=node_id,
            metrics=metrics,
            read=self._read,
            given_tokens=self._given_tokens,
        )
        add_gauges(self.node, self._link, self.parts)
        return self.parts, reload

    async def _start_local_state(self, local: LocalAgent, reload: Reload) -> None:
        use_check_tls(self.node.config)
        await local.start()
        self.lifetime.stop_steps.append(("local state", local.stop))
        await reload.begin()
        await local.forget_orphans()

    async def _start_sync(self, agent: Agent) -> None:
        link = self._link
        sync = agent.sync
        assert sync is not None
        await sync.start()
        self.departure.sync = sync
        self.lifetime.stop_steps.append(("sync", sync.stop))
        self._report_usage(agent)
        self._tasks.supervise("report refused registrations", partial(sync.refusal_report.keep_sending, sync.servers))
        self._tasks.supervise("report host denies", partial(agent.proxies.host_denies.report.keep_sending, link))
        self._tasks.supervise("maintenance without servers", partial(enforce_maintenance, agent.proxies, sync))
        self._tasks.supervise("report held check changes", partial(sync.local.held_changes.report, sync.servers))
        if agent.offline is not None:
            self._tasks.supervise("offline state", agent.offline.run)

    def _report_usage(self, agent: Agent) -> None:
        config = self.node.config
        if problem := short_timeout(config.server, config.reconnect_timeout_s, config.advertise_reconnect_timeout_s):
            conditions.record("reconnect timeout", problem, SHORT_TIMEOUT_REMEDY)
        usage = UsageReport(
            self._link, agent.local, agent.tokens, lambda: agent.config, agent.creating_token, agent.contact
        )
        self._link.on_connected.append(usage.repeat)
        self._tasks.supervise("report tokens in use", usage.keep)

    def _start_handlers(self, agent: Agent, reload: Reload, config: Config, url: str) -> None:
        handlers = Handlers(url, agent.tokens)
        agent.tokens.on_change.append(lambda: handlers.follow(agent.config))
        handlers.follow(config)
        self.lifetime.stop_steps.append(("handlers", handlers.stop))
        reload.parts.append(handlers.follow)

    def _start_tasks(self, agent: Agent, reload: Reload) -> None:
        link = self._link
        if self.node.is_server and not self.node.config.dev:
            self._tasks.supervise(
                "tell the server process where to join", partial(self.search.feed_server_process, link)
            )
        if self.node.is_server:
            discovery = Discovery(self._tasks, self.node.config.retry_interval_wan_s)
            links = ConfiguredLinks(link, agent.results, agent.tokens, lambda: self.node.config, discovery)
            self._tasks.supervise("link with other datacenters", links.run)
        if self.node.auto_encrypt is not None:
            self._tasks.supervise("auto_encrypt", partial(self.node.auto_encrypt.keep, link, agent.results))
        if agent.offline is not None:
            self.lifetime.stop_steps.append(("last write of the offline state", agent.offline.stop))
        self._tasks.supervise("reload at SIGHUP", partial(reload.at_each, self._hang_up))
        self._tasks.supervise("log metrics at SIGUSR1", partial(log_metrics_at_each, agent, self.metrics_requested))
        self._tasks.supervise("reload when files change", reload.when_files_change)
        self._tasks.supervise("push to statsd", partial(push_to_statsd, agent))
        self._tasks.supervise("tell systemd", systemd.run_watchdog)
        self._tasks.supervise("garbage collection", tuning.collect_periodically)
        self._tasks.supervise("leak collection", partial(tuning.collect_leaks, agent.results.size_in_rows))


# Applies a reloaded configuration to the parts that do not follow it themselves.


async def serve_front(
    node: OwnNode, lifetime: Lifetime, agent: Agent, reload: Reload, dns: DnsServer | None, ads: AdsPorts
) -> None:
    """Continue this host's part in a live migration from Consul, if it has one."""
    front = FrontLoader(agent, dns, partial(tls_context, node, reload, HTTPS), partial(listen_ads, node, ads, reload))
    await front.start()
    agent.front.step = lambda name, given: lifetime.shielded("migration step", front.step(name, given))
    reload.parts.append(front.follow)
    lifetime.stop_steps.append(("front", front.stop))
    lifetime.finish_steps.append(("front", front.finish_writes))


def add_gauges(node: OwnNode, link: ServerLink, agent: Agent) -> None:
    """Register the gauges of an agent's process and of its main parts."""
    metrics = agent.metrics
    assert agent.sync is not None
    for part in (link, agent.results, agent.sync, agent.leaves, agent.envoys):
        part.measure(metrics)
    if (server_process := node.server_process) is not None:
        metrics.gauge("core.up", lambda: int(server_process.is_running))
    for name in ("runtime.rss_bytes", "runtime.alloc_bytes", "runtime.sys_bytes"):  # the last two are Consul's
        metrics.gauge(name, tuning.resident_bytes)
    metrics.gauge("runtime.heap_objects", sys.getallocatedblocks)
    metrics.gauge("runtime.tasks", lambda: len(asyncio.all_tasks()))
    metrics.gauge("agent.tls.cert.expiry", node.certificate_expires_in_s)
    metrics.gauge("version", 1, {"version": __version__} | ({"build": build.BUILD} if build.BUILD else {}))
