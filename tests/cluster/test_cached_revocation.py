"""Once the write that revokes a permission is acknowledged, no agent answers a cached read with the old rows."""

import asyncio
import time

import pytest

from rostra.agent.cluster.caching import cache
from rostra.agent.views.dns_source import CatalogSource
from rostra.runtime.concurrency.backoff import Backoff
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import GetKey
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

RULES = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }'
#: In the response of each of READS while the token has RULES.
MARK = "zq9xw7k"
READS = (
    "health/service/db?cached",
    "health/connect/db?cached",
    "catalog/service/db?cached",
    "catalog/services?cached",
    "connect/intentions/match?by=destination&name=db&cached",
    "connect/intentions/match?by=source&name=web&cached",
    "discovery-chain/db?cached",
    "query/dbs/execute?cached",
    "health/service/db?cached&index=1",
    "health/service/db?index=1",
    "health/service/db",
)


@pytest.fixture
async def world(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "PROBE_S", 60.0)  # a busy machine is no outage
    async with acl_cluster(tmp_path, agents=2) as (server, (api, other)):
        service = {"id": "db", "name": "db", "tags": (MARK,), "native": True}
        await server.node.own_write(Register("n1", "192.0.2.1", service=service))
        intention = {"SourceName": "web", "DestinationName": "db", "Action": "deny", "Description": MARK}
        await manage(api, "POST", "connect/intentions", intention)
        await manage(api, "POST", "query", {"Name": "dbs", "Service": {"Service": "db"}})
        resolver = {"Kind": "service-resolver", "Name": "db", "DefaultSubset": MARK, "Subsets": {MARK: {}}}
        await manage(api, "PUT", "config", resolver)
        yield World(server, api, other)


class World:
    def __init__(self, server, api, other):
        self.server = server
        self.api = api
        self.other = other
        self.made = 0

    async def new_token(self):
        """A token that has RULES through a role, and whose cached reads are all warm."""
        self.made += 1
        self.name = f"readers-{self.made}"
        self.policy = (await manage(self.api, "PUT", "acl/policy", {"Name": self.name, "Rules": RULES}))["ID"]
        role = {"Name": self.name, "Policies": [{"ID": self.policy}]}
        self.role = (await manage(self.api, "PUT", "acl/role", role))["ID"]
        token = await manage(self.api, "PUT", "acl/token", {"Roles": [{"ID": self.role}], "ExpirationTTL": "1h"})
        self.accessor = token["AccessorID"]
        self.secret = token["SecretID"]
        await self.showing()
        await eventually(lambda: all(live.is_ready or live.error for live in self.api.agent.results._lives.values()))
        assert await self.showing() == list(READS)

    async def read(self, path):
        return await self.api.call("GET", f"/v1/{path}", headers={"X-Consul-Token": self.secret})

    async def showing(self, reads=READS):
        return [path for path in reads if MARK in (await self.read(path)).text]

    def hot_reads(self):
        return self.api.agent.metrics.counter("http.hot")


REVOCATIONS = {
    "rules replaced": lambda w, at: manage(at, "PUT", f"acl/policy/{w.policy}", {"Name": w.name, "Rules": ""}),
    "policy deleted": lambda w, at: manage(at, "DELETE", f"acl/policy/{w.policy}"),
    "role narrowed": lambda w, at: manage(at, "PUT", f"acl/role/{w.role}", {"Name": w.name}),
    "role deleted": lambda w, at: manage(at, "DELETE", f"acl/role/{w.role}"),
    "token narrowed": lambda w, at: manage(at, "PUT", f"acl/token/{w.accessor}", {}),
    "token deleted": lambda w, at: manage(at, "DELETE", f"acl/token/{w.accessor}"),
}


async def test_no_cached_read_shows_the_old_rows_after_a_revocation_at_any_agent(world, monkeypatch):
    monkeypatch.setattr(world.server.node.watches, "permissions_changed", lambda: None)  # the watches are told late
    for number, (how, revoke) in enumerate(REVOCATIONS.items()):
        await world.new_token()
        await revoke(world, world.api if number % 2 else world.other)
        assert await world.showing() == [], how


