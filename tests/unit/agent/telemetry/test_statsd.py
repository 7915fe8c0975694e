"""Pushing an agent's metrics to statsd sinks over real sockets."""

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.agent.context import CurrentConfig
from rostra.agent.settings.table import Config
from rostra.agent.telemetry.statsd import PACKET_BYTES_MAX, TIMER_LINES_MAX, Changes, push_to_statsd
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability.metrics import Metrics
from tests.support.partial_agent import partial_agent
from tests.support.waiting import eventually

HOST = socket.gethostname()


class Sink(asyncio.DatagramProtocol, asyncio.Protocol):
    def __init__(self):
        self.packets = []

    def datagram_received(self, data, addr=None):
        self.packets.append(data)

    data_received = datagram_received

    def lines(self):
        return b"".join(self.packets).decode().splitlines()


def agent_with(**settings):
    empty: Any = SimpleNamespace(checks={}, services={})
    agent = partial_agent(empty, empty, current_config=CurrentConfig(Config(**settings)), local=empty)
    agent.metrics.count("dns.queries", 3)
    agent.metrics.gauge("check.status", 2, {"check": "a:1|c\nb"})
    agent.metrics.gauge("expiry", -5)
    for _ in range(4):
        agent.metrics.summary("kvs.apply").add(1.4)
    for i in range(200):
        agent.metrics.gauge(f"many.{i}", i)
    return agent


@pytest.mark.parametrize(
    ("key", "more", "wanted"),
    [
        (
            "statsd_address",
            {},
            [f"consul.{HOST}.check.status.a_1_c_b:2|g", f"consul.{HOST}.expiry:0|g", "consul.dns.queries:3|c"],
        ),
        (
            "statsite_address",
            {"metrics_without_host": True, "metrics_prefix": "shop"},
            ["shop.expiry:-5|g", "shop.kvs.apply:1.4|ms"],
        ),
        ("dogstatsd_addr", {"dogstatsd_tags": ("team:x",)}, ["consul.check.status:2|g|#team:x,check:a_1_c_b"]),
    ],
)
async def test_each_sink_gets_consuls_keys(key, more, wanted):
    loop = asyncio.get_running_loop()
    sink = Sink()
    if key == "statsite_address":
        listener: Any = await loop.create_server(lambda: sink, "127.0.0.1", 0)
        port = listener.sockets[0].getsockname()[1]
    else:
        listener, _ = await loop.create_datagram_endpoint(lambda: sink, ("127.0.0.1", 0))
        port = listener.get_extra_info("sockname")[1]
    async with Tasks("test") as tasks:
        tasks.start("push", push_to_statsd(agent_with(**{key: f"localhost:{port}"}, **more)))
        await eventually(lambda: set(wanted) <= set(sink.lines()))
    listener.close()
    assert key == "statsite_address" or max(map(len, sink.packets)) <= PACKET_BYTES_MAX


async def test_unreachable_sink_is_counted_and_retried():
    agent = agent_with(dogstatsd_addr="unix:///nowhere/dsd.socket")
    async with Tasks("test") as tasks:
        tasks.start("push", push_to_statsd(agent, 0.01))
        await eventually(lambda: agent.metrics.counter("telemetry.failures", {"sink": "dogstatsd"}) >= 3)


def test_silent_or_restarted_server_process_is_not_counted_twice():
    changes = Changes()
    sent = []
    for total in (5, 5, None, 7, 1):
        seen = Metrics()
        seen.take("server", {"writes": total}, grows=True)
        sent.append([change.value for change in changes.of(seen)])
    assert sent == [["5|c"], [], [], ["2|c"], ["1|c"]]


def test_only_the_busiest_timer_is_sampled_and_keeps_its_count_and_proportions():
    seen = Metrics()
    for name, count, value_ms in (("busy", 45_000, 1.5), ("busy", 5000, 75), ("quiet", 300, 4.2)):
        for _ in range(count):
            seen.summary(name).add(value_ms)
    fast, slow, quiet = sorted(Changes().of(seen))
    assert quiet.value == "4.2|ms"
    assert quiet.lines == 300
    assert fast.lines + slow.lines + quiet.lines == TIMER_LINES_MAX
    rate = fast.value.partition("@")[2]
    assert fast.value == f"1.5|ms|@{rate}"
    assert slow.value == f"75|ms|@{rate}"
    assert fast.lines / float(rate) == pytest.approx(45_000)
    assert slow.lines / float(rate) == pytest.approx(5000)


def test_timer_reports_only_new_timings():
    changes = Changes()
    seen = Metrics()
    for value_ms in (11, 24, 0, 60_000):
        seen.summary("kvs.apply").add(value_ms)
        assert [(change.value, change.lines) for change in changes.of(seen)] == [(f"{value_ms}|ms", 1)]
    assert not list(changes.of(seen))
