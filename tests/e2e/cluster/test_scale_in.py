"""A host of a cluster with default deny departs in every way, and returns."""

import re

import pytest

from tests.support.hosts.first_service import Site
from tests.support.hosts.init import Host
from tests.support.processes import Processes, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long]


@pytest.mark.timeout(240)
def test_tokens_end_and_return_with_their_host(processes: Processes) -> None:
    server = Host.new(processes, "s1")
    client = Host.new(processes, "c1")
    management, invitation = re.findall(r"^    (\S+)$", server.init().out, re.MULTILINE)[:2]
    assert 'reconnect_timeout = "168h"' in (server.directory / "config/rostra.hcl").read_text()
    site = Site(server, client, management)
    server.start()
    eventually("the server runs", lambda: site.at_server("members").status == 0, 60)
    assert client.init("-join=-", stdin=invitation).status == 0
    agent = client.start()
    eventually("the client runs", lambda: site.at_client("members").status == 0, 60)

    def tokens() -> set[str]:
        return {one["Description"].split(",")[0] for one in site.get("/v1/acl/tokens") if " c1" in one["Description"]}

    def works() -> bool:
        return tokens() == {"agent of c1", "service web on node c1"} and bool(site.get("/v1/catalog/service/web"))

    for name in ("web", "brief", "changed"):
        assert site.at_client("services", "register", "-create-token", f"-name={name}").status == 0
    assert site.at_client("services", "deregister", "-id=brief").status == 0
    assert site.at_client("services", "register", "-name=changed").status == 0
    eventually("unused tokens are deleted", works, 60)

    meshed = client.directory / "meshed.hcl"
    meshed.write_text('service { name = "meshed", port = 1, connect { sidecar_service {} } }')
    for outcome in ("created", "kept"):  # a draining sidecar still needs its token
        assert f"({outcome} token" in site.at_client("services", "register", "-create-token", str(meshed)).out
        assert site.at_client("services", "deregister", "-id=meshed").status == 0
    eventually("the token ends with the drain", works, 90)

    assert site.at_client("leave").status == 0
    agent.wait(30)
    eventually("the tokens are suspended", lambda: not tokens(), 60)
    (client.directory / "config/short.hcl").write_text('advertise_reconnect_timeout = "2s"')
    agent = client.start()
    eventually("the host works after leaving", works, 60)
    assert "ordinary reboot" in agent.log
    assert "ordinary reboot" in site.at_client("doctor", f"-config-dir={client.directory}/config").out

    def kill_and_await_removal() -> None:
        agent.kill_tree()
        eventually("the host is removed", lambda: len(site.get("/v1/agent/members")) == 1, 90)
        assert not tokens()
        assert not site.get("/v1/catalog/service/web")

    kill_and_await_removal()
    agent = client.start()
    eventually("the host works after its removal", works, 60)
    eventually("it serves DNS", lambda: client.finds("s1"), 30)
    assert "ACL not found" not in agent.log
    kill_and_await_removal()

    successor = Host.new(processes, "successor")
    successor.name = "c1"
    assert successor.init("-join=-", stdin=site.at_server("join-token", "create").out).status == 0
    agent = client.start()
    eventually("the old key is refused", lambda: "has since gone to another node key" in agent.log, 60)
    assert tokens() == {"agent of c1"}
