"""Counts the work that a reader does in each turn of the loop, by a clock that only this work moves."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from rostra.runtime.concurrency import slices
from rostra.wire.transport import scheduler

#: So many units fill the readers' share of a turn.
UNITS_OF_A_TURN = 15


class Work:
    """`of_turn`: units by the number of the turn."""

    def __init__(self) -> None:
        self.of_turn = Counter[int]()
        self.turn = 0
        self.units = 0

    def did(self, units: int = 1) -> None:
        self.units += units
        self.of_turn[self.turn] += units

    @property
    def most(self) -> int:
        return max(self.of_turn.values())


@contextmanager
def counted_work() -> Iterator[Work]:
    """On the running loop, which does not rest meanwhile."""
    loop = asyncio.get_running_loop()
    work = Work()
    shared = scheduler.Scheduler(loop.call_soon, lambda: work.units * scheduler.TURN_BUDGET_S / UNITS_OF_A_TURN)

    counting: asyncio.Handle

    def count() -> None:
        nonlocal counting
        work.turn += 1
        counting = loop.call_soon(count)

    counting = loop.call_soon(count)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(scheduler._of_loop, loop, {scheduler.GENERAL: shared})
        patch.setattr(slices, "clock", lambda: work.units * slices.BUDGET_S / UNITS_OF_A_TURN)
        try:
            yield work
        finally:
            counting.cancel()


def before(patch: pytest.MonkeyPatch, owner: type, name: str, tell: Callable[..., object]) -> None:
    """`tell` gets the arguments of each call of that method, which then runs as ever."""
    method = getattr(owner, name)

    def told(self: Any, *given: Any, **named: Any) -> Any:
        tell(*given)
        return method(self, *given, **named)

    patch.setattr(owner, name, told)
