"""Values computed from query results that lead to further queries."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.proxies.snapshots import watch_set
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.engine.rows import ServiceRow
from rostra.server.state.mesh.intention import DeleteIntention, IntentionsFor, SetIntention
from rostra.wire.errors import BadRequest, Denied, RostraError
from tests.support.store_servers import StoreServers

SERVICE = 1  # position in the row of an instance
SOURCE = 0  # position in the row of an intention
PORT = ServiceRow._fields.index("port")


class Callers:
    """The ports of all proxies whose services have an intention for `web`: one answer names the next questions."""

    def __init__(self, servers: StoreServers, results: Results) -> None:
        self.servers = servers
        self.values: list[dict[str, tuple[int, ...]]] = []
        self.error: RostraError | None = None
        self.rows_made = 0
        self.watched = WatchSet(results, self.changed)
        self.came = asyncio.Event()
        self.changed()

    def changed(self) -> None:
        asyncio.get_running_loop().call_soon(self.make)

    def make(self) -> None:
        try:
            value = self.watched.gather(self.ask)
        except RostraError as error:
            self.error = error
            value = None
        if value is not None and self.values[-1:] != [value]:
            self.values.append(value)
        self.came.set()

    def ask(self) -> dict[str, tuple[int, ...]]:
        names = self.watched.each(IntentionsFor("web"), self.source)
        return {name: self.watched.each(ConnectInstances(name), self.port) for name in names}

    def source(self, row: Any) -> str:
        return str(row[SOURCE])

    def port(self, row: Any) -> int:
        self.rows_made += 1
        return int(row[SERVICE][PORT])

    async def become(self, value: dict[str, tuple[int, ...]]) -> None:
        async with asyncio.timeout(30):
            while self.values[-1:] != [value]:
                self.came.clear()
                await self.came.wait()

    def allow(self, source: str) -> None:
        self.servers.apply(SetIntention(source, "web", "allow"))

    def instance(self, name: str, node: str, port: int) -> None:
        proxy = {"destination_service_name": name}
        service = {"name": f"{name}-proxy", "kind": "connect-proxy", "port": port, "proxy": proxy}
        self.servers.apply(Register(node, address="10.0.0.1", service=service))


@asynccontextmanager
async def callers() -> AsyncIterator[Callers]:
    servers = StoreServers(has_mesh_ca=True)
    results = Results(servers)
    made = Callers(servers, results)
    try:
        yield made
    finally:
        made.watched.close()
        await results.close()


async def test_value_waits_for_all_dependent_watches() -> None:
    async with callers() as c:
        await c.become({})
        c.instance("api", "n1", 1)
        c.instance("db", "n2", 2)
        c.allow("api")
        await c.become({"api": (1,)})
        c.allow("db")
        await c.become({"api": (1,), "db": (2,)})
        assert c.values == [{}, {"api": (1,)}, {"api": (1,), "db": (2,)}]


async def test_unused_watch_is_ended() -> None:
    async with callers() as c:
        c.allow("api")
        c.allow("db")
        await c.become({"api": (), "db": ()})
        assert len(c.watched) == 3
        c.servers.apply(DeleteIntention("db", "web"))
        await c.become({"api": ()})
        assert len(c.watched) == 2
        values = len(c.values)
        c.instance("db", "n1", 1)
        c.instance("api", "n1", 2)
        await c.become({"api": (2,)})
        assert len(c.values) == values + 1


async def test_unchanged_row_is_not_converted_again() -> None:
    async with callers() as c:
        c.allow("api")
        for i in range(1, 4):
            c.instance("api", f"n{i}", i)
        await c.become({"api": (1, 2, 3)})
        before = c.values[-1]["api"]
        c.rows_made = 0
        c.instance("api", "n2", 20)
        await c.become({"api": (1, 20, 3)})
        assert c.rows_made == 1
        c.allow("db")
        await c.become({"api": (1, 20, 3), "db": ()})
        assert c.values[-1]["api"] is c.values[-2]["api"] is not before


async def test_query_error_is_raised() -> None:
    async with callers() as c:
        c.servers.refuse["health.connect"] = Denied("no")
        c.allow("api")
        async with asyncio.timeout(30):
            while c.error is None:
                c.came.clear()
                await c.came.wait()
        assert isinstance(c.error, Denied)
        assert c.values in ([], [{}])


async def test_number_of_watches_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_set, "WATCHES_MAX", 3)
    async with callers() as c:
        for name in ("api", "db", "more"):
            c.allow(name)
        async with asyncio.timeout(30):
            while c.error is None:
                c.came.clear()
                await c.came.wait()
        assert isinstance(c.error, BadRequest)
        assert len(c.watched) <= 3


async def test_many_rows_are_converted_over_several_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_set, "ROWS_MAX", 2)
    monkeypatch.setattr(watch_set, "ROWS_S", 60.0)
    async with callers() as c:
        for i in range(1, 6):
            c.instance("api", f"n{i}", i)
        per_turn = []

        def make() -> None:
            before = c.rows_made
            Callers.make(c)
            per_turn.append(c.rows_made - before)

        monkeypatch.setattr(c, "make", make)
        c.allow("api")
        await c.become({"api": (1, 2, 3, 4, 5)})
        assert max(per_turn) == 2
        assert c.values in ([{"api": (1, 2, 3, 4, 5)}], [{}, {"api": (1, 2, 3, 4, 5)}])


async def test_rows_that_change_after_every_slice_still_give_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_set, "ROWS_S", 0.0)  # one row per slice
    async with callers() as c:
        for i in range(1, 51):
            c.instance("api", f"n{i:02}", i)
        live = c.watched._results.live(ConnectInstances("api"))
        await live.ready(30)
        watched = WatchSet(c.watched._results, c.make)
        monkeypatch.setattr(watched, "_tell", lambda: None)
        for _ in range(51):
            live.rows = {key: (*row,) for key, row in live.rows.items()}
            live.version += 1
            value = watched.gather(lambda: watched.each(ConnectInstances("api"), len))
        assert value == (3,) * 50
        assert watched.is_stale
        watched.close()
