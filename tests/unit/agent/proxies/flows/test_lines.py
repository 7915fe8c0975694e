"""Parsing Envoy's access log into flows."""

import json

import pytest

from rostra.acl.intention import HERE, Origin
from rostra.agent.proxies.flows.flow_log import FlowLog
from rostra.agent.proxies.flows.lines import Lines, Served
from rostra.mesh.flows import COUNT, Flow, FlowQuery, Tallies, count, flow_stats

URI = "spiffe://11111111-2222-3333-4444-555555555555.consul/ns/default/dc/dc1/svc/"


def test_a_denied_grpc_request_counts_once() -> None:
    ends = (
        ("call", "web", URI + "api", "0", "200 7", "api/"),
        ("request", "api", URI + "web", "0", "200 7", "web => api: Permissions[0]"),
    )
    log = "".join("\t".join(("End", "10", "1", "0", "0", *end, "POST", "/shop.Cart/Clear")) + "\n" for end in ends)
    tallies = Tallies()
    for flow, counts in Lines({}).calls(log.encode()):
        count(tallies, flow, counts, 1000)
    (row,) = flow_stats(tallies, FlowQuery(60, ("source", "destination")), 60.0)
    assert row["Requests"] == 1
    assert row["Denied"] == 1
    assert row["Success"] is None
    assert row["CountedBy"] == "both"


def test_calls_to_services_of_the_same_name_at_different_sites_stay_apart() -> None:
    ours = URI.split("/")[2]
    theirs = "b.consul"
    parser = Lines({"web": Served(origins={ours: HERE, theirs: Origin("shop", True)})})
    # The certificate names the site after a failover. The cluster names it if no connection was made.
    ends = [(URI + "api", "200", "api/"), (URI.replace(ours, theirs) + "api", "200", "api/")]
    ends += [("-", "503", "peer%3Ashop%2Fapi/")]
    log = "".join(f"End\t10\t1\t0\t0\tcall\tweb\t{uri}\t0\t{status}\t{to}\tGET\t/\n" for uri, status, to in ends)
    tallies = Tallies()
    for flow, counts in parser.calls(log.encode()):
        count(tallies, flow, counts, 1000)
    rows = flow_stats(tallies, FlowQuery(60, ("site", "destination")), 60.0)
    assert [(row["Site"], row["Destination"], row.get("DestinationSite"), row["Requests"]) for row in rows] == [
        ("", "api", None, 1),
        ("shop", "peer:shop/api", "shop", 2),
    ]


def test_line_that_cannot_be_stored_is_skipped() -> None:
    parser = Lines({})
    flow_log = FlowLog(None, 1 << 20, print)
    ends = ("db", 1 << 70), ("x" * 50_000, 80), ("db", 80)
    log = "".join(f"End\t1\t1\t0\t0\trequest\t{name}\t{URI}web\t{port}\t200\t-\tGET\t/\n" for name, port in ends)
    flow_log.take(parser.calls(log.encode()), 60.0)
    flow_log.store(60.0)
    assert parser.unreadable == 2


def test_an_unimplemented_grpc_method_is_a_failure() -> None:
    log = f"End\t10\t1\t0\t0\tcall\tweb\t{URI}api\t0\t200 12\tapi/\tPOST\t/shop.Cart/Clear\n"
    tallies = Tallies()
    for flow, counts in Lines({}).calls(log.encode()):
        count(tallies, flow, counts, 1000)
    (row,) = flow_stats(tallies, FlowQuery(60, ("source", "destination")), 60.0)
    assert row["Requests"] == 1
    assert row["Success"] == 0


@pytest.mark.parametrize(
    ("status", "why", "timeout", "outcome"),
    [
        ("200 2", "http2.remote_reset", None, "cancelled"),
        ("200 2", "downstream_remote_disconnect", "1S", "cancelled"),
        ("200 2", "via_upstream", None, "5xx"),
        ("200 2", "upstream_reset_after_response_started{remote_reset}", None, "5xx"),
        ("200 14", "http2.remote_reset", None, "5xx"),
        ("0 -", "http2.remote_reset", None, "cancelled"),
        ("0 -", "http2.remote_reset", "1M", "cancelled"),
        ("0 -", "http2.remote_reset", "soon", "cancelled"),
        ("0 -", "http2.remote_reset", "999871u", "failed"),
    ],
)
def test_grpc_call_that_its_client_ends_after_990_ms(status: str, why: str, timeout: str | None, outcome: str) -> None:
    line = f"End\t-\t1\t0\t0\tcall\tweb\t{URI}api\t0\t{status}\tapi/\tPOST\t/shop.Cart/Watch"
    record = {"line": line, "why": why, "grpc_timeout": timeout, "waited_ms": 990}
    ((flow, _),) = Lines({}).calls(json.dumps(record).encode() + b"\n")
    assert flow.outcome == outcome


