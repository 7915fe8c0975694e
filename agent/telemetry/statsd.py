"""Push the metrics of the agent and its server process to statsd, statsite and DogStatsD, under Consul's names.

Nothing is sent while a request is handled: a worker thread sends the accumulated changes every ten seconds. Individual
timings are no longer known by then, so a timer is sent as one value per histogram bucket, with a sample rate of 1/n for
a bucket of n timings. Failed sends are counted, and their lines are dropped.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Iterable, Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from rostra.agent.context import Agent
from rostra.agent.settings.table import Config
from rostra.agent.telemetry.gauges import seen_now
from rostra.runtime import log as _log
from rostra.runtime.metrics import Labels, Metrics, Series

EVERY_S, SEND_S, TELL_S = 10.0, 2.0, 60.0
#: Small enough for one Ethernet frame.
PACKET_BYTES_MAX = 1400
#: Characters to replace, so that a check's name cannot inject lines or tags.
_ODD = re.compile(r"[^A-Za-z0-9_./-]")

log = _log.get("agent.statsd")


class Change(NamedTuple):
    """One statsd sample."""

    name: str
    labels: Labels
    value: str  # with its type: `3|c`


class Changes:
    """Converts cumulative metrics to the deltas that statsd expects.

    If a total has decreased, the server process has restarted, and the whole new total is used as the delta.
    """

    def __init__(self) -> None:
        self._before: dict[Series, list[float]] = {}

    def of(self, seen: Metrics) -> Iterator[Change]:
        for series, value in seen.gauges():
            yield Change(*series, f"{value:.15g}|g")
        now: dict[Series, list[float]] = {}
        for series, total in seen.counters():
            now[series] = [total]
            yield from (Change(*series, f"{n:.15g}|c") for n in self._since(series, [total]) if n)
        for series, timer in seen.histograms():
            now[series] = [*timer.buckets]
            ends = (0.0, *timer.bounds, timer.high)
            for low, high, n in zip(ends, ends[1:], self._since(series, now[series])):
                if n:
                    yield Change(*series, f"{(low + high) / 2 * timer.unit_ms:g}|ms" + f"|@{1 / n:.12f}" * (n > 1))
        # Remember unlabeled series: a server process that misses one response has not restarted.
        self._before = {series: was for series, was in self._before.items() if not series[1]} | now

    def _since(self, series: Series, now: list[float]) -> list[float]:
        more = [n - was for n, was in zip(now, self._before.get(series, ()))]
        return more if more and min(more) >= 0 else now


async def push_to_statsd(agent: Agent, every_s: float = EVERY_S) -> None:
    """Push the metrics to every configured statsd, statsite or DogStatsD address every `every_s`, until cancelled."""
    config, changes, limited = agent.config, Changes(), _log.RateLimited(log, TELL_S)
    sinks = {"statsd": config.statsd_address, "statsite": config.statsite_address, "dogstatsd": config.dogstatsd_addr}
    sinks = {sink: address for sink, address in sinks.items() if address}
    if not sinks:
        await asyncio.Event().wait()
    for sink in sinks:
        agent.metrics.count("telemetry.failures", 0, {"sink": sink})
    while True:
        news = await asyncio.to_thread(tuple, changes.of(await seen_now(agent)))
        for sink, address in sinks.items():
            lines = _tagged(news, config) if sink == "dogstatsd" else _flat(news, config)
            try:
                await asyncio.to_thread(_send, address, sink == "statsite", lines)
            except (OSError, ValueError) as error:
                agent.metrics.count("telemetry.failures", 1, {"sink": sink})
                limited.warn("metrics cannot be sent", key=sink, to=address, error=str(error), change="telemetry")
        await asyncio.sleep(every_s)


def _flat(changes: Iterable[Change], config: Config) -> Iterator[str]:
    prefix = f"{config.metrics_prefix}." if config.metrics_prefix else ""
    host = "" if config.metrics_without_host else f"{socket.gethostname()}."
    for name, labels, value in changes:
        name = prefix + host * value.endswith("|g") + name.removeprefix(prefix)
        key = _ODD.sub("_", ".".join([name, *(text for _, text in labels if text)]))
        yield f"{key}:0|g\n" * value.startswith("-") + f"{key}:{value}\n"  # statsd reads a sign as a delta


def _tagged(changes: Iterable[Change], config: Config) -> Iterator[str]:
    for name, labels, value in changes:
        tags = [*config.dogstatsd_tags, *(f"{label}:{_ODD.sub('_', text)}" for label, text in labels if text)]
        yield f"{_ODD.sub('_', name)}:{value}{'|#' * bool(tags)}{','.join(tags)}\n"


def _send(address: str, is_stream: bool, lines: Iterable[str]) -> None:
    with _connected(address, socket.SOCK_STREAM if is_stream else socket.SOCK_DGRAM) as sink:
        packet = b""
        for line in map(str.encode, lines):
            if packet and len(packet) + len(line) > PACKET_BYTES_MAX:
                sink.sendall(packet)
                packet = b""
            packet += line
        sink.sendall(packet)


def _connected(address: str, kind: int) -> socket.socket:
    if address.startswith("unix://"):
        return _dialled(socket.socket(socket.AF_UNIX, kind), address.removeprefix("unix://"))
    url = urlsplit(f"//{address}")
    # Prefer IPv4: UDP cannot try both families, and most statsd servers listen only on IPv4.
    family, _, _, _, at = min(socket.getaddrinfo(url.hostname, url.port, type=kind), key=lambda found: found[0])
    return _dialled(socket.socket(family, kind), at)


def _dialled(sink: socket.socket, at: str | tuple[object, ...]) -> socket.socket:
    try:
        sink.settimeout(SEND_S)
        sink.connect(at)
    except OSError:
        sink.close()
        raise
    return sink
