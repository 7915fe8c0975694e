"""Shares the event loop's time fairly among network connections, so that a flood of input cannot block the loop.

Each iteration of the event loop (a *turn*) has a time budget for handling input. Once the budget is spent, further
input waits for a later iteration. This throttles all network input: RPC and Raft frames, DNS, HTTP, responses to health
checks, and proxy snapshots. The connections of a loop share one `Scheduler`, so eight hostile connections block the
loop no longer than one connection does. Cluster traffic has a separate `Scheduler`.

A protocol object that handles input (a *reader*) calls `begin` when bytes arrive, and `has_budget` before each further
frame or request. If either returns False, the reader pauses its transport, keeps the unread bytes and passes a resume
callback to `queue`.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from weakref import WeakKeyDictionary

#: Budgets per turn: for all readers, for readers queued in an earlier turn, and for one reader while others wait.
TURN_BUDGET_S = 0.0015
BACKLOG_BUDGET_S = 0.0005
SLICE_S = 0.00025
#: Readers that did not finish within their slice run only once in this many turns. A read request through an agent
#: takes about ten turns, and would otherwise wait for flooding connections in each. Idle turns take no time, so this
#: delays unfinished readers little.
BACKLOG_EVERY_TURNS = 6
#: A backlog that lasts more rounds than this is a flood, and its rounds are then FLOOD_PAUSE_S apart. At full speed it
#: would take the CPUs from the other processes on this host.
BURST_ROUNDS = 20
FLOOD_PAUSE_S = 0.002


class Scheduler:
    """A time budget per event loop iteration, shared by the connections that handle network input on that loop.

    `call_soon(f)` must call `f` in the next iteration, and `clock()` returns monotonic seconds. If `call_later` is
    given, connections that keep exceeding the budget (a flood) are resumed only at intervals of `pause_s`.
    """

    def __init__(
        self,
        call_soon: Callable[[Callable[[], None]], object],
        clock: Callable[[], float] = time.perf_counter,
        *,
        turn_s: float = TURN_BUDGET_S,
        backlog_s: float = BACKLOG_BUDGET_S,
        slice_s: float = SLICE_S,
        backlog_every_turns: int = BACKLOG_EVERY_TURNS,
        pause_s: float = 0.0,
        call_later: Callable[[float, Callable[[], None]], object] | None = None,
    ) -> None:
        self._call_soon = call_soon
        self._call_later = call_later
        self._pause_s = pause_s if call_later else 0.0
        self._paused_until = 0.0
        self._rounds = 0  # consecutive rounds with unfinished readers
        self._wakes = False  # whether a timer is set to resume unfinished readers
        self._clock = clock
        self._turn_s = turn_s
        self._backlog_s = backlog_s
        self._slice_s = slice_s
        self._backlog_every_turns = self._turns_left = backlog_every_turns
        self._waiting: deque[Callable[[], None]] = deque()  # readers that have not run yet
        self._unfinished: deque[Callable[[], None]] = deque()  # readers that used a slice and did not finish
        self._had_some = False  # whether the reader that is being called has had a slice
        self._armed = False
        self._turn_ends = self._backlog_ends = 0.0
        self._slice_ends = self._ends = 0.0  # the current reader's deadlines: if others wait, and if none do

    def begin(self) -> bool:
        """Return whether a connection may handle new input now. If the time budget is spent, the caller must call
        `queue`.

        Queued connections run on a smaller, separate budget, so that a connection with little input does not wait
        behind them.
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
        """Return whether the current connection may handle one more frame or request. If not, the caller must call
        `queue`.

        If no other connection waits, the current connection may use the whole remaining budget of this event loop
        iteration, because input that arrives together is best handled together.
        """
        return self._clock() < (self._slice_ends if self._waiting or self._unfinished else self._ends)

    def queue(self, resume: Callable[[], None], *, of_many: bool = False) -> None:
        """Queue a callback that resumes a connection's input in a later event loop iteration.

        Call this right after `begin` or `has_budget` returned False. The callback may call `has_budget` at once, and
        may queue itself again. A connection must not be queued twice at the same time; this rule limits the length of
        the queues.

        A connection that has already used its share of time is resumed less often. Set `of_many` to avoid that if the
        remaining input is from other senders, as with datagrams.
        """
        (self._unfinished if self._had_some and not of_many else self._waiting).append(resume)
        if not self._armed:
            self._armed = True
            self._turn_ends = 0.0
            self._call_soon(self._next_turn)

    async def wait_turn(self, step_s: float | None = None) -> None:
        """Wait until the event loop's time budget allows more work.

        A long computation calls this before each of its steps. A step should take at most `SLICE_S` seconds. Give the
        expected time `step_s` of a much shorter step, so that more of them run in one iteration.
        """
        if not self.begin():
            await self._in_line(step_s)

    async def wait_after_slice(self) -> None:
        """Wait like a reader that has used its slice and has more input. Such readers are resumed less often."""
        self._had_some = True
        await self._in_line(of_many=False)

    async def yield_to_waiting(self) -> None:
        """Wait until the queued connections that have not run yet have been served. Call this before starting expensive
        work.
        """
        if self._waiting:
            await self._in_line()

    async def _in_line(self, step_s: float | None = None, *, of_many: bool = True) -> None:
        mine: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def resume() -> None:
            if not mine.done():
                self._backlog_ends -= step_s or self._slice_s  # the task runs a little later, so charge it now
                mine.set_result(None)

        self.queue(resume, of_many=of_many)
        await mine

    def _next_turn(self) -> None:
        now = self._clock()
        if not self._unfinished:
            self._rounds = 0
        if not self._waiting and (not self._unfinished or now < self._paused_until):
            self._armed = False
            if self._unfinished and not self._wakes and self._call_later:
                self._wakes = True
                self._call_later(self._paused_until - now, self._wake)
            return
        self._call_soon(self._next_turn)  # scheduled first, so that a reader that raises cannot stall the others
        self._turn_ends = now + self._turn_s
        self._backlog_ends = now + self._backlog_s
        queue = self._waiting
        self._turns_left -= 1
        if self._turns_left <= 0 and self._unfinished and now >= self._paused_until:
            self._turns_left = self._backlog_every_turns
            self._rounds += 1
            if self._pause_s and self._rounds > BURST_ROUNDS:
                self._paused_until = now + self._backlog_s + self._pause_s
            queue = self._unfinished
        for _ in range(len(queue)):
            if now >= self._backlog_ends:
                return
            self._had_some = True
            self._ends = self._backlog_ends
            self._slice_ends = min(now + self._slice_s, self._backlog_ends)
            queue.popleft()()
            now = self._clock()

    def _wake(self) -> None:
        """Resume the connections that were paused for flooding, unless the scheduler is already due to run."""
        self._wakes = False
        if not self._armed:
            self._armed = True
            self._turns_left = 0
            self._next_turn()


#: Scheduler budgets. Cluster traffic (between servers, and between an agent and its trusted server) has its own, so
#: client floods cannot delay a leader. It is longer, so that concurrent commands are batched into one log entry.
GENERAL = "everybody"
CLUSTER = "cluster"
CLUSTER_BUDGET_S = 0.004
#: TLS handshakes in progress have their own budget, because one of them may be a server's.
HANDSHAKES = "handshakes"
#: Links to other datacenters have their own budget, so that another site cannot delay the agents of this one.
LINKS = "links"

_of_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[str, Scheduler]] = WeakKeyDictionary()


def get_scheduler(budget: str = GENERAL) -> Scheduler:
    """Return the running loop's `Scheduler` for `budget`, such as GENERAL or CLUSTER, creating it on first use."""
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
