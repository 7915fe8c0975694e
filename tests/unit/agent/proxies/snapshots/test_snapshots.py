import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs, Served, in_order, rule_of
from rostra.agent.registration.local import LocalAgent
from rostra.connect_proxy.snapshot import Address, ProxySnapshot
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.engine.rows import IntentionRow
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.wire.errors import BadRequest, Denied, NotFound, Timeout
from tests.support.store_servers import TRUST_DOMAIN, StoreServers

UPSTREAM = {"DestinationName": "api", "LocalBindPort": 9001, "Config": {"connect_timeout_ms": 700}}


class World:
    def __init__(self) -> None:
        self.servers = StoreServers(has_mesh_ca=True)
        self.results = Results(self.servers)
        self.local = LocalAgent(node="n", port_is_busy=lambda address, port: False)
        self.leaves = Leaves(self.servers, self.results, datacenter="dc1")
        self.proxies = ProxyConfigs(
            self.local, self.leaves, self.results, datacenter="dc1", bind_address="127.0.0.7", default_allow=True
        )

    async def register(self, name: str = "web", **sidecar: Any) -> str:
        await self.local.register_service({"Name": name, "Port": 80, "Connect": {"SidecarService": sidecar}})
        return f"{name}-sidecar-proxy"

    def instance(self, node: str, status: str, *, port: int = 21000, address: str = "") -> None:
        """An instance of api's proxy on another node."""
        proxy = {"destination_service_name": "api"}
        service = {"name": "api-proxy", "kind": "connect-proxy", "port": port, "address": address, "proxy": proxy}
        check = {"id": "c", "status": status, "service_id": "api-proxy"}
        self.servers.apply(Register(node, address=f"10.0.0.{node[1:]}", service=service, checks=(check,)))


@asynccontextmanager
async def world() -> AsyncIterator[World]:
    w = World()
    await w.local.start()
    await w.proxies.start()
    try:
        yield w
    finally:
        await w.proxies.stop()
        await w.leaves.stop()
        await w.local.stop()
        await w.results.close()


def test_intentions_are_sorted_by_precedence() -> None:
    pairs = [("*", "*", "deny"), ("a", "*", "allow"), ("*", "web", "deny"), ("a", "web", "allow"), ("b", "web", "deny")]
    rules = in_order(rule_of(IntentionRow(*pair, id="i")) for pair in pairs)
    shown = [(r.source, r.action, r.precedence) for r in rules]
    assert shown == [("b", "deny", 9), ("a", "allow", 9), ("*", "deny", 8), ("a", "allow", 6), ("*", "deny", 5)]


async def test_snapshot_is_valid_and_complete() -> None:
    async with world() as w:
        w.instance("n1", "passing")
        w.instance("n2", "passing", address="10.9.9.9")
        w.instance("n3", "warning")
        w.servers.apply(SetIntention("api", "web", "deny"))
        served = await w.proxies.wait(await w.register(Proxy={"Upstreams": [UPSTREAM]}))
        accepted = ProxySnapshot.from_json(served.encoded)
        assert accepted == served.snapshot
        assert accepted.service == "web"
        assert accepted.trust_domain == TRUST_DOMAIN
        assert str(accepted.public) == "127.0.0.7:21000"
        assert str(accepted.local) == "127.0.0.1:80"
        assert [(r.source, r.destination, r.action) for r in accepted.intentions] == [("api", "web", "deny")]
        (upstream,) = accepted.upstreams
        assert str(upstream.bind) == "127.0.0.1:9001"
        assert upstream.connect_timeout_ms == 700
        assert upstream.identity == f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/api"
        assert [(e.address, e.port) for e in upstream.endpoints] == [("10.0.0.1", 21000), ("10.9.9.9", 21000)]
        assert len(served.hash) == 16


async def test_an_unchanged_snapshot_keeps_its_hash_and_waits() -> None:
    async with world() as w:
        proxy_id = await w.register()
        served = await w.proxies.wait(proxy_id)
        assert await w.proxies.wait(proxy_id, served.hash, 0.02) is served


async def test_an_intention_reaches_the_proxy_at_once() -> None:
    async with world() as w:
        proxy_id = await w.register()
        served = await w.proxies.wait(proxy_id)
        for command, left in (
            (SetIntention("api", "web", "deny"), 1),
            (DeleteIntention("api", "web"), 0),
            (SetIntention("api", "WEB", "deny"), 1),
        ):
            waiting = asyncio.create_task(w.proxies.wait(proxy_id, served.hash, 60.0))
            await asyncio.sleep(0)
            w.servers.apply(command)
            served = await waiting
            assert len(served.snapshot.intentions) == left


