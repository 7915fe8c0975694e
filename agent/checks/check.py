"""Check results: status thresholds, the aggregate status of a service, and output truncation.

This module does no I/O. `agent/registration/check_runner.py` passes in the results of probes, and owns the timers.
"""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec import Struct

from rostra.agent.checks.spec import CheckSpec
from rostra.server.state.engine.rows import CheckRow, is_maintenance

PASSING = "passing"
WARNING = "warning"
CRITICAL = "critical"
MAINTENANCE = "maintenance"
_ORDER = {PASSING: 0, WARNING: 1, CRITICAL: 2, MAINTENANCE: 3}


class Result(NamedTuple):
    """The result of one run of a probe."""

    status: str
    output: str


class Thresholds(Struct):
    """Counts consecutive results, so that a status changes only after enough successes or failures."""

    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    _successes: int = 0
    _failures: int = 0

    @classmethod
    def of(cls, spec: CheckSpec) -> Thresholds:
        return cls(spec.success_before_passing, spec.failures_before_warning, spec.failures_before_critical)

    @property
    def has_failed(self) -> bool:
        """True if the latest result was critical."""
        return self._failures > 0

    def observe(self, status: str) -> str | None:
        """Count a result. Return the check's new status, or None while no threshold is reached."""
        if status != CRITICAL:
            self._successes += 1
            self._failures = 0
            return status if self._successes >= self.success_before_passing else None
        self._failures += 1
        self._successes = 0
        if self._failures >= self.failures_before_critical:
            return CRITICAL
        if self._failures >= self.failures_before_warning:
            return WARNING
        return None


def expired_output(last_output: str) -> str:
    """Return the output of a TTL check that was not renewed in time."""
    return f"TTL expired (last output before timeout follows): {last_output}" if last_output else "TTL expired"


def cap_reported(output: str, bytes_max: int, *, remark_bytes: int = 0) -> str:
    """Truncate `output` to `bytes_max` bytes, and append a note that says so.

    Output that exceeds the limit by at most `remark_bytes` is returned unchanged.
    """
    raw = output.encode()
    if len(raw) <= bytes_max + remark_bytes:
        return output
    return f"{raw[:bytes_max].decode(errors='ignore')} ... (captured {bytes_max} of {len(raw)} bytes)"


def cap_captured(tail: bytes, total: int) -> str:
    """Decode the captured end (`tail`) of a script's output.

    `total` is the size of the whole output in bytes. If `tail` is shorter, prepend a note that the output was
    truncated.
    """
    text = tail.decode(errors="replace")
    return text if total <= len(tail) else f"Captured {len(tail)} of {total} bytes\n...\n{text}"


def aggregate(checks: Iterable[CheckRow]) -> str:
    """Return the worst status of these checks. Maintenance ranks worse than critical."""
    worst = PASSING
    for check in checks:
        status = MAINTENANCE if is_maintenance(check.id) else check.status
        if _ORDER.get(status, 2) > _ORDER[worst]:
            worst = status if status in _ORDER else CRITICAL
    return worst
