"""The metrics of a server process."""

from tests.support.servers import Cluster


async def test_recurring_internal_error_is_counted_each_time(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        server = cluster.servers["s1"]
        server.node.store.internal_errors["kv.set: KeyError"] = 3

        assert server.metrics()["counts"]["internal_errors"] == 3