async def test_intention_with_an_invalid_source_is_skipped() -> None:
    async with world() as w:
        for source in ("x" * 300, "a\nb"):
            w.servers.apply(SetIntention(source, "*", "deny"))
        w.servers.apply(SetIntention("api", "*", "deny", id="i" * 300))
        served = await w.proxies.wait(await w.register())
        assert [(rule.source, rule.action) for rule in served.snapshot.intentions] == [("api", "deny")]


async def test_failing_upstream_endpoint_leaves_the_snapshot() -> None:
    async with world() as w:
        w.instance("n1", "passing")
        proxy_id = await w.register(Proxy={"Upstreams": [UPSTREAM]})
        served = await w.proxies.wait(proxy_id)
        assert len(served.snapshot.upstreams[0].endpoints) == 1
        w.instance("n1", "critical")
        served = await w.proxies.wait(proxy_id, served.hash, 5.0)
        assert served.snapshot.upstreams[0].endpoints == ()


async def test_a_renewed_leaf_and_a_new_root_make_a_new_snapshot() -> None:
    async with world() as w:
        w.leaves.root_change_spread_s = 0.0
        proxy_id = await w.register()
        first = served = await w.proxies.wait(proxy_id)
        w.servers.rotate_root()
        while True:
            served = await w.proxies.wait(proxy_id, served.hash, 5.0)
            if served.snapshot.leaf != first.snapshot.leaf:
                break
        assert len(served.snapshot.roots) == 2
        assert served.snapshot.roots[1] == first.snapshot.roots[0]  # the active one first


async def test_a_proxy_that_is_registered_differently_gets_another_snapshot() -> None:
    async with world() as w:
        proxy_id = await w.register()
        served = await w.proxies.wait(proxy_id)
        waiting = asyncio.create_task(w.proxies.wait(proxy_id, served.hash, 5.0))
        await asyncio.sleep(0)
        await w.register(Proxy={"Upstreams": [UPSTREAM]})
        assert [u.name for u in (await waiting).snapshot.upstreams] == ["api"]


async def test_deregistration_ends_a_blocking_query() -> None:
    async with world() as w:
        proxy_id = await w.register()
        served = await w.proxies.wait(proxy_id)
        waiting = asyncio.create_task(w.proxies.wait(proxy_id, served.hash, 5.0))
        await asyncio.sleep(0)
        await w.local.deregister_service("web")
        with pytest.raises(NotFound):
            await waiting


@pytest.mark.parametrize("refused", ["intention.match", "connect.sign"])
async def test_refusal_is_raised_and_not_cached(refused: str) -> None:
    async with world() as w:
        await w.proxies.tokens.give("default", "a")
        w.servers.refuse[refused] = Denied("no")
        proxy_id = await w.register()
        with pytest.raises(Denied, match=r"^no \(this agent's acl.tokens.default decided\)$"):
            await w.proxies.wait(proxy_id)
        w.servers.refuse.clear()
        assert (await eventually_served(w, proxy_id)).snapshot.proxy_id == proxy_id


async def eventually_served(w: World, proxy_id: str) -> Served:
    """The watch that was refused is tried again after a moment; until then its refusal is the answer."""
    async with asyncio.timeout(30):
        while True:
            try:
                return await w.proxies.wait(proxy_id)
            except Denied:
                await asyncio.sleep(0.01)


async def test_non_proxy_service_has_no_snapshot() -> None:
    async with world() as w:
        await w.register()
        with pytest.raises(BadRequest, match="web is not a connect-proxy"):
            await w.proxies.wait("web")
        with pytest.raises(NotFound, match="unknown service ID: nope"):
            await w.proxies.wait("nope")


async def test_the_listener_binds_where_config_or_the_sidecar_says() -> None:
    async with world() as w:
        own = await w.register("own", Address="127.0.0.8", Port=22000)
        configured = await w.register("configured", Proxy={"Config": {"bind_address": "127.0.0.9", "bind_port": 5}})
        assert (await w.proxies.wait(own)).snapshot.public == Address("127.0.0.8", 22000)
        assert (await w.proxies.wait(configured)).snapshot.public == Address("127.0.0.9", 5)


async def test_agent_shutdown_ends_a_blocking_query() -> None:
    async with world() as w:
        proxy_id = await w.register()
        served = await w.proxies.wait(proxy_id)
        waiting = asyncio.create_task(w.proxies.wait(proxy_id, served.hash, 60.0))
        await asyncio.sleep(0)
        await w.proxies.stop()
        with pytest.raises(Timeout, match="this agent is stopping"):
            await waiting
