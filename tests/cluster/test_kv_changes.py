"""Change-only watches, through the HTTP API of real servers."""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.server.app import HttpServer
from rostra.server.methods import kv_changes
from rostra.server.state.key_value.kv import PrefixIndex, SetKey
from rostra.server.state.membership.cluster import ReapTombstones
from rostra.server.state.transfer.migration import BeginMigration
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster, acl_cluster, manage
from tests.support.api.server import Api
from tests.support.federation.http import FAR, linked
from tests.support.partial_agent import partial_agent
from tests.support.waiting import eventually

ROUTE = "/v1/rostra/changes/kv/"
MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}
KEYS = [f"{folder}/{name}" for folder in ("app/a", "app/b", "app/secret", "apple", "other") for name in "12345"]


def rules(hidden: str) -> str:
    return f'key_prefix "" {{ policy = "read" }} key_prefix "{hidden}" {{ policy = "deny" }}'


class Copy:
    """A client, which applies each page to its copy of a prefix."""

    def __init__(self, prefix: str, token: str, query: str = "") -> None:
        self.prefix = prefix
        self.headers = {"X-Consul-Token": token}
        self.query = query
        self.cursor = ""
        self.rows: dict[str, Any] = {}
        self.resets = Counter[str]()

    async def ask(self, api: Api, query: str = "") -> Any:
        return await api.call(
            "GET", f"{ROUTE}{self.prefix}?cursor={self.cursor}&{self.query}&{query}", None, self.headers
        )

    async def step(self, api: Api, query: str = "") -> Any:
        reply = await self.ask(api, query)
        assert reply.status == 200, reply.text
        page = reply.json
        if page["Reset"]:
            self.resets[page["ResetReason"]] += 1
            self.rows.clear()
        for key in page["Deleted"]:
            self.rows.pop(key, None)
        self.rows |= {row["Key"]: row for row in page["Changed"]}
        self.cursor = page["Cursor"]
        return page

    async def catch_up(self, api: Api) -> None:
        while (await self.step(api))["More"]:
            pass

    async def check(self, api: Api) -> None:
        reply = await api.call("GET", f"/v1/kv/{self.prefix}?recurse&{self.query}", None, self.headers)
        assert self.rows == ({} if reply.status == 404 else {row["Key"]: row for row in reply.json})

    async def waiting(self, api: Api, results: Results) -> asyncio.Task[Any]:
        """Start a request, and return it once it waits."""
        task = asyncio.create_task(self.ask(api, "wait=5m"))
        watch = results.live(PrefixIndex(self.prefix), token=self.headers["X-Consul-Token"])
        await eventually(lambda: watch.held)
        return task


async def start_agent(stack: AsyncExitStack, cluster: AclCluster, name: str) -> Api:
    link: Any = cluster.session(cluster.servers[name])
    config = CurrentConfig(Config(acl_enabled=True, acl_default_policy="deny", data_dir=str(cluster.directory / name)))
    agent = partial_agent(link, Results(link), current_config=config, authorize=AgentAuthorizers(link))
    http = HttpServer(agent, routes=all_routes())
    stack.push_async_callback(agent.results.close)
    stack.push_async_callback(http.close, 1.0)
    return Api(*await http.listen_tcp("127.0.0.1", 0), link, agent, http)


async def write_something(api: Api, chance: random.Random) -> None:
    key = chance.choice(KEYS)
    kind = chance.choices(("set", "delete", "tree", "txn"), (8, 4, 1, 3))[0]
    if kind == "set":
        await manage(api, "PUT", f"kv/{key}?flags={chance.randrange(2)}", chance.randbytes(chance.randrange(2)))
    elif kind == "txn":
        await manage(api, "PUT", "txn", [{"KV": {"Verb": "set", "Key": one}} for one in chance.sample(KEYS, 8)])
    else:
        await manage(api, "DELETE", f"kv/{key[:-1]}?recurse" if kind == "tree" else f"kv/{key}")


@pytest.mark.slow
@pytest.mark.seeds(1, long=[2])
async def test_applying_the_changes_reproduces_a_full_read(tmp_path: Path, monkeypatch: Any, seed: int) -> None:
    monkeypatch.setattr(kv_changes, "SLICE_NAMES", 3)
    monkeypatch.setattr(kv_changes, "POSITION_CHARS_MAX", 7)
    monkeypatch.setattr("rostra.server.state.store._RING_ENTRIES", 6)
    chance = random.Random(seed)
    async with AclCluster(tmp_path) as cluster, AsyncExitStack() as stack:
        await eventually(lambda: all(server.node.tables.accessors for server in cluster.servers.values()))
        apis = {name: await start_agent(stack, cluster, name) for name in cluster.names}
        hidden = "app/secret/"
        policy = await manage(apis["s1"], "PUT", "acl/policy", {"Name": "reader", "Rules": rules(hidden)})
        token = (await manage(apis["s1"], "PUT", "acl/token", {"Policies": [{"Name": "reader"}]}))["SecretID"]
        await eventually(lambda: len({server.node.store.index for server in cluster.servers.values()}) == 1)
        copies = [Copy("app/", token), Copy("app", token), Copy("", MANAGEMENT_TOKEN)]
        events = 150 * ["write"] + 30 * ["race"] + 6 * ["reap", "permissions"] + 2 * ["save", "restore"] + ["restart"]
        chance.shuffle(events)
        comparisons = 0
        for event in [*8 * ["write"], "save", *events]:
            api = apis[chance.choice(cluster.names)]
            leader = await cluster.leading()
            if event == "write":
                await write_something(api, chance)
            elif event == "race":
                await asyncio.gather(write_something(api, chance), *(copy.step(api, "limit=4") for copy in copies))
            elif event == "reap":
                await leader.node.own_write(ReapTombstones("kv", leader.node.store.index + 1 - chance.randrange(3)))
            elif event == "permissions":
                hidden = chance.choice(("app/secret/", "app/a/", "app/b/1", "other/"))
                await manage(api, "PUT", f"acl/policy/{policy['ID']}", {"Name": "reader", "Rules": rules(hidden)})
            elif event == "save":
                snapshot = (await api.call("GET", "/v1/snapshot", None, MANAGER)).body
            elif event == "restore":
                reply = await api.call("PUT", "/v1/snapshot?keep=acl", snapshot, MANAGER)
                assert reply.status == 200, reply.text
            else:
                await copies[2].catch_up(api)
                name = leader.settings.node_name
                await cluster.stop(name)
                await eventually(cluster.leader, 60.0)
                server = await cluster.start(name)
                await eventually(lambda server=server: server.node.leader_id and server.node.tables.accessors, 60.0)
                apis[name] = await start_agent(stack, cluster, name)
                assert not (await copies[2].step(apis[name]))["Reset"]
            copy = chance.choice(copies)
            for _ in range(chance.randrange(4)):
                page = await copy.step(apis[chance.choice(cluster.names)], f"limit={chance.choice((1, 3, 100))}")
                names = [*page["Deleted"], *(row["Key"] for row in page["Changed"])]
                assert copy is copies[2] or not any(name.startswith(hidden) for name in names)
                if not page["More"]:
                    await copy.check(api)
                    comparisons += 1
                    break
        assert comparisons > 50
        assert {reason for copy in copies for reason in copy.resets} == {"start", "cluster", "permissions", "expired"}
        assert not copies[2].resets["permissions"]


