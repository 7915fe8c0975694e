"""Two agents with one key: the servers admit only one at a time, but never keep out a restart or a move."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from rostra.agent.cluster.membership.join import AgentInfo, JoinListener
from rostra.runtime.tls.identity import NodeIdentity, has_certificate
from rostra.server.members import clones
from rostra.server.node.server_pool import dial
from rostra.server.wiring.server import Server
from rostra.wire.errors import Denied
from rostra.wire.rpc import RpcClient, hello
from tests.support.cluster.enrolment import identity_of, pinging, row
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HERE = "127.0.0.2"
THERE = "127.0.0.3"


async def connect(server: Server, identity: NodeIdentity, address: str, process: str, port: int = 1) -> RpcClient:
    """Connect as a newly started agent."""
    said = hello("rpc", name=identity.node_name, address=address, serf_port=port, process=process, is_new=True)
    connection, _, _ = await dial(
        "127.0.0.1", server.rpc_port, identity.client_context(), said, key_hash=None, timeout_s=30.0
    )
    client = RpcClient(connection)
    connection.on_frame = client.on_frame
    connection.on_lost = client.on_lost
    return client


async def test_clone_is_refused_by_every_server_until_the_original_is_silent(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        first, second = cluster.followers()
        await eventually(lambda: len(second.parts.peers.clients()) == len(leader.parts.peers.clients()) == 2)
        identity = identity_of(cluster, "c1", "c1")
        original = await connect(first, identity, HERE, "original")
        async with pinging(original):
            for server, address, process in ((first, THERE, "a"), (second, HERE, "b"), (leader, THERE, "")):
                with pytest.raises(Denied, match=f"runs at {HERE}.*clone at {address}"):
                    await connect(server, identity, address, process)
            assert (await connect(second, identity, HERE, "original")).open
            assert row(leader, "c1").address == HERE
            as_doctor = hello("knock", name="c1", address=THERE)
            with pytest.raises(Denied, match="empty the data directory"):
                await dial("127.0.0.1", first.rpc_port, identity.client_context(), as_doctor, key_hash=None)

        await connect(leader, identity, THERE, "moved")
        assert row(leader, "c1").address == THERE
        await eventually(lambda: not original.open)


async def test_probe_finds_the_original_and_its_node_is_reserved_for_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(clones, "SILENT_S", 0.0)
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        identity = identity_of(cluster, "c1", "c1")
        info = AgentInfo(identity.node_id, "c1", "client", "dc1", process="original")
        listener = JoinListener(identity, lambda: info, list)
        port = await listener.start(HERE, 0)
        try:
            await connect(server, identity, HERE, "original", port)
            server.endpoint.hang_up()
            with pytest.raises(Denied, match="clone"):
                await connect(server, identity, HERE, "clone")
        finally:
            await listener.stop()

        with pytest.raises(Denied, match="clone"):
            await connect(server, identity, HERE, "clone")
        monkeypatch.setattr(clones, "RESERVED_S", 0.0)
        assert (await connect(server, identity, HERE, "clone")).open


async def test_of_two_agents_that_connect_at_once_only_the_listed_one_stays(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, AsyncExitStack() as stack:
        leader = await cluster.leading()
        first, second = cluster.followers()
        identity = identity_of(cluster, "c1", "c1")
        both = await asyncio.gather(connect(first, identity, HERE, "a"), connect(second, identity, THERE, "b"))
        for client in both:
            await stack.enter_async_context(pinging(client))

        await eventually(lambda: not all(client.open for client in both))
        assert both[(HERE, THERE).index(row(leader, "c1").address)].open


async def test_reservation_holds_at_a_server_that_has_never_seen_the_clone(tmp_path, monkeypatch):
    async with Cluster(tmp_path) as cluster:
        first, second = cluster.followers()
        identity = identity_of(cluster, "c1", "c1")
        original = await connect(first, identity, HERE, "original")
        async with pinging(original):
            with pytest.raises(Denied, match="clone"):
                await connect(first, identity, THERE, "clone")
        monkeypatch.setattr(clones, "SILENT_S", 0.0)  # one sighting is enough, and the original is silent

        with pytest.raises(Denied, match="clone"):
            await connect(second, identity, THERE, "clone")
        assert (await connect(second, identity, HERE, "restarted original")).open


async def test_certificate_of_a_removed_key_does_not_replace_a_join_token(tmp_path):
    async with Cluster(tmp_path, size=1):
        await eventually(lambda: has_certificate(tmp_path / "s1"))
    (tmp_path / "s1/tls/node.key").unlink()
    assert not has_certificate(tmp_path / "s1")
