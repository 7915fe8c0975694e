"""History and rollback through the HTTP API and the CLI, with real servers."""

import asyncio
import random
import re
import time
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.api.history import versions
from rostra.runtime.clocks import trusted_clock
from rostra.server.leader.history_pruning import DAY_MS
from rostra.server.state.history.versions import KV
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.txn import transact
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.api.server import Api
from tests.support.cluster.history import EXACT, Cli, call, cli, token_with
from tests.support.secondaries import Following
from tests.support.waiting import eventually

__all__ = ["cli"]  # fixtures

pytestmark = pytest.mark.slow

WEB = {"Kind": "service-defaults", "Name": "web"}
DB = {"Kind": "service-intentions", "Name": "db"}


def suggested(output: str) -> str:
    return str(re.findall(r": rostra (.* (?:rollback|undo) .*)", output)[0])


def rollback_of(history: str, output: str) -> str:
    """Return the rollback of the newest version in the output of the command `history`."""
    index = int(output.splitlines()[1].split()[0])
    return history.replace("history", f"rollback -to={index - 1} -cas={index}")


@pytest.mark.smoke
async def test_deleted_tree_is_explained_and_undone(tmp_path: Path, cli: Cli) -> None:
    async with acl_cluster(tmp_path) as (_, (api,)):
        await manage(api, "PUT", "kv/app/a", b"one\x1b[2J")
        assert "history is not enabled for 'app/a'" in await cli(api, "kv history app/a", 1)
        await cli(api, "history enable app/")
        await manage(api, "PUT", "kv/app/b?flags=3", b"two")
        before = await cli(api, "kv export")
        deploy = await token_with(api, "deploy", 'key_prefix "app/" { policy = "write" }')
        await call(api, "DELETE", "kv/app/?recurse", deploy)

        listed = await cli(api, "kv history -recurse app/")
        assert re.search(r"deleted +deploy token at \S+ +2 keys under 'app/'", listed)
        assert "one\\x1b[2J" in await cli(api, "kv history app/a")
        assert "-two\n-(flags: 3)" in await cli(api, "kv diff -recurse app/")
        assert "2 to create" in await cli(api, suggested(listed))
        rollback = rollback_of("kv history -recurse app/", listed)
        preview = await cli(api, rollback + " -preview")
        assert "2 to create" in preview
        await manage(api, "PUT", "kv/app/later", b"")
        assert "'app/later' was changed again" in await cli(api, suggested(preview), 1)
        assert "'app/later' was changed again" in await cli(api, rollback, 1)
        unconditional = re.sub(r"-cas=\d+", "", rollback)
        done = await cli(api, unconditional)
        assert await cli(api, "kv export") == before
        await cli(api, suggested(done))

        assert "replace it" in await cli(api, "kv purge -all app/b")
        for line, message in {
            unconditional: "of 'app/b' was purged",
            "kv rollback -recurse -to=1 app/": "reaches back only to index",
            "kv rollback -to=7d app/a": "reaches back only to index",
            "kv rollback -to=999999 app/a": "in the future",
            "kv rollback -to=2999-01-01T00:00:00Z app/a": "in the future",
            "kv rollback -to=someday app/a": "is not a time",
            "kv rollback -recurse -to=1s ap": "not enabled",
            "kv purge -version=1 app/a": "no earlier version",
            "history limits -versions=0": "between 1 and 1000",
            "history disable other/": "not an enabled prefix",
            "config history -kind=inline-certificate -name=x": "private keys",
        }.items():
            assert message in await cli(api, line, 1)
        assert (await call(api, "PUT", "rostra/rollback/kv/app/?recurse&to=0s&preview")).status == 400
        assert await manage(api, "GET", "kv/?keys") == ["app/later"]
        assert "of 64 MiB" in await cli(api, "history status")


