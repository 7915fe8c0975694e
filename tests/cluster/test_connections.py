"""Orders about connections on their way through the servers: whom they reach, and with which rights."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.proxies.supervision.connections import Host, read_host
from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.node.policies import grants_in
from rostra.server.state.discovery.catalog import Register
from rostra.wire.errors import Denied, NotFound
from rostra.wire.transport.frames import pack, unpack
from tests.support.servers import Cluster
from tests.support.waiting import POLL_S, eventually

ROW = ("web-proxy", "inbound", "job", "web", "10.0.0.1", 2, 30, 40)
RULES = 'service "web" { policy = "write" }\nservice "db" { policy = "read" }\nnode "a" { policy = "read" }'


async def test_request_reaches_all_hosts_with_only_the_callers_services(tmp_path: Path) -> None:
    given: dict[str, set[str]] = {}

    async def host(session: ServerLink, name: str) -> None:
        async for order in session.download("connections.orders", {}):
            number, *_, services = unpack(order)
            given[name] = set(services)
            await session.call("connections.answer", {"id": number, "about": pack((2, (), ())), "rows": pack((ROW,))})

    async def ask(**fields: Any) -> list[tuple[str, Host | None]]:
        given.clear()
        args = {"source": "job", "destination": "", "node": "", "ends": False} | fields
        told = await cluster.call("connections.gather", args, at="s1")
        return [(name, read_host(*parts)) for name, *parts in told["hosts"]]

    async def orders(**fields: Any) -> dict[str, set[str]]:
        while sum(found is not None for _, found in await ask(**fields)) < (1 if "node" in fields else 2):
            await asyncio.sleep(POLL_S)
        return given

    async with Cluster(tmp_path) as cluster, Tasks("hosts") as tasks, asyncio.timeout(200):
        await cluster.leading()
        for name, server_name in (("a", "s1"), ("b", "s2"), ("mute", "s3")):
            session = cluster.session(cluster.servers[server_name], name)
            for service in ("web", "db", "secret"):
                proxy = {"name": f"{service}-proxy", "kind": "connect-proxy", "port": 1}
                proxy["proxy"] = {"destination_service_name": service}
                await session.write(Register(node=name, address="10.0.0.1", service=proxy))
            if name != "mute":
                tasks.supervise(name, partial(host, session, name))
        await eventually(lambda: all(len(server.node.tables.services.rows) >= 9 for server in cluster.servers.values()))
        with pytest.raises(NotFound, match="no node 'c' has a sidecar"):
            await ask(node="c")
        assert await orders(node="b") == {"b": {"web", "db", "secret"}}
        assert dict(await ask(node="mute")) == {"mute": None}
        assert dict(await ask(node="MUTE")) == {"mute": None}
        assert await orders(node="B") == {"b": {"web", "db", "secret"}}

        rules = RULES
        for server in cluster.servers.values():
            server.node._authorize = lambda caller: PolicyAuthorizer(frozenset(grants_in(rules)), False, False)
        assert await orders() == {"a": {"web", "db"}, "b": {"web", "db"}}
        assert await orders(ends=True) == {"a": {"web"}, "b": {"web"}}
        assert sorted(name for name, _ in await ask()) == ["a", "…", "…"]
        with pytest.raises(Denied, match="node:read"):
            await ask(node="b")
        rules = ""
        assert await ask() == []
        with pytest.raises(Denied, match="service:write"):
            await ask(ends=True)


@pytest.mark.parametrize(
    ("about", "rows"),
    [(b"\xc1", b""), (pack((-1, (), ())), b""), (pack((1, (b"x",), ())), b""), (pack((1, (), ())), pack((ROW[1:],)))],
)
def test_host_with_invalid_response_counts_as_silent(about: bytes, rows: bytes) -> None:
    assert read_host(about, rows) is None
