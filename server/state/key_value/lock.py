"""The loss of a lock: `lose_lock` keeps the lock closed until its holder must have stopped, and records the history.

The lock itself is the session ID in the key's row (`kv.py`). Whatever removes that ID calls `lose_lock`.

A *closed* lock cannot be acquired (`wire/conventions/lock_timing.py`). Its row in `closed_locks` survives restores and
changes of leader. Only the leader knows when the time has passed, and then proposes `OpenLocks`. A short `LockDelay`
gets no row: only the servers' timers refuse the acquisition. The row of a contender key also
closes the slot that its session had in a semaphore (`semaphore.py`).

Whatever gives a key a holder asks `may_gain_holder` first. The only exception is the copy of a live migration, because
Consul has already granted those locks.

A *hold* is the period during which one session has a lock. The newest 1,024 ended holds are kept for operators, even
for deleted keys.
"""

from typing import Annotated, ClassVar, NamedTuple, TypedDict

from msgspec import Struct
from sortedcontainers import SortedList

from rostra.server.state import replay_rules
from rostra.server.state.engine.effects import LockClosed, LockOpened
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table, move
from rostra.server.state.engine.rows import KVRow, MemberRow, SessionRow
from rostra.server.state.engine.transaction import ServerCommand, Tables, Tx
from rostra.server.state.key_value.semaphore import (
    has_holders,
    has_semaphore_name,
    listed_holders,
    parse_semaphore,
    semaphore_of,
)
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS, closed_ms
from rostra.wire.feature_level import Since

#: At feature level 11, rows have a closed time that is shorter by this much. The timers do not.
_SHORTER_AT_LEVEL_11_MS = 7000
PAST_HOLDS_KEPT = 1024
#: In `closed_locks`, this key closes every free lock and slot. No KV key has that name.
ALL_KEYS = ""


class ClosedLockRow(NamedTuple):
    """A lock that was closed at `modify_index`, when `session` lost it and its slot in `semaphore`, if any."""

    key: str
    modify_index: int
    closed_ms: int
    session: str = ""
    semaphore: Annotated[str, Since(12)] = ""


class HoldRow(NamedTuple):
    """When the current holder of a lock acquired it."""

    key: str
    since_index: int
    since_ms: int


class Ending(NamedTuple):
    """The reason why a session lost a lock.

    `why` is one of these:
    - "released": the session released the lock.
    - "deleted": the key was deleted.
    - "destroyed" or "expired": the session was destroyed, or its TTL expired.
    - "check-critical" or "check-gone": a check of the session failed or was removed. `about` is that check's ID.
    - "node-gone": the session's node was removed.
    - "restored": a snapshot restore has replaced the key. `about` is "recovery" if a recovery or a rebuild has.

    `lock_delay_ms` is the lock delay in the history. `may_be_silent` is true if the node's silence may have caused
    the loss. The leader then subtracts that silence from the closed time.
    """

    why: str
    about: str = ""
    lock_delay_ms: int = 0
    may_be_silent: bool = False


RELEASED = Ending("released")
DELETED = Ending("deleted")
RESTORED = Ending("restored")
RECOVERED = Ending("restored", "recovery")
#: Holders give up their own locks in these ways, and the servers cannot tell who asked. So the lock is free at once.
_VOLUNTARY = (RELEASED.why, DELETED.why)


class PastHoldRow(NamedTuple):
    """A lock's previous holder: the session, when it held the lock, and why it lost the lock.

    `since_index` is 0 if the acquisition was not recorded.
    """

    key: str
    session: str
    session_name: str
    node: str
    since_index: int
    since_ms: int
    until_index: int
    until_ms: int
    why: str
    about: str
    lock_delay_ms: int


class OpenLocks(Struct, ServerCommand, frozen=True):
    """Open closed locks, each given as (key, modify index of its row). One that was closed again stays closed."""

    kind: ClassVar[str] = "lock.open"
    locks: tuple[tuple[str, int], ...]

    def apply(self, tx: Tx) -> None:
        for key, index in self.locks:
            row = tx.tables.closed_locks.get(key)
            if row is not None and row.modify_index == index:
                tx.delete(tx.tables.closed_locks, key)
                tx.effect(LockOpened(key))


