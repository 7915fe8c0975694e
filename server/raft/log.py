"""RaftLog: the replicated log as the rest of the server sees it. Propose bytes; they are applied everywhere, in order.

Everything here runs on one event loop: the core, the journal's memory, the links and `apply`. `_pump` is the heartbeat
of it all: it is coalesced, and runs after each message, proposal, finished sync and change of a link, and on a timer.
A failed disk, an exception out of `apply` or a contradiction in the log stops the process through `fail_stop`: it
retries and serves nothing after that. What has a state of its own stands in modules beside this one (`__init__.py`).
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from rostra.runtime import log as logging
from rostra.runtime.metrics import Histogram, counters_to_map, durations
from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.amnesia import Lives
from rostra.server.raft.applying import Applying
from rostra.server.raft.configuration import Member, Members, voters
from rostra.server.raft.configuration_change import Changes
from rostra.server.raft.disk import Disk, delete
from rostra.server.raft.elections import LEASE, Elections, boottime_ns
from rostra.server.raft.fail_stop import or_stop
from rostra.server.raft.journal import START_POSITION, Position
from rostra.server.raft.leadership_transfer import Handover, choose_heir
from rostra.server.raft.message_filter import Guard
from rostra.server.raft.messages import Message
from rostra.server.raft.peer_history import Witness
from rostra.server.raft.proposals import Proposals
from rostra.server.raft.pysyncobj_adapter import LEADER, SyncObjAdapter, Timing, check_library
from rostra.server.raft.read_index import Reads
from rostra.server.raft.replication import PeerStatus, Replication
from rostra.server.raft.snapshots import Snapshot
from rostra.server.raft.snapshotting import Limits, Snapshots, StateMachine
from rostra.server.raft.stalls import Stalls
from rostra.server.raft.storage import Storage
from rostra.server.raft.transport import Dial, Links
from rostra.wire.connection import FrameConnection
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.outcome import Outcome

log = logging.get("raft")

T = TypeVar("T")

#: A follower that writes first applies after this long, if the write has not ended by then.
APPLY_LATE_S = 0.001

#: The leader takes no more into the log while it has this many entries to apply.
UNAPPLIED_MAX = 4

#: Messages that count only from a server that this one leads.
_ANSWERS = frozenset({"next_node_idx", "snapshot_answer"})

#: Followers hear of a commit at the latest after this long, unless the next batch tells them or one of them asks. Under
#: load the next batch is there first; a message of its own would cost as much as the write did.
COMMIT_NOTICE_S = 0.004


@dataclass(slots=True)
class _Counters:
    elections: int = 0
    leaderships: int = 0
    step_downs: int = 0
    sync: Histogram = field(default_factory=durations)
    turn: Histogram = field(default_factory=durations)


class RaftLog:
    """One server's end of the replicated log.

    `members` counts where neither log nor snapshot says otherwise. `dial(member)` returns an authenticated connection.
    `on_role_change(is_leader, leader_id, term)` and `on_members(members)` run on the loop; `on_opened()` when the
    journal is on the disk, before a word is said to anyone. `starts`: how many-th start of this server this is, from 1
    on; `lineage`: names of its latest processes, this one last; `reached`: a place of the journal that was on the disk
    once; `on_position(position)` on the loop, now and then, and last at the end of `stop`. Without a directory or disk
    (`-dev`, one server only) nothing is kept, a server's own vote included. `fail_stop(reason)` must end the process
    (exit 70); so must `on_log_lost(reason)`, for good (exit 78): the others know that this server has lost what it
    promised. `start` raises DamagedJournal or NewerFormat (exit 78). `clock` (ns), `perf` (s) and `chance` are given by
    the simulator.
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
        on_opened: Callable[[], None] = lambda: None,
        starts: int = 0,
        lineage: tuple[str, ...] = (),
        reached: Position = START_POSITION,
        on_position: Callable[[Position], None] = lambda _place: None,
        fail_stop: Callable[[str], NoReturn],
        on_log_lost: Callable[[str], None] | None = None,
        retire: Callable[[Path], None] = delete,
        sync_inline: bool = False,
        disk: Disk | None = None,
        clock: Callable[[], int] = boottime_ns,
        perf: Callable[[], float] = time.perf_counter,
        chance: random.Random | None = None,
    ) -> None:
        self._node_id, self._cluster_id = node_id, cluster_id
        self._storage = Storage(
            directory, disk, sync_inline=sync_inline, reached=reached, on_position=on_position, retire=retire
        )
        self._membership = Membership(0, tuple(members))
        self._state, self._dial, self._timing, self._limits = state, dial, timing, limits
        self._clock, self._perf, self._chance = clock, perf, chance or random.Random()  # noqa: S311
        self._on_role_change, self._on_members, self._on_opened = on_role_change, on_members, on_opened
        self._fail_stop, self._on_outlived = fail_stop, on_log_lost or fail_stop
        self._starts, self._lineage = starts, lineage
        self._lease_ns = int(timing.election_min_s * LEASE * 1e9)

        self._is_running = self._is_started = False
        self._failed: str | None = None
        self._pump_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._notice: asyncio.TimerHandle | None = None
        self._late: asyncio.TimerHandle | None = None
        self._disk_first = False
        self._led_ns = -(1 << 62)  # when this server last led
        self._role: tuple[bool, str | None, int] = (False, None, 0)
        self._counters = _Counters()

    # -- start and stop

    async def start(self) -> None:
        """Returns when what this server knows to be committed has been applied; alone, also when it leads."""
        check_library()
        self._loop = asyncio.get_running_loop()
        self._journal = await self._storage.open(
            cluster_id=self._cluster_id, node_id=self._node_id, segment_bytes=self._limits.segment_bytes
        )
        self._journal.on_durable, self._journal.on_failed = self._on_durable, self._fail
        self._make_links()
        await self._restore()
        self._make_core()
        self._make_duties()
        self._snapshots.attach(self._core, self._replication)
        self._membership.on_change = self._members_changed
        self._is_running = self._is_started = True
        self._members_changed()
        committed = self._core.commit_index()
        alone = voters(self.members) == {self._node_id}
        if alone:
            self._core.campaign_in(-1.0)
        self._links.start()
        self._pump(True)
        self._on_timer()
        while self._is_running and voters(self.members) == {self._node_id} and not self._core.is_established():
            await asyncio.sleep(self._timing.heartbeat_s / 10)  # for its own disk
        while self.applied_index < committed and self._is_running:
            await self._applying.reached(committed)

    def _make_links(self) -> None:
        self._links = Links(
            node_id=self._node_id,
            cluster_id=self._cluster_id,
            journal=self._journal,
            timing=self._timing,
            dial=self._dial,
            chance=self._chance,
            on_message=self._on_message,
            on_link=self._on_link,
            rewrite=lambda message: self._guard.rewrite(message),
        )

    async def _restore(self) -> None:
        """The newest snapshot, and which members the log behind it names."""
        journal = self._journal
        self._snapshots = Snapshots(
            self._storage.disk,
            journal=journal,
            membership=self._membership,
            state=self._state,
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            limits=self._limits,
            send=self._links.post,
            schedule=self._schedule,
            is_idle=lambda: self._applying.is_between_entries,
            installed=lambda _index: self._applying.wake(),
            failed=self._fail_with,
        )
        self._on_opened()
        self._witness = Witness(self._storage.disk)
        await self._snapshots.restore()
        if len(journal):
            first = max(journal.first_index, self._membership.index) + 1
            self._membership.appended(journal.entry(i) for i in range(first, journal.last_index + 1))

    def _make_core(self) -> None:
        journal = self._journal
        self._core = SyncObjAdapter(
            self._node_id, [], journal=journal, transport=self._links, timing=self._timing, owner=self
        )
        self._replication = Replication(
            self._core,
            journal,
            clock=self._clock,
            send=self._links.post,
            deliver=self._links._onMessageReceived,
            needs_snapshot=self._snapshots.send_to,
        )
        self._elections = Elections(
            self._core,
            journal,
            node_id=self._node_id,
            timing=self._timing,
            clock=self._clock,
            chance=self._chance,
            send=self._links.post,
            lease_valid=self.lease_valid,
        )
        self._guard = Guard(
            self._core,
            journal,
            self._elections,
            self._replication,
            self._membership,
            snapshot=self._snapshots.on_piece,
            snapshot_answer=self._snapshots.on_answer,
            has_room=lambda: self._snapshots.has_room,
            send=self._links.post,
            deliver=self._links._onMessageReceived,
        )

    def _make_duties(self) -> None:
        core, journal, links, replication = self._core, self._journal, self._links, self._replication
        self._proposals = Proposals(journal, self._perf)
        self._reads = Reads(core, replication)
        self._changes = Changes(core, journal, self._membership, self._node_id)
        self._handover = Handover(core, journal, links, replication, self._timing)
        self._stalls = Stalls(journal, self._timing.election_min_s / 2, links.forgive_silence)
        self._applying = Applying(
            core,
            journal,
            self._proposals,
            self._snapshots,
            apply=self._state.apply,
            members_committed=self._members_committed,
            perf=self._perf,
            schedule=self._schedule,
        )
        self._lives = Lives(core, links, replication, self._witness, self._end_outlived)

    async def stop(self) -> None:
        """Blocks new work, says goodbye to the peers, and returns when the journal is closed."""
        if not self._is_started:
            return
        self._is_running = self._is_started = False
        for handle in (self._timer, self._notice, self._late):
            if handle is not None:
                handle.cancel()
        await self._snapshots.stop()
        await self._links.stop()
        self._abandon("this server is stopping")
        self._applying.stop()
        await self._storage.close()

    def accept(self, peer_id: str, connection: FrameConnection) -> None:
        """An inbound connection, authenticated as `peer_id` by the caller. Its frames are this log's from now on."""
        if not self._is_running:
            connection.abort("raft is not running")
            return
        self._links.accept(peer_id, connection)

    # -- writing

    def propose(self, entry: bytes) -> asyncio.Future[Any]:
        """The result of `entry`'s apply. Fails with NoLeader (not done, never will be), Timeout (unknown), TooLarge."""
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.propose_for(future, entry)
        return future

    def propose_for(self, outcome: Outcome, entry: bytes) -> None:
        """As `propose`, for someone who is told at once, in the middle of applying: it must be short."""
        if not self._is_running or not self._core.is_leader():
            outcome.set_exception(NoLeader())
        else:
            self._proposals.add(entry, outcome)
            self._schedule()

    def _has_room(self) -> bool:
        """Whether the batch before is committed, and apply is not left behind: what waits meanwhile shares an entry."""
        commit = self._core.commit_index()
        return (
            commit >= self._journal.last_index
            and commit - self._core.applied_index() < UNAPPLIED_MAX
            and self._snapshots.has_room
            and not self._handover.is_on
        )

    # -- members and leadership

    @property
    def members(self) -> Members:
        """The servers of the cluster as this one knows them, committed or not."""
        return self._membership.members

    @property
    def accepted_peers(self) -> Members:
        """The members, and the servers that this one listens to besides, whose votes count for nothing."""
        return self._membership.heard(is_settled=self.members_committed)

    @property
    def members_index(self) -> int:
        return self._membership.index

    @property
    def members_committed(self) -> bool:
        """Whether the list in force is committed."""
        return self._is_running and self._membership.index <= self._core.commit_index()

    @property
    def suffrage(self) -> str:
        """This server's own; "" where it is not a member (not yet, or not any more)."""
        return next((m.suffrage for m in self.members if m.id == self._node_id), "")

    def change_members(self, new: Members) -> asyncio.Future[None]:
        """Another list of members; done when it is committed.

        Fails with NoLeader (not done), Timeout (unknown), and BadRequest or Conflict for a change that is not allowed:
        more than one voter at once, the leader itself, or before the change before is committed.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        try:
            if not self.is_leader or self._handover.is_on:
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
        self._core.send_heartbeat()
        self._schedule()

    def _members_committed(self, index: int) -> None:
        if index == self._membership.index:
            self._members_changed()  # the list before is not heard any more
        self._changes.committed(index)

    def peers(self) -> list[PeerStatus]:
        """On the leader: how the others are. Elsewhere: who they are."""
        if not self._is_running:
            return []
        others = [m for m in self.members if m.id in self._replication.followers]
        return [self._replication.status(m, self._snapshots.progress(m.id)) for m in others]

    async def transfer(self, to: str = "") -> str:
        """Leadership to voter `to`, or to the one that is most up to date: its id, when this server does not lead.

        Raises NoLeader, Conflict (no such voter, or it cannot be reached), Timeout (it did not happen).
        """
        if not self.is_leader or self._handover.is_on:
            raise NoLeader
        heir = choose_heir(self.peers(), to)
        try:
            await self._handover.to(heir, lambda: self.is_leader)
        finally:
            self._schedule()
        return heir

    def take_snapshot(self) -> asyncio.Future[Snapshot | None]:
        """A snapshot of what is applied now. None: it could not be written, the log says why."""
        return self._snapshots.take()

    async def copied(self, capture: Iterator[T | None]) -> Iterator[T | None]:
        """`capture`, of the state as it is now, when it has copied the tables: nothing is applied until then."""
        return await self._snapshots.copied(capture)

    def introduce(self, strangers: Members) -> None:
        """Hear these as well: a server named them, and this one's list may be old. They count for nothing.

        A server that was away while the others changed could not hear a leader that came meanwhile without this. It
        goes on hearing servers that were introduced before. Empty `strangers` end that: it hears the members only.
        """
        known = self.accepted_peers
        self._membership.introduce(strangers)
        heard = self.accepted_peers
        if set(heard) != set(known) and self._is_running:
            unlisted = [f"{m.name} ({m.host}:{m.port})" for m in heard if m not in self.members]
            log.warn("the set of accepted servers outside the member list changed", servers=unlisted)
            self._members_changed()

    def _members_changed(self) -> None:
        """Another list is in force: everyone who counts or talks follows it at once."""
        members = self.members
        others = [m for m in members if m.id != self._node_id]
        deciding = [m.id for m in others if m.votes]
        self._core.set_peers(deciding, [m.id for m in others if not m.votes])
        self._replication.set_members((m.id, m.votes) for m in others)
        self._elections.set_voters(m.id for m in members if m.votes)
        self._links.set_members(self.accepted_peers)
        self._witness.forget_all_but({m.key_hash for m in self.accepted_peers})
        for follower_id, follower in self._replication.followers.items():
            follower.up = self._links.links[follower_id].is_up
        self._on_members(members)
        if self._is_running:
            self._schedule()

    # -- reading

    @property
    def is_leader(self) -> bool:
        return self._is_running and self._core.is_leader()

    @property
    def is_established(self) -> bool:
        """Whether this server leads, and has applied all that was acknowledged before it did."""
        return self._is_running and self._core.is_established()

    @property
    def leader_id(self) -> str | None:
        """The leader as far as this server knows; None while it looks for one."""
        return self._core.leader_id() if self._is_running else None

    @property
    def term(self) -> int:
        return self._core.term() if self._is_running else 0

    @property
    def commit_index(self) -> int:
        return self._core.commit_index() if self._is_running else 0

    @property
    def applied_index(self) -> int:
        return self._core.applied_index() if self._is_running else 0

    def last_heard_age_s(self) -> float:
        """Seconds since the leader was heard; 0 on the leader. Counts from the start where none has been heard."""
        if self.is_leader:
            return 0.0
        return min(self._elections.heard_age_s(), (self._clock() - self._led_ns) / 1e9)

    @property
    def position(self) -> Position:
        """How far the journal is on the disk."""
        return self._journal.position

    def lease_valid(self) -> bool:
        """Whether no other server can lead now, and all that was acknowledged before this leadership is applied."""
        if not self.is_established:
            return False
        if self._handover.offers and not self._handover.are_declined():
            return False
        return self._clock() < self._replication.quorum_round() + self._lease_ns

    @property
    def applied_all(self) -> bool:
        """Whether everything that this server knows to be committed shows in the state."""
        return self.applied_index >= self.commit_index

    def read_index(self) -> asyncio.Future[int]:
        """An index applied here that covers all writes acknowledged before the call. Leader only, else NoLeader."""
        if not self.is_leader:
            raise NoLeader
        self._schedule()
        return self._reads.add()

    async def wait_applied(self, index: int, timeout_s: float) -> None:
        """Returns when entry `index` has been applied here. Raises Timeout."""
        if self.applied_index < index:
            await self._applying.wait(index, timeout_s)

    def metrics(self) -> dict[str, Any]:
        """Numbers for operators; plain values and dicts."""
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
            "transfers": self._handover.begun,
            "dropped_messages": self._guard.dropped,
            "pre_votes": self._elections.pre_votes,
            "read_rounds": self._reads.begun,
            "pauses": self._stalls.pauses,
            **counters_to_map(self._counters),
            **self._links.metrics(),
            **self._snapshots.metrics(),
            **self._proposals.metrics(),
        }

    # -- the pump

    def _schedule(self) -> None:
        if not self._pump_scheduled:
            self._pump_scheduled = True
            self._loop.call_soon(self._pump)

    @or_stop
    def _pump(self, is_extra: bool = False) -> None:
        self._pump_scheduled &= is_extra  # else two would take turns for as long as there is work
        if not self._is_running:
            return
        started = self._perf()
        self._turn()
        self._counters.turn.add(self._perf() - started)

    def _turn(self) -> None:
        if self._stalls.was_paused():
            self._loop.call_later(self._timing.heartbeat_s / 5, self._schedule)
            return
        core, journal, replication = self._core, self._journal, self._replication
        # A follower writes to its disk before it applies: the leader waits for the disk, nobody for the applying.
        # It does so in every other turn at most.
        self._disk_first = not self._disk_first and not core.is_leader() and journal.start_sync()
        if self._disk_first:
            self._links.flush()
            self._report_role()
            if core.applied_index() < core.commit_index():
                self._late = self._loop.call_later(APPLY_LATE_S, self._schedule)
            return  # the end of the sync brings the next turn
        if self._late is not None:
            self._late.cancel()
            self._late = None
        replication.release_held()
        commit, last = core.commit_index(), journal.last_index
        # Alone, the core would commit at append: it may look only when the disk has everything.
        if replication.has_other_voters or journal.is_durable:
            core.doTick(0)
        else:
            self.apply_committed()
            replication.is_due |= core.heartbeat_is_due()
        if core.is_leader():
            while self._proposals.pending and self._has_room():
                self._proposals.write(core.term())
            if self._reads.waiting:
                self._reads.begin_round()
            elif journal.last_index != last or replication.is_due:
                core.send_heartbeat()
            elif core.commit_index() != commit and self._notice is None and replication.followers:
                self._notice = self._loop.call_later(COMMIT_NOTICE_S, self._tell_commit)
        self._links.release()
        self._links.flush()
        journal.start_sync()  # inline, this calls _on_durable, which schedules another turn
        if self._storage.disk is None and journal.last_index != last:
            self._schedule()  # no sync will end and bring the turn that commits
        self._reads.settle()
        self._report_role()
        self._snapshots.take_if_due()

    @or_stop
    def _on_timer(self) -> None:
        if not self._is_running:
            return
        self._timer = self._loop.call_later(self._timing.heartbeat_s / 2, self._on_timer)
        if not self._stalls.was_paused():
            self._watch_disk()
            self._links.check()
            self._snapshots.check()
            self._storage.note_place()
            self._schedule()  # at once, each would be one more turn that comes again for as long as there is work

    def _watch_disk(self) -> None:
        others_vote = self._replication.has_other_voters
        hangs = self._elections.disk_hangs = self._stalls.disk_hangs(others_vote=others_vote)
        if hangs and others_vote and self._core.is_leader():
            self._core.step_down()

    def announce_commit(self) -> None:
        """A follower waits for what is committed: it should hear of it now."""
        if self._notice is not None:
            self._notice.cancel()
            self._tell_commit()

    @or_stop
    def _tell_commit(self) -> None:
        self._notice = None
        if self.is_leader and self._replication.is_news():
            self._core.send_heartbeat()
            self._links.flush()

    @or_stop
    def _on_message(self, peer_id: str, message: Message) -> None:
        if self._is_running:
            if message["type"] in _ANSWERS and peer_id not in self._replication.followers:
                return  # of a stranger, see `introduce`
            if peer_id in self._lives.lost:
                return
            if message["type"] in ("lived", "outlived"):
                self._lives.on_message(peer_id, message)
                return
            self._guard.inbound(peer_id, message)
            self._reads.settle()
            self._schedule()

    @or_stop
    def _on_link(self, peer_id: str, is_up: bool) -> None:
        if not self._is_running:
            return
        if is_up:
            if self._lineage:
                last = self._journal.durable_index
                lived = {"type": "lived", "starts": self._starts, "lineage": self._lineage, "last_index": last}
                self._links.post(peer_id, lived)
            self._replication.link_up(peer_id)
        else:
            self._lives.link_down(peer_id)
            self._replication.link_down(peer_id)
            self._snapshots.stop_sending(peer_id)
            if self._core.leader_id() == peer_id:
                self._elections.leader_link_lost()
        self._schedule()

    @or_stop
    def _on_durable(self, seconds: float) -> None:
        self._counters.sync.add(seconds)
        if self._is_running:
            self._links.release()
            self._links.flush()
            self._schedule()

    # -- what the core asks (core.Owner)

    def may_campaign(self) -> bool:
        allowed = self._elections.may_campaign()
        self._counters.elections += allowed
        return allowed

    def send_appends(self) -> None:
        self._replication.send_appends()

    def state_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self._counters.leaderships += 1
            self._replication.lead()
        elif old == LEADER:
            self._counters.step_downs += 1
            self._led_ns = self._clock()
            self._lives.note_acknowledged(self._replication.followers)
            self._snapshots.stop_sending()
            self._abandon("the leader has changed")

    def apply_committed(self) -> None:
        self._applying.run()

    # -- changes of role, and the end

    def _report_role(self) -> None:
        role = (self._core.is_leader(), self._core.leader_id(), self._core.term())
        if role != self._role:
            self._role = role
            log.debug("raft role", is_leader=role[0], leader=role[1], term=role[2])
            self._on_role_change(*role)

    def _abandon(self, why: str) -> None:
        """Leadership is over: nobody here will learn what becomes of what is on its way."""
        self._proposals.abandon(why)
        self._changes.abandon(why)
        self._reads.abandon()

    def _end_outlived(self, reason: str) -> None:
        self._is_running = False
        self._on_outlived(reason)

    def _fail_with(self, error: Exception) -> None:
        log.err("raft failed and cannot continue", exc_info=error)
        self._fail(f"{type(error).__name__}: {error}")

    def _fail(self, reason: str) -> None:
        """Stop the process. Memory and disk may differ now: this server says and applies nothing more."""
        if self._failed is not None:
            return
        self._failed = reason
        self._is_running = False
        self._fail_stop(reason)


__all__ = ["Limits", "Member", "Members", "PeerStatus", "RaftLog", "StateMachine", "Timing"]
