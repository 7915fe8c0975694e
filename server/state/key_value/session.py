"""Sessions, which hold locks on KV keys.

A session belongs to a node. The session ends when the node is removed, when one of the session's checks fails or is
removed, when its TTL expires, or on request. Its prepared queries are then deleted, and the keys that it locked are
released or deleted. Their locks then stay closed for at least the session's lock delay (`lock.py`).

The leader also tracks TTLs. When a TTL expires, the leader proposes `ExpireSession` with the index of the last renewal
that it saw. The command does nothing if the session was renewed since.

A check of type `session` follows the sessions on its node whose name equals the check's `SessionName`. The check passes
when such a session is created, and becomes critical when such a session ends.
"""

from collections.abc import Iterable
from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state import replay_rules
from rostra.server.state.discovery.prepared_query import end_queries_of
from rostra.server.state.engine.cursors import scan, scan_group
from rostra.server.state.engine.effects import SessionCreated, SessionEnded, SessionRenewed
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Pair, Resource, Table, add, take
from rostra.server.state.engine.rows import SessionRow, session_row
from rostra.server.state.engine.transaction import Leader, PublicQuery, ServerCommand, Tables, Tx, View
from rostra.server.state.key_value import kv
from rostra.server.state.key_value.lock import RECOVERED, Ending
from rostra.wire.errors import BadRequest, Conflict, NoLeader

LOCK_DELAY_MS_MAX = 60_000


class CreateSession(Struct, frozen=True):
    """Create a session. The node and the checks must exist, and none of the checks may be critical.

    `id` is generated before the command enters the Raft log.
    """

    kind: ClassVar[str] = "session.create"
    id: str
    node: str
    name: str = ""
    lock_delay_ms: int = 15000
    behavior: str = "release"
    ttl_ms: int = 0
    node_checks: tuple[str, ...] = ("serfHealth",)
    service_checks: tuple[str, ...] = ()
    # These fields are sent only if those above cannot express the request.
    checks: tuple[str, ...] = ()
    ttl: str = ""
    lock_delay_ns: int = -1

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.session_write(self.node)

    def before_log(self, leader: Leader) -> CreateSession:
        """Raise NoLeader while `TakeAllLocks` is due, which would end the new session too."""
        if leader.has_outdated_holders:
            raise NoLeader
        return self

    def apply(self, tx: Tx) -> str:
        tables = tx.tables
        if not self.id:
            raise BadRequest("Missing session id")
        if self.behavior not in ("release", "delete"):
            raise BadRequest(f"Invalid Behavior setting '{self.behavior}'")
        if self.ttl_ms < 0 or self.lock_delay_ms < 0:
            raise BadRequest("Invalid Session TTL or LockDelay: must not be negative")
        if self.id in tables.sessions.rows:
            raise Conflict(f"session {self.id} exists already")
        node = tables.node_name(self.node)
        if node not in tables.nodes.rows:
            raise BadRequest("Missing node registration")
        following = _checks_following(tables, node, self.name)
        for check_id in (*self.checks, *self.node_checks, *self.service_checks):
            like = tables.checks_like(node, check_id)
            if not like:
                raise BadRequest(f"Missing check '{check_id}' registration")
            if any(tables.checks.rows[key].status == "critical" and key[1] not in following for key in like):
                raise BadRequest(f"Check '{check_id}' is in critical state")
        row = SessionRow(
            self.id,
            node,
            self.name,
            min(self.lock_delay_ms, LOCK_DELAY_MS_MAX),
            self.behavior,
            self.ttl_ms,
            self.node_checks,
            self.service_checks,
            tx.index,
            tx.index,
        )
        if self.checks or self.ttl or self.lock_delay_ns >= 0:
            row = session_row(*row, self.checks, self.ttl, self.lock_delay_ns)
        tx.put(tables.sessions, self.id, row)
        touch_session(tx, self.id)
        for check_id in following:
            tables.set_check_status(tx, (node, check_id), "passing", f"Session '{self.id}' in force")
        tx.effect(SessionCreated(self.id))
        return self.id