class CloseAllLocks(Struct, ServerCommand, frozen=True):
    """Close every free lock, because a recovery may have lost its acquisition."""

    kind: ClassVar[str] = "lock.close-all"
    closed_ms: int

    def apply(self, tx: Tx) -> None:
        tx.put(tx.tables.closed_locks, ALL_KEYS, ClosedLockRow(ALL_KEYS, tx.index, self.closed_ms))
        tx.effect(LockClosed(ALL_KEYS, self.closed_ms))


class LockResource(Resource, commands=(OpenLocks, CloseAllLocks)):
    """The tables of closed locks, and of each lock's current and previous holder, by KV key."""

    def declare(self) -> None:
        self.past_holds_by_age: SortedList = SortedList()  # (index of the end, key)
        self.holds: Table[str, HoldRow] = Table("holds", HoldRow, key=lambda row: row.key)
        self.past_holds: Table[str, PastHoldRow] = Table(
            "past-holds", PastHoldRow, self._past_hold_changed, key=lambda row: row.key
        )
        self.closed_slots: dict[str, list[str]] = {}  # semaphore -> keys of `closed_locks`
        self.closed_locks: Table[str, ClosedLockRow] = Table(
            "closed-locks", ClosedLockRow, self._closed_lock_changed, key=lambda row: row.key, stays=True
        )

    def _closed_lock_changed(self, key: str, old: ClosedLockRow | None, new: ClosedLockRow | None) -> None:
        move(self.closed_slots, key, old.semaphore if old else "", new.semaphore if new else "")

    def _past_hold_changed(self, key: str, old: PastHoldRow | None, new: PastHoldRow | None) -> None:
        if old is not None:
            self.past_holds_by_age.remove((old.until_index, key))
        if new is not None:
            self.past_holds_by_age.add((new.until_index, key))


def may_gain_holder(tables: Tables, key: str, *, free_slots: int = 0) -> bool:
    """Return whether a lock or a semaphore may get a new holder. A semaphore would then have `free_slots` left."""
    closed = tables.closed_locks.rows
    return key not in closed and ALL_KEYS not in closed and len(tables.closed_slots.get(key, ())) <= free_slots


def takes_closed_slot(tables: Tables, key: str, value: bytes) -> bool:
    """Return whether writing `value` would give a closed slot of the semaphore `key` to a new holder."""
    if (
        not has_semaphore_name(key)
        or tables.level < replay_rules.WRITE_SPARES_CLOSED_SLOTS
        or may_gain_holder(tables, key)
    ):
        return False
    wanted = parse_semaphore(value)
    before = listed_holders(tables, key) or frozenset()
    if wanted is None or wanted.holders <= before:
        return False
    lost = {tables.closed_locks.rows[slot].session for slot in tables.closed_slots.get(key, ())}
    holders = wanted.holders - (lost & before)  # a client need not remove those that have lost their slot
    return not may_gain_holder(tables, key, free_slots=wanted.limit - len(holders))


def closes_slots(tables: Tables) -> bool:
    """Return whether the slot of a semaphore is closed when its holder loses it."""
    return tables.level >= replay_rules.CLOSED_SLOTS


def is_semaphore_in_use(tables: Tables, key: str) -> bool:
    """Return whether `key` is a semaphore with holders or closed slots, whose earlier versions must not return."""
    if not has_semaphore_name(key) or tables.level < replay_rules.UNDO_SPARES_SEMAPHORES:
        return False

    def row_of(name: str) -> KVRow:
        return tables.kv.get(name) or KVRow(name, b"")

    return has_holders(key, row_of(key).value, lambda name: row_of(name).session) or not may_gain_holder(tables, key)


def begin_hold(tx: Tx, key: str) -> None:
    """Note that a session has taken the lock on `key`."""
    if tx.tables.level >= replay_rules.LOCK_HOLD_START:
        tx.put(tx.tables.holds, key, HoldRow(key, tx.index, tx.at_ms))


