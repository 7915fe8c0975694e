"""Partial success, Retry-After and jitter, as OTLP/HTTP specifies them."""

import asyncio
import json
import time
from email.utils import formatdate
from types import SimpleNamespace

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from google.protobuf.json_format import MessageToJson
from opentelemetry.proto.collector.logs.v1.logs_service_pb2 import ExportLogsServiceResponse
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceResponse
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse

from rostra.agent.telemetry import outbox
from rostra.runtime.network.targets import ANYWHERE
from rostra.runtime.observability import log
from rostra.runtime.observability.metrics import Metrics
from tests.support.waiting import eventually


@pytest.fixture
async def sender():
    """An outbox with five items and a simulated clock. `requests` has the time of each request."""
    state = SimpleNamespace(now=1.0, requests=[], logged=[], response={})

    async def respond(request):
        state.requests.append(state.now)
        response = web.Response(**state.response)
        response.enable_compression()  # if the request allows it
        return response

    async def sleep(seconds):
        state.now += seconds

    client = outbox.Collector(lambda: ANYWHERE, "")
    metrics = Metrics()
    async with RawTestServer(respond) as server:
        state.box = outbox.Outbox(
            "logs",
            lambda batch: client.post(str(server.make_url("/v1/logs")), b"{}"),
            metrics,
            log.RateLimited(log.get("t"), 60),
            now=lambda: state.now,
            sleep=sleep,
        )
        state.counts = lambda: [metrics.counter(f"telemetry.{one}", {"signal": "logs"}) for one in ("sent", "dropped")]
        for _ in range(5):
            state.box.add("web", b"{}")
        stop_following = log.follow(state.logged.append, "warn")
        yield state
        stop_following()
        await client.close()


async def retry_delays(sender, count):
    running = asyncio.create_task(sender.box.run())
    await eventually(lambda: len(sender.requests) > count)
    running.cancel()
    await asyncio.wait([running])
    return [later - earlier for earlier, later in zip(sender.requests[:count], sender.requests[1:], strict=False)]


@pytest.mark.parametrize(
    ("message", "field"),
    [
        (ExportTraceServiceResponse, "rejected_spans"),
        (ExportLogsServiceResponse, "rejected_log_records"),
        (ExportMetricsServiceResponse, "rejected_data_points"),
    ],
)
async def test_rejected_items_are_dropped_and_logged_but_not_retried(sender, message, field):
    sender.response = {"text": MessageToJson(message(partial_success={field: 2, "error_message": "too old"}))}
    assert await sender.box.flush()
    assert await sender.box.flush()
    assert sender.counts() == [3, 2]
    assert len(sender.requests) == 1
    assert "too old" in sender.logged[0]


@pytest.mark.parametrize(
    ("partial", "counts", "is_logged"),
    [
        ({}, [5, 0], False),
        ({"errorMessage": "deprecated"}, [5, 0], True),
        ({"rejectedLogRecords": 1}, [4, 1], True),
        ({"rejectedLogRecords": "99"}, [0, 5], True),
        ({"rejectedLogRecords": "-1"}, [5, 0], False),
        ({"rejectedLogRecords": "many"}, [5, 0], False),
        ([1], [5, 0], False),
        (None, [5, 0], False),
    ],
)
async def test_every_item_is_counted_once_whatever_the_response_says(sender, partial, counts, is_logged):
    sender.response = {"text": json.dumps({"partialSuccess": partial})}
    assert await sender.box.flush()
    assert sender.counts() == counts
    assert bool(sender.logged) == is_logged


@pytest.mark.parametrize(
    ("status", "header", "at_least_s", "at_most_s"),
    [
        (429, lambda: "60", 60, 65),
        (503, lambda: formatdate(time.time() + 600, usegmt=True), 500, 605),
        (503, lambda: "9" * 400, outbox.RETRY_AFTER_S_MAX, outbox.RETRY_AFTER_S_MAX + 5),
        (503, lambda: formatdate(0, usegmt=True), 0.25, 5),
        (429, lambda: "soon", 0.25, 5),
    ],
)
async def test_retry_waits_as_long_as_the_collector_asks(sender, status, header, at_least_s, at_most_s):
    sender.response = {"status": status, "headers": {"Retry-After": header()}}
    assert all(at_least_s <= delay <= at_most_s for delay in await retry_delays(sender, 3))


async def test_retry_after_also_delays_a_direct_flush_but_not_another_collector(sender):
    sender.response = {"status": 429, "headers": {"Retry-After": "60"}}
    assert not await sender.box.flush()
    sender.response = {}
    assert not await sender.box.flush()
    assert len(sender.requests) == 1
    sender.box.reset()
    sender.box.add("web", b"{}")
    assert await sender.box.flush()


async def test_retries_back_off_with_jitter(sender):
    sender.response = {"status": 503}
    delays = await retry_delays(sender, 12)
    assert delays[0] <= 2 * outbox.GATHER_S
    assert all(outbox.AGAIN_S_MAX / 2 <= delay <= outbox.AGAIN_S_MAX for delay in delays[4:])
    assert len({round(delay, 6) for delay in delays[4:]}) > 4
