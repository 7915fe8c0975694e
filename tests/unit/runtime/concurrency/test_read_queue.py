"""A client with many large reads waits for itself, and is reported."""

from contextlib import ExitStack

from rostra.runtime.concurrency import read_queue
from rostra.runtime.concurrency.read_queue import SHARED_SLOTS, ReadQueue, Usage


def running(slots):
    return [slot.admitted.is_set() for slot in slots]


def new_queue(slots=16, per_client=2):
    return ReadQueue(slots, per_client, lambda client, usage: None)


def test_slots_are_limited_and_some_are_reserved_for_clients_without_one():
    queue = new_queue(slots=SHARED_SLOTS + 2, per_client=SHARED_SLOTS - 1)
    assert sum(running([queue.enter("greedy") for _ in range(50)])) == SHARED_SLOTS - 1
    assert sum(running([queue.enter("also greedy") for _ in range(50)])) == 1
    assert running([queue.enter(name) for name in "abc"]) == [True, True, False]


def test_waiting_clients_take_turns():
    queue = new_queue(slots=1)
    slots = [queue.enter(name) for name in "aaaabb"]
    order = ""
    while slots:
        slot = slots.pop(running(slots).index(True))
        order += slot.client
        queue.leave(slot)
    assert order == "aababa"


def test_equal_waiting_reads_share_one_slot_and_later_ones_do_not_join_it():
    queue = new_queue(per_client=1)
    first, *rest = [queue.enter("a", batch) for batch in "xxyx"]
    queue.leave(queue.enter("a", "x"))
    queue.leave(first)
    rest.append(queue.enter("a", "x"))
    assert running(rest) == [True, False, True, False]


def test_client_that_does_not_accept_its_responses_gets_no_more(monkeypatch):
    monkeypatch.setattr(read_queue, "UNSENT_BYTES_MAX", 5)
    queue = new_queue()
    with ExitStack() as responses:
        for body in [b"shared"] * 9:
            responses.enter_context(queue.sending("a", body))
        slot = queue.enter("a")
        assert running([slot]) == [True]
        responses.enter_context(queue.sending("a", b"another"))
        queue.leave(slot)
        slots = [queue.enter("a"), queue.enter("b")]
        assert running(slots) == [False, True]
    assert running(slots) == [True, True]


def test_heavy_client_is_reported_and_one_that_waits_for_it_is_not():
    now = 0.0
    reports = []
    queue = ReadQueue(3, 3, lambda *report: reports.append(report), lambda: now)
    slots = [queue.enter("greedy") for _ in range(10)]
    victim = queue.enter("victim")
    now = 6.0
    queue.leave(victim, is_refused=True)
    for slot in slots[:4]:
        queue.leave(slot)
    assert reports == [("greedy", Usage(reads=3, seconds=18, waiting=4, refused=0))]
