"""Takes locks from their holders in a restore, which changes them all at once and tells no holder."""

from __future__ import annotations

from collections.abc import Iterator

from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import SessionRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.key_value.kv import write_row
from rostra.server.state.key_value.lock import RESTORED, HoldRow, lose_lock, session_of
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS


def displaced_holders(current: Tables, restored: Tables) -> Iterator[tuple[str, SessionRow]]:
    """Yield each key whose current holder does not hold it in the restored tables, with that holder."""
    for session_id in paced(sorted(current.locks_of)):
        session = session_of(current, session_id)
        for key in paced(sorted(current.locks_of[session_id])):
            if _holder_of(restored, key) != session_id:
                yield key, session


def take_displaced_locks(tx: Tx, current: Tables) -> None:
    """Close the locks that the restored tables of `tx` take from a `current` holder.

    The snapshot's holder of a closed lock loses it too. Its client may be a contender by now, and would start at once.
    """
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