def lose_lock(tx: Tx, key: str, holder: SessionRow, ending: Ending) -> None:
    """Close the lock that `holder` has lost, unless it was released or deleted, and add the loss to the history."""
    if tx.tables.level >= replay_rules.LOCK_HOLD_END:
        _end_hold(tx, key, holder, ending)
    if ending.why not in _VOLUNTARY:
        close_lock(tx, key, holder, may_be_silent=ending.may_be_silent)


def close_lock(tx: Tx, key: str, holder: SessionRow, *, may_be_silent: bool = False, semaphore: str = "") -> None:
    """Keep a lock closed until `holder` must have stopped, and also its slot. Pass `semaphore` if that has changed."""
    tables = tx.tables
    if holder.lock_delay_ms < LOCK_DELAY_DEFAULT_MS:
        if holder.lock_delay_ms:
            tx.effect(LockClosed(key, holder.lock_delay_ms))
        return
    member = member_of(tables, holder.node)
    for_ms = closed_ms(holder.lock_delay_ms, member.session_failure_timeout_ms if member else 0)
    tx.effect(LockClosed(key, for_ms, holder.node, for_ms - holder.lock_delay_ms if may_be_silent else 0))
    if tables.level < replay_rules.CLOSED_LOCKS:
        return
    earlier = tables.closed_locks.get(key) or ClosedLockRow(key, 0, 0)
    if tables.level >= replay_rules.CLOSED_SLOTS:
        semaphore = semaphore or semaphore_of(tables, key, holder.id) or earlier.semaphore
    else:
        for_ms -= _SHORTER_AT_LEVEL_11_MS
    row = ClosedLockRow(key, tx.index, max(for_ms, earlier.closed_ms), holder.id, semaphore)
    tx.put(tables.closed_locks, key, row)


def session_of(tables: Lookups, session_id: str) -> SessionRow:
    """Return a holder's session. If it is missing, return one with the defaults."""
    return tables.sessions.get(session_id) or SessionRow(session_id, "")


def member_of(tables: Tables, node: str) -> MemberRow | None:
    """Return the member whose node in the catalog has this name."""
    return next((one for one in tables.members_like(node, "", "") if one.name.lower() == node.lower()), None)


def _end_hold(tx: Tx, key: str, session: SessionRow, ending: Ending) -> None:
    tables = tx.tables
    began = tx.delete(tables.holds, key) or HoldRow(key, 0, 0)
    ended = PastHoldRow(
        key=key,
        session=session.id,
        session_name=session.name,
        node=session.node,
        since_index=began.since_index,
        since_ms=began.since_ms,
        until_index=tx.index,
        until_ms=tx.at_ms,
        why=ending.why,
        about=ending.about,
        lock_delay_ms=ending.lock_delay_ms,
    )
    tx.put(tables.past_holds, key, ended)
    if len(tables.past_holds.rows) > PAST_HOLDS_KEPT:
        tx.delete(tables.past_holds, tables.past_holds_by_age[0][1])


class LockRows(TypedDict):
    """The rows that describe one lock. Each is None if it does not exist."""

    key: KVRow | None  # without its value
    hold: HoldRow | None
    session: SessionRow | None
    checks: tuple[tuple[str, str], ...]  # (ID, status) of the session's checks
    past: PastHoldRow | None


def about_lock(tables: Tables, key: str) -> LockRows:
    row = tables.kv.get(key)
    session = tables.sessions.get(row.session) if row is not None else None
    checks: list[tuple[str, str]] = []
    if session is not None:
        for check_id in (*session.node_checks, *session.service_checks, *session.checks):
            like = tables.checks_like(session.node, check_id)
            checks += [(check_id, tables.checks.rows[pair].status) for pair in like]
    return {
        "key": row._replace(value=b"") if row is not None else None,
        "hold": tables.holds.get(key),
        "session": session,
        "checks": tuple(checks),
        "past": tables.past_holds.get(key),
    }
