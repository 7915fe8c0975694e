"""Push the metrics of the agent and its server process to statsd, statsite and DogStatsD, under Consul's names.

Nothing is sent while a request is handled: a worker thread sends the accumulated changes every ten seconds. Individual
timings are no longer known by then, so each is estimated from its histogram bucket. Each gets a line of its own,
because daemons disagree about sample rates: Etsy's statsd scales only the count, and collectd scales the value. Failed
sends are counted, and their lines are dropped.
"""

import asyncio
import re
import socket
import time
from collections.abc import Iterable, Iterator
from itertools import accumulate, repeat
from typing import NamedTuple
from urllib.parse import urlsplit

from rostra.agent.context import Agent
from rostra.agent.settings.table import Config
from rostra.agent.telemetry.gauges import seen_now
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.network import names
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.metrics import Histogram, Labels, Metrics, Series

EVERY_S = 10.0
SEND_S = 2.0
TELL_S = 60.0
#: Small enough for one Ethernet frame.
PACKET_BYTES_MAX = 1400
#: The pause after each packet. A burst would overflow the receive buffer of a daemon, which holds about 90 packets.
PACKET_PAUSE_S = 0.002
#: Limit of lines for all timers in one push. Above it, the busiest timers are sampled.
TIMER_LINES_MAX = 10_000
#: Characters to replace, so that a check's name cannot inject lines or tags.
_ODD = re.compile(r"[^A-Za-z0-9_./-]")

log = _log.get("agent.statsd")


class Change(NamedTuple):
    """One statsd sample."""

    name: str
    labels: Labels
    value: str  # with its type: `3|c`
    lines: int = 1  # how often it is sent


class _Timings(NamedTuple):
    """A timer's new timings: for each histogram bucket, their number and their estimated value."""

    series: Series
    counts: list[float]
    values_ms: list[float]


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
        timers = []
        for series, timer in seen.histograms():
            now[series] = [*timer.buckets, timer.total]
            *counts, total = self._since(series, now[series])
            if any(counts):
                timers.append(_Timings(series, counts, _estimate_ms(timer, counts, total)))
        yield from _timer_samples(timers)
        # Remember unlabeled series: a server process that misses one response has not restarted.
        self._before = {series: was for series, was in self._before.items() if not series[1]} | now

    def _since(self, series: Series, now: list[float]) -> list[float]:
        more = [n - was for n, was in zip(now, self._before.get(series, ()))]
        return more if more and min(more) >= 0 else now


def _estimate_ms(timer: Histogram, counts: list[float], total: float) -> list[float]:
    """Choose a value within each bucket, so that `counts` timings with these values add up to `total`."""
    lows = (0.0, *timer.bounds)
    widths = [high - low for low, high in zip(lows, (*timer.bounds, timer.high))]
    excess = total - sum(count * low for count, low in zip(counts, lows))
    room = sum(count * width for count, width in zip(counts, widths))
    position = min(1.0, max(0.0, excess / room)) if room > 0 else 0.0
    return [(low + position * width) * timer.unit_ms for low, width in zip(lows, widths)]


