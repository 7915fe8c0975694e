"""Reads across a real link when something else goes wrong: a failing disk, a slow subscriber, or a refused token."""

import asyncio
import errno
import json
import uuid
from pathlib import Path
from unittest.mock import Mock

import pytest

from rostra.agent.views.dns_source import CatalogSource
from rostra.dns.answer import DnsConfig
from rostra.dns.resolver import Resolver
from rostra.server.federation.reads.last_known_files import ResultFiles
from rostra.server.federation.reads.remote_query import RemoteResult
from rostra.server.node.authorizers import TokenAuthorizers
from rostra.server.node.watches import LAG_CHUNKS
from rostra.server.state.access.acl import DeleteToken, SetPolicy, SetToken
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.server.state.federation.local_override import BlockToken
from rostra.server.state.key_value.kv import ListKeys, SetKey
from rostra.wire.caller import ANONYMOUS
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied, NoLeader, Timeout
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.federation.dns import ask
from tests.support.federation.http import FAR, cut, linked
from tests.support.federation.reads import RULES, WEB, Federated, federated, get, ready, short_waits  # noqa: F401
from tests.support.sites import Sites
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ACLS = {"acl_enabled": True, "acl_default_allow": False, "acl_management": MANAGEMENT_TOKEN}
INSTANCE = {"id": "web", "name": "web"}


async def new_token(sites: Sites, *datacenters: str) -> tuple[str, str]:
    """Create the same token in each of these sites, to read all services. Return its accessor and secret."""
    policy, accessor, secret = (str(uuid.uuid4()) for _ in range(3))
    for name in datacenters:
        node = sites[name].servers["s1"].node
        await eventually(lambda node=node: node.tables.accessors)
        await node.own_write(SetPolicy(policy, {"name": policy, "rules": RULES}))
        await node.own_write(SetToken(accessor, {"policies": (policy,)}, secret=secret))
    return accessor, secret


async def test_token_check_that_cannot_be_decided_does_not_stop_the_server(tmp_path: Path) -> None:
    async with federated(tmp_path, **ACLS) as both:
        accessor, secret = await new_token(both.sites, "dc1", "dc2")
        live = await ready(await both.agent(), token=secret)
        near = both.near
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(TokenAuthorizers, "token", Mock(side_effect=NoLeader))
            near.parts.federation.watches._needs_check = True
            await near.parts.federation.watches._check_tokens()
        await both.register("a")
        await eventually(lambda: live.rows)
        await near.node.own_write(BlockToken(accessor))
        await eventually(lambda: live.refusal)


@pytest.mark.smoke
async def test_failed_write_loses_neither_deletions_nor_other_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with federated(tmp_path, **ACLS) as both:
        accessor, secret = await new_token(both.sites, "dc2")
        await both.register("a")
        results = await both.agent()
        store = both.near.parts.federation.last_known
        directory = tmp_path / "dc1" / "s1" / "server" / "last-known"
        await results.fetch(WEB, token=secret)
        (revoked,) = await eventually(lambda: list(directory.glob("*/[!.]*")))
        await both.write(DeleteToken(accessor))

        def full(*_: object) -> None:
            raise OSError(errno.ENOSPC, "No space left on device")

        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", full)
            patch.setattr(store._has_work, "set", lambda: None)  # so that the next two changes share a batch
            await eventually(lambda: not store._writing and not store._has_work.is_set())
            await results.fetch(ServiceInstances("db"))
            with pytest.raises(Denied):
                await results.fetch(WEB, token=secret)
            await store.flush()
        assert not revoked.exists()
        assert not list(directory.glob("*/*"))  # no partial file takes up space
        await store.flush()
        assert len(list(directory.glob("*/*"))) == 1


@pytest.mark.smoke
def test_unreadable_directory_counts_as_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("os.stat", broken)
        try:
            found: object = ResultFiles(tmp_path).is_empty()
        except OSError as e:
            found = e
    assert found is True


@pytest.mark.smoke
def test_last_known_result_has_an_age_after_the_clock_was_set_back() -> None:
    assert RemoteResult({}, 1, False, 0, 5000, False).last_known(1000).age_ms  # an age of 0 means "current"


