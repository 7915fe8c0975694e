"""Single-flight calls: concurrent requests share one call, which always starts after they arrived.

At most one call runs at a time, and requests that arrive meanwhile share the next call. An agent uses this when it asks
a server whether its cached results are current: one such request then serves many reads. A server uses this to share
one Raft ReadIndex round among many reads.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable

from rostra.wire.errors import NoLeader, RostraError


class SingleFlight[T]:
    """Lets concurrent waiters share one call of the async function `run`.

    That function's argument is the monotonic time at which the first of those waiters joined.
    """

    def __init__(self, run: Callable[[float], Awaitable[T]], spawn: Callable[..., asyncio.Task[object]]) -> None:
        self._run = run
        self._spawn = spawn
        self._next: list[asyncio.Future[T]] = []  # the waiters of the next round
        self._since = 0.0
        self._task: asyncio.Task[object] | None = None

    def join(self) -> asyncio.Future[T]:
        """Return a future of the result of the next call of `run`.

        If that call raises a RostraError, so does the future. If it fails in any other way, the future raises NoLeader.
        While the process stops, this method raises NoLeader.
        """
        if not self._next:
            self._since = time.monotonic()
            if self._task is None or self._task.done():
                try:
                    self._task = self._spawn(self._work())
                except RuntimeError:  # the task's owner has stopped, but the caller's has not yet
                    raise NoLeader from None
        waiter: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._next.append(waiter)
        return waiter

    async def _work(self) -> None:
        while waiters := self._next:
            self._next = []
            answer = None
            error = None
            try:
                answer = await self._run(self._since)
            except RostraError as e:
                error = e
            except BaseException:
                error = NoLeader()
                waiters += self._next  # this task ends, so their round would never start
                self._next = []
                raise
            finally:
                for waiter in waiters:
                    if waiter.done():  # the waiter was cancelled
                        continue
                    if error is None:
                        waiter.set_result(answer)  # type: ignore[arg-type]
                    else:
                        waiter.set_exception(error)