class DestroySession(Struct, frozen=True):
    """Destroy a session. The result is True even if it does not exist."""

    kind: ClassVar[str] = "session.destroy"
    id: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        session = tables.sessions.get(self.id)
        return session is None or can.session_write(session.node)

    def apply(self, tx: Tx) -> bool:
        if self.id in tx.tables.sessions.rows:
            end_session(tx, self.id, Ending("destroyed"))
        return True


class ExpireSession(Struct, ServerCommand, frozen=True):
    """End a session whose TTL has expired.

    `seen_index` is the index of the last renewal that the leader saw. If the session was renewed after that, nothing
    happens and the result is False.
    """

    kind: ClassVar[str] = "session.expire"
    id: str
    seen_index: int

    def apply(self, tx: Tx) -> bool:
        seen = seen_index(tx.tables, self.id)
        if seen is None or seen > self.seen_index:
            return False
        end_session(tx, self.id, Ending("expired", may_be_silent=True))
        return True


class RenewSessions(Struct, ServerCommand, frozen=True):
    """Restart the TTL timers of these sessions on every server. No query result changes."""

    kind: ClassVar[str] = "session.renewed"
    ids: tuple[str, ...]

    def apply(self, tx: Tx) -> None:
        for session_id in self.ids:
            if session_id in tx.tables.sessions.rows:
                tx.put(tx.tables.renewals, session_id, tx.index)
                tx.effect(SessionRenewed(session_id))


class TakeAllLocks(Struct, ServerCommand, frozen=True):
    """End every session, because a recovery may have lost its acquisition or its release of a lock.

    Taking only the locks would not stop a holder that watches its session.
    """

    kind: ClassVar[str] = "lock.take-all"
    since: ClassVar[int] = 12

    def apply(self, tx: Tx) -> None:
        for session_id in paced(sorted(tx.tables.sessions.rows)):
            end_session(tx, session_id, RECOVERED)


class SessionInfo(Struct, PublicQuery, frozen=True):
    """Query {id: SessionRow}, empty when there is no such session."""

    kind: ClassVar[str] = "session.info"
    id: str

    def keys(self, view: View) -> list[str]:
        view.reads("session:" + self.id)
        return [self.id] if self.id in view.tables.sessions.rows else []

    def row(self, view: View, key: str) -> SessionRow | None:
        return view.tables.sessions.get(key) if key == self.id else None

    def visible(self, can: Authorizer, key: str, row: SessionRow) -> bool:
        return can.session_read(row.node)


class Sessions(Struct, PublicQuery, frozen=True):
    """Query {id: SessionRow} of all sessions."""

    kind: ClassVar[str] = "session.list"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:sessions")
        return scan(view.tables.sessions.order)

    def row(self, view: View, key: str) -> SessionRow | None:
        return view.tables.sessions.get(key)

    def visible(self, can: Authorizer, key: str, row: SessionRow) -> bool:
        return can.session_read(row.node)

    def sees_all(self, can: Authorizer) -> bool:
        return can.session_read_all("")


class NodeSessions(Struct, PublicQuery, frozen=True):
    """Query {id: SessionRow} of the sessions that live on a node."""

    kind: ClassVar[str] = "session.node"
    node: str

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:sessions")
        return scan_group(view.tables.sessions_on, view.tables.node_name(self.node))

    def row(self, view: View, key: str) -> SessionRow | None:
        row = view.tables.sessions.get(key)
        return row if row is not None and row.node == view.tables.node_name(self.node) else None

    def visible(self, can: Authorizer, key: str, row: SessionRow) -> bool:
        return can.session_read(row.node)

    def sees_all(self, can: Authorizer) -> bool:
        return can.session_read_all("")


