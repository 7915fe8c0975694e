"""Check scheduling: the loop that runs a probe, and the deadline of a TTL check.

`agent/registration/check_runner.py` keeps one task or deadline per check, and applies the results.
"""

import asyncio
from collections.abc import Awaitable, Callable

from rostra.agent.checks import kinds
from rostra.agent.checks.check import CRITICAL, Result
from rostra.agent.checks.spec import GATEWAY_LISTENING, SIDECAR_LISTENING, CheckSpec
from rostra.runtime.observability.tracebacks import describe
from rostra.wire.errors import RostraError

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
    """Run `probe` once per interval, measured from start to start, and pass each result to `observe`.

    A slow run delays the next, so runs never overlap.

    Until its first success, a critical check is retried sooner, because services and sidecars are often registered just
    before they listen. The pause starts at a quarter of a second and doubles up to the interval. A sidecar's port check
    is also retried sooner after later failures, because the port closes briefly when it moves to or from Envoy. Checks
    that run programs are never retried sooner.

    `is_critical` returns whether the check's status, as opposed to its last result, is critical.
    """
    loop = asyncio.get_running_loop()
    kind = kinds.of(spec)
    await asyncio.sleep(settles_s + random() * min(spec.interval_s, FIRST_RUN_WITHIN_S))
    due = loop.time()
    pause_s = spec.interval_s if kind.runs_programs else FIRST_PAUSE_S
    while True:
        try:
            result = await probe(spec)
        except Exception as error:
            reason = str(error) if isinstance(error, OSError | RostraError) else describe(error)
            observe(Result(CRITICAL, f"the check could not be run: {reason}"))
            raise
        observe(result)
        is_down = result.status == CRITICAL and is_critical()
        due = max(due + (min(pause_s, spec.interval_s) if is_down else spec.interval_s), loop.time())
        if is_down:
            pause_s *= 2
        else:
            is_of_proxy = spec.name in (SIDECAR_LISTENING, GATEWAY_LISTENING)
            pause_s = FIRST_PAUSE_S if is_of_proxy and not kind.runs_programs else spec.interval_s
        await asyncio.sleep(max(0.0, due - loop.time()))


class Deadline:
    """A timer that calls `expired` once, `ttl_s` after its creation or the last `renew`."""

    __slots__ = ("_expired", "_handle", "_loop", "has_expired", "ttl_s")

    def __init__(self, ttl_s: float, expired: Callable[[], None], *, first_s: float | None = None) -> None:
        self.ttl_s = ttl_s
        self.has_expired = False
        self._expired = expired
        self._loop = asyncio.get_running_loop()
        self._handle = self._loop.call_later(ttl_s if first_s is None else first_s, self._expire)

    def _expire(self) -> None:
        self.has_expired = True
        self._expired()

    def renew(self) -> None:
        self._handle.cancel()
        self._handle = self._loop.call_later(self.ttl_s, self._expire)
        self.has_expired = False

    def stop(self) -> None:
        self._handle.cancel()
        self._expired = lambda: None  # it refers to this timer's owner: a reference cycle
