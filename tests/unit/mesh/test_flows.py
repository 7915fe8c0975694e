"""How the counts of both ends become rows: a denied request counts once, and is not an error."""

from typing import Any

import pytest

from rostra.mesh.flows import ALLOWED, DENIED, DESTINATION, SOURCE, Flow, FlowQuery, Tallies, count, flow_stats

SENT = Flow(SOURCE, "reports", "api", "http")
GOT = Flow(DESTINATION, "reports", "api", "http")
EXPORT = {"method": "GET", "route": "/export"}
REFUSED = GOT._replace(outcome="failed", decision=DENIED, rule="default")
SERVED = GOT._replace(outcome="2xx", decision=ALLOWED, **EXPORT)
UNAVAILABLE = SENT._replace(outcome="5xx", subset="v2", **EXPORT)


def rows(*calls: tuple[Flow, int, int], by: str = "source,destination", denied: bool = False) -> list[dict[str, Any]]:
    """Each call is a flow, its requests and its tries. They happen in this order."""
    question = FlowQuery(60, tuple(by.split(",")))
    tallies = Tallies()
    for at_ms, (flow, requests, tries) in enumerate(calls, 1000):
        count(tallies, question.reduced(flow) or flow, (requests, tries, 0, 0, 1000 * requests), at_ms)
    return list(flow_stats(tallies, question._replace(only_denied=denied), 60.0))


def counts(row: dict[str, Any]) -> tuple[Any, ...]:
    return row["Requests"], row["Denied"], row["Failed"], row["Success"], row["Blocked"]


@pytest.mark.parametrize("denied", [False, True])
@pytest.mark.parametrize("by", ["source,destination", "destination,method,route", "subset", "class", "decision"])
def test_a_denied_request_counts_once_however_often_it_was_tried(by: str, denied: bool) -> None:
    (row,) = rows((UNAVAILABLE, 117, 351), (REFUSED, 350, 350), by=by, denied=denied)
    assert counts(row) == (117, 117, 0, None, True)
    assert row["DeniedBy"] == ["default"]


def test_always_denied_caller_has_no_success_despite_report_skew() -> None:
    (row,) = rows((SENT._replace(protocol="tcp"), 41, 41), (REFUSED._replace(protocol="tcp"), 40, 40))
    assert counts(row) == (41, 41, 0, None, True)


def test_a_denied_caller_does_not_lower_the_success_of_its_destination() -> None:
    web = [(flow._replace(source="web", outcome="2xx"), 70, 70) for flow in (SENT, SERVED)]
    (row,) = rows(*web, (UNAVAILABLE, 30, 90), (REFUSED, 90, 90), by="destination")
    assert counts(row) == (100, 30, 0, 1, False)
    assert row["ActualSuccess"] == 1


def test_errors_of_the_application_stay_errors_beside_earlier_denials() -> None:
    failing = SERVED._replace(outcome="5xx", route="/pay")
    calls = (UNAVAILABLE, 6, 18), (REFUSED, 18, 18), (UNAVAILABLE._replace(route="/pay"), 4, 4), (failing, 4, 4)
    assert [(row["Route"], *counts(row)) for row in rows(*calls, by="route")] == [
        ("/export", 6, 6, 0, None, False),
        ("/pay", 4, 0, 4, 0, False),
    ]


def test_later_successes_do_not_move_the_time_of_the_last_failure() -> None:
    (row,) = rows((SERVED._replace(outcome="5xx"), 1, 1), (REFUSED, 1, 1), (SERVED, 1, 1))
    assert (row["LastFailed"], row["LastDenied"], row["Last"]) == (1000, 1001, 1002)
    assert rows((SERVED, 1, 1))[0]["LastFailed"] is None


def test_an_edge_is_blocked_by_its_latest_decision_and_not_by_a_denied_path() -> None:
    forbidden = SERVED._replace(outcome="4xx", decision=DENIED, rule="reports => api: Permissions[0]")
    for first, last, is_blocked in ((REFUSED, SERVED, False), (SERVED, REFUSED, True), (SERVED, forbidden, False)):
        (row,) = rows((first, 6, 6), (last, 6, 6))
        assert row["Blocked"] == is_blocked
        assert row["LastDenied"] == (1000 if first is REFUSED else 1001)


@pytest.mark.parametrize("served", [1, 1000])
def test_denials_of_unreporting_callers_are_shown(served: int) -> None:
    (row,) = rows((SENT._replace(outcome="2xx"), served, served), (SERVED, served, served), (REFUSED, 500, 500))
    assert row["Requests"] == served + 500
    assert row["Denied"] == 500
    assert row["Success"] == 1
