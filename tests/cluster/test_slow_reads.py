"""A read's deadline counts from its last progress, and a read that times out is not reported as a possible write."""

import asyncio

import pytest

from rostra.agent.cluster.connection import server_link
from rostra.agent.cluster.sites import remote_results
from rostra.server.federation.reads import outbound_reads
from rostra.server.node.watches import SharedWatch
from rostra.server.rpc.dispatch import Dispatcher
from rostra.server.state.key_value.kv import ListKeys, SetKey
from rostra.wire import progress
from rostra.wire.errors import NoLeader
from rostra.wire.methods.status import STATUS_PEERS
from tests.support.federation.reads import federated
from tests.support.servers import Cluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SILENT_S = 2.0


async def test_read_that_takes_longer_than_its_timeout_succeeds_on_every_hop(tmp_path, monkeypatch):
    refresh = SharedWatch._refresh_sliced

    async def slowly(watch, steps):
        await asyncio.sleep(1.5 * SILENT_S)
        await refresh(watch, steps)

    async with federated(tmp_path) as both:
        remote = await both.agent()
        local = both.sites["dc2"].session(both.far)
        await asyncio.gather(*(local.write(SetKey(f"k/{number}", b"")) for number in range(40)))
        monkeypatch.setattr(SharedWatch, "_refresh_sliced", slowly)
        monkeypatch.setattr(progress, "PROGRESS_EVERY_S", 0.05)
        monkeypatch.setattr(server_link, "HOLD_S", SILENT_S)
        monkeypatch.setattr(outbound_reads, "SILENT_S", SILENT_S)
        monkeypatch.setattr(remote_results, "SILENT_S", SILENT_S)

        results = await asyncio.gather(local.read(ListKeys("k/")), remote.fetch(ListKeys("k/")))

        assert [len(result.rows) for result in results] == [40, 40]


async def test_read_only_method_that_times_out_is_safe_to_retry(tmp_path, monkeypatch):
    async with Cluster(tmp_path, 1) as cluster:
        session = cluster.session(cluster.servers["s1"])
        await session.barrier("default")
        monkeypatch.setattr(Dispatcher, "_call_method", lambda *arguments: None)
        with pytest.raises(NoLeader, match=r"did not respond to the read status\.peers in time"):
            await session.call(STATUS_PEERS, {}, timeout_s=0.01)
