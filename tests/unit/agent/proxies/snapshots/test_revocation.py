"""Closing proxies and evicting leaves after the servers refuse a token."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.agent.cluster.access import token_watches
from rostra.agent.cluster.access.token_watches import TokenWatches
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.proxies.snapshots import leaf as leaf_module
from rostra.agent.proxies.snapshots import revocation
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.local import LocalAgent
from rostra.connect_proxy.inbound import decide
from rostra.connect_proxy.snapshot import ProxySnapshot
from rostra.connect_proxy.tls import tls_context
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.observability import conditions
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.intention import IntentionsFor, SetIntention
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.errors import Denied, Internal, NoLeader
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

PROXY = "db-sidecar-proxy"


def grants(service: str = "write", intentions: str = "read") -> list[Grant]:
    return [Grant("service", "db", False, service), Grant("intention", "db", False, intentions)]


#: What a token is left with, and how the agent words that.
LOSSES = [
    (None, "was deleted or has expired"),
    (grants(service="read"), "lacks service:write on db"),
    (grants(intentions="deny"), "may not read the intentions of db"),
]


class Servers(StoreServers):
    """Fake servers with tokens. Like real servers, they restart the watches of a token that changes."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        super().__init__(has_mesh_ca=True)
        self.tokens: dict[str, list[Grant] | None] = {"": [], "first-secret": grants(), "second-secret": grants()}
        self.has_leader = True

    def apply(self, command: Any) -> Any:
        self._wake()
        return super().apply(command)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def set(self, token: str, left: list[Grant] | None) -> None:
        self.tokens[token] = left
        self._wake()

    def _rights(self, token: str) -> PolicyAuthorizer:
        if (found := self.tokens.get(token)) is None:
            raise Denied("ACL not found")
        return PolicyAuthorizer(frozenset(found))

    async def barrier(self, mode: Any) -> Any:
        if not self.has_leader:
            self.barriers += 1
            raise NoLeader
        return await super().barrier(mode)

    async def watch(self, query: Any, *, token: str = "") -> AsyncIterator[Any]:
        before = None
        while True:
            changed = self._changed
            can = self._rights(token)
            if not query.allowed(can, self.store.tables):
                raise Denied("Permission denied")
            first = await anext(super().watch(query))
            if before != (before := (can, first.rows)):
                yield first
            await changed.wait()

    async def call(self, kind: str, args: Any, *, caller: Caller = ANONYMOUS, **more: Any) -> Any:
        can = self._rights(caller.token)
        if kind == "acl.rights":
            who = "token with AccessorID 'a1'"
            return {"who": who, "grants": list(can.grants), "default_allow": False, "lists_keys": False}
        if not can.service_write(args["service"]):
            raise Denied("Permission denied")
        return await super().call(kind, args)


class World:
    def __init__(self, has_acls: bool) -> None:
        self.servers = Servers()
        self.results = Results(self.servers)
        self.watches = TokenWatches(self.servers if has_acls else None)
        self.local = LocalAgent(node="n", port_is_busy=lambda address, port: False)
        self.leaves = Leaves(self.servers, self.results, datacenter="dc1", watches=self.watches)
        self.proxies = ProxyConfigs(self.local, self.leaves, self.results, datacenter="dc1", bind_address="127.0.0.7")
        self.closed = self.proxies.revocations.closed

    async def register(self, token: str = "first-secret", **config: Any) -> None:
        sidecar = {"Proxy": {"Config": config}}
        await self.local.register_service(
            {"Name": "db", "Port": 80, "Connect": {"SidecarService": sidecar}}, token=token
        )

    async def served(self) -> Any:
        """Return the proxy's snapshot, or None while its token is refused."""
        with suppress(Denied):
            return await self.proxies.wait(PROXY)

    async def knows(self, token: str) -> None:
        await eventually(lambda: self.watches.state(token))


@asynccontextmanager
async def world(*, has_acls: bool = True) -> AsyncIterator[World]:
    w = World(has_acls)
    await w.local.start()
    await w.proxies.start()
    try:
        yield w
    finally:
        for stop in (w.proxies.stop, w.leaves.stop, w.watches.stop, w.local.stop, w.results.close):
            await stop()


