"""Poll the stats of this host's Envoys, report the limits that they reach, and apply `connection_shares.py`."""

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import TYPE_CHECKING
from urllib.parse import unquote

from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.connection_shares import free_connections, limit_changes, listener_limits
from rostra.agent.proxies.envoy.reached_limits import REMEMBERED_S
from rostra.agent.proxies.xds import defaults
from rostra.agent.proxies.xds.shapes import CLUSTERS, LISTENERS, Compiled
from rostra.mesh import proxy_limits
from rostra.mesh.fields import Json
from rostra.mesh.proxy_limits import Limit
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.wire.errors import Timeout
from rostra.wire.values.address import host_port

if TYPE_CHECKING:
    from rostra.agent.proxies.envoy.stream import Feed

POLL_S = 2.0
#: The listeners in one request, whose URL is limited to 60 KiB.
_BATCH = 64
_MEMORY_PERCENT = "overload.envoy.resource_monitors.fixed_heap.pressure"
_HAS_OVERRIDES = "runtime.admin_overrides_active"
_LIMITED = "limited_connections"
_INBOUND = f"connection_limit.inbound_connection_limit.{_LIMITED}"
_UPSTREAM = re.compile(r"upstream\.(.+)\.default\.default\.")
_OPEN = "downstream_cx_active"
_RESETS = "http2.rx_reset"
_PREMATURE_RESETS = "downstream_rq_too_many_premature_resets"
_PROTOCOL_ERRORS = "downstream_cx_protocol_error"
#: nghttp2 lets a client reset this many streams, and that many more per second.
_RESET_BURST = 1000
_RESET_RATE = 33
_STATS = (
    rf"(_overflow|_overload_reject|{_PREMATURE_RESETS}|{_PROTOCOL_ERRORS}|{_LIMITED})$|^listener\..*{_OPEN}$"
    rf"|^({_MEMORY_PERCENT}|{_HAS_OVERRIDES}|{_RESETS})$"
)
_OF_LISTENER = {
    "downstream_cx_overflow": proxy_limits.SHARE,
    "downstream_global_cx_overflow": proxy_limits.FILES,
    "downstream_cx_overload_reject": proxy_limits.MEMORY,
}
#: These limits delay calls or their retries, which a flow cannot tell from a slow or failing service.
_OF_CLUSTER = {"upstream_cx_overflow": proxy_limits.CONNECTIONS, "upstream_rq_retry_overflow": proxy_limits.RETRIES}


async def watch_limits(envoys: Envoys) -> None:
    """Poll each Envoy that the agent runs, until cancelled."""
    await envoys.is_in_use.wait()
    watches: dict[str, _Watch] = {}
    while True:
        await asyncio.sleep(POLL_S)
        newest = {feed.name: feed for feed in envoys.feeds if feed.name}
        watches = {name: watches.get(name) or _Watch(envoys) for name in newest}
        await asyncio.gather(*(watches[name].poll(feed) for name, feed in newest.items()))


@dataclass
class _Watch:
    envoys: Envoys
    stats: Counter[str] | None = None
    sent: dict[str, int] = field(default_factory=dict)
    previous_resets: int = 0  # the rise of `_RESETS` at the previous poll

    async def poll(self, feed: Feed) -> None:
        with suppress(Timeout):
            page = await ask_admin(self.envoys.directory / feed.name, "stats", usedonly="", filter=_STATS)
            lines = re.findall(r"^(.+): ([1-9]\d*)$", page.decode(errors="replace"), re.MULTILINE)
            stats = Counter({name: int(value) for name, value in lines})
            if self.stats is None:  # the counts of an Envoy that has outlived its agent may be old
                is_new = asyncio.get_running_loop().time() < feed.started_s + REMEMBERED_S
                self.stats = Counter() if is_new else stats
            risen = stats - self.stats
            self.stats = stats
            recent_resets = risen[_RESETS] + self.previous_resets
            self.previous_resets = risen[_RESETS]
            has_many_resets = stats[_RESETS] > _RESET_BURST and recent_resets > _RESET_RATE * POLL_S
            sidecars = []
            async for compiled in each_in_slices([fed.compiled for fed in feed.all_proxies.values() if fed.compiled]):
                for limit, upstream in _reached(compiled, risen, stats) if risen else ():
                    self.envoys.reached_limits.add(compiled.own.service, limit, upstream)
                if risen and _has_limited_cancellations(compiled, risen, has_many_resets):
                    self.envoys.reached_limits.add(compiled.own.service, proxy_limits.CANCELLATIONS)
                sidecars.append({body["name"]: stats[f"{prefix}.{_OPEN}"] for prefix, body in _listeners(compiled)})
            if feed.is_shared and feed.connections_max:
                await self._share(feed, sidecars, stats)

    async def _share(self, feed: Feed, sidecars: list[dict[str, int]], stats: Counter[str]) -> None:
        open_count = sum(sum(listeners.values()) for listeners in sidecars)
        memory_used = stats[_MEMORY_PERCENT] / 100
        free = free_connections(open_count, feed.connections_max, memory_used, feed.memory_bytes)
        wanted = listener_limits(sidecars, free if len(sidecars) > 1 else defaults.UNLIMITED)
        if not stats[_HAS_OVERRIDES]:  # a new process has taken over
            self.sent = {}
        changes = list(limit_changes(self.sent, wanted).items())
        for batch in map(dict, batched(changes, _BATCH, strict=False)):
            values = {
                f"envoy.resource_limits.listener.{name}.connection_limit": "" if limit is None else str(limit)
                for name, limit in batch.items()
            }
            await ask_admin(self.envoys.directory / feed.name, "runtime_modify", "POST", **values)
            self.sent = {name: limit for name, limit in (self.sent | batch).items() if limit is not None}


