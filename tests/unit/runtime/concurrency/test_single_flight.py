"""Barriers of one server share a round of Raft, and none of them one that had begun before it came."""

import asyncio
from typing import Any

import pytest

from rostra.runtime.concurrency.single_flight import SingleFlight as SharedRounds
from rostra.runtime.concurrency.tasks import Tasks
from rostra.wire.errors import NoLeader


class SingleFlight:
    """Rounds that last until the test ends them."""

    def __init__(self) -> None:
        self.begun: list[asyncio.Future[None]] = []
        self.rounds = SharedRounds(self._run, self._spawn)

    def _spawn(self, work: Any) -> asyncio.Task[object]:
        """Retrieve the task's error as a real owner does. Otherwise asyncio prints it when the task is collected."""
        task = asyncio.ensure_future(work)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())
        return task

    async def _run(self, since: float) -> None:
        self.begun.append(asyncio.get_running_loop().create_future())
        await self.begun[-1]

    def join(self) -> asyncio.Future[None]:
        return self.rounds.join()

    async def turns(self) -> None:
        for _ in range(5):
            await asyncio.sleep(0)


async def test_requests_that_come_together_share_a_round() -> None:
    rounds = SingleFlight()
    requests = [rounds.join() for _ in range(10)]
    await rounds.turns()
    assert len(rounds.begun) == 1
    rounds.begun[0].set_result(None)
    await asyncio.gather(*requests)


async def test_bug_in_a_round_does_not_strand_the_next_one() -> None:
    flight = SingleFlight()
    first = flight.join()
    await flight.turns()
    second = flight.join()
    flight.begun[0].set_exception(KeyError())
    await flight.turns()
    assert isinstance(first.exception(), NoLeader)
    assert isinstance(second.exception(), NoLeader)


async def test_a_request_never_joins_a_round_that_has_begun() -> None:
    rounds = SingleFlight()
    first = rounds.join()
    await rounds.turns()
    second = rounds.join()
    rounds.begun[0].set_result(None)
    await first
    await rounds.turns()
    assert not second.done()
    assert len(rounds.begun) == 2
    rounds.begun[1].set_result(None)
    await second


@pytest.mark.parametrize("error", [NoLeader(), ZeroDivisionError()])
async def test_failed_round_fails_its_waiters(error: Any) -> None:
    rounds = SingleFlight()
    request = rounds.join()
    await rounds.turns()
    rounds.begun[0].set_exception(error)
    with pytest.raises(NoLeader):
        await request


async def test_request_after_the_owner_has_stopped_gets_no_leader() -> None:
    owner = Tasks("owner")
    rounds = SharedRounds(asyncio.sleep, lambda work: owner.start("round", work))
    await owner.stop()

    with pytest.raises(NoLeader):
        await rounds.join()
