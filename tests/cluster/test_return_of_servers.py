"""An agent's results survive a lagging server, and the end of a partition."""

import shutil
import uuid
from pathlib import Path

import pytest

from rostra.agent.cluster.access import authorizers
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.caching import cache
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.connection import server_link
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.server.rpc import returning_agents
from rostra.server.state.access.acl import DeleteTokens, SetToken
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.key_value.kv import GetKey, ListKeys, SetKey
from rostra.server.wiring.server import Server
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster
from tests.support.cluster.faults import isolate
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def connect(link: ServerLink, server: Server) -> None:
    async def addresses(has_failed: bool) -> list[ServerAddress]:
        return [ServerAddress(host="127.0.0.1", port=server.rpc_port)]

    link._addresses = addresses
    link.suspend("moving")
    link.suspend("")
    await eventually(lambda: link.connected and link.server_hello["name"] == server.settings.node_name)


async def new_token(server: Server) -> tuple[str, str]:
    accessor = str(uuid.uuid4())
    secret = str(uuid.uuid4())
    await server.node.own_write(SetToken(accessor, {}, secret=secret))
    return accessor, secret


async def test_lagging_server_undoes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with AclCluster(tmp_path) as cluster:
        leader = await cluster.leading()
        lagging = cluster.followers()[0]
        link = cluster.session(leader, "a1")
        await connect(link, leader)
        results = Results(link)
        authorize = AgentAuthorizers(link)
        accessor, revoked = await new_token(leader)
        await leader.node.own_write(SetKey("old", b""))
        await lagging.node.barrier("default")
        isolate(lagging)
        _, valid = await new_token(leader)
        await leader.node.own_write(DeleteTokens((accessor,)))
        await leader.node.own_write(SetKey("new", b""))
        live = results.live(GetKey("new"), token=MANAGEMENT_TOKEN)
        await eventually(lambda: live.rows)
        known = await authorize(Caller(valid))
        with pytest.raises(Denied):
            await authorize(Caller(revoked))

        assert await results.cached(GetKey("new"), token=MANAGEMENT_TOKEN, has_acls=True)
        with monkeypatch.context() as patch:
            patch.setattr(type(lagging.node).at_least, "__defaults__", (0.01,))
            patch.setattr(authorizers, "ASK_S", 0.2)
            patch.setattr(server_link, "HOLD_S", 0.2)
            patch.setattr(cache, "HOLD_S", 0.2)
            await connect(link, lagging)
            assert not await results.live(ListKeys("new"), token=MANAGEMENT_TOKEN).ready(0.2)
            with pytest.raises(NoLeader):
                await results.fetch(ListKeys(""), mode="stale", token=MANAGEMENT_TOKEN)
            assert (await authorize(Caller(valid))).can == known.can
            with pytest.raises(NoLeader):
                await authorize(Caller(revoked))
            with pytest.raises(NoLeader):
                await results.fetch(ServiceInstances("db"), mode="stale", token=valid)
        unknown = results.live(ServiceInstances("db"), token=valid)
        entry, barrier = await results.fetch_with_barrier(GetKey("new"), mode="stale", token=MANAGEMENT_TOKEN)
        assert entry.rows
        assert barrier.age_s
        assert live.age_s
        assert unknown.error is None
        assert live.rows

        await connect(link, leader)
        assert await unknown.ready(10)
        with pytest.raises(Denied):
            await authorize(Caller(revoked))
        await results.close()


async def test_lagging_server_does_not_refuse_the_valid_token_of_a_new_watch(tmp_path: Path) -> None:
    async with AclCluster(tmp_path) as cluster:
        leader = await cluster.leading()
        lagging = cluster.followers()[0]
        link = cluster.session(leader, "a1")
        await connect(link, lagging)
        results = Results(link)
        await lagging.node.barrier("default")
        isolate(lagging)
        _, valid = await new_token(leader)
        barriers = lagging.node.counts["barrier_rounds"]

        live = results.live(ServiceInstances("db"), token=valid)
        await eventually(lambda: live.error or lagging.node.counts["barrier_rounds"] > barriers)
        await link.barrier("stale")  # the server has now replied to the watch
        await connect(link, leader)

        assert live.error is None
        assert await live.ready(10)
        unknown = results.live(ServiceInstances("db"), token=str(uuid.uuid4()))
        assert isinstance(await eventually(lambda: unknown.error), Denied)
        await results.close()


async def test_older_state_wins_once_it_has_a_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        link = cluster.session(await cluster.leading())
        for n in range(50):
            await link.write(SetKey("k", b"%d" % n))
        results = Results(link)
        live = results.live(GetKey("k"))
        await eventually(lambda: live.rows)
        assert (await results.fetch(GetKey("k"))).rows
        await cluster.stop("s1")
        shutil.rmtree(tmp_path / "s1")
        await cluster.start("s1")
        await eventually(lambda: not live.rows, 20)
        assert not (await results.fetch(GetKey("k"))).rows
        await results.close()


@pytest.mark.parametrize("is_dead", [False, True])
async def test_returning_agent_waits_only_for_the_instances_of_other_failed_nodes(
    tmp_path: Path, is_dead: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(returning_agents, "return_s", lambda nodes: 3600)
    async with Cluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        node = server.node
        health = server.parts.leader.health
        links = {name: cluster.session(server, name) for name in ("first", "last")}
        await eventually(lambda: all((name, "serfHealth") in node.tables.checks.rows for name in links))
        await node.own_write(Register("last", skip_node_update=True, service={"name": "db"}))
        results = Results(links["first"])
        db = results.live(ServiceInstances("db"))
        elsewhere = results.live(ServiceInstances("elsewhere"))
        key = results.live(GetKey("k"))
        await eventually(lambda: db.rows and key.is_ready and elsewhere.is_ready)
        failures: list[bool] = []
        db.on_change(lambda: failures.append("critical" in repr(db.rows)))
        for link in links.values():
            link.suspend("partition")
        await eventually(lambda: not server.parts.agents.sessions)
        for name in links:
            member = node.tables.members.rows[name]
            health._liveness.forget((name, member.key_hash))
            await health._mark(member, "failed")
        await node.own_write(SetKey("k", b""))
        await node.own_write(Register("external", address="192.0.2.1", service={"name": "elsewhere"}))

        links["first"].suspend("")
        await eventually(lambda: key.rows and elsewhere.rows)
        await eventually(lambda: ("first", "serfHealth") not in node.tables.ailing)
        assert not failures
        if is_dead:
            server.endpoint.dispatcher.returning._deadlines["first"] = 0.0
        else:
            links["last"].suspend("")
        assert await eventually(lambda: failures) == [is_dead]
        await results.close()
