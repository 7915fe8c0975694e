"""Datadog's test agent joins the spans of the proxies and of ddtrace into one tree."""

import pytest

from tests.programs.isolation import HOST
from tests.programs.site import PREFIX, WAIT_S, Client, needs
from tests.programs.traced_shop import CALL, Span, TracedShop, await_chain, check_call, traceparent
from tests.support.processes import eventually
from tests.support.traffic import needs_envoy

pytestmark = [pytest.mark.programs, pytest.mark.long, needs_envoy, needs("python/requirements.txt")]

# The namespace is private, so the test agent can have its usual ports.
DATADOG = Client(8126)


@pytest.fixture(scope="module")
def shop(site):
    site.start([PREFIX / "python/bin/ddapm-test-agent", f"--host={HOST}"])
    eventually("the test agent responds", lambda: DATADOG.request("GET", "/info").status == 200, WAIT_S, 0.2)
    url = f"http://{HOST}:{DATADOG.port}"
    env = {
        "DD_TRACE_AGENT_URL": url,
        "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
        "DD_REMOTE_CONFIGURATION_ENABLED": "false",
        "DD_CRASHTRACKING_ENABLED": "false",
    }
    return TracedShop(site, "ddtrace", env, {"Datadog": url})


def spans_of(trace):
    (spans,) = DATADOG.request("GET", f"/test/traces?trace_ids={int(trace[16:], 16)}").json()
    assert {span["meta"]["_dd.p.tid"] for span in spans} == {trace[:16]}
    return [
        Span(
            id=span["span_id"],
            parent=span.get("parent_id") or None,
            service=span["service"],
            operation=span["resource"],
            start_us=span["start"] // 1000,
            duration_us=span["duration"] // 1000,
            tags=span["meta"],
            is_error=bool(span.get("error")),
        )
        for span in spans
    ]


@pytest.mark.parametrize("path", ["/buy", "/fail"])
def test_call_is_one_tree(shop, path):
    check_call(shop, spans_of, path)


def test_proxies_continue_a_trace_that_ddtrace_started(shop):
    trace, _ = traceparent(shop.cart, "/unsampled")
    await_chain(lambda: spans_of(trace), CALL[2:])
