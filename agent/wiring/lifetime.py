"""The background tasks of an agent, and the steps that stop its parts."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from itertools import starmap

from rostra.runtime.concurrency.tasks import Tasks, shield, wait_at_most
from rostra.runtime.observability import log as logging
from rostra.wire.errors import RostraError

log = logging.get("agent")

#: The time for stopping all parts in their order, and then for those that are left.
STOP_S = 1.6
STOP_REMAINING_S = 0.5

#: The name of a part, and the function that stops it.
StopStep = tuple[str, Callable[[], Awaitable[object]]]


class Lifetime:
    """Owns what an agent has started. Calling `request_stop` makes the agent exit."""

    def __init__(self, request_stop: Callable[[], None]) -> None:
        self.request_stop = request_stop
        self.status = 0  # the process's exit status, once it stops
        self.tasks = Tasks("agent")
        self.stop_steps: list[StopStep] = []  # they run in reverse order
        #: These run first and together, while all parts still work. Each has its own time limit.
        self.finish_steps: list[StopStep] = []

    async def stop(self) -> None:
        """Stop the parts in turn. If one hangs, for example on its disk, stop all remaining parts at once."""
        await asyncio.gather(*starmap(_stop_part, self.finish_steps))
        remaining: list[StopStep] = [("background tasks", partial(self.tasks.stop, 0.5)), *self.stop_steps]

        async def stop_in_turn() -> None:
            while remaining:
                await _stop_part(*remaining.pop())

        if not await wait_at_most(STOP_S, stop_in_turn()):
            await wait_at_most(STOP_REMAINING_S, asyncio.gather(*starmap(_stop_part, remaining)))

    def spawn[T](self, coro: Coroutine[object, object, T]) -> asyncio.Task[T]:
        return self.tasks.start(getattr(coro, "__qualname__", "task"), coro)

    async def shielded[T](self, name: str, work: Coroutine[object, object, T]) -> T:
        """Run `work` to completion even if the requesting client disconnects. Return its result or raise its error."""

        async def told() -> T | RostraError:
            try:
                return await work
            except RostraError as e:
                return e

        outcome: T | RostraError = await shield(self.tasks.start(name, told()))
        if isinstance(outcome, RostraError):
            raise outcome
        return outcome


async def _stop_part(name: str, stop: Callable[[], Awaitable[object]]) -> None:
    try:
        await stop()
    except Exception as e:  # one part's failure must not keep the others alive
        log.err("part did not stop cleanly", part=name, exc_info=e)
