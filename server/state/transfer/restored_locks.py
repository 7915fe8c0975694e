"""Takes locks from their holders in a restore, which changes them all at once and tells no holder."""

from collections.abc import Iterator

from rostra.server.state import replay_rules
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import SessionRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.key_value.kv import take_lock, write_row
from rostra.server.state.key_value.lock import (
    ALL_KEYS,
    RESTORED,
    HoldRow,
    close_lock,
    lose_lock,
    may_gain_holder,
    session_of,
)
from rostra.server.state.key_value.semaphore import semaphore_of
from rostra.server.state.key_value.session import end_session
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS


def take_displaced_locks(tx: Tx, current: Tables) -> None:
    """Close the locks and slots that the restored tables of `tx` take from a `current` holder.

    The snapshot's holder of a closed lock loses it too. Its client may be a contender by now, and would start at once.
    Each session that loses a lock ends, because a holder may watch only its session.
    """
    restored = tx.tables
    if restored.level < replay_rules.RESTORE_SPARES_CLOSED_LOCKS:
        _take_at_level_11(tx, current)
        return
    displaced = list(_held_only_in(current, restored))
    for key, holder, semaphore in paced(displaced):
        close_lock(tx, key, holder, semaphore=semaphore)
    refused = [
        (key, holder)
        for key, holder, semaphore in _held_only_in(restored, current)
        if not may_gain_holder(restored, semaphore or key) or _has_short_delay(current, key, tx.at_ms)
    ]
    for key, holder in paced(refused):
        _refuse(tx, key, holder)
    for key, holder, _ in paced(displaced):
        _lose_displaced(tx, key, holder, current.holds.get(key))
    losers = {holder.id for _, holder in refused} | {holder.id for _, holder, _ in displaced}
    for session_id in paced(sorted(losers | _earlier_losers(restored, current))):
        end_session(tx, session_id, RESTORED)


def _refuse(tx: Tx, key: str, holder: SessionRow) -> None:
    """Take a lock from the snapshot's holder. Its closed row still names the session whose program may be running."""
    closed = tx.tables.closed_locks
    earlier = closed.get(key)
    take_lock(tx, key, holder, RESTORED)
    if earlier is not None:
        tx.put(closed, key, closed.rows[key]._replace(session=earlier.session))


def _earlier_losers(restored: Tables, current: Tables) -> set[str]:
    """Return the ended sessions that the restore would bring back before their holders must have noticed the end."""
    closed = current.closed_locks.rows
    named = restored.sessions.rows if ALL_KEYS in closed else [row.session for row in paced(closed.values())]
    return {session_id for session_id in paced(named) if session_id not in current.sessions.rows}


def displaced_holders(current: Tables, restored: Tables) -> Iterator[tuple[str, SessionRow]]:
    """Yield each key whose current holder does not hold it in the restored tables, with that holder."""
    return ((key, holder) for key, holder in _holders(current) if _holder_of(restored, key) != holder.id)


def _held_only_in(tables: Tables, other: Tables) -> Iterator[tuple[str, SessionRow, str]]:
    """Yield (key, holder, semaphore or "") for each lock or slot whose holder does not have it in `other`."""
    for key, holder in _holders(tables):
        semaphore = semaphore_of(tables, key, holder.id)
        if _holder_of(other, key) != holder.id or (semaphore and not semaphore_of(other, key, holder.id)):
            yield key, holder, semaphore


def _holders(tables: Tables) -> Iterator[tuple[str, SessionRow]]:
    for session_id in paced(sorted(tables.locks_of)):
        holder = session_of(tables, session_id)
        for key in paced(sorted(tables.locks_of[session_id])):
            yield key, holder


def _has_short_delay(current: Tables, key: str, now_ms: int) -> bool:
    """Return whether a `LockDelay` that gets no row in `closed_locks` is running, or starts with this restore."""
    if session_id := _holder_of(current, key):
        return 0 < session_of(current, session_id).lock_delay_ms < LOCK_DELAY_DEFAULT_MS
    past = current.past_holds.get(key)
    return past is not None and 0 <= now_ms - past.until_ms < past.lock_delay_ms < LOCK_DELAY_DEFAULT_MS


def _take_at_level_11(tx: Tx, current: Tables) -> None:
    """Apply a restore of feature level 11, which leaves a closed lock with its last recorded holder."""
    restored = tx.tables
    displaced = dict(displaced_holders(current, restored))
    for key in paced(sorted(displaced.keys() | restored.closed_locks.rows.keys())):
        session = displaced.get(key)
        closed = restored.closed_locks.get(key)
        last_holder = _holder_of(current, key) or (closed.session if closed else "")
        is_closed = closed is not None or (session is not None and session.lock_delay_ms >= LOCK_DELAY_DEFAULT_MS)
        if is_closed and _holder_of(restored, key) not in ("", last_holder):
            held = restored.kv.rows[key]
            write_row(tx, held._replace(session="", modify_index=tx.index), held)
            lose_lock(tx, key, session_of(restored, held.session), RESTORED)
        if session is not None:
            _lose_displaced(tx, key, session, current.holds.get(key))


def _lose_displaced(tx: Tx, key: str, session: SessionRow, hold: HoldRow | None) -> None:
    """Record the loss with the current holder's own acquisition, and keep that of the snapshot's holder."""
    holds = tx.tables.holds
    saved = tx.delete(holds, key)
    if hold is not None:
        tx.put(holds, key, hold)
    lose_lock(tx, key, session, RESTORED._replace(lock_delay_ms=session.lock_delay_ms))
    if saved is not None:
        tx.put(holds, key, saved)


def _holder_of(tables: Tables, key: str) -> str:
    row = tables.kv.get(key)
    return row.session if row is not None else ""
