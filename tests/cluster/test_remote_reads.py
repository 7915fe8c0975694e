"""Reads and watches across a link, with real servers and the agent's caches in one process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.datacenters import Datacenters
from rostra.server.run import Server
from rostra.server.state.catalog import Register
from rostra.server.state.health import ServiceInstances
from rostra.server.state.kv import GetKey, ListKeys, SetKey
from rostra.wire.errors import NoLeader
from tests.support.sites import Sites
from tests.support.waiting import eventually

WEB = ServiceInstances("web")


class Federated:
    """The sites dc1, which asks, and dc2, which has the data."""

    def __init__(self, sites: Sites, stack: AsyncExitStack) -> None:
        self.sites, self._stack = sites, stack

    @property
    def far(self) -> Server:
        return self.sites["dc2"].servers["s1"]

    async def agent(self, server: str = "s1") -> Results:
        """Start an agent at a server of dc1, and return its results of dc2."""
        link = self.sites["dc1"].session(self.sites["dc1"].servers[server])
        local = Results(link)
        datacenters = Datacenters(link, local)
        self._stack.push_async_callback(local.close)
        await eventually(lambda: datacenters.known_site("dc2"))
        results = (await datacenters.site("dc2")).results
        self._stack.push_async_callback(results.close)
        return results

    async def write(self, command: Any) -> Any:
        return await self.far.node.own_write(command)

    async def register(self, instance: str) -> None:
        await self.write(Register("n", "10.0.0.1", service={"id": instance, "name": "web"}))

    async def cut(self) -> None:
        self.sites.cut("dc1", "dc2")
        await eventually(lambda: self.sites.row("dc1", "dc2").state == "failing")

    async def heal(self) -> None:
        self.sites.heal("dc1", "dc2")
        await self.sites.connected("dc1", "dc2")


@asynccontextmanager
async def federated(directory: Path, servers: int = 1, **settings: Any) -> AsyncIterator[Federated]:
    both = {"dc1": settings, "dc2": settings}
    async with Sites(directory, {"dc1": servers, "dc2": 1}, both) as sites, AsyncExitStack() as stack:
        await sites.link("dc1", "dc2")
        yield Federated(sites, stack)


async def test_reads_are_conditional_and_show_every_acknowledged_write(tmp_path: Path) -> None:
    async with federated(tmp_path) as both:
        results = await both.agent()
        for mode in ("default", "consistent", "stale"):
            await both.write(SetKey("k", mode.encode()))
            entry = await results.fetch(GetKey("k"), mode=mode)
            assert entry.rows["k"][1] == mode.encode()
            assert entry.index == both.far.node.tables.kv.rows["k"].modify_index
            assert await results.fetch(GetKey("k"), mode=mode) is entry
            assert not entry.valid  # the HTTP fast path must not reuse it
        await asyncio.gather(*(both.write(SetKey(f"big/{n}", bytes(300))) for n in range(1500)))
        assert len((await results.fetch(ListKeys("big/"))).rows) == 1500
        live = results.live(WEB)
        assert await live.ready(5)
        assert live.is_current
        await both.register("a")
        await eventually(lambda: live.keys == [("n", "a")])
        await both.cut()
        with pytest.raises(NoLeader):
            await results.fetch(WEB)
        entry, barrier = await results.fetch_with_barrier(WEB, mode="stale")
        assert entry.keys == live.keys
        assert barrier.age_s
        assert not live.is_current
        await both.register("b")
        await both.heal()
        await eventually(lambda: len(live.keys) == 2 and live.is_current)
