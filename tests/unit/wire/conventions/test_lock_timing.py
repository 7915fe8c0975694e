"""The inequality between an agent's lease and the time for which the servers close a lost lock."""

import random
from pathlib import Path

import pytest

from rostra.agent.cluster.contact import FIRST_CONTACT_S
from rostra.cli.commands.data import lock as command
from rostra.server.node.lock_timers import LockTimers
from rostra.server.state.key_value.session import LOCK_DELAY_MS_MAX
from rostra.wire.conventions.lock_timing import (
    CLOSED_S,
    LEASE_S,
    LOCK_DELAY_DEFAULT_MS,
    MARGIN_S,
    OVERRUN_S,
    RESTART_S,
    RESTART_UNIT_S,
    RETRIES_S,
    SESSION_FAILURE_MAX_S,
    SESSION_FAILURE_MIN_S,
    SILENCE_S,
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
        stopped_ms = round((lease_s(timeout_ms / 1000) + OVERRUN_S + RETRIES_S + STOP_S + MARGIN_S) * 1000)
        assert silence_ms + closed_after_silence_ms(lock_delay_ms, timeout_ms, silence_ms) >= stopped_ms


@pytest.mark.parametrize(
    ("lock_delay_ms", "timeout_ms", "silence_ms", "expected_ms"),
    [
        (15_000, 0, 0, 25_000),
        (15_000, 0, 10_000, 15_000),  # a dead host
        (15_000, 4_000, 4_000, 21_000),
        (15_000, 60_000, 0, 75_000),
        (15_000, 60_000, 60_000, 15_000),
        (30_000, 0, 0, 40_000),
        (14_999, 60_000, 0, 14_999),
        (0, 0, 0, 0),
    ],
)
def test_closed_time(lock_delay_ms: int, timeout_ms: int, silence_ms: int, expected_ms: int) -> None:
    assert closed_after_silence_ms(lock_delay_ms, timeout_ms, silence_ms) == expected_ms


@pytest.mark.parametrize(
    "stopped_s",
    [
        LEASE_S + RETRIES_S + OVERRUN_S + STOP_S,
        SILENCE_S + FIRST_CONTACT_S + RETRIES_S + STOP_S,
        command.UNCONFIRMED_S + command.GRACE_S,
    ],
    ids=["freeze during the retries", "retry at a new agent", "rostra lock"],
)
def test_other_deadlines_of_holders_fit_into_the_closed_time(stopped_s: float) -> None:
    assert stopped_s * 1000 <= closed_ms(LOCK_DELAY_DEFAULT_MS, 0)


def test_default_closed_time_is_that_of_a_dead_host() -> None:
    assert closed_ms(LOCK_DELAY_DEFAULT_MS, 0) == CLOSED_S * 1000 == 10_000 + LOCK_DELAY_DEFAULT_MS


@pytest.mark.parametrize("path", ["deploy/ansible/roles/rostra/templates/rostra.service.j2", "docs/operate/systemd.md"])
def test_unit_closes_the_ports_of_a_failed_restart_within_the_longest_silence(path: str) -> None:
    text = (Path(__file__).parents[4] / path).read_text()
    assert f"left_us=$(({round(RESTART_UNIT_S * 1e6)} - stop_us))" in text
    assert RESTART_S < RESTART_UNIT_S < SILENCE_S