@pytest.mark.parametrize(
    ("status", "why", "response_bytes", "waited_ms", "outcome"),
    [
        ("200 2", "max_duration_timeout", 60, 1010, "cancelled"),
        ("200 2", "max_duration_timeout", 0, 1010, "cancelled"),
        ("200 4", "via_upstream", 60, 1010, "cancelled"),
        ("200 2", "upstream_reset_after_response_started{remote_reset}", 60, 1010, "cancelled"),
        ("200 4", "max_duration_timeout", 0, 1010, "5xx"),
        ("200 4", "via_upstream", 0, 1010, "5xx"),
        ("200 4", "via_upstream", 60, 900, "5xx"),
        ("200 2", "upstream_reset_after_response_started{remote_reset}", 60, 900, "5xx"),
        ("200 13", "via_upstream", 60, 1010, "5xx"),
        ("200 0", "via_upstream", 60, 1010, "2xx"),
    ],
)
def test_grpc_stream_that_reaches_its_deadline_fails_only_without_a_response(
    status: str, why: str, response_bytes: int, waited_ms: int, outcome: str
) -> None:
    line = f"End\t-\t1\t5\t{response_bytes}\tcall\tweb\t{URI}api\t0\t{status}\tapi/\tPOST\t/shop.Cart/Watch"
    record = {"line": line, "why": why, "grpc_timeout": "1010m", "waited_ms": waited_ms}
    ((flow, _),) = Lines({}).calls(json.dumps(record).encode() + b"\n")
    assert flow.outcome == outcome


def request(status: int = 200, why: str = "via_upstream", took: str = "9", tries: int = 1, when: str = "End") -> dict:
    line = f"{when}\t{took}\t{tries}\t0\t0\tcall\tweb\t{URI}api\t0\t{status}\tapi/\tGET\t/"
    return {"line": line, "why": why, "id": "7 a"}


def flows_in(*records: dict) -> list[Flow]:
    return [flow for flow, _ in Lines({}).calls("".join(json.dumps(one) + "\n" for one in records).encode())]


@pytest.mark.parametrize(
    ("status", "why", "took", "outcome", "is_cut"),
    [
        (0, "downstream_remote_disconnect", "-", "cancelled", False),
        (0, "http2.remote_reset", "-", "cancelled", False),
        (200, "downstream_remote_disconnect", "-", "2xx", False),
        (500, "downstream_remote_disconnect", "-", "5xx", False),
        (200, "upstream_reset_after_response_started{connection_termination}", "-", "failed", True),
        (500, "upstream_reset_after_response_started{remote_reset}", "-", "5xx", True),
        (200, "response_timeout", "-", "failed", True),
        (200, "stream_idle_timeout", "-", "failed", True),
        (504, "response_timeout", "9", "5xx", False),
        (413, "upstream_reset_after_response_started{connection_termination}", "9", "4xx", False),
        (101, "upstream_reset_after_response_started{connection_termination}", "-", "1xx", False),
    ],
)
def test_response_is_cut_unless_it_is_whole_or_its_client_has_left(status, why, took, outcome, is_cut) -> None:
    (flow,) = flows_in(request(status, why, took))
    assert (flow.outcome, flow.is_cut) == (outcome, is_cut)


@pytest.mark.parametrize(
    ("attempt", "is_repeated"),
    [
        ({"flags": "UF", "header_bytes": 0}, False),
        ({"flags": "UC", "header_bytes": 0}, False),
        ({"flags": "-", "header_bytes": 99, "unsent": "1"}, False),
        ({"flags": "UC", "header_bytes": 99}, True),
        ({"flags": "-", "header_bytes": 99, "unsent": "maybe"}, True),
        ({"flags": "-", "header_bytes": 99, "unsent": None}, True),
        ({"flags": "UF", "header_bytes": 0, "attempt_of": "8 a"}, True),
    ],
)
def test_request_is_repeated_if_two_attempts_may_have_reached_an_application(attempt, is_repeated) -> None:
    still_open = request(took="-", tries=2, when="DownstreamPeriodic")
    *_, first, second = flows_in({"attempt_of": "7 a"} | attempt, still_open, request(tries=2), request(tries=2))
    assert first.is_repeated == is_repeated
    assert second.is_repeated


def test_reader_that_knows_no_marks_gets_one_flow_with_all_counts() -> None:
    flow_log = FlowLog(None, 1 << 20, print)
    cut = request(why="response_timeout", took="-")
    records = request(), request(tries=2), cut, request(0, "overload", "-")
    flow_log.take([(flow._replace(rule=""), (1, 1, 0, 0, 0)) for flow in flows_in(*records)], 60.0)
    flow_log.store(60.0)
    plain = flow_log.answer(FlowQuery.read((60, ("time",), "", "", "", False, False, 0)), 61.0).tallies
    assert {flow[4:]: tally[COUNT] for flow, tally in plain.items()} == {
        Flow("", "", "", outcome=outcome, time_ms=60_000)[4:]: 2 for outcome in ("2xx", "failed")
    }
    question = FlowQuery(60, has_marks=True)
    (row,) = flow_stats(flow_log.answer(question, 61.0).tallies, question, 61.0)
    assert [row[name] for name in ("Requests", "Failed", "Cut", "Repeated")] == [4, 2, 1, 1]
