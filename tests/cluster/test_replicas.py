"""An agent moves to a replica, which then serves its reads and watches; a knock tells of bounds."""

import asyncio
import itertools
from pathlib import Path

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.connection.known_servers import KnownServers, go_to_replicas, in_order
from rostra.cli.doctor import servers as doctor
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.state.key_value.kv import GetKey, SetKey
from tests.support.servers import Cluster
from tests.support.waiting import eventually


async def test_agent_moves_to_preferred_replica_and_resumes_watch(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        session = cluster.session(cluster.servers["s1"], "a1")
        results = Results(session)
        known = KnownServers(None)
        await eventually(lambda: session.write(SetKey("k", b"1")))
        live = results.live(GetKey("k"))
        await eventually(lambda: live.rows["k"])
        replica = await cluster.grow("r1", non_voting_server=True)

        async def knows_it() -> bool:
            await known.learn(session)
            return bool(known.replicas)

        await eventually(knows_it)
        node = next(n for n in map(str, itertools.count()) if in_order(known.now, n)[0].key_hash in known.replicas)

        moving = asyncio.create_task(go_to_replicas(session, known, node, every_s=0.05))
        try:
            await eventually(lambda: replica.node.watches.counts["watch_resumes"])
            await eventually(lambda: session.write(SetKey("k", b"2")))
            assert (await eventually(lambda: results.fetch(GetKey("k")))).rows["k"][1] == b"2"
            await eventually(lambda: live.rows["k"][1] == b"2")
            assert replica.node.watches.counts["watch_full_answers"] == 0
        finally:
            moving.cancel()
            await asyncio.gather(moving, results.close(), return_exceptions=True)


async def test_admission_check_reports_nearly_reached_limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.rpc.endpoint.clients_max", lambda level: 1)
    monkeypatch.setattr("rostra.server.rpc.capacity.LOOK_S", 0.1)
    async with Cluster(tmp_path, size=1) as cluster:
        server = cluster.servers["s1"]
        identity = NodeIdentity.open(tmp_path / "a1", "a1", parse_secrets([cluster.secret]))

        async def is_told() -> bool:
            answer = await doctor._check_admission(f"127.0.0.1:{server.rpc_port}", identity, {})
            return any("1 of 1 nodes" in found for found, _ in answer.near or ())

        await eventually(is_told)
        assert server.metrics(server.node.tables)["bounds"]["nodes"] == 1
