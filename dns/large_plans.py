"""Plans the answers that need large data, one step per iteration of the event loop, while their queries wait.

Queries for one name share a plan. They use it even if the data has changed since the work began, because a service that
changes constantly would otherwise never be answered. The plan expires soon afterwards.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from weakref import WeakValueDictionary

from rostra.runtime.concurrency.slices import ESSENTIAL, next_slice

#: A finished plan expires this long after its first use, or after `UNUSED_S` at the latest.
SHARED_S = 0.02
UNUSED_S = 0.5


class LargePlans[T]:
    """The plans that are waiting, running or recently finished. One runs at a time, so no index is built twice."""

    def __init__(self) -> None:
        self.finished: dict[Hashable, LargePlan[T]] = {}
        #: A plan that no query waits for is forgotten, so the server's limit of waiting queries applies here too.
        self.pending: WeakValueDictionary[Hashable, LargePlan[T]] = WeakValueDictionary()
        self.turn = asyncio.Lock()

    def clear(self) -> None:
        """Drop all plans. The waiting queries start again."""
        self.pending.clear()
        for plan in list(self.finished.values()):
            plan.expire()


@dataclass(eq=False, repr=False)
class LargePlan[T]:
    """One plan. `on_expiry` is called with the result of `compute`, which must not be None."""

    owner: LargePlans[T]
    key: Hashable
    compute: Callable[[], T]
    in_steps: Callable[[Callable[[], None]], Iterator[None]]
    on_expiry: Callable[[T], None]
    _result: T | None = None
    _is_used: bool = False

    @property
    def is_ready(self) -> bool:
        return self.owner.pending.get(self.key) is not self

    async def ready(self, timeout_s: float) -> bool:
        """Compute the plan. Return False if other plans keep it from starting in time."""
        try:
            async with asyncio.timeout(timeout_s) as timeout, self.owner.turn:
                timeout.reschedule(None)
                if not self.is_ready:
                    await self._run()
        except TimeoutError:
            return False
        return True

    async def _run(self) -> None:
        def work() -> None:
            self._result = self.compute()

        for _ in self.in_steps(work):
            await next_slice(ESSENTIAL)
            if self.is_ready:
                return
        del self.owner.pending[self.key]
        self.owner.finished[self.key] = self
        asyncio.get_running_loop().call_later(UNUSED_S, self.expire)

    def use(self) -> T:
        """Return the result of a finished plan."""
        assert self._result is not None
        if not self._is_used:
            self._is_used = True
            asyncio.get_running_loop().call_later(SHARED_S, self.expire)
        return self._result

    def expire(self) -> None:
        result, self._result = self._result, None
        if result is not None:
            del self.owner.finished[self.key]
            self.on_expiry(result)
