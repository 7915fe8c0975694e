"""Rostra's promises, which ARCHITECTURE.md lists too, and the record of a round: its timeline and its violations."""

import enum
import threading
import time
from dataclasses import dataclass

#: The time within which an acknowledged change applies.
CURRENT_S = 10.0
#: The time within which `doctor` notices a broken promise or a sick server.
NOTICED_S = 15.0
#: The time within which everything works again after the last event. It covers a session's TTL and a lock delay.
RECOVERED_S = 75.0

#: A pause of the whole machine that is at least this long may break any promise that has a deadline.
STALL_S = 1.0
#: How long the effects of such a pause can last, as when a node has failed.
AFTER_STALL_S = 30.0


class Promise(enum.Enum):
    DURABLE = "No acknowledged write is lost, and default reads are linearizable"
    EXCLUSIVE = "No two programs run under one lock"
    CURRENT = f"An acknowledged deny, revocation or other change applies within {CURRENT_S:g} s"
    AVAILABLE = "A call, lookup or read fails only if an event touched its path"
    RECOVERS = "No process stays stopped, and everything recovers without an operator"
    DIAGNOSED = "While a promise is not kept, doctor on a server does not say Healthy"


@dataclass
class Violation:
    promise: Promise
    subject: str
    detail: str
    first: float
    last: float
    count: int = 1


class Record:
    """The timeline and the violations of one round. Times are seconds since its start. Any thread may add to it."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self.timeline: list[tuple[float, str]] = []
        self.stalls: list[tuple[float, float]] = []
        self._violations: dict[tuple[Promise, str], Violation] = {}
        self._lock = threading.Lock()

    def now(self) -> float:
        return time.monotonic() - self._began

    def note(self, text: str) -> None:
        self.timeline.append((self.now(), text))

    def stalled(self, for_s: float) -> None:
        self.stalls.append((self.now() - for_s, for_s))
        self.note(f"the machine stalled for {for_s:.1f} s")

    def broke(self, promise: Promise, subject: str, detail: str) -> None:
        """Record a violation. Repeats with the same subject are counted."""
        now = self.now()
        with self._lock:
            if known := self._violations.get((promise, subject)):
                known.last = now
                known.count += 1
            else:
                self._violations[promise, subject] = Violation(promise, subject, detail, now, now)

    def violations(self) -> list[Violation]:
        """Return the violations in order, without those that a stall of the machine explains."""
        with self._lock:
            return [violation for violation in self._violations.values() if not self._follows_stall(violation)]

    def explained_by_stalls(self) -> int:
        return len(self._violations) - len(self.violations())

    def _follows_stall(self, violation: Violation) -> bool:
        if violation.promise in (Promise.DURABLE, Promise.RECOVERS):
            return False
        return any(at <= violation.first and violation.last <= at + for_s + AFTER_STALL_S for at, for_s in self.stalls)
