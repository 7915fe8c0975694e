"""The leader's duty of ending the sessions of a failed node, once it has been silent for its failure timeout."""

from collections.abc import Callable
from functools import partial
from itertools import islice

from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.runtime.observability.log import get
from rostra.server.leader.session_timeouts import failure_timeout_s, semaphore_delay_s
from rostra.server.node.server_node import ServerNode
from rostra.server.state.discovery.catalog import SERF_HEALTH
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.key_value.lock import member_of
from rostra.server.state.membership.failure import EndFailedSessions
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import phase_of
from rostra.wire.conventions.jitter import spread_s

log = get("leader")

#: The number of nodes that are examined in one event loop step.
SLICE = 256
#: The most sessions that one command ends.
ENDED_AT_ONCE = 256


def keeps_sessions(node: ServerNode) -> bool:
    """Return whether sessions outlast the failure of their node in this cluster."""
    return not phase_of(node.tables).is_consul_home


class FailedSessions:
    """`silence_s(member)` is for how long this server has not heard from a node.

    A new leader counts from its election, so a session may end late but never early.
    """

    def __init__(self, node: ServerNode, silence_s: Callable[[MemberRow], float]) -> None:
        self._node = node
        self._silence_s = silence_s
        self._term = 0
        self._leads_since = 0.0
        #: When the timeout passed, by (node, modify index of its critical check).
        self._timed_out_at: dict[tuple[str, int], float] = {}

    async def run_once(self) -> bool:
        """End the sessions that are due. Return whether any session can become due."""
        node = self._node
        if node.raft is None or not keeps_sessions(node):
            return False
        if node.raft.term != self._term:
            self._term = node.raft.term
            self._leads_since = node.clock()
        timed_out_at: dict[tuple[str, int], float] = {}
        with_sessions = await node.read(lambda tables: list(tables.sessions_on))
        async for names in in_slices(with_sessions, SLICE, ESSENTIAL):
            for failure in await node.read(partial(self._timed_out, names)):
                timed_out_at[failure] = self._timed_out_at.get(failure, node.clock())
        self._timed_out_at = timed_out_at
        for (name, index), at in timed_out_at.items():
            ids = await node.read(partial(_due_sessions, name, node.clock() - at))
            if not ids:
                continue
            if await node.own_write(EndFailedSessions(name, index, ids), hold_s=2):
                log.info("invalidated the sessions of a failed node", node=name, sessions=len(ids))
        return bool(with_sessions)

    def _timed_out(self, names: list[str], tables: Tables) -> list[tuple[str, int]]:
        led_s = self._node.clock() - self._leads_since
        reconnect_s = spread_s(len(tables.members.rows))  # the random delay of agents in a large cluster
        found = []
        for name in names:
            check = tables.checks.get((name, SERF_HEALTH))
            if check is None or check.status != "critical":
                continue
            member = member_of(tables, name)
            silence_s = led_s if member is None else min(led_s, self._silence_s(member))
            if silence_s >= failure_timeout_s(member) + reconnect_s:
                found.append((name, check.modify_index))
        return found


def _due_sessions(name: str, overdue_s: float, tables: Tables) -> tuple[str, ...]:
    ids = tables.sessions_by_check.get((name, SERF_HEALTH.lower()), ())
    due = (one for one in ids if overdue_s >= semaphore_delay_s(tables, tables.sessions.rows[one]))
    return tuple(islice(due, ENDED_AT_ONCE))
