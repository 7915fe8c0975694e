"""Lets synchronous code read large data in steps, at almost no cost for small data.

A loop iterates over `paced_items` or a `PacedList`. If the data is large, that raises `NeedsSteps`, and the caller runs
the whole function again with `in_steps`, where the loop pauses instead.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from rostra.dns.source import NeedsSteps
from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.engine import pacing

#: Data with more rows than this is large.
SLICE_ROWS = 200
#: The cost of one row, in the units of `pacing.STEP_WORK`.
_ROW_WORK = 2


class PacedList[T](list[T]):
    """A list whose iteration pauses if it is large."""

    __slots__ = ()

    def __iter__(self) -> Iterator[T]:
        items = super().__iter__()
        if len(self) <= SLICE_ROWS:
            return items
        _require_steps()
        return pacing.paced(items, _ROW_WORK)


def paced_items[K, T](rows: dict[K, T]) -> Iterable[tuple[K, T]]:
    """Iterate over the items as they are now, and pause if there are many."""
    if len(rows) <= SLICE_ROWS:
        return rows.items()
    _require_steps()
    return pacing.paced(rows.copy().items(), _ROW_WORK)


def _require_steps() -> None:
    if not pacing.can_pause():
        raise NeedsSteps


def in_steps(work: Callable[[], None]) -> Iterator[None]:
    """Run `work`, and yield at each of its pauses."""
    resume = pacing.start(work)
    while resume is not None:
        yield
        resume = resume()


async def computed[T](compute: Callable[[], T]) -> T:
    """Return `compute()`, and let other tasks run during its pauses."""
    with suppress(NeedsSteps):
        return compute()
    results: list[T] = []
    for _ in in_steps(lambda: results.append(compute())):
        await next_slice()
    return results[0]
