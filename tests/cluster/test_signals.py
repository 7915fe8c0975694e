"""Clients that wait on one list in order to read others get their signal, and other watches sleep.

The requests are those of Spring Cloud Consul and Fabio. The blocking queries wait longer than the tests do.
"""

import asyncio
import json
import sys

import aiohttp
import pytest

from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.cluster.call_counts import COUNTED, is_called_by_duty, is_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WEB = 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'


class Client:
    """Reads with its own token, and writes with the management token."""

    def __init__(self, api, http):
        self.api = api
        self.http = http
        self.token = MANAGEMENT_TOKEN

    async def restrict(self, name, rules):
        await self.put("acl/policy", {"Name": name, "Rules": rules})
        self.token = (await self.put("acl/token", {"Policies": [{"Name": name}]}))["SecretID"]

    async def put(self, path, body=""):
        return await manage(self.api, "PUT", path, body)

    async def register(self, name="web", port=9001, node="n", address="192.0.2.1", has_check=True):
        service = {"Service": name, "Port": port, "Tags": [f"urlprefix-/{name}"]}
        checks = [{"Name": name, "ServiceID": name, "Status": "passing"}] if has_check else []
        await self.put("catalog/register", {"Node": node, "Address": address, "Service": service, "Checks": checks})

    async def get(self, path, index=0):
        """Return the index and the decoded body."""
        url = f"/v1/{path}" + (f"&index={index}&wait=5m" if index else "")
        async with self.http.get(url, headers={"X-Consul-Token": self.token}) as response:
            assert response.status in (200, 404)
            return int(response.headers["X-Consul-Index"]), json.loads(await response.read() or "null")

    async def block(self, path, index=0):
        """Return the task of a blocking query, once that query waits."""
        before = self.waiting()
        task = asyncio.create_task(self.get(path, index or (await self.get(path))[0]))
        await eventually(lambda: task.done() or self.waiting() > before)
        assert not task.done(), path
        return task

    def waiting(self):
        return sum(len(watch._waiters) for watch in self.api.agent.results._lives.values())


@pytest.fixture
async def client(tmp_path):
    asyncio.get_running_loop().set_debug(False)
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.tables.nodes.rows)
        async with aiohttp.ClientSession(f"http://{api.host}:{api.port}", timeout=aiohttp.ClientTimeout(30)) as http:
            yield Client(api, http)


async def test_spring_gets_past_missing_locations_at_each_change(client):
    layouts = {
        "folders/app/greeting": ["application/", "application,dev/", "app,dev/"],
        "yaml/application/data": ["app/", "app/dev/", "team/app/"],
        "files/app.yml": ["application.yml", "application-dev.properties", "app.yaml"],
    }
    for key, names in layouts.items():
        root = key.partition("/")[0]
        await client.restrict(root, f'key "{key}" {{ policy = "read" }}')
        paths = [f"kv/{root}/{name}?recurse" for name in names]
        first, _ = await client.get(paths[0])  # Spring never updates the index of a missing location
        waiting = [await client.block(path, first) for path in paths]
        for change in range(3):
            await client.put(f"kv/{key}", str(change))
            index, _ = await client.get(f"kv/{key}?")
            for query in waiting or [client.get(path, first) for path in paths]:
                assert await query == (index, None)
            waiting = []


async def test_empty_listing_wakes_only_for_nearby_writes(client):
    for form in ("recurse", "keys", "keys&separator=/"):
        path = f"kv/config/gone/?{form}"
        await client.put("kv/config/gone/a")
        await client.put("kv/config/near/a")
        for deleted in ("gone/a", "near/a"):
            waiting = await client.block(path)
            await client.put("kv/z", deleted)
            await manage(client.api, "DELETE", f"kv/config/{deleted}")
            assert await waiting == await client.get(f"kv/config/{deleted}?")


async def test_distant_write_ends_a_new_query_unless_its_client_takes_each_index(client):
    path = "kv/none/?recurse"
    for turn in range(3):
        before, _ = await client.get(path)
        await client.put(f"kv/z/{turn}")
        index, _ = await client.get(path, before)
        assert index > before
    await client.put("kv/z/a")
    index, _ = await client.get(path, index)  # this one starts the watch
    await client.put("kv/z/b")
    waiting = await client.block(path, index)
    await client.put("kv/none/a")
    assert (await waiting)[1]


async def test_fabio_and_springs_catalog_watch_learn_that_an_instance_has_moved(client):
    await client.register()
    await client.restrict("web", WEB)
    lists = ("health/state/any", "health/state/passing", "health/checks/web", "health/node/n", "catalog/services")
    place = {}
    for move in ({"port": 9011}, {"address": "192.0.2.2"}):
        waiting = [await client.block(f"{path}?consistent=") for path in lists]
        await client.register(**place)  # no change
        await client.register("hidden", node="other", **move)
        place |= move
        await client.register(**place)
        index, (instance,) = await client.get("catalog/service/web?consistent=")
        assert instance["ServicePort"] == 9011
        assert [(await query)[0] for query in waiting] == [index] * len(lists)
    names = await client.block("catalog/services?")
    checks = await client.block("health/checks/web?")
    await client.register(node="second", has_check=False)
    await names
    await client.register(node="second")
    assert len((await checks)[1]) == 2


async def calls_of_a_write(client, key):
    """Return the calls that agent and server make for a write and its watches: the median of five."""
    counts = []

    def count(frame, event, arg):
        counts[-1] += is_in(frame, (*COUNTED, "/server/node/watch")) and not is_called_by_duty(frame)

    before = sys.gettrace()
    for number in range(5):
        waiting = await client.block(f"kv/{key}?")
        counts.append(0)
        sys.settrace(count)
        try:
            await client.put(f"kv/{key}", str(number))
            await waiting
        finally:
            sys.settrace(before)
    return sorted(counts)[2]


async def test_watches_of_missing_keys_elsewhere_add_no_work_to_a_write(client):
    await client.put("kv/app/other/key")
    alone = await calls_of_a_write(client, "app/data/key")
    for number in range(250):
        prefix = f"missing/{number}/"
        queries = (
            GetKey(f"app/data/{number}"),
            ListKeys(f"{number}/"),
            ListKeys(prefix),
            KeyNames(f"app/other/{prefix}"),
        )
        for watch in [client.api.agent.results.live(query, token=client.token) for query in queries]:
            assert await watch.ready(30)
    assert await calls_of_a_write(client, "app/data/key") <= 1.1 * alone
