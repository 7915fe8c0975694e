"""When the leader's disk counts as slow."""

import random
from collections.abc import Callable

import pytest

from rostra.server.leader.slow_disk import RecentWrites, Slowness, slowness
from rostra.server.raft.replication import PeerStatus
from rostra.server.raft.write_timer import WriteTimes

FAST_S = 0.002


def judged(own_s: float, *others: float | str) -> Slowness | None:
    """Judge one write. Each other server is its time in seconds, or "down", "recovering" or "replica"."""
    peers = []
    followers_s = {}
    for number, other in enumerate(others):
        suffrage = "replica" if other == "replica" else "voter"
        peers.append(PeerStatus(str(number), suffrage, other != "down", 1, 0, 0.0, 0.0, None, other == "recovering"))
        seconds = FAST_S if isinstance(other, str) else other
        if other != "down" and seconds < own_s:
            followers_s[str(number)] = seconds
    return slowness(WriteTimes(own_s, followers_s), peers)


@pytest.mark.parametrize(
    ("own_s", "others", "is_slow"),
    [
        (1.0, (FAST_S, FAST_S), True),
        (0.1, (FAST_S, 0.02), True),
        (0.09, (FAST_S, FAST_S), False),
        (1.0, (FAST_S, 0.3), False),
        (1.0, (FAST_S, 1.5), False),
        (2.0, (1.0, 1.0), False),
        (1.0, (FAST_S, "down"), False),
        (1.0, (FAST_S, "recovering"), False),
        (1.0, (FAST_S, "replica"), False),
        (1.0, (FAST_S,), False),
        (1.0, (), False),
        (1.0, (FAST_S, FAST_S, FAST_S, "down"), True),
        (1.0, (FAST_S, FAST_S, FAST_S, 1.0), False),
        (1.0, (FAST_S, FAST_S, "down", "down"), False),
    ],
)
def test_leader_must_be_the_only_slow_server(own_s: float, others: tuple[float | str, ...], is_slow: bool) -> None:
    assert (judged(own_s, *others) is not None) is is_slow


def first_verdict_s(write_at: Callable[[float], tuple[float, ...]], pause_s: float = 0.25) -> float | None:
    """Return when the leader first counts as slow within ten minutes. `write_at(now)` is each server's time."""
    writes = RecentWrites()
    now = 0.0
    while now < 600:
        own_s, *others = write_at(now)
        now += own_s
        if writes.add(judged(own_s, *others), now):
            return now
        now += pause_s
    return None


@pytest.mark.parametrize("own_s", [0.15, 1.0, 2.0, 4.0])
def test_disk_that_becomes_slow_is_found_within_25_s(own_s: float) -> None:
    found_s = first_verdict_s(lambda now: (own_s if now > 60 else FAST_S, FAST_S, FAST_S))
    assert found_s is not None
    assert 70 <= found_s <= 85


def test_rare_writes_are_enough() -> None:
    assert first_verdict_s(lambda _now: (1.0, FAST_S, FAST_S), pause_s=59) == 241


@pytest.mark.parametrize("spike_s", [0.3, 2.9])
def test_spikes_of_eight_seconds_do_not_count(spike_s: float) -> None:
    assert first_verdict_s(lambda now: (spike_s if now % 30 > 22 else FAST_S, FAST_S, FAST_S)) is None


@pytest.mark.parametrize("seed", range(10))
def test_equally_slow_or_erratic_disks_do_not_count(seed: int) -> None:
    chance = random.Random(seed)
    assert first_verdict_s(lambda _now: tuple(chance.uniform(1, 2) for _ in range(3))) is None
    assert first_verdict_s(lambda _now: tuple(chance.expovariate(1 / 0.3) for _ in range(3))) is None