@pytest.mark.parametrize("has_acls", [True, False], ids=["", "acls-turned-on-later"])
@pytest.mark.parametrize(("left", "reason"), [LOSSES[0], LOSSES[2]], ids=["deleted", "narrowed"])
async def test_a_refused_proxy_is_closed_and_reopens_with_the_intentions_written_meanwhile(left, reason, has_acls):
    async with world(has_acls=has_acls) as w:
        await w.register()
        served = await w.proxies.wait(PROXY)
        w.watches.use(w.servers)
        waiting = asyncio.create_task(w.proxies.wait(PROXY, served.hash, 600.0))
        w.servers.set("first-secret", left)
        with pytest.raises(Denied):
            await waiting
        await eventually(lambda: f"_closed:{PROXY}" in w.local.checks)
        assert reason in w.closed[PROXY].reason
        assert ("grant the token that permission" in w.closed[PROXY].fix) == (left is not None)
        assert "first-secret" not in str(w.closed[PROXY])
        w.servers.apply(SetIntention("web", "db", "deny"))
        w.servers.set("first-secret", grants())
        await eventually(lambda: f"_closed:{PROXY}" not in w.local.checks)
        served = await eventually(w.served)
        assert [(rule.source, rule.action) for rule in served.snapshot.intentions] == [("web", "deny")]


async def test_replacing_the_default_token_closes_and_reopens_the_proxies_that_use_it():
    async with world() as w:
        await w.proxies.tokens.give("default", "first-secret")
        await w.register(token="")
        await w.proxies.wait(PROXY)
        await w.proxies.tokens.give("default", "unknown-secret")
        await eventually(lambda: w.closed)
        assert "this agent's acl.tokens.default" in w.closed[PROXY].reason
        assert "rostra acl set-agent-token" in w.closed[PROXY].fix
        await w.proxies.tokens.give("default", "second-secret")
        assert (await w.proxies.wait(PROXY)).snapshot.service == "db"


async def test_a_refusal_by_a_server_without_a_leader_closes_nothing():
    async with world() as w:
        await w.register()
        await w.knows("first-secret")
        asked = w.servers.barriers
        w.servers.has_leader = False
        w.servers.set("first-secret", None)
        await eventually(lambda: w.servers.barriers >= asked + 2)
        assert not w.closed
        assert not await w.proxies.revocations.is_closing_due(PROXY, "first-secret", "some-hash")
        w.servers.has_leader = True
        await eventually(lambda: w.closed)


@pytest.mark.parametrize(("left", "reason"), LOSSES[:2], ids=["deleted", "narrowed"])
async def test_refused_token_evicts_its_leaf_and_wakes_waiters(left, reason):
    async with world() as w:
        leaf = await w.leaves.get("db", token="first-secret")
        other = await w.leaves.get("db", token="second-secret")
        waiting = asyncio.create_task(w.leaves.wait("db", leaf.index, 600.0, token="first-secret"))
        await w.knows("first-secret")
        w.servers.set("first-secret", left)
        with pytest.raises(Denied, match=reason):
            await waiting
        assert w.leaves.held() == [(other, 0, "")]
        w.servers.set("first-secret", grants())
        assert (await w.leaves.get("db", token="first-secret")).serial != leaf.serial


async def test_unused_token_is_no_longer_watched(monkeypatch):
    monkeypatch.setattr(token_watches, "LINGER_S", 0.0)
    async with world() as w:
        await w.register()
        await w.leaves.get("db", token="second-secret")
        assert len(w.watches) == 2
        w.servers.set("second-secret", None)
        await w.local.deregister_service("db")
        await eventually(lambda: len(w.watches) == 0)


async def test_unused_token_yields_its_watch_to_a_new_one(monkeypatch):
    monkeypatch.setattr(token_watches, "TOKENS_MAX", 1)
    async with world() as w:
        w.watches.follow("first-secret", lambda state: None)()
        w.watches.follow("second-secret", lambda state: None)
        await w.knows("second-secret")
        assert len(w.watches) == 1


async def test_full_cache_evicts_unused_leaves_and_refuses_none(monkeypatch):
    monkeypatch.setattr(leaf_module, "LEAVES_MAX", 2)
    async with world() as w:
        w.servers.set("any", [Grant("service", "", True, "write")])
        w.leaves.follow("a", lambda: None, token="any")
        for name in "abcd":
            await w.leaves.get(name, token="any")
        assert [leaf.service for leaf, _, _ in w.leaves.held()] == ["a", "d"]


async def test_leaf_ends_with_its_service(monkeypatch):
    monkeypatch.setattr(leaf_module, "LINGER_S", 0.01)
    async with world() as w:
        w.servers.set("any", [Grant("service", "", True, "write")])
        registered = {"stays", "draining", "removed"}
        w.leaves.registered = lambda: registered
        w.leaves.follow("draining", lambda: None, token="any")
        for name in ("never-registered", *registered):
            await w.leaves.get(name, token="any")
        registered -= {"draining", "removed"}
        await eventually(lambda: len(w.leaves.held()) < 4)
        assert {leaf.service for leaf, _, _ in w.leaves.held()} == {"stays", "draining", "never-registered"}


