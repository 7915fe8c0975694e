"""Jaeger joins the spans of the proxies and of the OpenTelemetry SDK into one tree."""

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import PREFIX, WAIT_S, Client, needs
from tests.programs.traced_shop import CALL, Span, TracedShop, await_chain, check_call, traceparent
from tests.support.processes import eventually
from tests.support.traffic import ask, needs_envoy

pytestmark = [pytest.mark.programs, needs_envoy, needs("bin/jaeger-all-in-one", "python/requirements.txt")]

# The namespace is private, so Jaeger can have its usual ports.
ZIPKIN = f"{HOST}:9411"
QUERY = Client(16686)


@pytest.fixture(scope="module")
def shop(site):
    site.start([PREFIX / "bin/jaeger-all-in-one", f"--collector.zipkin.host-port={ZIPKIN}"])
    eventually("Jaeger responds", lambda: QUERY.request("GET", "/api/services").status == 200, WAIT_S)
    env = {"OTEL_EXPORTER_ZIPKIN_ENDPOINT": f"http://{ZIPKIN}/api/v2/spans"}
    return TracedShop(site, "opentelemetry", env, {"Zipkin": f"http://{ZIPKIN}"})


def spans_of(trace):
    (found,) = QUERY.request("GET", f"/api/traces/{trace}").json()["data"]
    spans = []
    for span in found["spans"]:
        tags = {tag["key"]: tag["value"] for tag in span["tags"]}
        spans.append(
            Span(
                id=span["spanID"],
                parent=span["references"][0]["spanID"] if span["references"] else None,
                service=found["processes"][span["processID"]]["serviceName"],
                operation=span["operationName"],
                start_us=span["startTime"],
                duration_us=span["duration"],
                tags=tags,
                is_error=tags.get("error") is True,
            )
        )
    return spans


@pytest.mark.parametrize("path", ["/buy", "/fail"])
def test_call_is_one_tree(shop, path):
    check_call(shop, spans_of, path)


def test_trace_started_by_the_sdk_keeps_its_sampled_and_random_flags(shop):
    trace, flags = traceparent(shop.cart, "/unsampled")
    assert flags == "03"
    await_chain(lambda: spans_of(trace), CALL[2:])


def test_zipkin_backend_adds_b3_headers(shop):
    received = ask(shop.via_web).json()
    assert received["x-b3-traceid"] in received["traceparent"]


def test_sdk_follows_a_proxy_that_does_not_sample(shop):
    assert traceparent(shop.via_web, "/unsampled")[1] == "00"
