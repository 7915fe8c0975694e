"""Runs a coroutine only while no command is paused (`state/isolation.py`).

Each `await` in it, at any depth, also waits for the end of a paused command. So it never gets `PartlyApplied`, and a
table that it has kept never shows half a command. This does not extend to the tasks that it starts. Do not use it for
work that must continue during a large command, such as heartbeats.
"""

from __future__ import annotations

import asyncio
import types
from collections.abc import Awaitable, Callable, Generator
from typing import Any, TypeVar

from rostra.server.node.watches import Watches

T = TypeVar("T")


async def between_commands(watches: Watches, work: Callable[[], Awaitable[T]]) -> T:
    """Run `work()` between commands. Its own timeouts wait too, but cancelling the caller takes effect at once."""
    is_cancelled = False

    async def run() -> T:
        await watches.until_fully_applied()
        return await resume_between_commands(watches, work(), lambda error: not is_cancelled)

    # A timeout also cancels a task. With a task of its own, the two can be told apart.
    caller = asyncio.current_task()
    task = asyncio.create_task(run(), name=caller.get_name() if caller else None)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        is_cancelled = True
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        raise
    return task.result()


@types.coroutine
def resume_between_commands(
    watches: Watches, work: Awaitable[T], must_wait: Callable[[BaseException | None], bool]
) -> Generator[Any, None, T]:
    """Await `work`. During a pause, do not resume it if `must_wait`, which gets the exception to be raised in it."""
    steps = work.__await__()
    error: BaseException | None = None
    try:
        while True:
            awaited = steps.send(None) if error is None else steps.throw(error)
            error = None
            try:
                yield awaited
            except (Exception, asyncio.CancelledError) as raised:
                error = raised
            del awaited
            while watches.store.is_partly_applied and must_wait(error):
                try:
                    yield from watches.until_fully_applied().__await__()
                except asyncio.CancelledError as raised:
                    error = raised
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        error = None  # it would be a reference cycle
        steps.close()
