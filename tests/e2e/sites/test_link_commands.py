"""`rostra link`, `join -wan` and their settings, with real agents."""

import json

import pytest

from tests.support.processes import Agent, Ports, Processes, eventually

pytestmark = pytest.mark.slow


def states(agent: Agent) -> dict[str, str]:
    return {link["Name"]: link["State"] for link in agent.api.get("/v1/links").json()}


def test_links_are_made_shown_and_removed(processes: Processes) -> None:
    dc1 = processes.server("s1", "-datacenter=dc1")
    token = processes.directory / "link.token"
    token.write_text(dc1.said("link", "create", "dc2"))
    token.chmod(0o600)
    pending = dc1.rostra("link", "status")
    assert pending.status == 2
    assert "pending since" in pending.out

    address = f"{dc1.host}:{dc1.ports.server}"
    dc2 = processes.server("s2", "-datacenter=dc2", f'-hcl=link_token {{ file = "{token}" }}', wait=False)
    dc3 = processes.server("s3", "-datacenter=dc3", f"-retry-join-wan={address}", wait=False)
    eventually("both links are active", lambda: states(dc1) == {"dc2": "active", "dc3": "active"}, 30)
    assert dc2.said("link", "establish", f"@{token}") == "Linked with datacenter dc1.\n"

    def status_equal_to_api():
        (link,) = json.loads(dc1.said("link", "status", "-format=json", "dc3"))["Links"]
        assert link == dc1.api.get("/v1/link/dc3").json()
        return link

    shown = eventually("the new link does not change between two reads", status_equal_to_api)
    assert [server["Address"] for server in shown["Servers"]] == [f"{dc3.host}:{dc3.ports.server}"]
    assert [line.split()[:2] for line in dc1.said("link", "list").splitlines()[1:]] == [
        ["dc2", "active"],
        ["dc3", "active"],
    ]

    assert "run `rostra link remove dc3` here" in dc1.rostra("force-leave", "-wan", "s3.dc3").err
    dc1.said("link", "remove", "dc3")
    assert dc1.api.get("/v1/link/dc3").status == 404
    eventually("the retry loop has seen the removal", lambda: "a removed link is not made again" in dc3.process.log, 30)
    assert states(dc1) == {"dc2": "active"}
    assert states(dc3) == {"dc1": "terminated"}
    assert dc3.said("join", "-wan", address) == "Successfully joined cluster by contacting 1 nodes.\n"
    eventually("the link is active again", lambda: states(dc3) == {"dc1": "active"})
    assert not [agent.name for agent in (dc1, dc2, dc3) if token.read_text().strip() in agent.process.log]


@pytest.mark.long
def test_two_development_agents_link_as_soon_as_they_name_a_leader(processes: Processes) -> None:
    dc1 = processes.agent("a", "-dev")
    eventually("dc1 has a leader", lambda: dc1.api.get("/v1/status/leader").json(), 30)
    ports = Ports.free(dc1.host)
    wan_port = ports.serf  # which -dev does not use otherwise
    dc2 = processes.agent("b", "-dev", "-datacenter=dc2", f"-serf-wan-port={wan_port}", host=dc1.host, ports=ports)
    eventually("dc2 has a leader", lambda: dc2.api.get("/v1/status/leader").json(), 30)
    assert dc2.api.request("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web"}).status == 200
    dc1.said("join", "-wan", f"{dc2.host}:{wan_port}")
    assert dc1.said("config", "list", "-kind=service-defaults", "-datacenter=dc2") == "web\n"
