"""Overlapping rounds share calls, but never one that began before a request."""

import asyncio

import pytest

from rostra.runtime.concurrency.rounds import OVERLAP_MAX, Rounds
from rostra.wire.errors import Denied, NoLeader
from tests.support.waiting import eventually


class Calls:
    def __init__(self) -> None:
        self.open: list[asyncio.Future[int]] = []
        self.rounds: Rounds[int] = Rounds(asyncio.ensure_future)

    def join(self, key: str = "a") -> asyncio.Future[int]:
        return self.rounds.join(key, self._run)

    async def _run(self) -> int:
        self.open.append(asyncio.get_running_loop().create_future())
        return await self.open[-1]


async def test_later_request_gets_a_new_call_without_waiting_for_the_earlier_one() -> None:
    calls = Calls()
    early = [calls.join(), calls.join()]
    await eventually(lambda: calls.open)
    late = [calls.join(), calls.join()]
    await eventually(lambda: len(calls.open) == 2)
    calls.open[1].set_result(2)
    assert await asyncio.gather(*late) == [2, 2]
    early[0].cancel()
    calls.open[0].set_exception(Denied("no"))
    with pytest.raises(Denied):
        await early[1]
    await eventually(lambda: not len(calls.rounds))


async def test_calls_in_flight_are_limited_and_closing_fails_their_requests() -> None:
    calls = Calls()
    requests = []
    for count in range(1, OVERLAP_MAX + 1):
        requests.append(calls.join())
        await eventually(lambda count=count: len(calls.open) == count)
    requests += [calls.join(), calls.join("another key")]
    await eventually(lambda: len(calls.open) > OVERLAP_MAX)
    requests.append(calls.join())
    assert len(calls.rounds) == OVERLAP_MAX + 2
    await calls.rounds.close()
    assert {type(error) for error in await asyncio.gather(*requests, return_exceptions=True)} == {NoLeader}