async def test_diff_of_a_tree_names_purged_keys_and_shows_the_others(tmp_path: Path, cli: Cli) -> None:
    async with acl_cluster(tmp_path) as (_, (api,)):
        await cli(api, "history enable app/")
        await manage(api, "PUT", "kv/app/secret", b"leaked")
        await manage(api, "PUT", "kv/app/port", b"80")
        index = (await manage(api, "GET", "kv/app/port"))[0]["ModifyIndex"]
        await manage(api, "PUT", "kv/app/secret", b"replaced")
        await manage(api, "PUT", "kv/app/port", b"443")
        await cli(api, "kv purge -all app/secret")
        output = await cli(api, f"kv diff -recurse -from={index} app/", 1)
        assert "-80\n+443" in output
        assert "'app/secret' was purged" in output
        assert "+replaced" not in output
        assert (await call(api, "GET", f"rostra/history/kv/app/?recurse&at={index}")).status == 410


@pytest.mark.smoke
async def test_entries_intentions_and_policies_are_rolled_back_like_other_writes(tmp_path: Path, cli: Cli) -> None:
    async with acl_cluster(tmp_path) as (_, (api,)):

        async def undo(history: str, status: int = 0) -> str:
            return await cli(api, rollback_of(history, await cli(api, history)), status)

        await manage(
            api,
            "POST",
            "connect/intentions",
            {"SourceName": "web", "DestinationName": "db", "Action": "allow", "Meta": {"a": "b"}},
        )
        before = await manage(api, "GET", EXACT)
        await manage(api, "DELETE", EXACT)
        assert '-  "Action": "allow"' in await cli(api, "intention diff web db")
        await undo("intention history web db")
        after = await manage(api, "GET", EXACT)
        assert all(after[field] == before[field] for field in ("ID", "Meta", "Action"))

        router = {"Kind": "service-router", "Name": "web"}
        await manage(api, "PUT", "config", WEB | {"Protocol": "http"})
        await manage(api, "PUT", "config", router)
        assert '+  "Protocol": "http"' in await cli(api, "config compare -kind=service-defaults -name=web")
        assert 'chain "web" uses a protocol "tcp"' in await undo("config history -kind=service-defaults -name=web", 1)

        provider = {"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": {"Local": {"Filename": "/keys.json"}}}
        await manage(api, "PUT", "config", provider)
        await manage(api, "PUT", "config", WEB | {"Name": "db", "Protocol": "http"})
        await manage(
            api,
            "PUT",
            "config",
            DB | {"JWT": {"Providers": [{"Name": "idp"}]}, "Sources": [{"Name": "web", "Action": "allow"}]},
        )
        await manage(api, "DELETE", EXACT)
        rollback = rollback_of("intention history web db", await cli(api, "intention history web db"))
        assert "required a JWT" in await cli(api, f"{rollback} -preview")
        await cli(api, suggested(await cli(api, rollback, 1)))
        assert "JWT" in await manage(api, "GET", "config/service-intentions/db")

        reader = await token_with(api, "reader", 'key "k" { policy = "read" }')
        await cli(api, "acl policy delete -name=reader")
        assert (await call(api, "GET", "kv/k", reader)).status == 403
        await undo("acl policy history -name=reader")
        assert (await call(api, "GET", "kv/k", reader)).status == 404
        await cli(api, "acl policy delete -name=reader")
        await token_with(api, "reader", "")
        assert "several policies" in await cli(api, "acl policy history -name=reader", 1)


