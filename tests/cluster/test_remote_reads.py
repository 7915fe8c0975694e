"""Reads and watches across a link, with real servers and the agent's caches in one process."""

import asyncio
import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from rostra.server.federation.reads import inbound_reads, mirror, outbound_watches, remote_rows
from rostra.server.state.access.acl import DeleteToken, SetPolicy, SetToken
from rostra.server.state.discovery.catalog import Deregister, ServiceNames
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.federation.link import DeleteLink
from rostra.server.state.federation.local_override import BlockToken, UnblockToken
from rostra.server.state.key_value.kv import DeleteTree, GetKey, ListKeys, SetKey
from rostra.wire.errors import Denied, Internal, NoLeader, Timeout, TooLarge
from rostra.wire.reads.remote_reads import Status
from rostra.wire.rpc import DONE, END, FULL, RESUMED, pack_rows
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.federation.reads import RULES, WEB, federated, get, ready, short_waits
from tests.support.sites import connections
from tests.support.waiting import eventually

__all__ = ["short_waits"]  # fixtures

pytestmark = pytest.mark.slow


@pytest.mark.smoke
async def test_reads_are_conditional_and_show_every_acknowledged_write(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        results = await both.agent()
        counts = both.far.node.counts
        for mode in ("default", "consistent", "stale"):
            await both.write(SetKey("k", mode.encode()))
            entry, barrier = await results.fetch_with_barrier(GetKey("k"), mode=mode)
            assert entry.rows["k"][1] == mode.encode()
            assert barrier.age_s is None
            assert entry.index == both.far.node.tables.kv.rows["k"].modify_index
            assert await results.fetch(GetKey("k"), mode=mode) is entry
            assert not entry.valid  # the HTTP fast path must not reuse it
        assert counts["reads"] == 6

        await asyncio.gather(*(both.write(SetKey(f"big/{n}", bytes(300))) for n in range(2500)))
        assert len((await results.fetch(ListKeys("big/"))).rows) == 2500
        other = await both.agent()
        received = both.received()
        reads = counts["reads"]
        entries = await asyncio.gather(*(other.fetch(ListKeys("big/")) for _ in range(100)))
        assert {len(entry.rows) for entry in entries} == {2500}
        assert counts["reads"] == reads + 1
        assert both.received() - received < 80_000  # the server's copy of 800 kB was confirmed, beside other traffic

        live = await ready(results, ListKeys("big/"))
        await both.write(DeleteTree("big/"))  # one update of more chunks than the stream has credit for
        await eventually(lambda: not live.rows)
        assert counts["watches_opened"] == 1


async def test_read_does_not_join_a_round_that_began_before_it(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        results = await both.agent()
        both.sites.delay_s = 0.1
        first = asyncio.ensure_future(results.fetch(GetKey("k")))
        await eventually(lambda: both.far.node.counts["reads"])
        await both.write(SetKey("k", b"new"))
        assert (await results.fetch(GetKey("k"))).rows["k"][1] == b"new"
        await first


async def test_blocking_queries_of_a_site_share_one_watch_and_cause_no_reads(tmp_path: Path) -> None:
    async with federated(tmp_path, servers=3) as both:
        await both.register("a")
        ports = [await both.http(name) for name in ("s1", "s2", "s3")]
        counts = both.far.node.counts
        servers = both.sites["dc1"].servers.values()
        await eventually(lambda: all(len(connections(one).neighbours("dc2")) == 2 for one in servers))
        index = (await get(ports[0], "health/service/web?dc=dc2"))[1]["X-Consul-Index"]
        reads = counts["reads"]
        opened = counts["watches_opened"]

        async def poll(seen: str, wait: str) -> set[tuple[str, int]]:
            path = f"health/service/web?dc=dc2&index={seen}&wait={wait}"
            replies = await asyncio.gather(*(get(port, path) for port in ports * 20))
            return {(headers["X-Consul-Index"], len(json.loads(body))) for _, headers, body in replies}

        waiting = asyncio.ensure_future(poll(index, "30s"))
        await eventually(both.watches)
        await both.register("b")
        ((newer, instances),) = await waiting
        assert instances == 2
        assert await poll(index, "30s") == {(newer, 2)}  # their index is outdated
        assert await poll(newer, "50ms") == {(newer, 2)}  # they time out
        assert counts["reads"] == reads
        assert counts["watches_opened"] == opened + 1
        assert both.watches() == 1

        # The watch moves when the server that holds it stops.
        holder = min(servers, key=lambda one: one.node.node_id).settings.node_name
        live = await ready(await both.agent(next(name for name in ("s1", "s2") if name != holder)))
        await both.sites["dc1"].stop(holder)
        await both.register("c")
        await eventually(lambda: len(live.rows) == 3 and both.watches() == 1)
        assert live.epoch == 0


async def test_unreachable_site_is_served_from_the_last_known_state_of_any_server(tmp_path: Path) -> None:
    async with federated(tmp_path, servers=3) as both:
        await both.register(*(f"i{n}" for n in range(300)))
        await both.write(SetKey("k", b"v"))
        results = await both.agent("s1")
        elsewhere = await both.agent("s2")
        live = await ready(results)
        await results.fetch(GetKey("k"))
        await both.cut()
        await eventually(lambda: not live.is_current)
        assert len(live.rows) == 300
        for mode in ("default", "consistent"):
            with pytest.raises(NoLeader, match="no server currently reachable"):
                await results.fetch(WEB, mode=mode)
        entry, barrier = await elsewhere.fetch_with_barrier(GetKey("k"), mode="stale")
        assert entry.rows["k"][1] == b"v"
        assert barrier.known_leader is False
        assert barrier.age_s
        late = await ready(await both.agent("s3"))
        assert late.rows == live.rows
        assert late.is_current is False
        assert late.age_s > 0
        status, _, body = await get(await both.http("s2"), "health/service/web?dc=dc2&cached")
        assert status == 200
        assert len(json.loads(body)) == 300

        never_read = ServiceInstances("db")
        with pytest.raises(NoLeader):
            await results.fetch(never_read, mode="stale")
        with pytest.raises(NoLeader):
            await ready(results, never_read)

        await both.write(Deregister("n", service_id="i7"))
        await both.heal()
        await eventually(lambda: all(one.is_current and len(one.rows) == 299 for one in (live, late)))
        await eventually(lambda: results.live(never_read).is_current)
        assert live.age_s == 0
        assert live.epoch == 0


async def test_watch_resumes_with_the_differences(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        await both.register(*(f"i{n}" for n in range(300)))
        live = await ready(await both.agent())
        counts = both.far.node.watches.counts
        await both.cut()
        await both.register("new")
        await both.heal()
        await eventually(lambda: len(live.rows) == 301)
        assert counts["watch_full_answers"] == 1
        assert counts["watch_resumes"] == 1
        assert counts["watch_bytes_resumed"] < counts["watch_bytes_full"] / 50
        assert live.changed_keys in ([("n", "new")], [])


async def test_index_that_goes_back_starts_a_new_epoch(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        await both.register("a")
        live = await ready(await both.agent())

        def recovered(served: Any, request_id: int, sender: str, arguments: Any) -> None:
            if arguments[3] > 2:
                raise Timeout("this server is at index 2")
            served.open_stream(request_id).send(pack_rows(FULL | DONE, 2, (), (), ()))

        both.far.parts.federation.inbound.verbs["watch"] = recovered
        both.far.node.watches.end_streams()
        await eventually(lambda: live.index == 2)
        assert live.rows == {}
        assert live.epoch == 1
        assert live.is_current is True


async def test_discovery_results_survive_a_restart_until_the_link_is_removed(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        await both.register("a")
        await both.write(SetKey("k", b"kv-secret"))
        results = await both.agent()
        await ready(results, token="token-secret")
        await results.fetch(GetKey("k"))
        await both.cut()
        await both.sites["dc1"].stop("s1")
        directory = tmp_path / "dc1" / "s1" / "server" / "last-known"
        (file,) = directory.glob("*/*")
        assert b"secret" not in file.read_bytes()

        await both.sites["dc1"].start("s1")
        results = await both.agent()
        entry, barrier = await results.fetch_with_barrier(WEB, mode="stale", token="token-secret")
        assert entry.keys == (await ready(results, token="token-secret")).keys == [("n", "a")]
        assert barrier.age_s
        for query, token in ((WEB, "another"), (GetKey("k"), "")):
            with pytest.raises(NoLeader):
                await results.fetch(query, mode="stale", token=token)

        await both.near.node.own_write(DeleteLink("dc2"))
        await eventually(lambda: not directory.exists())


async def test_results_follow_the_permissions_of_both_sites(tmp_path: Path) -> None:
    acls = {"acl_enabled": True, "acl_default_allow": False, "acl_management": MANAGEMENT_TOKEN}
    async with federated(tmp_path, **acls) as both:
        policy, accessor, secret = (str(uuid.uuid4()) for _ in range(3))
        for server in (both.near, both.far):
            await eventually(lambda server=server: server.node.tables.accessors)
            await server.node.own_write(SetPolicy(policy, {"name": "read", "rules": RULES}))
            await server.node.own_write(SetToken(accessor, {"policies": (policy,)}, secret=secret))
        await both.register("a")
        results = await both.agent()
        hidden = await results.fetch(WEB)
        assert hidden.rows == {}
        assert hidden.hides is True
        with pytest.raises(Denied, match="ACL not found"):
            await results.fetch(WEB, token="unknown")
        live = await ready(results, token=secret)
        assert len((await results.fetch(WEB, token=secret)).rows) == len(live.rows) == 1

        index = live.index
        await both.write(SetPolicy(policy, {"name": "read", "rules": ""}, exists=True))
        assert not (await results.fetch(WEB, token=secret)).rows
        await eventually(lambda: not live.rows)
        assert live.index > index
        assert live.hides is True
        await both.write(SetPolicy(policy, {"name": "read", "rules": RULES}, exists=True))
        await eventually(lambda: live.rows)

        await both.cut()
        for command, text in ((BlockToken(accessor), "blocked"), (DeleteToken(accessor), "ACL not found")):
            await both.near.node.own_write(UnblockToken(accessor))
            await eventually(lambda: live.refusal is None)
            assert (await results.fetch(WEB, mode="stale", token=secret)).rows
            await both.near.node.own_write(command)
            with pytest.raises(Denied, match=text):
                await results.cached(WEB, token=secret, has_acls=True) or await results.fetch(
                    WEB, mode="stale", token=secret
                )
            await eventually(lambda: live.refusal)
        await both.sites["dc1"].stop("s1")
        await both.sites["dc1"].start("s1")
        await both.sites["dc1"].leading()
        with pytest.raises(Denied, match="ACL not found"):
            await ready(await both.agent(), token=secret)


NODE = ("n", "", "10.0.0.1", "dc2")
SERVICE = ("n", "a", "web")
MALFORMED = {
    "key": (FULL | DONE, 5, (), [("a", (NODE, SERVICE, ()))], ()),
    "row": (FULL | DONE, 5, (), [(("n", "a"), (NODE, (*SERVICE, "", "80"), ()))], ()),
    "pair": (FULL | DONE, 5, (), [1], ()),
    "rows": (FULL | DONE, 5, (), None, ()),
    "index": (FULL | DONE, -1, (), (), ()),
    "removed": (FULL | DONE | RESUMED, 5, (), (), ("x",)),
}


async def test_malformed_and_oversized_results_fail_only_their_query(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with federated(tmp_path) as both:
        results = await both.agent()
        verbs = both.far.parts.federation.inbound.verbs
        await both.register("a")
        good = await ready(results)
        real = dict(verbs)

        def respond(served: Any, request_id: int, sender: str, arguments: Any) -> None:
            stream = served.open_stream(request_id)
            flags, *rest = MALFORMED[arguments[1]["name"]]
            stream.send(Status(b"v").packed())
            stream.send(pack_rows(flags | END, *rest), end=True)

        verbs |= {"read": respond, "watch": respond}
        for name in MALFORMED:
            for attempt in (results.fetch(ServiceInstances(name)), ready(results, ServiceInstances(name))):
                with pytest.raises(Internal, match="dc2 sent a malformed result for health"):
                    await attempt
        verbs |= real

        await both.write(SetKey("k", bytes(5000)))
        for module, limit, value, text in (
            (remote_rows, "RESULT_BYTES_MAX", 2000, "limit across a link"),
            (mirror, "BYTES_MAX", 3000, "the watches of datacenter dc2 hold"),
            (outbound_watches, "WATCHES_MAX", 1, "already has 1 watches"),
            (inbound_reads, "STREAMS_MAX", 1, "serves at most 1 watches"),
        ):
            with monkeypatch.context() as patch:
                patch.setattr(module, limit, value)
                with pytest.raises(TooLarge, match=text):
                    await ready(results, ListKeys("k"), token=limit)
        await both.register("b")
        await eventually(lambda: len(good.rows) == 2)


async def test_signals_cross_a_link(tmp_path: Path) -> None:
    async with federated(tmp_path) as pair:
        await pair.register("a")
        results = await pair.agent()
        watches = [await ready(results, query) for query in (ListKeys("config/none/"), ServiceNames())]
        before = [(watch.version, dict(watch.rows)) for watch in watches]
        await pair.write(SetKey("config/app/a", b""))
        await pair.register("b")
        for watch, (version, rows) in zip(watches, before, strict=True):
            assert await watch.wait_change(version, 30)
            assert watch.rows == rows
