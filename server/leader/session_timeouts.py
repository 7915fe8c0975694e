"""How long a session outlasts the silence of its node, and its last renewal. Does no I/O.

The timeout is the node's `session_failure_timeout`, as stored in its member row. So every leader applies the same one,
and the agent lets lock holders wait longer only after the row is written (`agent/cluster/lease.py`).
"""

from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.engine.rows import MemberRow, SessionRow
from rostra.server.state.key_value.lock import closes_slots, member_of
from rostra.server.state.tables import Tables
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS, SESSION_FAILURE_DEFAULT_S
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS


def failure_timeout_s(member: MemberRow | None) -> float:
    return (member.session_failure_timeout_ms / 1000 if member else 0) or SESSION_FAILURE_DEFAULT_S


def may_still_hold_locks(member: MemberRow, tables: Tables) -> bool:
    """Return whether a node that seems dead must keep its name and its catalog rows, until its sessions have ended."""
    is_waiting = member.status == "failed" or failure_timeout_s(member) > SESSION_FAILURE_DEFAULT_S
    return is_waiting and bool(tables.sessions_by_check.get((tables.node_name(member.name), SERF_HEALTH.lower())))


def semaphore_delay_s(tables: Tables, session: SessionRow) -> float:
    """Return the session's lock delay if it takes part in a semaphore whose lost slots stay open, and otherwise 0.

    A contender then takes a holder's place as soon as its session ends. So that session ends after its lock delay.
    """
    if closes_slots(tables) and session.lock_delay_ms >= LOCK_DELAY_DEFAULT_MS:
        return 0.0
    flags = (tables.kv.rows[key].flags for key in tables.locks_of.get(session.id, ()))
    return session.lock_delay_ms / 1000 if SEMAPHORE_FLAGS in flags else 0.0


def least_lifetime_s(tables: Tables, session: SessionRow) -> float:
    """Return how long a session with a TTL must last without a renewal, to cover a raised failure timeout, or 0.

    The last renewal can be one TTL older than the interruption.
    """
    timeout_s = failure_timeout_s(member_of(tables, session.node))
    if timeout_s <= SESSION_FAILURE_DEFAULT_S:
        return 0.0
    return session.ttl_ms / 1000 + timeout_s + semaphore_delay_s(tables, session)
