"""Opens and stops the Raft log of a server, and connects its callbacks to the other parts."""

import asyncio
import contextlib
from functools import partial
from pathlib import Path

from rostra.runtime.concurrency.tasks import (
    describe_os_error,
    retry,
)
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as logging
from rostra.runtime.process import tuning
from rostra.server.members.bootstrap_file import Membership
from rostra.server.members.divergence import DivergenceMonitor
from rostra.server.members.incarnation import recovery_hint
from rostra.server.raft.configuration import Members, voters
from rostra.server.raft.log import RaftLog, Timing
from rostra.server.raft.persistence.journal_format import Position
from rostra.server.wiring.host import Host
from rostra.server.wiring.lifetime import EXIT_CANNOT, EXIT_DAMAGED, Lifetime
from rostra.server.wiring.parts import Parts
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import SLOW_LEADER_PART
from rostra.wire.transport.connection import FrameConnection

log = logging.get("server")


#: How long a stopping leader may take to transfer leadership.
LEADERSHIP_TRANSFER_S = 0.8
#: How long a stopping server may take for a last snapshot.
LAST_SNAPSHOT_S = 5.0


class RaftRunner:
    """Owns the Raft log, which exists only after the server has bootstrapped a cluster or was admitted to one."""

    def __init__(self, host: Host, lifetime: Lifetime, parts: Parts) -> None:
        self._host = host
        self._lifetime = lifetime
        self._parts = parts
        self._position = LogPosition(host, lifetime)
        self._raft: RaftLog | None = None
        stop = (lambda: lifetime.exit(EXIT_DAMAGED)) if host.settings.stop_on_divergence else None
        self.divergence = DivergenceMonitor(parts.node, host.directory, self.step_down, stop)

    async def start(self, membership: Membership) -> RaftLog | None:
        """Open and replay the Raft log, and return it. Exit the process if it cannot be opened."""
        s = self._host.settings
        self._parts.node.cluster_id = membership.cluster_id
        members = membership.as_members()
        self._parts.servers.members_changed(members)
        raft = self._build(membership.cluster_id, members)
        if any(m.id == self._host.identity.node_id and not m.votes for m in members):
            # This server joined later. Replaying the log activates older configurations, whose servers may be gone. So
            # also accept the servers that admitted it, until `rediscovery.py` finds that the configuration is current.
            raft.introduce(members)
        tuning.disable_automatic_collection()
        try:
            await raft.start()
        except RostraError as e:
            hint = recovery_hint(self._host.identity.node_id, s.node_name, self._host.directory)
            log.err("cannot start: this server's Raft log is unusable", reason=e.message, hint=hint)
            self._lifetime.exit(EXIT_DAMAGED)
            return None
        except OSError as e:
            log.err("cannot start: this server's Raft log cannot be opened", reason=describe_os_error(e))
            self._lifetime.exit(EXIT_CANNOT)
            return None
        self._raft = self._parts.node.raft = raft
        self._parts.node.replayed.set()
        self._parts.servers.attach(raft)
        return raft

    def accept(self, server_id: str, connection: FrameConnection) -> None:
        if self._raft is None:
            connection.abort("not ready")
        else:
            self._raft.accept(server_id, connection)

    async def step_down(self) -> None:
        """Transfer leadership, so that the cluster does not wait for an election timeout while this server is away."""
        if self._raft is not None and self._raft.is_leader and len(voters(self._parts.servers.members)) > 1:
            with contextlib.suppress(RostraError, TimeoutError):
                async with asyncio.timeout(LEADERSHIP_TRANSFER_S):
                    await self._raft.transfer()

    async def shorten_replay(self) -> None:
        if self._raft is not None:
            await self._raft.shorten_replay(LAST_SNAPSHOT_S)

    async def stop(self) -> None:
        if self._raft is not None:
            await self._raft.stop()
            await asyncio.to_thread(self._position.flush)

    def _build(self, cluster_id: str, members: Members) -> RaftLog:
        s = self._host.settings
        return RaftLog(
            directory=None if s.dev else self._host.directory / "server" / "raft",
            node_id=self._host.identity.node_id,
            cluster_id=cluster_id,
            members=members,
            state=self._parts.node,
            dial=self._parts.peers.dial_raft,
            timing=Timing(heartbeat_s=s.heartbeat_s, election_min_s=s.election_min_s, election_max_s=s.election_max_s),
            on_role_change=self._role_changed,
            on_members=self._parts.servers.members_changed,
            on_read_state=self._parts.shared_barrier.publish,
            on_opened=(lambda: None) if s.dev else partial(self._note_start, cluster_id),
            starts=self._host.incarnation.starts,
            lineage=() if s.dev else self._host.incarnation.lineage,
            reached=self._host.incarnation.place,
            on_position=(lambda _place: None) if s.dev else self._position.record,
            fail_stop=self._lifetime.fail,
            on_log_lost=self._refused,
            retire=self._retire,
            take_note=self._parts.node.store.take_outcomes,
        )

    def _role_changed(self, is_leader: bool, leader_id: str | None, term: int) -> None:
        # the leader may be an introduced server
        heard = self._raft.accepted_peers if self._raft is not None else self._parts.servers.members
        name = next((m.name for m in heard if m.id == leader_id), "")
        log.info("leadership", leader=name or "none", term=term, mine=is_leader)
        self._parts.node.role_changed(is_leader, leader_id, term)
        self._parts.leader.role_changed()
        if not is_leader:
            conditions.clear(SLOW_LEADER_PART)

    def _note_start(self, cluster_id: str) -> None:
        """Record this start of the server in its data directory, before any Raft message is sent. Raises OSError.

        The record of starts is used to detect a server that runs on an outdated copy of its data.
        """
        s = self._host.settings
        identity = self._host.identity
        self._host.incarnation.begin(cluster_id, identity.node_id, s.node_name, identity.key_hash)
        self._host.bootstrap.note_started()

    def _retire(self, path: Path) -> None:
        """Offer the audit log a file that the Raft log no longer needs, and delete the file if it is still there."""
        with conditions.contain("audit log"):
            self._parts.audit.retire(path)
        path.unlink(missing_ok=True)

    def _refused(self, reason: str) -> None:
        """Exit because other servers have detected that this server lost part of its Raft log."""
        name = self._host.settings.node_name
        node_id = self._host.identity.node_id
        directory = self._host.directory
        log.err(
            "this server has lost a part of its log, or runs on an older copy of its data: it stops and must not be"
            " started on it",
            reason=reason,
            path=str(directory),
            hint=recovery_hint(node_id, name, directory),
        )
        self._lifetime.exit(EXIT_DAMAGED)


class LogPosition:
    """Writes the journal's position into the server's record of starts."""

    def __init__(self, host: Host, lifetime: Lifetime) -> None:
        self._host = host
        self._lifetime = lifetime
        self._place: Position | None = None  # the journal position that is waiting to be recorded

    def record(self, place: Position) -> None:
        """Record a position in the background.

        If the log advances several times while one record is being written, only its newest position is recorded next.
        """
        is_noting = self._place is not None
        self._place = place
        if not is_noting and not self._lifetime.tasks.stopped:
            self._lifetime.spawn(retry("Raft log position", self._keep_place))

    async def _keep_place(self) -> None:
        while (place := self._place) is not None:
            await asyncio.to_thread(self._host.incarnation.reached, place)
            if self._place is place:
                self._place = None

    def flush(self) -> None:
        """Record the position that is still waiting. This blocks."""
        if self._place is not None:
            with contextlib.suppress(OSError):  # the earlier recorded position is still correct
                self._host.incarnation.reached(self._place)
