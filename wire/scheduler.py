"""A reader's share of the loop: so much per turn, then reading is paused and the rest waits its turn.

One piece for everything that reads what others send: RPC and Raft frames, DNS, HTTP, check targets, proxies' snapshots.
All readers of a loop share one `Scheduler`, so that eight hostile connections hold a loop no longer than one. The
cluster's own traffic has a second one, and waits for none of them. A reader asks `begin` when bytes arrive and
`has_budget` before each further unit. If the answer is no, it pauses its transport and keeps the rest. It gives `queue`
the function that goes on. Knows no transport, and no loop but `call_soon`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

#: Of one turn: the share of all readers of a loop, the share of those among them that wait since an earlier turn, and
#: the share of one reader while others wait.
TURN_BUDGET_S = 0.0015
BACKLOG_BUDGET_S = 0.0005
SLICE_S = 0.00025
#: Those that did not finish wait for so many turns. One read through an agent takes about ten turns of a loop, and
#: would wait for the floods in each of them. Turns that nobody else uses take no time, so this delays them by little.
BACKLOG_EVERY_TURNS = 6
#: After so many parts on end, what is left is no burst but a flood. Its parts are so far apart from then on: handled as
#: fast as it comes, it takes the processors from everybody else on this host.
BURST_ROUNDS = 20
FLOOD_PAUSE_S = 0.002


class Scheduler:
    """`call_soon(f)` calls `f` in the next turn of the loop; `clock()` is in seconds and only ever grows.

    With `pause_s` and the loop's `call_later`, the parts of a flood are so far apart.
    """

    def __init__(
        self,
        call_soon: Callable[[Callable[[], None]], Any],
        clock: Callable[[], float] = time.perf_counter,
        *,
        turn_s: float = TURN_BUDGET_S,
        backlog_s: float = BACKLOG_BUDGET_S,
        slice_s: float = SLICE_S,
        backlog_every_turns: int = BACKLOG_EVERY_TURNS,
        pause_s: float = 0.0,
        call_later: Callable[[float, Callable[[], None]], Any] | None = None,
    ) -> None:
        self._call_soon = call_soon
        self._call_later = call_later
        self._pause_s = pause_s if call_later else 0.0
        self._paused_until = 0.0
        self._parts = 0  # since those that did not finish are never gone
        self._wakes = False  # whether a timer will look after those that did not finish
        self._clock = clock
        self._turn_s = turn_s
        self._rest_s = backlog_s
        self._slice_s = slice_s
        self._turns_of_a_rest = self._turns_left = backlog_every_turns
        self._late: deque[Callable[[], None]] = deque()  # who have had nothing yet
        self._again: deque[Callable[[], None]] = deque()  # who have had a slice and did not finish
        self._had_some = False  # whether the reader that is being called has had a slice
        self._armed = False
        self._turn_ends = self._rest_ends = 0.0
        self._slice_ends = self._ends = 0.0  # of the reader that began last: while others wait, and while nobody does

    def begin(self) -> bool:
        """Whether a reader with something new may handle it now. False: this turn is used up; queue.

        Those that wait have a smaller part of the turn, for themselves. They have more to do than others, and a reader
        that comes with little does not wait behind them.
        """
        now = self._clock()
        self._had_some = False
        if not self._armed:
            self._armed = True
            self._turn_ends = now + self._turn_s
            self._call_soon(self._next_turn)
        elif now >= self._turn_ends:
            return False
        self._had_some = True
        self._ends = self._turn_ends
        self._slice_ends = min(now + self._slice_s, self._turn_ends)
        return True

    def has_budget(self) -> bool:
        """Whether the reader that began last may handle one more unit before it queues.

        If nobody waits it may go on to the end of the turn: bytes that come at once are better handled at once.
        """
        return self._clock() < (self._slice_ends if self._late or self._again else self._ends)

    def queue(self, go_on: Callable[[], None], *, of_many: bool = False) -> None:
        """Call `go_on` when its turn has come, after those that wait. It may queue again.

        A reader queues at once after `begin` or `has_budget` said no, and only once at a time: queues are as long as
        there are readers. `of_many`: the rest is from others than those who have had something, as datagrams are.
        """
        (self._again if self._had_some and not of_many else self._late).append(go_on)
        if not self._armed:
            self._armed = True
            self._turn_ends = 0.0
            self._call_soon(self._next_turn)

    async def wait_turn(self) -> None:
        """For tasks, before each piece of work of at most a slice: returns at once where there is room, else when the
        turn has come.
        """
        if not self.begin():
            await self._in_line()

    async def yield_to_waiting(self) -> None:
        """For work that is new and dear: returns once every reader that has had nothing yet has had its turn."""
        if self._late:
            await self._in_line()

    async def _in_line(self) -> None:
        mine: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def go_on() -> None:
            if not mine.done():
                self._rest_ends -= self._slice_s  # it runs a little later, and what it takes then was taken of this
                mine.set_result(None)

        self.queue(go_on, of_many=True)
        await mine

    def _next_turn(self) -> None:
        now = self._clock()
        if not self._again:
            self._parts = 0
        if not self._late and (not self._again or now < self._paused_until):
            self._armed = False
            if self._again and not self._wakes and self._call_later:
                self._wakes = True
                self._call_later(self._paused_until - now, self._wake)
            return
        self._call_soon(self._next_turn)  # first, so that a reader that raises stops nobody
        self._turn_ends = now + self._turn_s
        self._rest_ends = now + self._rest_s
        queue = self._late
        self._turns_left -= 1
        if self._turns_left <= 0 and self._again and now >= self._paused_until:
            self._turns_left = self._turns_of_a_rest
            self._parts += 1
            if self._pause_s and self._parts > BURST_ROUNDS:
                self._paused_until = now + self._rest_s + self._pause_s
            queue = self._again
        for _ in range(len(queue)):
            if now >= self._rest_ends:
                return
            self._had_some = True
            self._ends = self._rest_ends
            self._slice_ends = min(now + self._slice_s, self._rest_ends)
            queue.popleft()()
            now = self._clock()

    def _wake(self) -> None:
        """The pause is over. Where turns go on anyway, they look after those that wait."""
        self._wakes = False
        if not self._armed:
            self._armed = True
            self._turns_left = 0
            self._next_turn()


#: Whose share of a loop: everybody's, or the cluster's own (servers among themselves, an agent and the server of its
#: session, as far as they trust each other). The cluster waits for nobody else: a leader goes on leading whatever
#: others send. Its turn is longer, so that commands that many callers have sent at once go into one entry of the log.
GENERAL, CLUSTER = "everybody", "cluster"
CLUSTER_BUDGET_S = 0.004
#: Handshakes of TLS that have begun wait only for each other: one of them may be a server's.
HANDSHAKES = "handshakes"

_of_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Scheduler]] = WeakKeyDictionary()


def get_scheduler(budget: str = GENERAL) -> Scheduler:
    """The one `Scheduler` of the running loop for `budget` share."""
    loop = asyncio.get_running_loop()
    shares = _of_loop.get(loop)
    if shares is None:
        shares = _of_loop[loop] = {}
    found = shares.get(budget)
    if found is None:
        if budget == CLUSTER:
            part = CLUSTER_BUDGET_S
            found = Scheduler(loop.call_soon, turn_s=part, backlog_s=part, slice_s=part, backlog_every_turns=1)
        else:
            found = Scheduler(loop.call_soon, pause_s=FLOOD_PAUSE_S, call_later=loop.call_later)
        shares[budget] = found
    return found
