"""`RaftLog`, the Raft layer's interface to the server: a proposal is a byte string that every server applies in order.

Everything runs on one event loop. A disk error, an exception from the state machine or a violated Raft invariant stops
the process through the `fail_stop` callback. `RaftLog` builds the components that `__init__.py` lists, and delegates to
them.
"""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NoReturn

from rostra.runtime.observability import log as logging
from rostra.runtime.observability.metrics import counters_to_map
from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.amnesia import AmnesiaDetector
from rostra.server.raft.applying import Applier
from rostra.server.raft.configuration import Member, Members, voters
from rostra.server.raft.configuration_change import ConfigurationChanges
from rostra.server.raft.driver import Driver
from rostra.server.raft.elections import LEASE, Elections, boottime_ns
from rostra.server.raft.fail_stop import RunState, or_stop
from rostra.server.raft.leadership_transfer import LeadershipTransfer, choose_transferee
from rostra.server.raft.lease import Lease
from rostra.server.raft.message_filter import MessageFilter
from rostra.server.raft.peer_events import PeerEvents
from rostra.server.raft.peer_history import PeerHistory
from rostra.server.raft.persistence.disk import Disk, delete
from rostra.server.raft.persistence.journal_format import START_POSITION, Position
from rostra.server.raft.persistence.storage import Storage
from rostra.server.raft.proposals import Proposals
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, Timing, check_library
from rostra.server.raft.read_index import ReadIndex
from rostra.server.raft.replication import PeerStatus, Replication
from rostra.server.raft.role import Role
from rostra.server.raft.snapshotting import Limits, Snapshots, StateMachine
from rostra.server.raft.stalls import StallDetector
from rostra.server.raft.transport import Dial, Links
from rostra.server.raft.turns import Turns
from rostra.server.raft.write_timer import WriteTimes
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.outcome import Outcome
from rostra.wire.transport.connection import FrameConnection

log = logging.get("raft")


