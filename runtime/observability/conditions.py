"""The conditions of this process: which of its parts do not work, why, and what the operator should do.

A *part* is anything that can fail alone, such as a task, a leader duty, an observer or a file. It calls `report` when
it has a problem, and `clear` when it works again. A *defect* is an exception that nobody expected: `contain` and
`report_defect` log its traceback and report it. `rostra doctor`, the metrics and the web UI show `current()`, so a new
part needs no code there. Any thread may call these functions.
"""

import math
import threading
import time
from dataclasses import dataclass
from types import TracebackType
from typing import NamedTuple

from rostra.runtime.observability import log as logging
from rostra.runtime.observability.tracebacks import describe

log = logging.get("conditions")

#: The number of parts whose problems are kept. The report that would expire first makes room for a new one.
PARTS_MAX = 256
#: The length limit of a part's name, a problem and a remedy.
TEXT_CHARS_MAX = 1000
#: How long a past event, such as a defect or a replaced file, stays visible.
EVENT_S = 600.0
#: A defect that has not recurred for this long is only a warning.
DEFECT_CRITICAL_S = 30.0
#: The minimum interval between two log lines about one part, or about one defect.
LOG_INTERVAL_S = 60.0
DEFECT_REMEDY = "This is a bug in Rostra. Report it, with the traceback from the process log."


class Condition(NamedTuple):
    """The problem of one part. It is critical if the part does not do its job, and otherwise a warning."""

    part: str
    problem: str
    remedy: str
    is_critical: bool
    age_s: float


@dataclass(slots=True)
class _Report:
    problem: str
    remedy: str
    since: float  # monotonic times
    critical_until: float
    until: float


_lock = threading.RLock()
_reports: dict[str, _Report] = {}
_limited_log = logging.RateLimited(log, LOG_INTERVAL_S)
_defects = 0


def report(part: str, problem: str, remedy: str, *, is_critical: bool = False, for_s: float = math.inf) -> None:
    """Record the problem of a part, in place of its previous one, and log it if it is new.

    The problem is shown until `clear` is called, or for `for_s` seconds. `part` becomes a metric label. None of the
    texts may contain a secret.
    """
    if record(part, problem, remedy, is_critical=is_critical, for_s=for_s):
        level = "err" if is_critical else "warn"
        with _lock:
            _limited_log.write(level, "a part has a problem", part, {"part": part, "problem": problem, "fix": remedy})


def record(part: str, problem: str, remedy: str, *, is_critical: bool = False, for_s: float = math.inf) -> bool:
    """Do the same as `report`, without a log line. Return whether the problem is new."""
    now = time.monotonic()
    problem = problem[:TEXT_CHARS_MAX]
    with _lock:
        previous = _reports.get(part)
        if previous is not None and previous.until <= now:
            previous = None
        since = now if previous is None else previous.since
        if part not in _reports and len(_reports) >= PARTS_MAX:
            del _reports[min(_reports, key=lambda name: _reports[name].until)]
        critical_until = math.inf if is_critical else -math.inf
        _reports[part] = _Report(problem, remedy[:TEXT_CHARS_MAX], since, critical_until, now + for_s)
    return previous is None or previous.problem != problem


def clear(part: str) -> None:
    """Record that a part works. This is cheap enough to call after every success."""
    if part in _reports:
        with _lock:
            _reports.pop(part, None)
            _limited_log.info("a part has recovered", key=part, part=part)


def report_defect(part: str, error: BaseException, **fields: object) -> None:
    """Count an unexpected exception, log its traceback with `fields`, and show it as the part's problem."""
    global _defects
    summary = describe(error)
    with _lock:
        _defects += 1
        record(part, f"internal error: {summary}", DEFECT_REMEDY, for_s=EVENT_S)
        _reports[part].critical_until = time.monotonic() + DEFECT_CRITICAL_S
        _limited_log.write("err", "internal error", f"{part} {summary}", {"part": part, **fields, "exc_info": error})


class contain:  # named like `contextlib.suppress`
    """A context manager that reports an exception as a defect of the part, and continues after the block."""

    __slots__ = ("_part",)

    def __init__(self, part: str) -> None:
        self._part = part

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        if not isinstance(error, Exception):
            return False
        report_defect(self._part, error)
        return True


def current() -> list[Condition]:
    """Return the problems of this process, ordered by part."""
    now = time.monotonic()
    with _lock:
        return sorted(
            Condition(part[:TEXT_CHARS_MAX], each.problem, each.remedy, now < each.critical_until, now - each.since)
            for part, each in _reports.items()
            if now < each.until
        )


def defects() -> int:
    """Return the number of defects since this process started."""
    return _defects


def reset() -> None:
    """Forget all problems and defects. Tests call this, because they share a process."""
    global _defects, _limited_log
    with _lock:
        _reports.clear()
        _limited_log = logging.RateLimited(log, LOG_INTERVAL_S)
        _defects = 0