async def test_permissions_and_ownership_across_a_link(tmp_path: Path, cli: Cli) -> None:
    sites = Following(tmp_path, {"dc1": 1, "dc2": 1})
    async with sites, sites.api("dc1") as dc1, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        await eventually(lambda: "dc1" in dc2.agent.datacenters.names())
        nobody = await token_with(dc1, "nobody", "")
        rules = 'key_prefix "" { policy = "read" } key_prefix "app/hidden" { policy = "deny" } acl = "read"'
        reader = await token_with(dc1, "reader", rules + ' service_prefix "" { policy = "read" }')
        for prefix in ("app/", "app/hidden/"):
            await manage(dc2, "PUT", f"rostra/history/prefix/{prefix}?dc=dc1")
        start = (await sites["dc1"].leading()).node.store.index
        for value in ("allow", "deny"):
            await manage(dc1, "PUT", "kv/app/open", value.encode())
            await manage(dc1, "PUT", "kv/app/hidden", value.encode())
            await manage(dc1, "PUT", "config", WEB | {"Meta": {"v": value}})
            await manage(dc1, "PUT", EXACT, {"Action": value})
            await sites.converged("dc2")

        given = {"to": start + 4, "source": "web", "destination": "db"}
        for route in versions.ROUTES:
            path = route.path[4:].format(key="app/open", entry="service-defaults/web", policy="reader")
            query = "&".join(f"{name}={value}" for name, value in given.items() if route.accepts(name))
            urls = {f"{path}?dc=dc1&{query}", f"{path.replace('defaults/web', 'intentions/db')}?dc=dc1&{query}"}
            urls |= {f"{path.removesuffix('open')}?dc=dc1&recurse&{query}"} if route.accepts("recurse") else set()
            urls |= {f"{url}&at={start + 4}" for url in urls if route.accepts("at")}
            for api, url in product((dc1, dc2), urls):
                if route.method == "GET":  # fills the caches
                    await manage(api, "GET", url)
                reply = await call(api, route.method, url, nobody)
                assert reply.status == 403 or (
                    route.method == "GET" and "app/" not in reply.text and re.search("recurse|status", url)
                ), url
                reply = await call(api, route.method, url, reader)
                changes_nothing = (route.method == "GET" and "purge" not in url) or "rollback/policy" in url
                assert reply.status == (200 if changes_nothing else 403), (url, reply.text)
                without_own_rule = re.sub("its rule .*?}", "", reply.text)
                assert not re.search('hidden/?"|AccessorID":|MaxBytes', without_own_rule), url
        created = (await manage(dc2, "GET", "rostra/history/policy/reader?dc=dc1"))["Versions"][0]
        assert created["Actor"]["Description"]
        assert (
            await call(dc2, "PUT", f"rostra/rollback/policy/reader?dc=dc1&to={created['Index'] - 1}", reader)
        ).status == 403
        assert (await call(dc2, "PUT", "rostra/rollback/kv/app/open?dc=dc1&to=1")).status == 410
        assert (await manage(dc2, "PUT", f"rostra/rollback/kv/app/?recurse&dc=dc1&to={start}"))["Changed"] == 2

        listed = await cli(dc2, "intention history web db")
        assert "datacenter dc1" in listed
        refused = await cli(dc2, f"history undo {listed.splitlines()[1].split()[0]}", 1)
        at_primary = await cli(dc2, refused.partition(": rostra ")[2])
        index = re.findall(r"(\d+) +intention", at_primary)[-1]
        done = await cli(dc2, suggested(await cli(dc2, suggested(at_primary).replace("INDEX", index))))
        assert (await manage(dc1, "GET", EXACT))["Action"] == "allow"
        await cli(dc2, suggested(done))
        await sites.converged("dc2")
        listed = await cli(dc2, "intention history web db")
        await cli(dc2, suggested(listed))
        assert (await manage(dc1, "GET", EXACT))["Action"] == "allow"
        await cli(dc2, suggested(await cli(dc2, "config history -kind=service-intentions -name=db")))
        assert (await manage(dc1, "GET", EXACT))["Action"] == "deny"
        assert "'web => db' was changed again" in await cli(dc2, suggested(listed), 1)
        await cli(dc2, suggested(await cli(dc2, "acl policy history -name=nobody")))
        assert "nobody" not in await cli(dc1, "acl policy list")


async def _state(api: Api, policy: str) -> dict[str, Any]:
    """Return the current values by the path of their history, through the ordinary routes."""
    keys = await call(api, "GET", "kv/app/?recurse")
    found = {"kv/app/?recurse&": [row["Value"] for row in keys.json] if keys.status == 200 else []}
    for path in ("config/service-defaults/web", "config/service-intentions/db", f"acl/policy/{policy}"):
        reply = await call(api, "GET", path)
        found[path.removeprefix("acl/") + "?"] = [_written(reply.json)] if reply.status == 200 else []
    return found


def _written(value: Any) -> Any:
    if isinstance(value, str):
        return value
    return {name: field for name, field in value.items() if field and not name.endswith(("Index", "Hash"))}