class SessionResource(
    Resource,
    commands=(CreateSession, DestroySession, ExpireSession, RenewSessions, TakeAllLocks),
    queries=(SessionInfo, Sessions, NodeSessions),
):
    """The table of sessions, indexed by node and by check."""

    def declare(self) -> None:
        self.sessions_on: dict[str, list[str]] = {}
        self.sessions_by_check: dict[Pair, list[str]] = {}  # (node, folded check id) -> sessions
        self.sessions: Table[str, SessionRow] = Table(
            "sessions", session_row, self._session_changed, key=lambda row: row.id, ordered=True
        )
        self.renewals: Table[str, int] = Table("renewals")  # session -> index of its last logged renewal
        self.has_watch_keys("sessions", session=self.sessions.rows)

    def _session_changed(self, key: str, old: SessionRow | None, new: SessionRow | None) -> None:
        if old is not None:
            take(self.sessions_on, old.node, key)
            for check in _needed_checks(old):
                take(self.sessions_by_check, (old.node, check), key)
        if new is not None:
            add(self.sessions_on, new.node, key)
            for check in _needed_checks(new):
                add(self.sessions_by_check, (new.node, check), key)


def _needed_checks(row: SessionRow) -> set[str]:
    """Return the lower-case IDs of the checks that a session depends on."""
    return {check.lower() for check in (*row.node_checks, *row.service_checks, *row.checks)}


def seen_index(tables: Tables, session_id: str) -> int | None:
    """Return the index of a session's last replicated renewal, or else of its creation. None if it does not exist."""
    row = tables.sessions.get(session_id)
    return None if row is None else tables.renewals.get(session_id, row.create_index)


def _checks_following(tables: Tables, node: str, name: str) -> list[str]:
    """Return the IDs of the checks of type `session` on `node` whose `SessionName` is `name`."""
    return list(tables.session_checks.get((node, name), ())) if tables.level >= replay_rules.SESSION_CHECKS else []


def end_session(tx: Tx, session_id: str, ending: Ending) -> None:
    """End a session if it exists. `ending` is the reason, for the lock history.

    Checks of type `session` whose `SessionName` is this session's name become critical. That in turn ends the sessions
    that depend on those checks.
    """
    tables = tx.tables
    due = [(session_id, ending)]
    for one, why in due:  # the list grows; recursion would limit the length of such a chain
        if (row := tables.sessions.get(one)) is None:
            continue
        _remove(tx, one, why)
        for check_id in _checks_following(tables, row.node, row.name):
            is_first = tables.checks.rows[(row.node, check_id)].status != "critical"
            tables.set_check_status(tx, (row.node, check_id), "critical", f"Session '{one}' is invalid")
            if is_first:
                relying = tables.sessions_by_check.get((row.node, check_id.lower()), ())
                due += [(other, Ending("check-critical", check_id)) for other in relying]


def _remove(tx: Tx, session_id: str, ending: Ending) -> None:
    """Remove an existing session and its prepared queries, and release or delete the keys that it has locked."""
    tables = tx.tables
    row = tables.sessions.rows[session_id]
    ending = ending._replace(lock_delay_ms=row.lock_delay_ms)
    for key in sorted(tables.locks_of.get(session_id, ())):
        kv.take_lock(tx, key, row, ending)
    end_queries_of(tx, session_id)
    tx.delete(tables.sessions, session_id)
    tx.delete(tables.renewals, session_id)
    touch_session(tx, session_id)
    tx.effect(SessionEnded(session_id))


def end_sessions_of_check(tx: Tx, node: str, check_id: str, why: str) -> None:
    """End the sessions that depend on a check which became critical or was removed."""
    for session_id in list(tx.tables.sessions_by_check.get((node, check_id.lower()), ())):
        end_session(tx, session_id, Ending(why, check_id))


def touch_session(tx: Tx, session_id: str) -> None:
    tx.invalidate("session:" + session_id, session_id)
    tx.invalidate("table:sessions", session_id)
