"""Canary stats computed from Envoy's counters."""

import json
from collections import Counter
from typing import Any

from rostra.agent.proxies.envoy.monitoring.canary_stats import CanaryCounter, parse_stats


def counters(completed: int, **others: int) -> Counter[Any]:
    return Counter({"completed": completed} | {name.removeprefix("s"): n for name, n in others.items()})


def totals(tally: CanaryCounter) -> dict[Any, int]:
    return dict(+tally.total)


def test_failures_are_split_by_cause_and_403s_are_counted_apart() -> None:
    tally = CanaryCounter()
    tally.take(counters(1000, s5xx=500), False)  # from before this agent looked
    tally.take(counters(1020, s5xx=506, s500=1, s503=5, healthy=2, fail=1, s403=4), False)
    causes = {"HTTP 500": 1, "HTTP 503": 2, "no healthy instance": 2, "connection failed": 1}
    assert totals(tally) == {"requests": 16, "denied": 4, "forbidden": 4, "failures": 6} | causes


def test_allowed_caller_counts_again_after_a_delay_and_across_envoy_restarts() -> None:
    tally = CanaryCounter()
    for refused, is_denied in ((0, True), (10, True), (12, False), (13, False)):
        tally.take(counters(refused, s5xx=refused, s503=refused), is_denied)
    assert totals(tally) == {"denied": 13}
    tally.take(counters(18, s5xx=13, s503=13), False)
    tally.take(counters(2), False)
    assert totals(tally) == {"denied": 13, "requests": 7}


def test_denied_grpc_requests_do_not_dilute_the_error_rate() -> None:
    cluster = "cluster.v2.api.default.dc1.internal.domain.consul"
    values = {"upstream_rq_completed": 1000, "grpc.7": 995, "grpc.12": 2, "grpc.13": 3}  # all with the HTTP status 200
    page = json.dumps({"stats": [{"name": f"{cluster}.{name}", "value": n} for name, n in values.items()]})
    tally = CanaryCounter(last=Counter())
    tally.take(parse_stats(page.encode())["api", "v2", "dc1", ""], False)
    assert totals(tally) == {"requests": 5, "denied": 995, "forbidden": 995, "failures": 5, "gRPC error": 5}