def _timer_samples(timers: list[_Timings]) -> Iterator[Change]:
    """Divide `TIMER_LINES_MAX` among the timers. One that exceeds its share has the same sample rate in all buckets."""
    lines_left = TIMER_LINES_MAX
    for done, timer in enumerate(sorted(timers, key=lambda timer: sum(timer.counts))):
        share = max(1, lines_left // (len(timers) - done))
        rate = min(1.0, share / sum(timer.counts))
        suffix = f"|@{rate:.12f}" if rate < 1 else ""
        sent = 0
        for value_ms, cumulative in zip(timer.values_ms, accumulate(timer.counts)):
            if lines := round(cumulative * rate) - sent:
                yield Change(*timer.series, f"{round(value_ms, 4):.12g}|ms{suffix}", lines)
                sent += lines
        lines_left -= sent


async def push_to_statsd(agent: Agent, every_s: float = EVERY_S) -> None:
    """Push the metrics to every configured statsd, statsite or DogStatsD address every `every_s`, until cancelled."""
    config = agent.config
    changes = Changes()
    limited = _log.RateLimited(log, TELL_S)
    sinks = {"statsd": config.statsd_address, "statsite": config.statsite_address, "dogstatsd": config.dogstatsd_addr}
    sinks = {sink: address for sink, address in sinks.items() if address}
    if not sinks:
        await asyncio.Event().wait()
    for sink in sinks:
        agent.metrics.count("telemetry.failures", 0, {"sink": sink})
    threads = SideThreads(len(sinks), "statsd")

    async def push(sink: str, news: Iterable[Change]) -> None:
        lines = _tagged(news, config) if sink == "dogstatsd" else _flat(news, config)
        try:
            await threads.run(_send, sinks[sink], sink == "statsite", lines)
        except (OSError, ValueError) as error:
            agent.metrics.count("telemetry.failures", 1, {"sink": sink})
            limited.warn("metrics cannot be sent", key=sink, to=sinks[sink], error=str(error), change="telemetry")

    while True:
        next_push = time.monotonic() + every_s
        news = await asyncio.to_thread(tuple, changes.of(await seen_now(agent)))
        await asyncio.gather(*(push(sink, news) for sink in sinks))
        await asyncio.sleep(max(every_s / 2, next_push - time.monotonic()))


def _flat(changes: Iterable[Change], config: Config) -> Iterator[str]:
    prefix = f"{config.metrics_prefix}." if config.metrics_prefix else ""
    host = "" if config.metrics_without_host else f"{socket.gethostname()}."
    for name, labels, value, lines in changes:
        name = prefix + host * value.endswith("|g") + name.removeprefix(prefix)
        key = _ODD.sub("_", ".".join([name, *(text for _, text in labels if text)]))
        reset = f"{key}:0|g\n" if value.startswith("-") else ""  # statsd reads a sign as a delta
        yield from repeat(f"{reset}{key}:{value}\n", lines)


def _tagged(changes: Iterable[Change], config: Config) -> Iterator[str]:
    for name, labels, value, lines in changes:
        tags = [*config.dogstatsd_tags, *(f"{label}:{_ODD.sub('_', text)}" for label, text in labels if text)]
        yield from repeat(f"{_ODD.sub('_', name)}:{value}{'|#' * bool(tags)}{','.join(tags)}\n", lines)


def _send(address: str, is_stream: bool, lines: Iterable[str]) -> None:
    with _connected(address, socket.SOCK_STREAM if is_stream else socket.SOCK_DGRAM) as sink:
        packet = b""
        for line in map(str.encode, lines):
            if packet and len(packet) + len(line) > PACKET_BYTES_MAX:
                sink.sendall(packet)
                packet = b""
                time.sleep(PACKET_PAUSE_S)
            packet += line
        sink.sendall(packet)


def _connected(address: str, kind: int) -> socket.socket:
    if address.startswith("unix://"):
        return _dialled(socket.socket(socket.AF_UNIX, kind), address.removeprefix("unix://"))
    url = urlsplit(f"//{address}")
    host = url.hostname or "127.0.0.1"
    answer = names.recent(host, 0.0, SEND_S)
    # Prefer IPv4: UDP cannot try both families, and most statsd servers listen only on IPv4.
    at = min(answer.addresses or answer.result(host), key=lambda found: ":" in found)
    return _dialled(socket.socket(socket.AF_INET6 if ":" in at else socket.AF_INET, kind), (at, url.port or 0))


def _dialled(sink: socket.socket, at: str | tuple[object, ...]) -> socket.socket:
    try:
        sink.settimeout(SEND_S)
        sink.connect(at)
    except OSError:
        sink.close()
        raise
    return sink
