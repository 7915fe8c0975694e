"""DNS of a dev agent, queried over UDP and TCP."""

import re
from functools import partial

import pytest

from tests.support import dns_client
from tests.support.processes import Agent, HealthPage, Processes, eventually

pytestmark = [pytest.mark.e2e]
both = pytest.mark.parametrize("tcp", [False, True], ids=["udp", "tcp"])


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    agent = module_processes.dev("dns-node")
    for n in (1, 2):
        service = {
            "ID": f"web-{n}",
            "Name": "web",
            "Address": f"10.0.0.{n}",
            "Port": 8000 + n,
            "Tags": [f"v{n}"],
            "Weights": {"Passing": n, "Warning": 1},
        }
        agent.api.done("/v1/agent/service/register", service)
    agent.api.done("/v1/agent/service/register", {"Name": "six", "Address": "fd00::6", "Port": 6})
    agent.api.done("/v1/agent/service/register", {"Name": "here", "Port": 7})
    eventually("all are in the catalog", lambda: {"web", "six", "here"} <= set(_names(agent)), 5)
    eventually("DNS has both", lambda: len(agent.dig("web.service.consul")) == 2, 5)
    return agent


def _names(agent: Agent) -> list[str]:
    return list(agent.api.get("/v1/catalog/services").json())


def _finds(agent: Agent, name: str, expected: list[str]) -> bool:
    return agent.dig(name) == expected


def _response(agent: Agent, *question: str, tcp: bool = False) -> str:
    return str(dns_client.query(agent.host, agent.ports.dns, *question, tcp=tcp))


def _status(text: str) -> str:
    found = re.search(r"status: (\w+)", text)
    return found[1] if found else text


@both
def test_a_query_lists_the_addresses_of_all_instances(agent: Agent, tcp: bool) -> None:
    assert agent.dig("web.service.consul", "A", tcp=tcp) == ["10.0.0.1", "10.0.0.2"]
    assert agent.dig("web.service.dc1.consul", "A", tcp=tcp) == ["10.0.0.1", "10.0.0.2"]
    assert agent.dig("v2.web.service.consul", "A", tcp=tcp) == ["10.0.0.2"]
    assert agent.dig("WEB.Service.CONSUL", "A", tcp=tcp) == ["10.0.0.1", "10.0.0.2"]


@both
def test_aaaa_query_lists_only_ipv6_addresses(agent: Agent, tcp: bool) -> None:
    assert agent.dig("six.service.consul", "AAAA", tcp=tcp) == ["fd00::6"]
    assert agent.dig("web.service.consul", "AAAA", tcp=tcp) == []
    text = _response(agent, "web.service.consul", "AAAA", tcp=tcp)
    assert _status(text) == "NOERROR"
    assert "SOA" in text


@both
def test_srv_names_ports_weights_and_targets_that_can_be_looked_up(agent: Agent, tcp: bool) -> None:
    rows = agent.dig("web.service.consul", "SRV", tcp=tcp)
    assert [row.split()[:3] for row in rows] == [["1", "1", "8001"], ["1", "2", "8002"]]
    for n, row in enumerate(rows, start=1):
        assert agent.dig(row.split()[3], "A", tcp=tcp) == [f"10.0.0.{n}"]
    assert [row.split()[2] for row in agent.dig("_web._v2.service.consul", "SRV", tcp=tcp)] == ["8002"]
    assert agent.dig("here.service.consul", "SRV", tcp=tcp) == ["1 1 7 dns-node.node.dc1.consul."]


@both
def test_a_node_is_found_by_name(agent: Agent, tcp: bool) -> None:
    assert agent.dig("dns-node.node.consul", tcp=tcp) == [agent.host]
    assert agent.dig("dns-node.node.dc1.consul", tcp=tcp) == [agent.host]


@both
@pytest.mark.parametrize("name", ["nothing.service.consul", "nobody.node.consul", "v9.web.service.consul"])
def test_unknown_name_is_nxdomain_with_soa(agent: Agent, name: str, tcp: bool) -> None:
    text = _response(agent, name, tcp=tcp)
    assert _status(text) == "NXDOMAIN"
    assert "flags: qr aa" in text
    assert re.search(r"^consul\.\s+0\s+IN\s+SOA\s", text, re.MULTILINE)


def test_name_is_explained_by_txt_and_cli_and_staleness_is_a_metric(agent: Agent) -> None:
    wanted = '"out dns-node/web-1: it lacks the tag v2"'
    eventually("it is explained", lambda: wanted in agent.dig("_explain.v2.web.service.consul", "TXT"))
    assert "it lacks the tag v2" in agent.said("dns", "explain", "v2.web.service.consul")
    assert "dns_age_seconds" in agent.api.get("/v1/agent/metrics?format=prometheus").text


def test_another_datacenter_is_not_answered_with_our_instances(agent: Agent) -> None:
    text = _response(agent, "web.service.dc9.consul")
    assert _status(text) in ("NXDOMAIN", "SERVFAIL")


def test_answers_say_that_they_are_authoritative_and_may_not_be_cached(agent: Agent) -> None:
    text = _response(agent, "web.service.consul")
    assert "flags: qr aa" in text
    assert re.search(r"^web\.service\.consul\.\s+0\s+IN\s+A\s+10\.0\.0\.1$", text, re.MULTILINE)


def test_another_domain_is_refused_and_never_answered(agent: Agent) -> None:
    assert _status(_response(agent, "example.org")) == "REFUSED"


def test_the_order_of_answers_changes(agent: Agent) -> None:
    answer = partial(dns_client.query, agent.host, agent.ports.dns, "web.service.consul")
    # The 16 orders of one second may all be the same.
    eventually("each comes first", lambda: {str(answer().a.rdata) for _ in range(8)} == {"10.0.0.1", "10.0.0.2"})


def test_each_change_of_health_shows_in_dns(agent: Agent) -> None:
    page = HealthPage(agent.host)
    check = {"HTTP": page.url, "Interval": "1s", "Timeout": "1s"}
    try:
        agent.api.done("/v1/agent/service/register", {"Name": "flip", "Port": page.port, "Check": check})
        eventually("found", lambda: agent.dig("flip.service.consul") == [agent.host], 5)
        changes: list[tuple[int, list[str]]] = [(500, []), (200, [agent.host])]
        for status, expected in changes:
            page.status = status
            eventually(f"DNS follows {status}", partial(_finds, agent, "flip.service.consul", expected), 5)
    finally:
        page.close()


def test_a_registration_shows_in_dns_at_once_and_is_gone_at_once(agent: Agent) -> None:
    agent.api.done("/v1/agent/service/register", {"Name": "quick", "Port": 1})
    eventually("found", lambda: agent.dig("quick.service.consul") == [agent.host], 1.5)
    agent.api.done("/v1/agent/service/deregister/quick")
    eventually("gone", lambda: agent.dig("quick.service.consul") == [], 1.5)
