"""Delivery to a collector that is up, down or hostile."""

import tracemalloc
from collections.abc import AsyncIterator
from contextlib import closing
from ipaddress import ip_network
from types import SimpleNamespace
from typing import Any

import orjson
import pytest

from rostra.agent.telemetry import formats, outbox
from rostra.runtime.network.targets import ANYWHERE
from rostra.runtime.observability import log
from rostra.runtime.observability.metrics import Metrics
from tests.support.collector import Collector


@pytest.fixture
async def way() -> AsyncIterator[Any]:
    client = outbox.Collector(lambda: ANYWHERE, "")
    metrics = Metrics()
    said = list[str]()
    with closing(Collector("127.0.0.1")) as collector:
        way = SimpleNamespace(collector=collector, url=collector.url, said=said, now=0.0)

        async def deliver(batch: formats.Batch) -> None:
            await client.post(way.url + formats.LOGS.path, formats.LOGS.body(batch, {}))

        way.box = outbox.Outbox("logs", deliver, metrics, log.RateLimited(log.get("t"), 60, now=lambda: way.now))
        way.add = lambda text: way.box.add("web", orjson.dumps(formats.otlp_line(1, "info", text, {})))
        way.count = lambda name: metrics.counter(f"telemetry.{name}", {"signal": "logs"})
        leave = log.follow(lambda line: said.extend([line] * ("telemetry" in line)), "warn")
        yield way
        leave()
        await client.close()


@pytest.mark.slow
async def test_collector_outage_keeps_only_the_newest_items(way: Any) -> None:
    way.collector.status = lambda: 503
    tracemalloc.start()
    for i in range(12_000):
        way.add(f"{i:1000}")
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert held < 1.25 * outbox.WAITING_BYTES_MAX
    assert not await way.box.flush()
    way.collector.status = lambda: 200
    assert await way.box.flush()
    came = [int(line.body.string_value) for line, _ in way.collector.lines]
    assert came == [*range(way.count("dropped"), 12_000)]
    assert way.count("sent") == len(came) > 1000


async def test_failures_are_all_counted_and_logged_once_a_minute(way: Any) -> None:
    way.collector.status = lambda: 429
    way.add("a")
    for way.now in range(0, 120, 10):
        await way.box.flush()
    assert way.count("failures") == 12
    assert len(way.said) == 2


async def test_hung_collector_times_out(way: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "ANSWER_S", 0.05)
    way.collector.status = lambda: None
    client = outbox.Collector(lambda: ANYWHERE, "")
    with pytest.raises(OSError, match="did not respond"):
        await client.post(way.url, b"")
    await client.close()


@pytest.mark.parametrize("status", [307, 400])
async def test_refused_batch_does_not_block_the_queue(way: Any, status: int) -> None:
    way.collector.status = lambda: status
    way.add("a")
    assert await way.box.flush()
    assert way.count("dropped") == 1


async def test_the_metadata_of_a_cloud_is_never_dialled(way: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    # Loopback stands in for the metadata networks, so that a broken guard reaches only this test's collector.
    monkeypatch.setattr("rostra.runtime.network.targets.METADATA", (ip_network("127.0.0.0/8"),))
    way.add("a")
    assert not await way.box.flush()
    assert "cloud metadata address" in way.said[0]


async def test_credentials_go_only_to_the_collector_that_the_host_names(
    way: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Bearer%20x=,b=c")
    for named, sent in ((way.url[:-1], None), (way.url + "/", "Bearer x=")):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", named)
        way.add("a")
        await way.box.flush()
        assert way.collector.headers.get("Authorization") == sent