def _some_request(chance: random.Random, policy: str) -> tuple[str, str, Any]:
    text = str(chance.random())
    action = {"Action": chance.choice(["allow", "deny"])}
    sources = chance.sample([{"Name": "web"}, {"Name": "API"}, {"Name": "web", "Peer": "east"}], chance.randint(1, 3))
    entry = DB | {"Sources": [one | action for one in sources]} | chance.choice([{}, {"Meta": {"v": text}}])
    return chance.choice(
        [
            ("PUT", f"kv/app/{chance.randrange(3)}", text.encode()),
            ("PUT", "config", WEB | {"Meta": {"v": text}}),
            ("PUT", "config", entry),
            ("PUT", EXACT, action),
            ("PUT", f"acl/policy/{policy}", {"Name": "p", "Description": text}),
            (
                "DELETE",
                chance.choice(["kv/?recurse", "config/service-defaults/web", "config/service-intentions/db"]),
                None,
            ),
        ]
    )


async def test_history_is_exact_after_leader_changes_and_restarts(tmp_path: Path) -> None:
    chance = random.Random(1)
    states: dict[int, dict[str, Any]] = {}
    sites = Following(tmp_path, {"dc1": 3})
    async with sites:
        cluster = sites["dc1"]
        async with sites.api("dc1") as api:
            await manage(api, "PUT", "rostra/history/prefix/app/")
            policy = (await manage(api, "PUT", "acl/policy", {"Name": "p"}))["ID"]
        for term in range(3):
            node = (await cluster.leading()).node
            async with sites.api("dc1") as api:
                for _ in range(16):
                    await manage(api, *_some_request(chance, policy))
                    states[node.store.index] = await _state(api, policy)
                for index, state in states.items():
                    for path, values in state.items():
                        found = await manage(api, "GET", f"rostra/history/{path}at={index}")
                        assert [_written(one["Value"]) for one in found] == values, (path, index)
                for index in chance.sample(list(states), 4):
                    await manage(
                        api, "PUT", f"rostra/rollback/intention?source=peer:east/web&destination=db&to={index}"
                    )
                    for path in states[index]:
                        await manage(api, "PUT", f"rostra/rollback/{path}to={index}")
                    assert await _state(api, policy) == states[index]
            if term < 2:
                await cluster.stop(node.name)
                await cluster.leading()
                await cluster.start(node.name)


@pytest.mark.alone  # a busy machine causes elections
@pytest.mark.parametrize("count", [3000, pytest.param(20_000, marks=pytest.mark.long)])
async def test_large_tree_comes_back_beside_other_writes_and_is_pruned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    sites = Following(tmp_path, {"dc1": 3})
    async with sites, sites.api("dc1") as api:
        node = (await sites["dc1"].leading()).node
        assert node.raft is not None
        for first in range(0, count, 125):
            await node.own_write(transact([SetKey(f"app/tree/{n}", b"%d" % n) for n in range(first, first + 125)]))
        await manage(api, "PUT", "rostra/history/prefix/app/")
        path = f"rostra/rollback/kv/app/tree/?recurse&to={node.store.index}"
        term = node.raft.term
        await manage(api, "DELETE", "kv/app/tree/?recurse")
        rollback = asyncio.create_task(manage(api, "PUT", path))
        while not rollback.done():
            await manage(api, "PUT", "kv/app/other", b"%d" % node.store.index)
        assert rollback.result()["Changed"] == count
        rows = {row.key: (row.value, row.modify_index) for row in node.tables.rows_under("app/tree/")}
        assert rows == {f"app/tree/{n}": (b"%d" % n, rollback.result()["UndoIndex"] + 1) for n in range(count)}
        assert node.raft.term == term

        log = node.tables.versions[KV]
        await manage(api, "PUT", "rostra/history/limits?size-mib=1")
        await eventually(lambda: 0 < log.size_bytes <= 1 << 20)
        assert (await call(api, "PUT", path)).status == 410
        monkeypatch.setattr(trusted_clock, "SETTLE_S", 0.0)  # deletions otherwise wait for an hour after the jump
        for server in sites["dc1"].servers.values():
            monkeypatch.setattr(server.node.trusted_clock, "host_time", lambda: time.time() + 31 * DAY_MS / 1000)
        await eventually(lambda: not (log.size_bytes or log.of_name or log.names))
