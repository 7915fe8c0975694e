"""A leader whose disk is slow."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.doctor.facts import names_sick_server
from rostra.runtime.observability import conditions
from rostra.server.leader import slow_disk, slow_leader
from rostra.server.state.key_value.kv import SetKey
from rostra.server.wiring.server import Server
from rostra.wire.errors import Conflict
from rostra.wire.methods.status import SLOW_LEADER_PART
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slow_disk, "WINDOW_S", 0.5)
    monkeypatch.setattr(slow_disk, "WRITES_MIN", 2)


def delay_disk(server: Server, delay_s: float) -> None:
    """Make each write of the Raft log take longer. The sleep is the injected fault, and awaits nothing."""
    writer: Any = server.node.raft._journal._writer
    write = writer.write

    def write_slowly(*arguments: object) -> None:
        time.sleep(delay_s)
        write(*arguments)

    writer.write = write_slowly


async def reported_after_slow_writes(server: Server, part: str) -> str:
    """Delay the server's disk, and write until it reports that."""
    delay_disk(server, 0.3)

    async def problem() -> str:
        await server.node.own_write(SetKey("key", b"value"), hold_s=10)
        return next((one.problem for one in conditions.current() if one.part == part), "")

    return await eventually(problem, 30)


async def test_slow_leader_transfers_leadership_and_the_others_know_that_it_recovers(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        slow = await cluster.leading()
        assert "It has transferred leadership" in await reported_after_slow_writes(slow, slow_leader.PART)
        leader = await cluster.leading()
        assert leader is not slow
        await eventually(lambda: [p.id for p in leader.node.raft.peers() if p.is_recovering] == [slow.node.node_id])


async def test_setting_turns_the_transfer_into_a_report_that_ends_with_the_leadership(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        name = cluster.followers()[0].settings.node_name
        await cluster.stop(name)
        slow = await cluster.add(name, transfer_slow_leader=False)

        async def leads() -> bool:
            with suppress(Conflict):  # until the leader is connected to the restarted server
                await cluster.call("raft.transfer-leader", {"name": name})
            return slow.node.is_leader

        await eventually(leads)
        problem = await reported_after_slow_writes(slow, SLOW_LEADER_PART)
        assert "`transfer_slow_leader` is false" in problem
        assert f"server {name}" in problem
        assert names_sick_server(SLOW_LEADER_PART)
        assert slow.node.is_leader

        await cluster.call("raft.transfer-leader", {"name": cluster.followers()[0].settings.node_name})
        await eventually(lambda: SLOW_LEADER_PART not in {one.part for one in conditions.current()})


async def test_servers_elect_a_leader_although_every_sync_outlasts_the_election_timeout(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        previous = await cluster.leading()
        for server in cluster.followers():
            delay_disk(server, 1.0)

        await cluster.stop(previous.settings.node_name)

        async def writes() -> bool:
            leader = cluster.leader()
            assert leader is not None
            await leader.node.own_write(SetKey("key", b"value"), hold_s=10)
            return True

        await eventually(writes, 8)