class RaftLog:
    """One server's replica of the Raft log.

    - `members` is the initial member list. A list in the log or in a snapshot overrides it.
    - `dial(member)` returns an authenticated connection.
    - `on_role_change(is_leader, leader_id, term)` and `on_members(members)` run on the event loop.
    - `on_read_state()` runs after each turn of the main loop, and when `applied_all` becomes False on the leader or the
      lease is given up: before any entry is applied, and before any message tells another server.
    - `on_opened()` runs when the journal (the log on disk) exists, before any message is sent.
    - `starts` counts this server's starts from 1. `lineage` has the IDs of its latest starts, the current one last.
    - `reached` is a journal position that was durable in an earlier run. `on_position(position)` reports newer
      positions on the event loop, periodically and at the end of `stop`.
    - Without `directory` and `disk` (`-dev`, a single server), nothing is persisted, not even the vote.
    - `fail_stop(reason)` must end the process (exit status 70). `on_log_lost(reason)` must end it without a restart
      (status 78), because other servers know that this server has lost entries that it acknowledged.
    - The simulator passes its own `clock` (ns), `perf` (s) and `chance`.
    """

    def __init__(
        self,
        *,
        directory: Path | None,
        node_id: str,
        cluster_id: str,
        members: Members,
        state: StateMachine,
        dial: Dial,
        timing: Timing = Timing(),  # noqa: B008 (frozen)
        limits: Limits = Limits(),  # noqa: B008 (frozen)
        on_role_change: Callable[[bool, str | None, int], None],
        on_members: Callable[[Members], None] = lambda _members: None,
        on_read_state: Callable[[], None] = lambda: None,
        on_opened: Callable[[], None] = lambda: None,
        starts: int = 0,
        lineage: tuple[str, ...] = (),
        reached: Position = START_POSITION,
        on_position: Callable[[Position], None] = lambda _place: None,
        fail_stop: Callable[[str], NoReturn],
        on_log_lost: Callable[[str], None] | None = None,
        retire: Callable[[Path], None] = delete,
        take_note: Callable[[], bytes] = bytes,
        sync_inline: bool = False,
        disk: Disk | None = None,
        clock: Callable[[], int] = boottime_ns,
        perf: Callable[[], float] = time.perf_counter,
        chance: random.Random | None = None,
    ) -> None:
        self._node_id = node_id
        self._cluster_id = cluster_id
        self._storage = Storage(
            directory, disk, sync_inline=sync_inline, reached=reached, on_position=on_position, retire=retire
        )
        self._membership = Membership(0, tuple(members))
        self._state = state
        self._take_note = take_note
        self._dial = dial
        self._timing = timing
        self._limits = limits
        self._clock = clock
        self._perf = perf
        self._chance = chance or random.Random()  # noqa: S311
        self._on_role_change = on_role_change
        self._on_members = on_members
        self._on_opened = on_opened
        self._on_read_state = on_read_state
        self.run_state = RunState(fail_stop)
        self._on_log_lost = on_log_lost or fail_stop
        self._starts = starts
        self._lineage = lineage
        self._is_started = False

    # -- start and stop

    async def start(self) -> None:
        """Open the log and apply the entries known to be committed. A sole voter also waits until it is the leader.

        Raises DamagedJournal or NewerFormat (exit status 78).
        """
        check_library()
        self._turns = Turns()
        self._journal = await self._storage.open(
            cluster_id=self._cluster_id, node_id=self._node_id, segment_bytes=self._limits.segment_bytes
        )
        await self._restore()
        self._build_parts()
        self._snapshots.attach(self._syncobj, self._replication)
        self.run_state.is_running = self._is_started = True
        self._events.on_members_changed()
        committed = self._syncobj.commit_index()
        alone = voters(self.members) == {self._node_id}
        if alone:
            self._syncobj.campaign_in(-1.0)
        self._links.start()
        self._driver.start()
        while (
            self.run_state.is_running and voters(self.members) == {self._node_id} and not self._syncobj.is_established()
        ):
            await asyncio.sleep(self._timing.heartbeat_s / 10)  # the sole voter waits only for its own sync
        while self.applied_index < committed and self.run_state.is_running:
            await self._applying.reached(committed)

    async def _restore(self) -> None:
        """Load the newest snapshot, and find the member list in the entries after it."""
        journal = self._journal
        journal.on_failed = self.run_state.fail
        self._links = Links(
            node_id=self._node_id,
            cluster_id=self._cluster_id,
            journal=journal,
            timing=self._timing,
            dial=self._dial,
            chance=self._chance,
        )
        self._snapshots = Snapshots(
            self._storage.disk,
            journal=journal,
            membership=self._membership,
            state=self._state,
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            limits=self._limits,
            send=self._links.post,
            schedule=self._turns.schedule,
            failed=self.run_state.fail_with,
        )
        self._on_opened()
        self._history = PeerHistory(self._storage.disk)
        await self._snapshots.restore()
        if len(journal):
            first = max(journal.first_index, self._membership.index) + 1
            self._membership.appended(journal.entry(i) for i in range(first, journal.last_index + 1))

    def _build_parts(self) -> None:
        """Build the components in dependency order, and then set the callbacks from earlier components to later
        ones.
        """
        journal = self._journal
        links = self._links
        snapshots = self._snapshots
        membership = self._membership
        node_id = self._node_id
        timing = self._timing
        clock = self._clock
        turns = self._turns
        send = links.post
        deliver = links._onMessageReceived
        syncobj = self._syncobj = SyncObjAdapter(node_id, [], journal=journal, transport=links, timing=timing)
        replication = self._replication = Replication(
            syncobj, journal, clock=clock, send=send, deliver=deliver, needs_snapshot=snapshots.send_to
        )
        transfer = self._transfer = LeadershipTransfer(
            syncobj, journal, links, replication, timing, self._on_read_state
        )
        self._lease = Lease(syncobj, replication, transfer, clock, int(timing.election_min_s * LEASE * 1e9))
        elections = self._elections = Elections(
            syncobj,
            journal,
            node_id=node_id,
            timing=timing,
            clock=clock,
            chance=self._chance,
            send=send,
            lease_valid=self.lease_valid,
        )
        self._filter = MessageFilter(
            syncobj,
            journal,
            elections,
            replication,
            membership,
            snapshot=snapshots.on_chunk,
            snapshot_answer=snapshots.on_answer,
            has_room=lambda: snapshots.has_room,
            send=send,
            deliver=deliver,
        )
        proposals = self._proposals = Proposals(journal, self._perf)
        reads = self._reads = ReadIndex(syncobj, replication)
        changes = self._changes = ConfigurationChanges(syncobj, journal, membership, node_id)
        stalls = self._stalls = StallDetector(journal, timing.election_min_s / 2, links.forgive_silence)
        applying = self._applying = Applier(
            syncobj,
            journal,
            proposals,
            snapshots,
            apply=self._state.apply,
            take_note=self._take_note,
            members_committed=self._on_members_committed,
            perf=self._perf,
            schedule=turns.schedule,
        )
        amnesia = AmnesiaDetector(syncobj, links, replication, self._history, self._stop_for_lost_log)
        role = self._role = Role(
            syncobj,
            elections,
            replication,
            applying,
            amnesia,
            snapshots,
            proposals,
            changes,
            reads,
            clock,
            self._on_role_change,
            self._on_read_state,
        )
        driver = self._driver = Driver(
            self.run_state,
            turns,
            role,
            syncobj,
            journal,
            self._storage,
            links,
            replication,
            elections,
            proposals,
            reads,
            snapshots,
            transfer,
            stalls,
            timing,
            self._perf,
        )
        events = self._events = PeerEvents(
            self.run_state,
            turns,
            node_id,
            syncobj,
            journal,
            membership,
            links,
            self._filter,
            replication,
            elections,
            reads,
            snapshots,
            amnesia,
            self._history,
            self._starts,
            self._lineage,
            self._on_members,
        )

        syncobj.owner = role
        turns.on_turn = driver.run_turn
        journal.on_durable = driver.on_durable
        links.on_message = events.on_message
        links.on_link = events.on_link
        links.rewrite = self._filter.rewrite
        snapshots.is_idle = lambda: applying.is_between_entries
        snapshots.on_installed = applying.wake
        membership.on_change = events.on_members_changed

    async def stop(self) -> None:
        """Refuse new work, close the connections to the peers, and close the journal."""
        if not self._is_started:
            return
        self.run_state.is_running = self._is_started = False
        self._driver.stop()
        await self._snapshots.stop()
        await self._links.stop()
        self._role.abandon("this server is stopping")
        self._applying.stop()
        await self._storage.close()

    def accept(self, peer_id: str, connection: FrameConnection) -> None:
        """Take over an inbound connection that the caller has authenticated as `peer_id`."""
        if not self.run_state.is_running:
            connection.abort("raft is not running")
            return
        self._links.accept(peer_id, connection)

    # -- writing

    def propose_for(self, outcome: Outcome, entry: bytes) -> None:
        """Propose `entry`, and complete `outcome` with the result of applying the entry.

        The result is delivered while entries are being applied, so `outcome` must handle it quickly. On failure,
        `outcome` gets an exception: NoLeader (the entry will never be applied), Timeout (the result is unknown) or
        TooLarge.
        """
        if not self.run_state.is_running or not self._syncobj.is_leader():
            outcome.set_exception(NoLeader())
        else:
            self._proposals.add(entry, outcome)
            self._turns.schedule()

    # -- members and leadership

    @property
    def members(self) -> Members:
        """The latest member list that this server knows, committed or not."""
        return self._membership.members

    @property
    def accepted_peers(self) -> Members:
        """The members, plus the non-members whose messages are accepted but whose votes are ignored."""
        return self._membership.heard(is_settled=self.members_committed)

    @property
    def members_index(self) -> int:
        return self._membership.index

    @property
    def members_committed(self) -> bool:
        """True if the current member list is committed."""
        return self.run_state.is_running and self._membership.index <= self._syncobj.commit_index()

    @property
    def suffrage(self) -> str:
        """This server's suffrage: voter, learner or replica, or "" if it is not a member."""
        return next((m.suffrage for m in self.members if m.id == self._node_id), "")

    def change_members(self, new: Members) -> asyncio.Future[None]:
        """Replace the member list, and return a future that completes when the change is committed.

        The future fails with NoLeader (not done) or Timeout (outcome unknown). It fails with BadRequest or Conflict if
        `new` is invalid, changes several voters or removes the leader's own vote, or if the previous change is not
        committed yet.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            if not self.is_leader or self._transfer.in_progress:
                raise NoLeader
            self._changes.check(new)
        except RostraError as e:
            future.set_exception(e)
            return future
        self._put_members(new, future)
        return future

    @or_stop
    def _put_members(self, new: Members, future: asyncio.Future[None]) -> None:
        self._changes.write(new, future)
        self._syncobj.send_heartbeat()
        self._turns.schedule()

    def _on_members_committed(self, index: int) -> None:
        if index == self._membership.index:
            self._events.on_members_changed()  # stop accepting the members of the previous list
        self._changes.committed(index)

    def peers(self) -> list[PeerStatus]:
        """Return the status of the other members. Replication progress is meaningful only on the leader."""
        if not self.run_state.is_running:
            return []
        others = [m for m in self.members if m.id in self._replication.followers]
        return [self._replication.status(m, self._snapshots.progress(m.id)) for m in others]

    async def transfer(self, to: str = "") -> str:
        """Transfer leadership, and return the ID of the target server after this server has stepped down.

        `to` is the ID of the target voter; by default the most up-to-date voter is chosen. Raises NoLeader, Conflict
        (no such voter is reachable) or Timeout.
        """
        if not self.is_leader or self._transfer.in_progress:
            raise NoLeader
        transferee = choose_transferee(self.peers(), to)
        try:
            await self._transfer.to(transferee, lambda: self.is_leader)
        finally:
            self._turns.schedule()
        return transferee

    def take_write_times(self) -> WriteTimes | None:
        """Return how long each server took to store one entry since the last call, and time another.

        There is no result while this server takes a snapshot, which slows its disk.
        """
        times = self._replication.timer.take()
        return times if self.is_leader and not self._snapshots.is_taking else None

    def recover_for(self, seconds: float) -> None:
        """Avoid leadership for this long, unless no other server is elected or a transfer names this one."""
        self._elections.recover_for(seconds)
        for member in self.members:
            self._events.announce_recovery(member.id)
        self._links.flush()

    async def copied[T](self, capture: Iterator[T | None]) -> Iterator[T | None]:
        """Advance the snapshot generator `capture` until it has copied the state tables.

        Return an iterator of the remaining snapshot chunks. No entries are applied during the copy.
        """
        return await self._snapshots.copied(capture)

    async def shorten_replay(self, timeout_s: float) -> None:
        """Spend at most `timeout_s` on a snapshot, so that the next start has few entries to replay."""
        await self._snapshots.take_before_restart(timeout_s)

    def introduce(self, introduced: Members) -> None:
        """Accept messages, but not votes, from these additional servers, because this server's member list may be
        outdated.

        Otherwise a server that was down during a membership change could not hear from the new leader. Each call adds
        to the accepted servers; an empty argument forgets all that were added.
        """
        known = self.accepted_peers
        self._membership.introduce(introduced)
        heard = self.accepted_peers
        if set(heard) != set(known) and self.run_state.is_running:
            unlisted = [f"{m.name} ({m.host}:{m.port})" for m in heard if m not in self.members]
            log.warn("the set of accepted servers outside the member list changed", servers=unlisted)
            self._events.on_members_changed()

    # -- reading

    @property
    def is_leader(self) -> bool:
        return self.run_state.is_running and self._syncobj.is_leader()

    @property
    def is_established(self) -> bool:
        """True if this server is the leader and has applied all entries of earlier terms."""
        return self.run_state.is_running and self._syncobj.is_established()

    @property
    def leader_id(self) -> str | None:
        """The ID of the leader, or None if this server knows of none."""
        return self._syncobj.leader_id() if self.run_state.is_running else None

    @property
    def term(self) -> int:
        return self._syncobj.term() if self.run_state.is_running else 0

    @property
    def commit_index(self) -> int:
        return self._syncobj.commit_index() if self.run_state.is_running else 0

    @property
    def applied_index(self) -> int:
        return self._syncobj.applied_index() if self.run_state.is_running else 0

    @property
    def unwritten_notes(self) -> list[tuple[int, bytes]]:
        return self._journal.unwritten_notes

    def last_heard_age_s(self) -> float:
        """Return the seconds since this server last heard from a leader, or 0 if it is the leader.

        If it has never heard from a leader, the time is counted from its start.
        """
        if self.is_leader:
            return 0.0
        return min(self._elections.heard_age_s(), (self._clock() - self._role.led_ns) / 1e9)

    def caught_up_age_s(self) -> float | None:
        """Return the seconds since this follower had all committed entries, or None if not since its start."""
        caught_up_ns = self._elections.caught_up_ns
        led_ns = self._role.led_ns
        if caught_up_ns is None and not self._role.counters.step_downs:
            return None
        return (self._clock() - (led_ns if caught_up_ns is None else max(led_ns, caught_up_ns))) / 1e9

    @property
    def position(self) -> Position:
        """The durable end of the journal."""
        return self._journal.position

    def lease_valid(self) -> bool:
        """Return whether this server holds the leader lease, and so may answer reads without a heartbeat round."""
        return self.run_state.is_running and self._lease.is_valid()

    def has_majority(self) -> bool:
        """Return whether a majority has just confirmed this server as the leader. It need not be established."""
        return self.is_leader and self._lease.has_majority()

    def followers_not_ahead(self) -> list[str]:
        """Return the IDs of servers that cannot have applied more entries than this one. Only the leader knows any."""
        return self._replication.not_ahead() if self.lease_valid() else []

    def lease_end_ns(self) -> int:
        """Return the time on the lease clock at which the leader lease expires, or 0 if this server has no lease."""
        return self._lease.end_ns() if self.run_state.is_running else 0

    def announce_commit(self) -> None:
        """Send the commit index now instead of with the next batch, because a follower is waiting for it."""
        self._driver.announce_commit()

    @property
    def applied_all(self) -> bool:
        """True if all entries that this server knows to be committed are applied."""
        return self.applied_index >= self.commit_index

    def read_index(self) -> asyncio.Future[int]:
        """Start a consistent read (Raft's ReadIndex), and return a future of the read index. Raises NoLeader.

        The index covers all writes acknowledged so far. The future completes once this server has applied that index.
        """
        if not self.is_leader:
            raise NoLeader
        self._turns.schedule()
        return self._reads.add()

    async def wait_applied(self, index: int, timeout_s: float) -> None:
        """Wait until entry `index` is applied on this server. Raises Timeout."""
        if self.applied_index < index:
            await self._applying.wait(index, timeout_s)

    def metrics(self) -> dict[str, Any]:
        """Return the metrics of the Raft layer as plain values and dicts."""
        return {
            "is_leader": self.is_leader,
            "leader": self.leader_id or "",
            "term": self.term,
            "commit_index": self.commit_index,
            "applied_index": self.applied_index,
            "last_index": self._journal.last_index,
            "durable_index": self._journal.durable_index,
            "journal_bytes": self._journal.bytes,
            "last_heard_age_s": self.last_heard_age_s(),
            "lease_valid": self.lease_valid(),
            "members": len(self.members),
            "suffrage": self.suffrage,
            "transfers": self._transfer.begun,
            "dropped_messages": self._filter.dropped,
            "pre_votes": self._elections.pre_votes,
            "read_rounds": self._reads.begun,
            "pauses": self._stalls.pauses,
            **counters_to_map(self._role.counters),
            **counters_to_map(self._driver.counters),
            **self._links.metrics(),
            **self._snapshots.metrics(),
            **self._proposals.metrics(),
        }

    def _stop_for_lost_log(self, reason: str) -> None:
        self.run_state.is_running = False
        self._on_log_lost(reason)


__all__ = ["Limits", "Member", "Members", "PeerStatus", "RaftLog", "StateMachine", "Timing"]
