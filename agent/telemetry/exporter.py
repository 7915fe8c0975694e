"""Send spans, logs and metrics to the collector that the config entry `telemetry/global` names.

This module has one queue for each of the three, and feeds the agent's own spans, metrics and process log into them.
Queued items are kept when the config entry changes, unless its `Backend` changes.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import islice
from urllib.parse import urlsplit

from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.context import Agent
from rostra.agent.telemetry import formats
from rostra.agent.telemetry.control_spans import ControlPlane
from rostra.agent.telemetry.formats import ROSTRA, TRACES, Batch, Dialect, Span
from rostra.agent.telemetry.gauges import as_prometheus
from rostra.agent.telemetry.outbox import USER_AGENT_PREFIX, Collector, Outbox, PartialSuccess, Refused
from rostra.mesh.fields import Json
from rostra.mesh.kinds.telemetry import tracing_of
from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.log_lines import follow_log
from rostra.wire.methods.status import SERVER_TELEMETRY
from rostra.wire.values.durations import SECOND

#: How long a stopping agent tries to flush the queues.
LAST_S = 0.5
#: Log lines per iteration of the event loop.
_LINES_MAX = 16
#: Metric series per call of the worker thread.
_SERIES_MAX = 200
_LOOPBACK = "127.0.0.1"


class Exporter:
    """The exporter of spans, logs and metrics. `since_ns` is the start time of the agent's cumulative metrics."""

    def __init__(self, agent: Agent, link: ServerLink, since_ns: int) -> None:
        self._agent = agent
        self._link = link
        self._since_ns = since_ns
        node = agent.node_name
        self._host = {"host.name": node, "service.instance.id": node, "rostra.datacenter": agent.datacenter}
        self._backend: Json = {}
        self._collector: Collector | None = None
        #: The services in the mesh that exports go to, as of the last export.
        self.collector_services = frozenset[str]()
        self._tracer = ""  # a key of formats.TRACES
        self._control: ControlPlane | None = None
        self._backend_tasks = Tasks("agent.telemetry")
        self._entry_tasks = Tasks("agent.telemetry")
        self._running: object = None  # the settings that `_entry_tasks` was started with
        limited = _log.RateLimited(_log.get("agent.telemetry"), 60.0)
        self._boxes = {
            signal: Outbox(signal, partial(self._deliver, dialect), agent.metrics, limited)
            for signal, dialect in (("traces", None), ("logs", formats.LOGS), ("metrics", formats.METRICS))
        }

    async def follow(self, entry: Json) -> None:
        if entry.get("Backend", {}) != self._backend:
            await self._change_backend(entry.get("Backend", {}))
        tracing = tracing_of(entry, {})
        metrics = entry.get("Metrics", {})
        logs = entry.get("Logs", {})
        control = self._control = ControlPlane(tracing, self.span) if tracing else None
        self._link.trace_write = control.write if control else None
        self._agent.envoys.trace_push = control.pushed if control else None
        level = logs.get("Level", "info") if "Enabled" in logs else ""
        if (wanted := (bool(tracing), metrics, level)) == self._running:
            return
        await self._entry_tasks.stop()
        self._running = wanted
        self._entry_tasks = Tasks("agent.telemetry")
        if "Enabled" in metrics:
            self._entry_tasks.supervise(
                "push metrics", partial(self._push, metrics.get("Interval", 30 * SECOND) / SECOND)
            )
        if level:
            self._entry_tasks.supervise("send the log", partial(self._send_log, level))
        if self._agent.server_process is not None and (level or tracing):
            self._entry_tasks.supervise("telemetry of the server process", partial(self._follow_server_process, level))

    async def stop(self) -> None:
        await wait_at_most(LAST_S, asyncio.gather(*(box.flush() for box in self._boxes.values())))
        await self.follow({})

    def span(self, span: Span) -> None:
        if self._tracer:
            self._boxes["traces"].add(span.service, fast_json.dumps(formats.TRACES[self._tracer][1](span, self._host)))

    def line(self, service: str, record: Json) -> None:
        if "OTLP" in self._backend:
            self._boxes["logs"].add(service, fast_json.dumps(record))

    async def _change_backend(self, backend: Json) -> None:
        await self._backend_tasks.stop()
        if self._collector is not None:
            await self._collector.close()
        self._backend = backend
        self._find_collector_services()
        self._backend_tasks = Tasks("agent.telemetry")
        self._tracer = next((name for name in formats.TRACES if name in backend), "")
        self._collector = Collector(lambda: self._agent.local.targets, backend.get("CACert", "")) if backend else None
        for signal, box in self._boxes.items():
            box.reset()
            if backend:
                self._backend_tasks.supervise(f"send {signal}", box.run)

    def _find_collector_services(self) -> None:
        proxies = (one.row.proxy for one in self._agent.local.services.values() if one.row.proxy)
        self.collector_services = collector_services(self._backend, proxies)

    async def _deliver(self, dialect: Dialect | None, batch: Batch) -> PartialSuccess | None:
        url = self._backend.get("OTLP" if dialect else self._tracer)
        if not url or self._collector is None:
            raise Refused("telemetry/global names no collector for it")
        self._find_collector_services()
        path, body = dialect or formats.TRACES[self._tracer][0]
        return await self._collector.post(url.rstrip("/").removesuffix(path) + path, body(batch, self._host))

    async def _push(self, every_s: float) -> None:
        """Push all metrics every `every_s` seconds.

        They are sent in batches, because together they can exceed the queue's size limit. Failed batches are dropped:
        the metrics are cumulative, so the next push replaces them.
        """
        box = self._boxes["metrics"]
        while True:
            series = formats.otlp_metrics(await as_prometheus(self._agent), self._since_ns, time.time_ns())
            while some := await asyncio.to_thread(lambda: [*map(fast_json.dumps, islice(series, _SERIES_MAX))]):  # noqa: B023
                for item in some:
                    box.add(ROSTRA, item)
                if not await box.flush():
                    box.clear()
                    break
            await asyncio.sleep(every_s)

    async def _send_log(self, level: str) -> None:
        with follow_log(level, as_json=True) as lines:
            while True:
                await _each(await lines.take(), partial(self._heard, "agent"))

    async def _follow_server_process(self, level: str) -> None:
        begun = b""
        async for data in self._link.download(SERVER_TELEMETRY, {"level": level}):
            whole, _, begun = (begun + data).rpartition(b"\n")
            await _each(whole, partial(self._heard, "server"))

    def _heard(self, process: str, line: bytes) -> None:
        told = fast_json.loads(line)
        if isinstance(told, dict):
            at_ns = round(datetime.fromisoformat(told.pop("@timestamp")).timestamp() * 1000) * 10**6
            about = {"rostra.process": process, "rostra.module": told.pop("@module")}
            self.line(ROSTRA, formats.otlp_line(at_ns, told.pop("@level"), told.pop("@message"), told | about))
        elif self._control is not None:
            self._control.applied(*told)


