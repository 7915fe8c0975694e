"""Fairness among readers, with a clock and a loop of our own; and on real loops."""

import asyncio
import time
from collections.abc import Callable

import pytest
import uvloop

from rostra.wire.transport.scheduler import BACKLOG_EVERY_TURNS, BURST_ROUNDS, Scheduler, get_scheduler
from rostra.wire.transport.scheduler import SLICE_S as SLICE_S_REAL
from rostra.wire.transport.scheduler import TURN_BUDGET_S as TURN_S_REAL

TURN_BUDGET_S = 1.0
BACKLOG_BUDGET_S = 0.5
SLICE_S = 0.25
UNIT_S = 0.0625


class Loop:
    def __init__(self) -> None:
        self.soon: list[Callable[[], None]] = []
        self.later: list[tuple[float, Callable[[], None]]] = []
        self.now = 0.0

    def call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        self.later.append((self.now + delay_s, call))

    def sleep(self) -> float:
        """Until the next timer, as a loop with nothing else to do; how long."""
        before = self.now
        at, call = self.later.pop(0)
        self.now = max(self.now, at)
        call()
        return self.now - before

    def turn(self) -> None:
        calls, self.soon = self.soon, []
        for call in calls:
            call()


class Reader:
    """Handles units that cost UNIT_S each, as a connection does."""

    def __init__(self, loop: Loop, shared: Scheduler) -> None:
        self.loop = loop
        self.shared = shared
        self.left = 0
        self.handled = 0
        self.waits = False

    def receive(self, units: int) -> None:
        self.left += units
        if self.waits:
            return
        if self.shared.begin():
            self.go_on()
        else:
            self.wait()

    def wait(self) -> None:
        self.waits = True
        self.shared.queue(self.go_on)

    def go_on(self) -> None:
        self.waits = False
        while self.left:
            if not self.shared.has_budget():
                self.wait()
                return
            self.left -= 1
            self.handled += 1
            self.loop.now += UNIT_S


@pytest.fixture
def loop() -> Loop:
    return Loop()


@pytest.fixture
def shared(loop: Loop) -> Scheduler:
    return Scheduler(
        lambda call: loop.soon.append(call),
        lambda: loop.now,
        turn_s=TURN_BUDGET_S,
        backlog_s=BACKLOG_BUDGET_S,
        slice_s=SLICE_S,
    )


def test_a_reader_with_little_to_do_is_never_delayed(loop: Loop, shared: Scheduler) -> None:
    reader = Reader(loop, shared)
    for n in range(1, 5):
        reader.receive(1)
        assert reader.handled == n
        loop.turn()


def test_a_flood_is_handled_over_many_turns_and_all_of_it(loop: Loop, shared: Scheduler) -> None:
    flood = Reader(loop, shared)
    flood.receive(200)
    while flood.left:
        before = loop.now
        loop.turn()
        assert loop.now - before <= TURN_BUDGET_S + UNIT_S
    assert flood.handled == 200
    loop.turn()
    assert not loop.soon  # nothing spins when nobody waits


def test_many_floods_together_take_no_more_of_a_turn_than_one(loop: Loop, shared: Scheduler) -> None:
    floods = [Reader(loop, shared) for _ in range(50)]
    before = loop.now
    for flood in floods:
        flood.receive(100)
    assert loop.now - before <= TURN_BUDGET_S + UNIT_S
    for _ in range(20):
        before = loop.now
        loop.turn()
        assert loop.now - before <= TURN_BUDGET_S + UNIT_S


def test_light_reader_does_not_wait_behind_a_queued_flood(loop: Loop, shared: Scheduler) -> None:
    floods = [Reader(loop, shared) for _ in range(20)]
    for flood in floods:
        flood.receive(1000)
    honest = Reader(loop, shared)
    for n in range(10):
        before = loop.now
        loop.turn()
        assert loop.now - before <= BACKLOG_BUDGET_S + UNIT_S
        honest.receive(1)
        assert honest.handled == n + 1
    assert sum(flood.handled for flood in floods) >= 10 * BACKLOG_BUDGET_S / UNIT_S  # nor do those who come starve them


def test_new_readers_do_not_starve_queued_ones(loop: Loop, shared: Scheduler) -> None:
    flood = Reader(loop, shared)
    flood.receive(1000)
    for _ in range(10):
        handled = flood.handled
        for _ in range(BACKLOG_EVERY_TURNS):
            before = loop.now
            loop.turn()
            for come in [Reader(loop, shared) for _ in range(100)]:
                come.receive(4)
            assert loop.now - before <= TURN_BUDGET_S + UNIT_S
        assert flood.handled - handled >= SLICE_S / UNIT_S