@pytest.mark.smoke
async def test_blocking_query_works_as_soon_as_a_permission_is_granted_again(world, monkeypatch):
    monkeypatch.setattr("rostra.agent.cluster.caching.live.Backoff", lambda *_, **__: Backoff(600, 600))
    await world.new_token()
    path = "kv/missing?index=999999&wait=20ms"
    policy = f"acl/policy/{world.policy}"
    granting = {"Name": world.name, "Rules": 'key "missing" { policy = "read" }'}
    await manage(world.api, "PUT", policy, granting)
    watch = world.api.agent.results.live(GetKey("missing"), token=world.secret)
    await eventually(lambda: watch.is_ready)
    await REVOCATIONS["rules replaced"](world, world.api)
    await eventually(lambda: watch.refusal)
    assert (await world.read(path)).status == 403
    await manage(world.api, "PUT", policy, granting)
    assert (await world.read(path)).status == 404


@pytest.mark.smoke
async def test_no_read_shows_the_old_rows_once_the_token_has_expired(world, monkeypatch):
    await world.new_token()
    node = world.server.node

    def later():
        return time.time() + 7200

    monkeypatch.setattr(node, "_wall", later)  # after such a jump, the leader does not remove the token yet
    monkeypatch.setattr(world.api.agent.servers, "barrier_now", lambda mode, **_: None)  # that reads the real clock
    assert world.accessor in node.tables.tokens.rows
    assert await world.showing() == []


async def test_cached_reads_stay_hits_on_the_fast_path_when_another_token_is_deleted(world):
    await world.new_token()
    token = await manage(world.other, "PUT", "acl/token", {})
    await manage(world.other, "DELETE", f"acl/token/{token['AccessorID']}")
    assert (await world.read(READS[0])).headers["X-Cache"] == "HIT"
    reads = world.server.node.counts["reads"]
    hot = world.hot_reads()
    assert await world.showing(READS[:1] * 3) == [READS[0]] * 3
    assert world.server.node.counts["reads"] == reads
    assert world.hot_reads() == hot + 3


async def test_cached_reads_go_on_without_a_leader_and_are_checked_again_afterwards(world, monkeypatch):
    await world.new_token()
    link = world.api.agent.servers
    cached = READS[:8]
    barrier = link.barrier
    back = asyncio.Event()
    asked = []

    async def stalled(mode):
        asked.append(mode)
        await back.wait()
        return await barrier(mode)

    monkeypatch.setattr(link, "barrier", stalled)
    monkeypatch.setattr(link, "barrier_now", lambda mode, **_: None)  # without a leader, shared memory has no barrier
    monkeypatch.setattr(cache, "PROBE_S", 0.01)
    assert await world.showing(cached[:6] * 2) == list(cached[:6] * 2)
    assert len(asked) == 2  # the first read waited, and one barrier waits in the background
    assert await world.showing(cached) == list(cached)

    monkeypatch.setattr(cache, "PROBE_S", 60.0)
    monkeypatch.setattr(world.server.node.watches, "permissions_changed", lambda: None)
    back.set()
    await eventually(world.api.agent.results.check_permissions)
    await REVOCATIONS["rules replaced"](world, world.other)
    assert await world.showing() == []


async def test_a_watch_gets_no_change_that_is_newer_than_the_revocation(world, monkeypatch):
    await world.new_token()
    watches = world.server.node.watches
    go_on = asyncio.Event()
    monkeypatch.setattr(watches, "_recheck_permissions", go_on.wait)  # as if many other subscribers came first
    source = CatalogSource(world.api.agent.results, token=world.secret)
    assert await source.ready(30)
    names = source._names
    seen = set(names.rows)
    names.on_change(lambda: seen.update(names.rows))
    await REVOCATIONS["rules replaced"](world, world.other)
    await world.server.node.own_write(Register("n1", "192.0.2.1", service={"id": "new", "name": "new"}))
    await eventually(lambda: source.service("db") is None or "new" in seen)
    go_on.set()
    source.close()
    assert "new" not in seen
