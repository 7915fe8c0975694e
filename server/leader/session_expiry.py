"""Expires sessions whose TTL has run out on the leader's clock, and replicates their renewals."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import cast

from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.runtime.observability.log import get
from rostra.server.leader.session_timeouts import least_lifetime_s
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.rows import SessionRow
from rostra.server.state.key_value.lock import about_lock
from rostra.server.state.key_value.session import ExpireSession, RenewSessions
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import phase_of
from rostra.wire.errors import NoLeader
from rostra.wire.methods.sessions import LockState

log = get("leader")

#: A session expires after this multiple of its TTL, as in Consul, and never before its TTL.
TTL_FACTOR = 2.0
#: The number of sessions that are examined in one event loop step.
SLICE = 256
#: The most sessions that expire per round.
WRITES_PER_ROUND = 256


def plan_expired(sessions: Iterable[SessionRow], seen: Mapping[str, float], now: float) -> list[SessionRow]:
    """Return the sessions that have expired by this server's clock."""
    return [s for s in sessions if s.ttl_ms and now - seen.get(s.id, now) > s.ttl_ms / 1000 * TTL_FACTOR]


class SessionExpiry:
    """The leader's session TTL timers. `wake` makes the leader's task loop run again early."""

    def __init__(self, node: ServerNode, wake: Callable[[], None]) -> None:
        self._node = node
        self._wake = wake
        self._renewed: dict[str, None] = {}

    def renew(self, session_id: str) -> SessionRow | None:
        """Restart a session's TTL timer and return the session's row, or None if the session does not exist.

        `log_renewals` later writes the renewal to the Raft log. The caller must have confirmed the leadership.
        """
        if not self._node.is_leader:
            raise NoLeader
        row = self._node.store.tables.sessions.get(session_id)
        if row is None:
            return None
        self._node.session_seen[session_id] = self._node.clock()
        self._renewed[session_id] = None
        return row

    def about_lock(self, key: str, tables: Tables) -> LockState:
        """Describe the lock on a key (see `state/key_value/lock.py`), adding the timers that only the leader knows.

        In the result, `ends_in_ms` is the time until the holder's session expires, or None if there is no session with
        a TTL. `closed_ms` is the remaining closed time, and `closed_slots` has the keys of a semaphore's closed slots.
        """
        node = self._node
        about = about_lock(tables, key)
        now = node.clock()
        session = about["session"]
        ends_in_ms = None
        if session is not None and session.ttl_ms:
            unseen_ms = (now - node.session_seen.get(session.id, now)) * 1000
            lifetime_ms = max(session.ttl_ms * TTL_FACTOR, least_lifetime_s(tables, session) * 1000)
            ends_in_ms = max(0, round(lifetime_ms - unseen_ms))
        closed_ms = round(node.closed_s(key) * 1000)
        slots = [slot for slot in tables.closed_slots.get(key, ()) if node.lock_timers.left_s(slot)]
        return cast(LockState, {**about, "ends_in_ms": ends_in_ms, "closed_ms": closed_ms, "closed_slots": slots})

    async def log_renewals(self) -> bool:
        """Write the session renewals since the previous call to the Raft log. Return whether more can arrive."""
        if self._renewed:
            ids = tuple(self._renewed)
            self._renewed = {}
            await self._node.own_write(RenewSessions(ids=ids), hold_s=2)
        return bool(self._node.store.tables.sessions.rows)

    async def expire(self, now: float) -> bool:
        """Expire the sessions that are due. Return whether any session can become due."""
        node = self._node
        expired = list[SessionRow]()
        if phase_of(node.store.tables).is_consul_home:  # the renewals go there
            return False
        # An expiry must not queue behind a large command, during which its session can still be renewed.
        sessions = await node.read(lambda tables: list(tables.sessions.rows.values()), once=True)
        async for rows in in_slices(sessions, SLICE, ESSENTIAL):
            for row in rows:
                if row.id not in node.session_seen and row.id in node.store.tables.sessions.rows:
                    node.session_seen[row.id] = now
            if overdue := plan_expired(rows, node.session_seen, now):
                expired += await node.read(partial(self._past_failure_timeout, overdue, now))
        if len(expired) > WRITES_PER_ROUND:
            self._wake()
        for row in expired[:WRITES_PER_ROUND]:
            if not plan_expired((row,), node.session_seen, node.clock()):
                continue  # renewed while an earlier session was being expired
            log.info("session expired", session=row.id, node=row.node)
            index = self._node.store.session_seen(row.id)
            if index is not None:
                await self._node.own_write(ExpireSession(row.id, index), hold_s=2)
        return bool(sessions)

    def _past_failure_timeout(self, sessions: list[SessionRow], now: float, tables: Tables) -> list[SessionRow]:
        seen = self._node.session_seen
        return [row for row in sessions if now - seen.get(row.id, now) > least_lifetime_s(tables, row)]