def test_late_reader_runs_before_floods(loop: Loop, shared: Scheduler) -> None:
    floods = [Reader(loop, shared) for _ in range(20)]
    for flood in floods:
        flood.receive(1000)
    for _ in range(BACKLOG_EVERY_TURNS * len(floods)):
        loop.turn()
    waited = 0
    for _ in range(2 * BACKLOG_EVERY_TURNS):
        for other in [Reader(loop, shared) for _ in range(int(TURN_BUDGET_S / SLICE_S))]:
            other.receive(int(SLICE_S / UNIT_S))
        late = Reader(loop, shared)
        late.receive(1)
        waited += late.waits
        loop.turn()
        loop.turn()
        assert late.handled == 1
    assert waited > BACKLOG_EVERY_TURNS


def test_a_reader_that_is_alone_may_use_the_whole_turn(loop: Loop, shared: Scheduler) -> None:
    reader = Reader(loop, shared)
    reader.receive(int(TURN_BUDGET_S / UNIT_S))
    assert reader.left == 0


def test_flood_pauses_between_rounds(loop: Loop) -> None:
    shared = Scheduler(
        lambda call: loop.soon.append(call),
        lambda: loop.now,
        turn_s=TURN_BUDGET_S,
        backlog_s=BACKLOG_BUDGET_S,
        slice_s=SLICE_S,
        pause_s=2.0,
        call_later=loop.call_later,
    )
    flood = Reader(loop, shared)
    flood.receive(BURST_ROUNDS * int(BACKLOG_BUDGET_S / UNIT_S))
    while loop.soon:
        loop.turn()
    assert flood.left == 0, "a burst is handled as fast as it can be"
    assert loop.later == [], "a burst is handled as fast as it can be"
    flood.receive(1000)
    while loop.soon:
        loop.turn()
    worked = slept = 0.0
    while flood.left:
        before = loop.now
        while loop.soon:
            loop.turn()
        worked += loop.now - before
        if flood.left:
            slept += loop.sleep()
    assert slept >= 3 * worked
    others = Reader(loop, shared)
    flood.receive(100)
    others.receive(1)
    loop.turn()
    assert others.handled == 1  # nobody else waits for that


def test_readers_that_wait_are_served_in_turn(loop: Loop, shared: Scheduler) -> None:
    floods = [Reader(loop, shared) for _ in range(6)]
    for flood in floods:
        flood.receive(1000)
    for _ in range(60):
        loop.turn()
    handled = [flood.handled for flood in floods]
    # The first one was alone for a whole turn.
    assert max(handled) - min(handled) <= (TURN_BUDGET_S + 2 * SLICE_S) / UNIT_S


def test_exception_in_one_reader_does_not_stop_others(loop: Loop, shared: Scheduler) -> None:
    def bad() -> None:
        raise ValueError("a reader's fault")

    shared.queue(bad)
    reader = Reader(loop, shared)
    reader.receive(1)
    with pytest.raises(ValueError, match="a reader's fault"):
        loop.turn()
    loop.turn()
    assert reader.handled == 1


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_task_waits_for_its_turn_on_a_real_loop(new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    async def many() -> int:
        mine = get_scheduler()
        assert get_scheduler() is mine
        done = 0
        for _ in range(1000):
            await mine.wait_turn()
            done += 1
        return done

    async def run() -> list[int]:
        return await asyncio.wait_for(asyncio.gather(*(many() for _ in range(5))), 20)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert runner.run(run()) == [1000] * 5


def test_waiting_tasks_share_the_turn_budget() -> None:
    async def run() -> int:
        mine = get_scheduler()
        working = 0
        most = in_this_turn = 0

        def next_turn() -> None:
            nonlocal most, in_this_turn
            most = max(most, in_this_turn)
            in_this_turn = 0
            if working:
                asyncio.get_running_loop().call_soon(next_turn)

        async def work() -> None:
            nonlocal working, in_this_turn
            for _ in range(5):
                await mine.wait_turn()
                in_this_turn += 1
                until = time.perf_counter() + SLICE_S_REAL
                while time.perf_counter() < until:
                    pass
            working -= 1

        tasks = [asyncio.ensure_future(work()) for _ in range(100)]
        working = len(tasks)
        next_turn()
        await asyncio.wait_for(asyncio.gather(*tasks), 30)
        return most

    assert asyncio.run(run()) <= 3 * TURN_S_REAL / SLICE_S_REAL
