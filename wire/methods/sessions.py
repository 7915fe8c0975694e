"""RPC methods for sessions, locks and read-only transactions."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Method, ReadMethod, RowFields

SessionId = TypedDict("SessionId", {"id": str})
#: Reset a session's TTL. Returns its row, or None if it does not exist.
SESSION_RENEW = Method[SessionId, RowFields | None]("session.renew")


class LockState(TypedDict):
    key: RowFields | None
    hold: RowFields | None
    session: RowFields | None
    checks: Sequence[tuple[str, str]]  # (ID, status) of the checks that the session depends on
    past: RowFields | None  # the previous hold
    ends_in_ms: int | None  # until the session expires; None without a TTL
    closed_ms: int  # the remaining closed time
    closed_slots: NotRequired[Sequence[str]]  # of a semaphore: their contender keys; 0.7.0 closes none


LockKey = TypedDict("LockKey", {"key": str})
LOCK_STATE = ReadMethod[LockKey, LockState]("lock.why")

#: (position, message) of each operation that failed.
TxnErrors = Sequence[tuple[int, str]]
TxnOutcome = tuple[TxnErrors, Sequence[tuple[int, RowFields]]]
TxnRead = TypedDict("TxnRead", {"parts": Sequence[tuple[str, object]], "mode": str})
TxnResult = TypedDict(
    "TxnResult", {"outcome": TxnOutcome, "known_leader": bool, "last_contact_ms": int, "filtered": NotRequired[bool]}
)
#: Evaluate a read-only transaction at one index, with the consistency `mode`.
TXN_READ = ReadMethod[TxnRead, TxnResult]("txn.read")

TxnParts = TypedDict("TxnParts", {"parts": Sequence[tuple[str, object]]})
#: List the operations of a transaction that the caller lacks a permission for.
TXN_DENIED = ReadMethod[TxnParts, TxnErrors]("txn.denied")
