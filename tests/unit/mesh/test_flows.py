"""How the counts of both ends become rows: a denied request counts once, and is not an error."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.mesh.flows import (
    ALLOWED,
    CANCELLED,
    DENIED,
    DESTINATION,
    DIMENSIONS,
    SOURCE,
    Flow,
    FlowQuery,
    Tallies,
    count,
    flow_stats,
)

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
        reduced = (question.reduced(flow) or flow)._replace(node=flow.node * ("node" in question.by))
        count(tallies, reduced, (requests, tries, 0, 0, (1000 if flow.reporter == SOURCE else 400) * requests), at_ms)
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


def table(*calls: tuple[Flow, int, int], by: str, columns: str = "Requests Failed") -> list[tuple[Any, ...]]:
    names = [*(DIMENSIONS[word][1] for word in by.split(",")), *columns.split()]
    return [tuple(row[name] for name in names) for row in rows(*calls, by=by)]


OK = SENT._replace(outcome="2xx", subset="v1", node="front", **EXPORT)
AT_A = SERVED._replace(rule="reports => api", node="a", port=21000)
AT_B = AT_A._replace(node="b")


@pytest.mark.parametrize(
    ("word", "value"), [("port", 21000), ("node", "a"), ("decision", ALLOWED), ("rule", "reports => api")]
)
def test_subsets_are_named_beside_what_only_the_destination_knows(word: str, value: object) -> None:
    calls = (OK, 7, 7), (OK._replace(subset="v2"), 3, 3), (AT_A, 10, 10)
    assert table(*calls, by=f"subset,{word}") == [("v1", value, 7, 0), ("v2", value, 3, 0)]


def test_instance_of_a_subset_is_not_guessed() -> None:
    calls = (OK, 7, 7), (OK._replace(subset="v2"), 3, 3), (AT_A, 3, 3), (AT_B, 7, 7)
    assert table(*calls, by="subset,node,port") == [("v1", "", 21000, 7, 0), ("v2", "", 21000, 3, 0)]


def test_calls_that_reached_no_instance_fail_in_every_grouping() -> None:
    calls = (OK, 97, 97), (OK._replace(outcome="5xx"), 3, 3), (AT_A, 97, 97)
    assert table(*calls, by="decision,rule") == [("", "", 3, 3), (ALLOWED, "reports => api", 97, 0)]
    assert table(*calls, by="node,port", columns="Requests Failed MeanMs CountedBy") == [
        ("a", 21000, 97, 0, 0.4, DESTINATION),
        ("front", 0, 3, 3, 1.0, SOURCE),
    ]


def test_instance_whose_errors_were_retried_has_tries_without_success() -> None:
    calls = (OK, 10, 14), (AT_A._replace(outcome="5xx"), 4, 4), (AT_B, 10, 10)
    assert table(*calls, by="node", columns="Requests Failed Tries ActualSuccess") == [
        ("a", 0, 0, 4, 0),
        ("b", 10, 0, 10, 1),
    ]


def test_rewritten_path_counts_once() -> None:
    calls = (OK._replace(route="/api/export"), 5, 5), (AT_A, 5, 5)
    assert table(*calls, by="route") == [("/api/export", 5, 0)]
    assert table(*calls, by="route,decision") == [("/export", ALLOWED, 5, 0)]


def test_open_stream_has_one_row() -> None:
    calls = (OK, 0, 0), (AT_A, 0, 0)
    assert table(*calls, by="route") == [("/export", 0, 0)]
    assert table(*calls, by="route,decision") == [("/export", ALLOWED, 0, 0)]


@st.composite
def reports(draw: st.DrawFn) -> tuple[Flow, int, int]:
    """Generate what one proxy has counted. The two ends need not agree."""

    def one_of[T](*values: T) -> T:
        return draw(st.sampled_from(values))

    flow = Flow(one_of(SOURCE, DESTINATION), one_of("reports", "reports", "web"), "api", node=one_of("a", "b"))
    if one_of("http", "http", "tcp") == "http":
        outcome = one_of("2xx", "4xx", "5xx", "failed", CANCELLED)
        flow = flow._replace(protocol="http", outcome=outcome, method=one_of("GET", "PUT"), route=one_of("/a", "/b"))
    else:
        flow = flow._replace(outcome=one_of("ok", "failed"))
    requests = draw(st.integers(0, 12))
    if flow.reporter == SOURCE:
        flow = flow._replace(subset=one_of("", "v1", "v2"))
        return one_of(flow, flow, flow, flow.refused("rate limit")), requests, requests * one_of(1, 1, 2, 3)
    flow = flow._replace(decision=one_of(ALLOWED, DENIED), rule=one_of("default", "* => api"), port=one_of(1, 2))
    if flow.decision == DENIED and flow.outcome == "failed":  # a handshake
        flow = flow._replace(method="", route="")
    return flow, requests, requests


#: Without `time`, because the ends are matched within each time slot.
WORDS = [word for word in DIMENSIONS if word != "time"]


@settings(max_examples=150)
@given(st.lists(reports(), min_size=2, max_size=14), st.sets(st.sampled_from(WORDS), min_size=2), st.booleans())
def test_all_groupings_have_the_same_totals(calls: list[tuple[Flow, int, int]], words: set[str], denied: bool) -> None:
    def totals(by: str) -> list[int]:
        found = rows(*calls, by=by, denied=denied)
        assert all(0 <= row["Failed"] + row["Denied"] <= row["Requests"] <= row["Tries"] for row in found)
        return [sum(row[name] for row in found) for name in ("Requests", "Failed", "Denied")]

    of_pairs = totals("source,destination")
    for by in (*WORDS, ",".join(sorted(words))):
        assert totals(by) == of_pairs, by
