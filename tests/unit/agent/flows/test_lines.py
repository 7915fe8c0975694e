"""Parsing Envoy's access log into flows."""

from __future__ import annotations

from rostra.agent.flows.lines import Lines
from rostra.mesh.flows import FlowQuery, Tallies, count, flow_stats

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
    assert (row["Requests"], row["Denied"], row["Success"], row["CountedBy"]) == (1, 1, None, "both")