async def _each(lines: bytes, take: Callable[[bytes], None]) -> None:
    for i, line in enumerate(lines.splitlines()):
        if not i % _LINES_MAX:
            await next_slice()
        with suppress(fast_json.JSONDecodeError):  # NaN, or a truncated character
            take(line)


def collector_services(backend: Json, proxies: Iterable[Json]) -> frozenset[str]:
    """Return the destinations of those upstreams of `proxies` that listen at a URL of `backend`."""
    addresses = set()
    for name in TRACES.keys() & backend.keys():
        with suppress(ValueError):  # delivery reports an invalid URL
            url = urlsplit(backend[name])
            addresses.add((_normalized_host(url.hostname), url.port))
    return frozenset(
        upstream.get("destination_name", "").lower()
        for proxy in proxies
        for upstream in proxy.get("upstreams", ())
        if (_normalized_host(upstream.get("local_bind_address")), upstream.get("local_bind_port", 0)) in addresses
    )


def is_export(record: Json, collectors: frozenset[str]) -> bool:
    """Return whether an agent has called a collector. A TCP connection has no headers, so each one counts as such.

    If the collector is in the mesh, each export passes through proxies. Exporting their records would never end.
    """
    if (record["destination"] or "").lower() not in collectors:
        return False
    return not record.get("protocol") or (record["user_agent"] or "").startswith(USER_AGENT_PREFIX)


def _normalized_host(host: str | None) -> str:
    return _LOOPBACK if not host or host in ("localhost", "0.0.0.0") else host