async def test_proxies_are_watched_beyond_the_limit_of_tokens(monkeypatch):
    monkeypatch.setattr(token_watches, "TOKENS_MAX", 0)
    async with world() as w:
        await w.leaves.get("db", token="second-secret")
        await w.register()
        await w.knows("first-secret")
        assert len(w.watches) == 1


async def test_a_process_may_look_for_a_new_token_before_it_is_closed(monkeypatch):
    async with world() as w:
        await w.register(supervise=False)
        revocations = w.proxies.revocations
        is_due = w.proxies.revocations.is_closing_due
        revocations.accepted(PROXY, "second-secret")
        monkeypatch.setattr(revocation, "GRACE_S", 600.0)
        assert not await is_due(PROXY, "guessed-secret", "some-hash")
        assert revocations.problem_of(PROXY) is None  # its own process is still served
        w.servers.set("second-secret", None)
        assert not await is_due(PROXY, "second-secret", "some-hash")
        assert "the token of its process" in revocations.problem_of(PROXY).reason
        monkeypatch.setattr(revocation, "GRACE_S", 0.0)
        assert await is_due(PROXY, "second-secret", "some-hash")
        assert not await is_due(PROXY, "second-secret", revocation.CLOSED_HASH)
        assert not await is_due(PROXY, "first-secret", "some-hash")


async def test_a_full_table_of_refused_processes_shortens_the_grace_period(monkeypatch):
    monkeypatch.setattr(revocation, "REFUSED_MAX", 2)
    monkeypatch.setattr(revocation, "GRACE_S", 600.0)
    async with world() as w:
        assert [await w.proxies.revocations.is_closing_due(PROXY, f"gone-{i}", "some-hash") for i in range(3)] == [
            False,
            False,
            True,
        ]


async def test_a_deregistered_proxy_may_drain_only_with_the_token_of_a_service():
    async with world() as w:
        must_close = w.proxies.revocations.must_close
        assert [await must_close(PROXY, token) for token in ("first-secret", "", "gone")] == [False, True, True]


def test_closed_snapshot_also_denies_all_in_older_proxies():
    snapshot = ProxySnapshot.from_json(revocation.closed_snapshot())
    assert snapshot.is_closed is True
    assert snapshot.public is None
    assert snapshot.upstreams == ()
    assert decide(snapshot, "web").allowed is False
    assert decide(snapshot, "web").drain_s == 0
    assert tls_context(ssl.PROTOCOL_TLS_SERVER, snapshot.leaf, snapshot.roots)


@pytest.fixture(params=[Internal, KeyError])
def failing(request, monkeypatch):
    """The kinds of queries and RPC methods that raise, at the server or in the agent. Retries do not pause."""
    kinds = set()
    watch = Servers.watch
    call = Servers.call

    def check(kind):
        if kind in kinds:
            raise request.param("a bug")

    async def failing_watch(self, query, **more):
        check(query.kind)
        async for delta in watch(self, query, **more):
            check(query.kind)
            yield delta

    async def failing_call(self, kind, args, **more):
        check(kind)
        return await call(self, kind, args, **more)

    monkeypatch.setattr(Servers, "watch", failing_watch)
    monkeypatch.setattr(Servers, "call", failing_call)
    monkeypatch.setattr(Backoff, "next_s", lambda self: 0.001)
    yield kinds
    conditions.reset()


@pytest.mark.parametrize("kind", [IntentionsFor.kind, "acl.rights"])
async def test_proxy_is_closed_while_its_intentions_or_token_cannot_be_followed(failing, kind):
    async with world() as w:
        await w.register()
        await w.proxies.wait(PROXY)
        await w.knows("first-secret")
        failing.add(kind)
        w.servers.apply(SetIntention("web", "db", "deny"))
        w.servers.set("first-secret", grants(intentions="write"))
        await eventually(lambda: w.closed)
        assert "keeps failing" in w.closed[PROXY].reason
        assert await w.proxies.revocations.is_closing_due(PROXY, "first-secret", "its hash")
        failing.clear()
        served = await eventually(w.served)
        assert [(rule.source, rule.action) for rule in served.snapshot.intentions] == [("web", "deny")]


async def test_token_is_polled_while_its_watch_fails(failing):
    async with world() as w:
        failing.add(Roots.kind)
        await w.register()
        await w.knows("first-secret")
        assert not w.closed
        w.servers.set("first-secret", None)
        await eventually(lambda: w.closed)
