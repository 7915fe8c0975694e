"""`rostra explain`: the table that it makes of an agent's explanation."""

import json
from typing import Any

import pytest

FRESH = {"Mode": "leader", "Stale": False, "Text": "as current as the leader was at the time of the request"}


def candidate(node: str, is_in: bool, *why: str) -> dict[str, Any]:
    reasons = [{"Rule": "check", "Text": text} for text in why]
    status = "passing" if is_in else "critical"
    return {"Node": node, "ServiceID": f"web-{node}", "Status": status, "In": is_in, "Why": reasons}


def test_a_service_is_explained_as_most_clients_ask_for_it(rostra_cli: Any, agent: Any) -> None:
    told = {"Source": FRESH, "Candidates": [candidate("n1", True), candidate("n2", False, "check c is critical", "x")]}
    agent.on("GET", "/v1/health/service/web", told)
    assert rostra_cli("explain", "service", "web") == (
        0,
        "Node  Service ID  Status    Found  Why\n"
        "n1    web-n1      passing   yes    the query has no conditions\n"
        "n2    web-n2      critical  no     check c is critical; x\n",
        "",
    )
    assert agent.asked[-3].query == {"explain": "1", "passing": "1"}
    done = rostra_cli("explain", "service", "-format=json", "-passing=false", "-tag=a", "-node-meta=b=c", "web")
    assert json.loads(done.out) == told
    assert agent.asked[-2].query == {"explain": "1", "tag": "a", "node-meta": "b:c"}


@pytest.mark.parametrize(("node", "is_outdated"), [("n1", True), ("n2", False)])
def test_listed_instance_with_refused_updates_is_called_outdated(
    rostra_cli: Any, agent: Any, node: str, is_outdated: bool
) -> None:
    agent.on("GET", "/v1/health/service/web", {"Source": FRESH, "Candidates": [candidate("n1", True)]})
    refusal = {"Node": node, "ServiceID": "web-n1", "ServiceName": "web", "Reason": "ACL not found"}
    agent.on("GET", "/v1/internal/refused-registrations", [refusal])
    done = rostra_cli("explain", "service", "web")
    assert ("status above is outdated" in done.out) == is_outdated


def test_unknown_service_gets_a_suggestion(rostra_cli: Any, agent: Any) -> None:
    for path in ("service/wbe", "connect/web"):
        agent.on("GET", f"/v1/health/{path}", {"Source": FRESH, "Candidates": []})
    agent.on("GET", "/v1/catalog/services", {"web": [], "db": []})
    assert rostra_cli("explain", "service", "wbe") == (
        1,
        "",
        "Error explaining service 'wbe': nothing is registered under this name; did you mean \"web\"?\n",
    )
    assert "it has no sidecar" in rostra_cli("explain", "service", "-connect", "web").err
    assert rostra_cli("explain", "dns") == (1, "", "Missing argument: a name, such as web.service.consul\n")


def test_dns_explanation_shows_records_and_staleness(rostra_cli: Any, agent: Any) -> None:
    told = {
        "Name": "web.service.consul.",
        "Type": "A",
        "Meaning": "instances of the service web",
        "Rcode": "NOERROR",
        "Answer": [{"Name": "web.service.consul.", "Type": "A", "TTL": 0, "Data": f"10.0.0.{n}"} for n in (1, 2)],
        "AtOnce": 1,
        "Source": {"Mode": "cached", "Stale": True, "Text": "what this agent knew"},
        "Candidates": [candidate("n1", True, "its check passes"), candidate("n2", True, "its check passes")],
    }
    agent.on("GET", "/v1/agent/dns/web.service.consul", told)
    assert rostra_cli("explain", "dns", "web.service.consul") == (
        0,
        "web.service.consul. A: instances of the service web\n"
        "NOERROR\n"
        "web.service.consul.  0  A  10.0.0.1\n"
        "web.service.consul.  0  A  10.0.0.2\n"
        "A client without EDNS gets 1 of these records per response, in rotation\n"
        "\n"
        "Node  Service ID  Status   Found  Why\n"
        "n1    web-n1      passing  yes    its check passes\n"
        "n2    web-n2      passing  yes    its check passes\n",
        "This result may be stale: it is from what this agent knew\n",
    )
    assert agent.asked[-1].query == {"type": "A"}
