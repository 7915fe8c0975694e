"""Indexes and ages stay true when permissions change, and when another datacenter's server is outdated."""

import asyncio
from pathlib import Path

import pytest

from rostra.server.state.key_value.kv import ListKeys
from rostra.wire.errors import NoLeader
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.federation.reads import WEB, federated, ready, short_waits  # noqa: F401
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", [1, 40], ids=["batched", "streamed"])
async def test_other_permissions_raise_the_index(tmp_path: Path, count: int) -> None:
    async with acl_cluster(tmp_path) as (_, (api,)):
        await asyncio.gather(*(manage(api, "PUT", f"kv/{part}/{n}") for part in "ab" for n in range(count)))
        first, second = [{"Name": part, "Rules": f'key_prefix "{part}" {{ policy = "read" }}'} for part in "ab"]
        await manage(api, "PUT", "acl/policy", first)
        policy = await manage(api, "PUT", "acl/policy", {"Name": "b"})
        role = await manage(api, "PUT", "acl/role", {"Name": "r", "Policies": [{"Name": "b"}]})
        token = await manage(api, "PUT", "acl/token", {"Policies": [{"Name": "a"}], "Roles": [{"Name": "r"}]})

        async def read(index: int = 0) -> tuple[int, int]:
            await manage(api, "GET", "kv/?recurse")  # a result that the token could share
            reply = await api.get(f"/v1/kv/?recurse&index={index}", **{"X-Consul-Token": token["SecretID"]})
            return int(reply.headers["X-Consul-Index"]), len(reply.json)

        for parts, *change in (
            (2, "PUT", f"acl/policy/{policy['ID']}", second),
            (1, "PUT", f"acl/role/{role['ID']}", {"Name": "r"}),
            (2, "PUT", f"acl/token/{token['AccessorID']}", {"Policies": [{"Name": "a"}, {"Name": "b"}]}),
            (1, "DELETE", f"acl/policy/{policy['ID']}"),
        ):
            before, _ = await read()
            waiting = asyncio.create_task(read(before))
            await eventually(lambda: any(one._waiters for one in api.agent.results._lives.values()))
            await manage(api, *change)
            index, keys = await waiting
            assert index > before
            assert keys == parts * count
            assert await read() == await read() == (index, keys)


async def test_outdated_server_of_another_datacenter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.federation.reads.inbound_reads.REPORT_S", 0.02)
    async with federated(tmp_path) as both:
        await both.register("a")
        results = await both.agent()
        live = await ready(results)
        with monkeypatch.context() as patch:
            patch.setattr(both.far.node, "contact", lambda: (False, 60_000))
            await eventually(lambda: live.age_s >= 59)
            results.site_index = both.far.node.store.index + 1000  # as if another server had sent that index
            entry, barrier = await results.fetch_with_barrier(WEB, mode="stale")
            assert entry.rows
            assert barrier.age_s
            with pytest.raises(NoLeader, match="older data"):
                await results.fetch(ListKeys(""), mode="stale")
            new = results.live(ListKeys(""))
            with pytest.raises(NoLeader, match="older data"):
                await new.ready(60)
        await eventually(lambda: new.is_current and not live.age_s, 20)
        assert (await results.fetch_with_barrier(WEB, mode="stale"))[1].age_s is None