async def test_blocking_query_never_returns_older_rows_from_a_lagging_watch(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        await both.register("a")
        port = await both.http()
        path = "health/service/web?dc=dc2"
        old = (await get(port, path))[1]["X-Consul-Index"]
        await get(port, f"{path}&index={old}&wait=10ms")
        await eventually(both.watches)
        (mirror,) = both.near.parts.federation.watches._all()
        await eventually(lambda: any(one.is_started and one.backlog is None for one in mirror.subscribers))
        for subscriber in mirror.subscribers:
            subscriber.backlog = []  # holds back the updates
        await both.register("b")
        new = (await get(port, path))[1]["X-Consul-Index"]
        _, headers, body = await get(port, f"{path}&index={new}&wait=100ms")
        assert headers["X-Consul-Index"] == new
        assert len(json.loads(body)) == 2


@pytest.mark.parametrize("failure", [NoLeader, Timeout])
async def test_watch_accepts_an_older_state_only_if_a_leader_confirms_it(tmp_path, monkeypatch, failure):
    async with federated(tmp_path) as both:
        await both.register("a")
        live = await ready(await both.agent())
        (mirror,) = both.near.parts.federation.watches._all()
        far = both.far.node
        barrier = far.barrier
        at_least = far.at_least
        asked = []

        async def without_leader(mode, **options):
            if mode != "stale":
                raise failure("no leader responds")
            return await barrier(mode, **options)

        async def at_least_briefly(index):
            asked.append(index)
            await at_least(index, timeout_s=1.1)  # a shorter attempt is never repeated silently

        monkeypatch.setattr(far, "barrier", without_leader)
        monkeypatch.setattr(far, "at_least", at_least_briefly)
        mirror._seen = newer = far.store.index + 1000  # as if another server had sent that index
        far.watches.end_streams()

        await eventually(lambda: len(asked) >= 2)
        assert set(asked) == {newer}
        await eventually(lambda: not live.is_current)

        monkeypatch.setattr(far, "barrier", barrier)
        await eventually(lambda: live.is_current)
        assert asked[-1] == 0


async def test_first_cached_request_gets_the_last_known_result(tmp_path: Path) -> None:
    paths = "health/service/a?dc=*", "query/near/execute?", "query/far/execute?dc=dc2"
    async with linked(tmp_path) as (sites, api):
        near, far = (sites[name].servers["s1"].node for name in ("dc1", "dc2"))
        for name in "abc":
            await far.own_write(Register("n", "10.2.0.1", service={"id": name, "name": name}))
        await near.own_write(SetQuery(str(uuid.uuid4()), {"name": "near", "service": "b", "datacenters": ("dc2",)}))
        await far.own_write(SetQuery(str(uuid.uuid4()), {"name": "far", "service": "c"}))
        for path in paths:
            assert "10.2.0.1" in (await api.get(f"/v1/{path}")).text
        await cut(sites, api)
        for path in paths:
            reply = await api.get(f"/v1/{path}&cached")
            assert "10.2.0.1" in reply.text
            assert reply.headers["X-Rostra-Stale-Datacenters"].startswith("dc2=")


async def test_own_token_can_be_read_from_a_site_without_a_mesh(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (sites, api):
        sites["dc2"].servers["s1"].parts.federation.inbound.verbs["read"].__self__._mesh_enabled = False
        assert (await api.get("/v1/acl/token/self?dc=dc2", **FAR)).status == 200


async def test_slow_subscriber_is_dropped_without_delaying_the_others(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        results = await both.agent()
        query = ListKeys("k")
        live = await ready(results, query)
        client = await results.connected_by(asyncio.get_running_loop().time() + 10)
        slow = client.stream("dc", "dc2", "watch", *encode_value(query), ANONYMOUS.packed(), 0, None)
        for n in range(LAG_CHUNKS + 20):
            version = live.version
            await both.write(SetKey("k", b"%d" % n))
            assert await live.wait_change(version, 20)
        await eventually(lambda: slow.is_over)
        assert isinstance(slow.error, NoLeader)
        assert slow.queued < LAG_CHUNKS + 20


async def test_dns_and_all_datacenters_follow_the_token(tmp_path: Path) -> None:
    async with linked(tmp_path, "dc1", "dc2") as (sites, api):
        near, far = (sites[name].servers["s1"].node for name in ("dc1", "dc2"))
        await far.own_write(Register("n", "10.2.0.1", service=INSTANCE))
        await near.own_write(SetQuery(str(uuid.uuid4()), {"name": "web", "service": "web", "datacenters": ("dc2",)}))
        paths = [
            f"/v1/{one}{mode}" for one in ("health/service/web?dc=*", "query/web/execute?") for mode in ("", "&cached")
        ]

        async def sees(resolver: Resolver, secret: str, expected: bool) -> bool:
            replies = [await api.get(path, **{"X-Consul-Token": secret}) for path in paths]
            found = ["10.2.0.1" in one.text for one in replies] + [bool((await ask(resolver, "web"))[1])]
            return set(found) == {expected}

        for node, command in ((far, DeleteToken), (near, BlockToken)):
            accessor, secret = await new_token(sites, "dc1", "dc2")
            source = CatalogSource(api.agent.results, token=secret, datacenters=api.agent.datacenters)
            resolver = Resolver(DnsConfig(), source)
            assert await sees(resolver, secret, True)
            assert await sees(resolver, secret, True)
            await node.own_write(command(accessor))
            await eventually(lambda resolver=resolver, secret=secret: sees(resolver, secret, False))