@pytest.mark.slow
async def test_one_change_among_20000_keys_is_less_than_1_kb(tmp_path: Path) -> None:
    async with acl_cluster(tmp_path) as (server, [api]):
        for start in range(0, 20_000, 500):
            keys = (f"app/{number}" for number in range(start, start + 500))
            await asyncio.gather(*(server.node.own_write(SetKey(key, bytes(100))) for key in keys))
        copy = Copy("app/", MANAGEMENT_TOKEN)
        await copy.catch_up(api)
        assert len(copy.rows) == 20_000
        waiting = await copy.waiting(api, api.agent.results)
        await manage(api, "PUT", "kv/app/777", 100 * b"x")
        reply = await waiting
        assert [row["Key"] for row in reply.json["Changed"]] == ["app/777"]
        assert len(reply.body) + len(str(dict(reply.headers))) < 1000
        await manage(api, "DELETE", "kv/app/?recurse")
        await copy.catch_up(api)
        assert copy.rows == {}
        assert copy.resets == {"start": 1}


async def test_watch_across_a_link_shows_only_readable_names_and_follows_permissions(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (_, api):

        async def change(method: str, path: str, body: Any = None) -> Any:
            return (await api.call(method, f"/v1/{path}?dc=dc2", body, FAR)).json

        policy = await change("PUT", "acl/policy", {"Name": "reader", "Rules": rules("app/secret")})
        token = await change("PUT", "acl/token", {"Policies": [{"Name": "reader"}]})
        for key in ("app/a", "app/b", "app/secret1", "app/secret2"):
            await change("PUT", f"kv/{key}", bytes(300_000))
        copy = Copy("app/", token["SecretID"], "dc=dc2")
        assert (await copy.step(api))["More"], "a page has a size limit"
        await copy.catch_up(api)
        assert list(copy.rows) == ["app/a", "app/b"]
        results = (await api.agent.in_datacenter("dc2")).results
        waiting = await copy.waiting(api, results)
        await change("DELETE", "kv/app/secret1")
        wider = rules("app/secret") + ' key_prefix "unrelated/" { policy = "write" }'
        await change("PUT", f"acl/policy/{policy['ID']}", {"Name": "reader", "Rules": wider})
        await change("DELETE", "kv/app/a")
        assert (await waiting).json["Deleted"] == ["app/a"]
        await copy.catch_up(api)
        waiting = await copy.waiting(api, results)
        await change("PUT", f"acl/policy/{policy['ID']}", {"Name": "reader", "Rules": rules("app/b")})
        reply = await waiting
        assert reply.json["ResetReason"] == "permissions"
        assert reply.json["Deleted"] == []
        await copy.catch_up(api)
        assert list(copy.rows) == ["app/secret2"]
        waiting = await copy.waiting(api, results)
        await change("DELETE", f"acl/token/{token['AccessorID']}")
        assert (await waiting).status == 403


async def test_bad_input_timeouts_and_completion(tmp_path: Path) -> None:
    async with acl_cluster(tmp_path) as (server, [api]):
        for query in (
            "cursor=12",
            "cursor=kQE",
            "cursor=%C3%A9",
            "limit=0",
            "limit=1001",
            "limit=x",
            "index=5",
            "wait=x",
        ):
            reply = await api.call("GET", f"{ROUTE}a?{query}", None, MANAGER)
            assert reply.status == 400, reply.text
            assert query.partition("=")[0] in reply.text, reply.text
        for key in ("a1", "a2"):
            await manage(api, "PUT", f"kv/{key}", b"1")
        copy = Copy("a", MANAGEMENT_TOKEN)
        await copy.step(api, "limit=1")
        await manage(api, "PUT", "kv/other", b"1")
        assert (await copy.step(api))["More"]
        assert not (await copy.step(api, "wait=5m"))["More"], "the page that completes a copy does not wait"
        page = await copy.step(api, "wait=20ms")
        assert not any(page[name] for name in ("Reset", "Changed", "Deleted", "More"))
        waiting = await copy.waiting(api, api.agent.results)
        await server.node.own_write(BeginMigration((), ""))
        assert "after the cut-over" in (await waiting).text
