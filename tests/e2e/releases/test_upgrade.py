"""Released versions and this one in one cluster: each order of an upgrade, back again, and what older servers hold up.

Clients write and ask all the time: nothing that was acknowledged may be lost, no answer wrong, and nothing may restart
but what is upgraded.
"""

from contextlib import closing

import pytest

from rostra import __version__
from rostra.runtime.tls.secret import generate_secret
from rostra.wire.feature_level import LEVEL
from tests.support.mesh.two_services import register
from tests.support.processes import EchoServer, ProcessCluster, Processes, eventually
from tests.support.releases import LEVELS, PREVIOUS_LEVEL_VERSION, VERSIONS, release
from tests.support.upgrades.fleet import CLIENTS, NEW, SERVERS, Fleet

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

PREVIOUS_LEVEL = LEVELS[PREVIOUS_LEVEL_VERSION]
#: An entry that needs this version's feature level.
NEW_ENTRY = {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "RouteDefaults": {"RequestTimeout": "1s"}}


def outdated(name: str) -> str:
    return f"{name} runs {PREVIOUS_LEVEL_VERSION}, which supports feature level {PREVIOUS_LEVEL}"


@pytest.mark.long
def test_mixed_versions_work_and_feature_level_rises_with_the_last_server(processes: Processes) -> None:
    fleet = Fleet(processes, PREVIOUS_LEVEL_VERSION)
    agents = fleet.cluster.agents

    def is_held_up() -> bool:
        """On a busy machine an old server may win the lead back meanwhile."""
        fleet.cluster.lead("s1")
        assert fleet.features("s1")["Level"] == PREVIOUS_LEVEL
        assert f"{outdated('s2')}: upgrade it; {outdated('s3')}" in agents["s1"].said("operator", "feature", "list")
        refused = agents["s1"].api.put("/v1/config", NEW_ENTRY)
        assert refused.status == 409
        assert f"needs level {LEVEL}, this cluster is at {PREVIOUS_LEVEL}: {outdated('s2')}" in refused.text
        return True

    with fleet.under_load():
        fleet.change(NEW, "c1")  # an agent before the servers
        assert agents["c1"].api.put("/v1/config", NEW_ENTRY).status != 200

        fleet.change(NEW, "s1")
        eventually("a new leader says who holds it up", is_held_up, 20)
        fleet.change(fleet.old, "s1")  # and back: nothing new is in its log

        fleet.change(NEW, "s1", "s2", "s3")
        eventually("the entry can be written", lambda: agents["c1"].api.put("/v1/config", NEW_ENTRY).status == 200)
        # Each server tells the level that it knows: a follower learns of a new one a moment after the leader.
        eventually("the level at the agent's server", lambda: fleet.features("c1")["Level"] == LEVEL)
        assert "false" not in agents["c1"].said("operator", "feature", "list")
        # c2 stays as it is: an agent that is upgraded after the servers


def upgrade_with_rollbacks(fleet: Fleet, order: list[str]) -> None:
    """Upgrade every node in this order. The first two, and one server, go back once on the way."""
    for name in order:
        fleet.change(NEW, name)
        if name == "s1":
            fleet.lead("s1")  # old followers apply what a new leader writes
            assert fleet.cluster.agents["c2"].api.put("/v1/event/fire/deploy").status == 200
        if name in ("s1", *order[:2]):  # and back again, while the level has not risen
            fleet.change(fleet.old, name)
            fleet.change(NEW, name)
        if name == "s3":
            eventually("c2 reports the new level", lambda: fleet.features("c2")["Level"] == LEVEL)
    eventually("the level has risen", lambda: fleet.features("s1")["Level"] == LEVEL)


@pytest.mark.parametrize("version", VERSIONS)
def test_rolling_upgrade_and_rollback_lose_nothing(processes: Processes, version: str) -> None:
    fleet = Fleet(processes, version)
    with fleet.under_load():
        upgrade_with_rollbacks(fleet, [*SERVERS, *CLIENTS])


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.parametrize("order", [SERVERS + CLIENTS, CLIENTS + SERVERS], ids=["servers first", "clients first"])
def test_an_upgrade_under_full_load_loses_nothing(processes: Processes, order: list[str]) -> None:
    fleet = Fleet(processes, VERSIONS[-1], has_full_load=True)
    with fleet.under_load():
        upgrade_with_rollbacks(fleet, order)


@pytest.mark.parametrize("version", VERSIONS)
def test_old_and_new_proxies_work_with_both_servers_and_fail_closed_on_l7_rules(
    processes: Processes, version: str
) -> None:
    old = release(version, processes.directory)
    cluster = ProcessCluster(processes, ["s1"], CLIENTS)
    cluster.start("s1", "c1", env=old)
    cluster.start("c2", env=NEW)
    cluster.wait_until_healthy()
    c1, c2 = (cluster.agents[name] for name in CLIENTS)
    with closing(EchoServer(c1.host, "api")) as api1, closing(EchoServer(c2.host, "api")) as api2:
        meshes = [register(c1, api1), register(c2, api2)]

        def greetings() -> set[bool]:
            return {mesh.greeted() for mesh in meshes for _ in range(8)}

        meshes[0].intend("allow")
        eventually("both instances", lambda: len(c2.api.get("/v1/health/connect/api?passing").json()) == 2)
        eventually("the old server serves both", lambda: greetings() == {True})
        cluster.agents["s1"].process.stop()
        cluster.start("s1", env=NEW)
        resolver = {"Kind": "service-resolver", "Name": "api", "Redirect": {"Service": "nowhere"}}
        eventually("entries can be written", lambda: c2.api.put("/v1/config", resolver).status == 200)
        eventually("the new agent follows them without a restart", lambda: not meshes[1].greeted())
        c2.said("config", "delete", "-kind=service-resolver", "-name=api")
        eventually("both reach api again", lambda: greetings() == {True})
        source = {"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathExact": "/open"}}]}
        c2.api.done("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": [source]})
        eventually("neither lets in what it cannot look into", lambda: greetings() == {False})


def test_server_below_the_feature_level_is_refused_with_the_reason(processes: Processes) -> None:
    secret = f"-encrypt={generate_secret()}"
    server = processes.server("s1", secret)
    eventually("the level", lambda: server.api.get("/v1/operator/features").json()["Level"] == LEVEL)
    late = processes.agent(
        "s2",
        "-server",
        f"-retry-join={server.host}:{server.ports.serf}",
        secret,
        ports=server.ports,
        data_dir=processes.directory / "s2",
        env=release(PREVIOUS_LEVEL_VERSION, processes.directory),
    )
    why = f"{outdated('s2')}, and this cluster is at {LEVEL}: install {__version__} or a newer version"
    eventually("it is told", lambda: why in late.process.log)
    waiting = server.api.get("/v1/operator/raft/configuration").json()["Waiting"]
    assert [(row["Node"], why in row["Problem"]) for row in waiting] == [("s2", True)]
    refused = server.rostra("operator", "raft", "add-peer", "s2")
    assert refused.status == 1
    assert why in refused.err
    assert late.process.popen.poll() is None