def _listeners(compiled: Compiled) -> Iterator[tuple[str, Json]]:
    """Yield the stat prefix and the body of each listener that carries mesh traffic or an exposed path."""
    for (kind, name), body in compiled.resources.items():
        if kind == LISTENERS and body.get("enable_reuse_port") is False and ":" in name:
            if at := body["address"].get("socket_address"):
                address = host_port(at["address"], at["port_value"])
            else:
                address = body["address"]["pipe"]["path"]
            yield f"listener.{address.replace(':', '_')}", body


def _reached(compiled: Compiled, risen: Counter[str], stats: Counter[str]) -> Iterator[tuple[Limit, str]]:
    """Yield each limit of one proxy whose counter has risen, with its upstream or ""."""
    for prefix, body in _listeners(compiled):
        yield from ((limit, "") for counter, limit in _OF_LISTENER.items() if risen[f"{prefix}.{counter}"])
        # All sidecars of an Envoy share this counter.
        if risen[_INBOUND] and any(2 * stats[f"{prefix}.{_OPEN}"] >= most for most in _inbound_limits(body)):
            yield proxy_limits.INBOUND, ""
        for name in (one["stat_prefix"] for one in _filter_configs(body) if "max_connections" in one):
            if (upstream := _UPSTREAM.match(name)) and risen[f"connection_limit.{name}.{_LIMITED}"]:
                yield proxy_limits.CONNECTIONS, upstream[1]
    for (kind, _), body in compiled.resources.items():
        if kind == CLUSTERS and "alt_stat_name" in body:
            for counter, limit in _OF_CLUSTER.items():
                if risen[f"cluster.{body['alt_stat_name']}.{counter}"]:
                    target = body.get("metadata", {}).get("filter_metadata", {}).get("rostra", {}).get("target", "")
                    yield limit, unquote(target.partition("/")[0])


def _has_limited_cancellations(compiled: Compiled, risen: Counter[str], has_many_resets: bool) -> bool:
    """Return whether one of Envoy's two defences against Rapid Reset has closed a connection of this proxy.

    nghttp2's defence has no counter of its own. It shows as a protocol error while clients reset many streams.
    """
    for config in (one for _, body in _listeners(compiled) for one in _filter_configs(body)):
        if http2 := config.get("http2_protocol_options"):
            prefix = f"http.{config.get('stat_prefix')}"
            is_rate_exceeded = has_many_resets and "stream_reset_rate" not in http2
            if risen[f"{prefix}.{_PREMATURE_RESETS}"] or (is_rate_exceeded and risen[f"{prefix}.{_PROTOCOL_ERRORS}"]):
                return True
    return False


def _inbound_limits(listener: Json) -> list[int]:
    is_inbound = listener.get("traffic_direction") == "INBOUND"
    return [one["max_connections"] for one in _filter_configs(listener) if is_inbound and "max_connections" in one]


def _filter_configs(listener: Json) -> Iterator[Json]:
    chains = listener.get("filter_chains", ())
    return (one.get("typed_config", {}) for chain in chains for one in chain.get("filters", ()))
