"""The safety rule of a fronted agent, and the indexes of its watchers."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.agent.http.routing import Request, Response
from rostra.agent.migration import home
from rostra.agent.migration.home import Home, Indexes
from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.state.transfer.migration import CUTTING_OVER, FOLLOWING, WRITING_BEHIND, PhaseRow
from rostra.wire.errors import NoLeader, Timeout

HOLDING = PhaseRow(CUTTING_OVER, 2)
MOVED = PhaseRow(WRITING_BEHIND, 3)


class Side:
    """A cluster that records its requests, and responds while `responds` is set."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.targets: list[str] = []
        self.received = asyncio.Event()
        self.responds = asyncio.Event()
        self.responds.set()
        self.error: Exception | None = None

    async def __call__(self, request: Request) -> Response:
        self.targets.append(request.target)
        self.received.set()
        await self.responds.wait()
        if self.error:
            raise self.error
        return Response(headers={"X-Consul-Index": str(self.index)})


class World:
    """Both clusters, and the servers' phase. The agent learns the phase only by asking."""

    def __init__(self, tasks: Tasks) -> None:
        self.phase: PhaseRow | None = PhaseRow(FOLLOWING, 1)
        self.consul = Side(10)
        self.rostra = Side(5000)
        self.home = Home(self, tasks, lambda: {"Attached": True})  # type: ignore[arg-type]

    async def fetch(self) -> PhaseRow:
        if self.phase is None:
            raise NoLeader("cut off")
        return self.phase

    async def report(self, _: Any, epoch: int) -> None:
        self.acknowledges = epoch > 0

    async def enter(self, phase: PhaseRow) -> bool:
        """Tell the agent the phase, and return whether it acknowledges."""
        self.phase = phase
        await self.home.confirmed()
        await self.home.report()
        return self.acknowledges

    def write(self) -> asyncio.Task[Response]:
        return asyncio.create_task(self.home.write(Request("PUT", "/k", {}), self.consul, self.rostra))

    def read(self, target: str) -> asyncio.Task[Response]:
        return asyncio.create_task(self.home.read(Request("GET", target, {}), self.consul, self.rostra, confirms=True))


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with Tasks("test") as tasks:
        made = World(tasks)
        await made.home.confirmed()
        yield made


async def test_agent_that_is_cut_off_neither_writes_nor_reads(world: World) -> None:
    world.phase = None
    with pytest.raises(NoLeader):
        await world.write()
    assert world.consul.targets == world.rostra.targets == []
    with pytest.raises(NoLeader):
        await world.read("/k")


async def test_host_that_missed_the_end_of_the_migration_does_not_guess_the_home(world: World) -> None:
    world.phase = PhaseRow("", 9)
    with pytest.raises(NoLeader, match="ended without this host"):
        await world.write()
    world.home.finish()
    await world.write()
    assert world.consul.targets == []
    assert world.rostra.targets == ["/k"]


async def test_write_waits_for_the_new_home(world: World) -> None:
    world.phase = HOLDING
    write = world.write()
    await asyncio.sleep(0)
    assert await world.enter(HOLDING)
    await world.enter(MOVED)
    await write
    assert world.consul.targets == []
    assert world.rostra.targets == ["/k"]


async def test_write_of_a_departed_client_delays_the_acknowledgement(world: World) -> None:
    world.consul.responds.clear()
    write = world.write()
    await world.consul.received.wait()
    write.cancel()
    await asyncio.wait([write])
    assert not await world.enter(HOLDING)
    world.consul.responds.set()
    await asyncio.sleep(0)
    assert await world.enter(HOLDING)


async def test_write_with_a_lost_response_delays_the_acknowledgement(world: World) -> None:
    world.consul.error = Timeout("connection lost")
    with pytest.raises(Timeout):
        await world.write()
    assert not await world.enter(HOLDING)


async def test_response_of_the_previous_home_is_not_used(world: World) -> None:
    world.phase = MOVED
    assert (await world.read("/k")).headers["X-Consul-Index"] == "5000"


async def test_relayed_blocking_query_returns_at_the_cut_over(world: World) -> None:
    world.consul.responds.clear()
    read = world.read("/k?index=10&recurse")
    await world.consul.received.wait()
    await world.enter(MOVED)
    await read
    assert world.rostra.targets == ["/k?recurse"]


async def test_query_blocks_only_with_an_index_of_this_home() -> None:
    indexes = Indexes()
    consul = Side(10)
    for target in ("/k?index=5000&wait=1m", "/k?index=10&wait=1m"):
        await indexes.read(Request("GET", target, {}), consul)
    assert consul.targets == ["/k", "/k?index=10&wait=1m"]


@pytest.mark.parametrize(("target", "denied"), [("/v1/kv/k", 403), ("/v1/txn", 409)])
async def test_write_outlasts_a_fence_that_arrives_after_an_abort(world: World, monkeypatch, target, denied) -> None:
    async def status_after_one_refusal(reason: bytes) -> int:
        consul = AsyncMock(side_effect=[Response(denied, reason), Response()])
        return (await world.home.write(Request("PUT", target, {}), consul, world.rostra)).status

    assert await status_after_one_refusal(b"Permission denied") == denied
    await world.enter(HOLDING)
    await world.enter(PhaseRow(FOLLOWING, 3))

    assert await status_after_one_refusal(b"Permission denied") == 200
    assert await status_after_one_refusal(b"index is stale") == denied
    monkeypatch.setattr(home, "REPEAT_DENIED_S", 0.0)
    assert await status_after_one_refusal(b"Permission denied") == denied
