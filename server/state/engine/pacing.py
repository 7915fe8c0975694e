"""Pauses a command after a fixed amount of work, at any depth of its call stack, so that the event loop can run.

The store applies commands in a greenlet. `Tx` calls `spend` for each change, so a command needs no code to be paused.
Only a long loop that changes nothing must iterate over `paced(items)`. Outside of `start`, neither function pauses.
Work is counted instead of timed, so a simulation is repeatable. A pause never affects a result.
Agents use the same pauses to read large watches (`agent/views/large_data.py`).
"""

import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from greenlet import getcurrent, greenlet

#: The work between two pauses. One unit is the change of one row, or about five microseconds.
STEP_WORK = 512
#: The length of the lists that `drain` yields.
_DRAINED_ITEMS = 64

#: Runs a paused function until its next pause. Returns None if the function has finished.
Resume = Callable[[], "Resume | None"]


class _Thread(threading.local):
    """The work left in the current step, and the greenlets to reuse, because a new one costs more than a write."""

    def __init__(self) -> None:
        self.budget = sys.maxsize
        self.idle: list[greenlet] = []


_thread = _Thread()


def start(function: Callable[[], None]) -> Resume | None:
    """Run `function` until its first pause, or return None if it finishes before. Its exceptions propagate."""
    idle = _thread.idle
    if not idle:
        idle.append(greenlet(_serve))
        idle[0].switch()
    return _step(idle.pop(), function)


def can_pause() -> bool:
    """Return whether the caller runs inside `start`."""
    return _thread.budget <= STEP_WORK


def renew() -> None:
    """Allow a whole step of work from now on. Call this only inside `start`."""
    _thread.budget = STEP_WORK


def spend(work: int = 1) -> None:
    """Count work, and pause if the step is used up."""
    _thread.budget = left = _thread.budget - work
    if left < 0:
        pause()


def pause() -> None:
    """End the current step. Call this only inside `start`."""
    _to_caller(True)


def paced[T](items: Iterable[T], work: int = 1) -> Iterator[T]:
    """Iterate over `items`, and count `work` for each."""
    for item in items:
        spend(work)
        yield item


def drain[T](items: list[T]) -> Iterator[list[T]]:
    """Empty a list from its start, and yield its items in short lists. This also paces the freeing of their memory."""
    items.reverse()
    while items:
        spend(min(len(items), _DRAINED_ITEMS))
        some = items[: -_DRAINED_ITEMS - 1 : -1]
        del items[-_DRAINED_ITEMS:]
        yield some


def _step(worker: greenlet, function: Callable[[], None] | None = None) -> Resume | None:
    worker.parent = getcurrent()
    _thread.budget = STEP_WORK
    try:
        if worker.switch(function):
            return partial(_step, worker)
    finally:
        _thread.budget = sys.maxsize
    _thread.idle.append(worker)
    return None


def _serve() -> None:
    while True:
        _to_caller(False)()


def _to_caller(is_paused: bool) -> Callable[[], None]:
    """Return from `_step`. An idle greenlet continues here with its next function."""
    caller = getcurrent().parent
    assert caller is not None
    function: Callable[[], None] = caller.switch(is_paused)
    return function
