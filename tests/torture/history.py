"""The history of client operations on keys, with their call times, response times and outcomes.

All clients of a run are in one process, so one monotonic clock orders calls and responses. Each write of a run has a
unique value. `None` means that the key does not exist.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Final

PUT = "put"
CAS = "cas"
DELETE = "delete"
READ = "read"
#: Consistency modes. A stale read may return any earlier state.
DEFAULT = "default"
CONSISTENT = "consistent"
STALE = "stale"

#: The outcomes of an operation. REFUSED: a compare-and-set that did not match. NOT_DONE: certainly without effect.
DONE = "done"
REFUSED = "refused"
NOT_DONE = "not done"
UNKNOWN = "unknown"

#: The end of an operation that was never answered: it may take effect at any later time.
NEVER: Final = 1 << 62


@dataclass(slots=True)
class Op:
    """One operation on one key. Times in ns."""

    kind: str
    key: str
    call: int
    end: int = NEVER
    outcome: str = UNKNOWN
    value: str | None = None  # put, cas: what is written; read: what was seen
    expected: str | None = None  # cas: the value that must be there, None for no key
    mode: str = ""  # of a read
    version: int = 0  # of a read: the row's ModifyIndex
    client: str = ""

    @property
    def writes(self) -> bool:
        return self.kind != READ

    def __str__(self) -> str:
        answered = f"{self.end / 1e9:.6f}" if self.end != NEVER else "never"
        what = {
            PUT: f"put {self.value}",
            CAS: f"cas {self.expected} -> {self.value}",
            DELETE: "delete",
            READ: f"read {self.mode}: {self.value} at {self.version}",
        }[self.kind]
        return f"{self.call / 1e9:.6f} .. {answered:>14} {self.client:<8} {what}: {self.outcome}"


class History:
    """All operations of a run by key. Times are relative to its beginning."""

    def __init__(self) -> None:
        self.keys: dict[str, list[Op]] = defaultdict(list)
        self.outcomes: Counter[tuple[str, str]] = Counter()

    def begin(self, op: Op) -> None:
        """Record an operation just before it is sent. From now on, it may take effect."""
        self.keys[op.key].append(op)

    def end(self, op: Op, outcome: str, at: int = NEVER) -> None:
        """Record the response, or that the client stopped waiting for it."""
        op.outcome = outcome
        op.end = at
        self.outcomes[f"{op.kind} {op.mode}".strip(), outcome] += 1
