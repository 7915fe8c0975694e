"""Servers whose states differ: which of them stop, and what the operator is told."""

import asyncio

import pytest

from rostra.runtime.observability import conditions
from rostra.runtime.storage.damaged_files import UnusableData
from rostra.server.members import divergence
from rostra.server.state import store
from rostra.server.state.key_value.kv import GetKey, SetKey
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


class WatchedCluster(Cluster):
    """Records the exit status of each server that would end its process."""

    def __init__(self, directory):
        super().__init__(directory)
        self.exits = {}

    async def start(self, name, **changed):
        server = await super().start(name, **changed)
        server.lifetime.exit = lambda status: self.exits.update({name: status})
        return server

    async def diverge(self, server):
        """Commit a write that this server applies with another value."""
        state = server.node.store
        apply_all = state.apply_all
        state.apply_all = lambda entries: apply_all([entry.replace(b"<right>", b"<wrong>") for entry in entries])
        await server.node.own_write(SetKey("key", b"<right>"))


@pytest.fixture(autouse=True)
def frequent_comparisons(monkeypatch):
    monkeypatch.setattr(divergence, "COMPARE_EVERY_S", 0.1)


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_diverged_server_stops_and_does_not_restart(tmp_path, role):
    async with WatchedCluster(tmp_path) as cluster:
        leader = await cluster.leading()
        wrong = leader if role == "leader" else cluster.followers()[0]
        name = wrong.node.name
        await cluster.diverge(wrong)
        await eventually(lambda: cluster.exits)
        await cluster.stop(name)

        session = cluster.session(await cluster.leading())
        ((_, row),) = (await session.read(GetKey("key"))).rows
        assert b"<right>" in row
        assert await session.write(SetKey("later", b""))
        await eventually(lambda: any(f"the state of {name} " in each.problem for each in conditions.current()))
        with pytest.raises(UnusableData, match=f"has diverged.*force-leave -prune {name}"):
            await cluster.start(name)
        assert cluster.exits == {name: 78}


async def test_two_servers_that_differ_keep_running_until_the_third_returns(tmp_path):
    async with WatchedCluster(tmp_path) as cluster:
        await cluster.leading()
        await cluster.stop("s3")
        await cluster.diverge(cluster.servers["s1"])
        await eventually(lambda: any(each.part == divergence.PART for each in conditions.current()))
        assert await cluster.servers["s2"].node.own_write(SetKey("later", b""))
        assert cluster.exits == {}

        await cluster.start("s3")
        assert await eventually(lambda: cluster.exits) == {"s1": 78}


async def test_divergence_is_found_among_the_maximum_number_of_spans(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "SPAN_COMMANDS", 1)
    async with WatchedCluster(tmp_path) as cluster:
        node = (await cluster.leading()).node
        for _ in range(store.SPANS_MAX // 128):
            await asyncio.gather(*(node.own_write(SetKey("other", b"")) for _ in range(128)))
        assert len(node.store.span_checksums()) == store.SPANS_MAX

        await cluster.diverge(cluster.servers["s2"])
        assert await eventually(lambda: cluster.exits) == {"s2": 78}


async def test_setting_turns_the_exit_into_a_report_and_lets_a_stopped_server_start(tmp_path):
    async with WatchedCluster(tmp_path) as cluster:
        await cluster.leading()
        await cluster.diverge(cluster.servers["s2"])
        await eventually(lambda: cluster.exits)
        await cluster.stop("s2")
        cluster.exits.clear()

        server = await cluster.start("s2", stop_on_divergence=False)
        await eventually(lambda: any(each.part == divergence.MARKER for each in conditions.current()))
        await cluster.diverge(server)
        await eventually(lambda: any("A quorum agrees against" in each.problem for each in conditions.current()))
        assert await server.node.own_write(SetKey("later", b""))
        assert cluster.exits == {}
