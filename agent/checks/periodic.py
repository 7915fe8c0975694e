"""When a check is due: the next run of one that the agent runs itself, or the next report of a service (TTL).

`agent/registration/local.py` keeps one task or deadline per check, is told each result, and decides what it changes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from rostra.agent.checks import kinds
from rostra.agent.checks.check import CRITICAL, Result
from rostra.agent.checks.spec import SIDECAR_LISTENING, CheckSpec

FIRST_RUN_WITHIN_S = 0.5
FIRST_PAUSE_S = 0.25


async def run_periodically(
    spec: CheckSpec,
    probe: Callable[[CheckSpec], Awaitable[Result]],
    *,
    observe: Callable[[Result], None],
    is_critical: Callable[[], bool],
    settles_s: float,
    random: Callable[[], float],
) -> None:
    """From start to start the interval; a run that takes longer delays the next, never overlaps it.

    A service, or a sidecar's process, is often registered just before it listens. So until the first success the
    pause grows from a quarter of a second to the interval; a script is not run more often than it asks for.
    For a sidecar's port that holds after each failure: it is closed for a moment when it passes to or from Envoy.
    `is_critical`: whether the check is, whatever its last result was.
    """
    loop, kind = asyncio.get_running_loop(), kinds.of(spec)
    await asyncio.sleep(settles_s + random() * min(spec.interval_s, FIRST_RUN_WITHIN_S))
    due = loop.time()
    pause_s = spec.interval_s if kind.runs_programs else FIRST_PAUSE_S
    while True:
        try:
            result = await probe(spec)
        except Exception as error:
            observe(Result(CRITICAL, f"the check could not be run: {error!r}"))
            raise
        observe(result)
        is_down = result.status == CRITICAL and is_critical()
        due = max(due + (min(pause_s, spec.interval_s) if is_down else spec.interval_s), loop.time())
        if is_down:
            pause_s *= 2
        else:
            pause_s = FIRST_PAUSE_S if spec.name == SIDECAR_LISTENING and not kind.runs_programs else spec.interval_s
        await asyncio.sleep(max(0.0, due - loop.time()))


class Deadline:
    """Calls `expired` once, `ttl_s` after the last `renew`. Starts running when made."""

    __slots__ = ("_expired", "_handle", "_loop", "ttl_s")

    def __init__(self, ttl_s: float, expired: Callable[[], None], *, first_s: float | None = None) -> None:
        self.ttl_s = ttl_s
        self._expired = expired
        self._loop = asyncio.get_running_loop()
        self._handle = self._loop.call_later(ttl_s if first_s is None else first_s, expired)

    def renew(self) -> None:
        self._handle.cancel()
        self._handle = self._loop.call_later(self.ttl_s, self._expired)

    def stop(self) -> None:
        self._handle.cancel()
