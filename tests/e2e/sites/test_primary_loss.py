"""A secondary that loses its primary, with real agents and the CLI."""

import json
from contextlib import closing
from functools import partial

import pytest

from tests.support.mesh.two_services import register
from tests.support.processes import Agent, EchoServer, ProcessCluster, Processes, eventually
from tests.support.releases import VERSIONS, release

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SECRET = "3c1d5e0a-7b52-4c1e-9d0f-6a8b2e4f7c91"


def start(processes: Processes, datacenter: str, *flags: str, tokens: str = "") -> Agent:
    settings = f'-hcl=primary_datacenter = "dc1"\nacl {{ enabled = true\ndefault_policy = "deny"\n{tokens} }}'
    agent = processes.server(f"s-{datacenter}", f"-datacenter={datacenter}", settings, *flags, wait=False)
    agent.env["CONSUL_HTTP_TOKEN"] = SECRET
    return agent


def status_of(agent: Agent, path: str, secret: str = SECRET) -> int:
    return agent.api.get(f"/v1/{path}?token={secret}").status


def link(agent: Agent) -> dict[str, str]:
    (found,) = agent.api.get(f"/v1/links?token={SECRET}").json()
    return found


def reports_conflict(agent: Agent, other: str) -> bool:
    """Return whether the link's state, the log and the metrics all report that dc1 must follow dc2."""
    advice = "run `rostra link follow dc2` in dc1"
    shown = link(agent)
    metrics = agent.api.get(f"/v1/agent/metrics?format=prometheus&token={SECRET}").text
    is_in_state = shown["State"] == "conflict" and advice in shown["Reason"]
    return is_in_state and advice in agent.process.log and f'link_conflict{{datacenter="{other}"}} 1' in metrics


@pytest.mark.long
def test_secondary_outlives_its_primary_and_the_returning_primary_follows_it(processes: Processes) -> None:
    dc1 = start(processes, "dc1", tokens=f'tokens {{ initial_management = "{SECRET}" }}')
    eventually("dc1 has its management token", lambda: status_of(dc1, "acl/token/self") == 200, 30)
    link_token = dc1.said("link", "create", "dc2").strip()
    web, leaked = (
        json.loads(dc1.said("acl", "token", "create", f"-service-identity={name}", "-format=json"))
        for name in ("web", "leaked")
    )
    dc2 = start(processes, "dc2", f'-hcl=link_token = "{link_token}"')
    eventually("dc2 has the tokens", lambda: status_of(dc2, "acl/token/self", leaked["SecretID"]) == 200, 30)

    dc1.process.kill_tree()
    dc2.process.kill_tree()
    processes.restart(dc2)
    eventually("dc2 signs leaves", lambda: status_of(dc2, "agent/connect/ca/leaf/web", web["SecretID"]) == 200, 30)

    dc2.said("link", "block", f"-accessor-id={leaked['AccessorID']}")
    assert status_of(dc2, "acl/token/self", leaked["SecretID"]) == 403
    assert f"rostra acl token delete -accessor-id={leaked['AccessorID']}" in dc2.said("link", "overrides")

    refused = dc2.rostra("link", "promote")
    assert refused.status == 2
    assert " s old " in refused.err
    assert "rostra link promote -force" in refused.err
    assert "now the primary (epoch 2)" in dc2.said("link", "promote", "-force")
    dc2.said("acl", "token", "delete", f"-accessor-id={leaked['AccessorID']}")
    eventually("the block has ended", lambda: dc2.api.get(f"/v1/operator/overrides?token={SECRET}").json() == [])

    processes.restart(dc1)
    for agent, other in ((dc1, "dc2"), (dc2, "dc1")):
        eventually(f"{agent.name} reports the conflict", partial(reports_conflict, agent, other), 30)

    shown = dc1.rostra("link", "follow", "dc2")
    assert shown.status == 2
    assert f"token {leaked['AccessorID']}" in shown.out
    assert "rostra acl set-agent-token" in shown.out
    assert "now follows dc2 (epoch 2)" in dc1.said("link", "follow", "-force", "dc2")
    eventually("dc1 has the revocation", lambda: status_of(dc1, "acl/token/self", leaked["SecretID"]) == 403, 30)
    eventually("the link is active", lambda: link(dc1)["State"] == link(dc2)["State"] == "active", 30)
    assert status_of(dc1, "acl/token/self", web["SecretID"]) == 200


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_agent_of_an_earlier_release_enforces_a_local_deny(processes: Processes, version: str) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("s1")
    cluster.start("c1", env=release(version, processes.directory))
    cluster.wait_until_healthy()
    server = cluster.agents["s1"]
    old = cluster.agents["c1"]
    with closing(EchoServer(old.host, "api")) as api:
        mesh = register(old, api)
        mesh.intend("allow")
        eventually("web reaches api", mesh.greeted, 30)

        server.said("link", "block", "*", "*")

        eventually("web is refused", lambda: not mesh.greeted())
        assert old.api.get("/v1/connect/intentions/check?source=web&destination=api").json() == {"Allowed": False}
        server.said("link", "unblock", "*", "*")
        eventually("web reaches api again", mesh.greeted)
