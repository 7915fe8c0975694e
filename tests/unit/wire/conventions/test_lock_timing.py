"""The inequality between an agent's lease and the time for which the servers close a lost lock."""

from __future__ import annotations

import random

import pytest

from rostra.agent.cluster.contact import FIRST_CONTACT_S
from rostra.cli.commands.data import lock as command
from rostra.runtime.process.stored_sockets import ANNOUNCED_S
from rostra.server.node.lock_timers import LockTimers
from rostra.server.state.key_value.session import LOCK_DELAY_MS_MAX
from rostra.wire.conventions.lock_timing import (
    FROZEN_S,
    LEASE_S,
    LOCK_DELAY_DEFAULT_MS,
    MARGIN_S,
    RESTART_LEASE_S,
    RETRIES_S,
    SESSION_FAILURE_MAX_S,
    SESSION_FAILURE_MIN_S,
    STOP_S,
    closed_ms,
    lease_s,
)

TIMEOUTS_MS = [0, *range(round(SESSION_FAILURE_MIN_S * 1000), round(SESSION_FAILURE_MAX_S * 1000) + 1)]


def closed_after_silence_ms(lock_delay_ms: int, timeout_ms: int, silence_ms: int) -> int:
    """Return the closed time by the timer of a leader that has not heard from the node for `silence_ms`."""
    full_ms = closed_ms(lock_delay_ms, timeout_ms)
    timers = LockTimers(lambda: 0.0)
    timers.close("key", full_ms / 1000, "node", (full_ms - lock_delay_ms) / 1000)
    timers.deduct_silence("node", -silence_ms / 1000)
    return round(timers.left_s("key") * 1000)


def test_holder_has_stopped_before_its_lock_opens_with_every_permitted_timeout() -> None:
    rng = random.Random(1)
    for timeout_ms in TIMEOUTS_MS:
        lock_delay_ms = rng.choice((LOCK_DELAY_DEFAULT_MS, rng.randint(LOCK_DELAY_DEFAULT_MS, LOCK_DELAY_MS_MAX)))
        silence_ms = rng.choice((0, timeout_ms, rng.randrange(400_000)))
        stopped_ms = round((lease_s(timeout_ms / 1000) + RETRIES_S + STOP_S + MARGIN_S) * 1000)
        assert silence_ms + closed_after_silence_ms(lock_delay_ms, timeout_ms, silence_ms) >= stopped_ms


@pytest.mark.parametrize(
    ("lock_delay_ms", "timeout_ms", "silence_ms", "expected_ms"),
    [
        (15_000, 0, 0, 18_000),
        (15_000, 0, 10_000, 15_000),  # a dead host
        (15_000, 4_000, 4_000, 15_000),
        (15_000, 60_000, 0, 68_000),
        (15_000, 60_000, 60_000, 15_000),
        (30_000, 0, 0, 33_000),
        (14_999, 60_000, 0, 14_999),
        (0, 0, 0, 0),
    ],
)
def test_closed_time(lock_delay_ms: int, timeout_ms: int, silence_ms: int, expected_ms: int) -> None:
    assert closed_after_silence_ms(lock_delay_ms, timeout_ms, silence_ms) == expected_ms


@pytest.mark.parametrize(
    "stopped_s",
    [
        FROZEN_S + STOP_S,
        LEASE_S + FIRST_CONTACT_S + RETRIES_S + STOP_S,
        command.UNCONFIRMED_S + command.GRACE_S,
    ],
    ids=["watchdog", "crash", "rostra lock"],
)
def test_other_deadlines_of_holders_fit_into_the_closed_time(stopped_s: float) -> None:
    assert stopped_s * 1000 <= closed_ms(LOCK_DELAY_DEFAULT_MS, 0)


def test_servers_allow_for_the_whole_wait_at_an_announced_restart() -> None:
    assert ANNOUNCED_S <= RESTART_LEASE_S
