"""Runs the leader's periodic work (its *duties*), such as failure detection and session expiry.

Each duty examines the state and proposes commands to Raft. It has its own supervised task, so a duty that raises or
hangs delays no other. Only the initialization of a new cluster comes before all of them.

A duty runs at most once per tick, unless `wake` is called. It returns True if it needs the next tick, because it awaits
a deadline or input from outside the state. Otherwise it *rests* until the state changes, for at most `RESTING_TICKS`.

The larger duties are in `node_health.py` and `session_expiry.py`. This module itself writes network coordinates, reaps
tombstones and drops the chunks of abandoned snapshot restores. A follower only reports its connected agents.
"""

import asyncio
import math
from collections import deque
from collections.abc import Mapping
from functools import partial
from itertools import batched

from rostra.runtime.clocks.ticks import next_tick, until_tick_s
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.runtime.concurrency.tasks import TaskExited, Tasks, Work, wait_at_most
from rostra.server.leader.failed_sessions import FailedSessions
from rostra.server.leader.node_health import REPORT_EVERY_S, NodeHealth
from rostra.server.leader.session_expiry import SessionExpiry
from rostra.server.node.server_node import ServerNode
from rostra.server.state.discovery.coordinate import CoordinateRow, UpdateCoordinates
from rostra.server.state.membership.cluster import ReapTombstones, StateHash
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.restore import DropStagedState
from rostra.wire.errors import NoLeader, Timeout

TICK_S = 0.25
#: The longest rest of a duty, in ticks.
RESTING_TICKS = 8
FOLLOWER_TICK_S = 5.0
#: The longest pause before a failed duty is restarted.
RESTART_MAX_S = 2.0
#: A duty that has completed no round in this time, although this server leads, is reported and restarted.
STALLED_S = 60.0
#: The minimum pause between two rounds, per member, however often the loop is woken.
REST_S = 1e-5
#: How long the index of a deletion is remembered, as with Consul's `tombstone_ttl`.
TOMBSTONE_S = 15 * 60.0
#: The interval at which the current index is sampled, to date tombstones.
NOTED_EVERY_S = 60.0
#: The number of tombstones that one log entry reaps (0.6 ms).
REAPED_AT_ONCE = 128
#: The number of such entries per round.
REAPS_AT_ONCE = 16
#: The interval for writing coordinates, which nobody waits for.
COORDINATES_EVERY_S = 5.0
#: The coordinates in one batch.
COORDINATES_AT_ONCE = 256
#: A staged restore is dropped after this long without a new chunk.
STAGED_S = 120.0


class IndexHistory:
    """Samples of the state's index over time, since this server started."""

    def __init__(self) -> None:
        self._notes: deque[tuple[float, int]] = deque()  # (monotonic time, index), oldest first
        self._index = 0

    def note(self, now: float, index: int) -> None:
        if not self._notes or now - self._notes[-1][0] >= NOTED_EVERY_S:
            self._notes.append((now, index))

    def before(self, then: float) -> int:
        """Return the highest sampled index from before the monotonic time `then`, or 0 if no sample is that old."""
        while self._notes and self._notes[0][0] < then:
            self._index = self._notes.popleft()[1]
        return self._index


class LeaderDuties:
    """The duties of one server."""

    def __init__(
        self,
        node: ServerNode,
        health: NodeHealth,
        sessions: SessionExpiry,
        *,
        initialize: Work,
        initial_duties: Mapping[str, Work],
        duties: Mapping[str, Work],
    ) -> None:
        """The leader calls `initialize` once per term, and each duty at every tick, unless it rests.

        In a new cluster, the writes of clients wait for `initialize` and for one round of `initial_duties`, in order.
        """
        self._node = node
        self.health = health
        self.sessions = sessions
        self._initialize = initialize
        self._initial_duties = initial_duties
        self._duties: dict[str, Work] = {
            "initialization": self._prepare,
            **initial_duties,
            "failure detection": self._detect_failures,
            "session expiry": lambda: sessions.expire(node.clock()),
            "sessions of failed nodes": FailedSessions(node, health.silence_s).run_once,
            "session renewals": sessions.log_renewals,
            "restored nodes": lambda: health.remove_restored_nodes(node.clock()),
            "state checksums": self._log_checkpoint,
            "network coordinates": self._log_coordinates,
            "tombstones": self._forget_deletions,
            "abandoned restores": self._drop_staged,
            **duties,
        }
        self._wakes = {name: asyncio.Event() for name in self._duties}
        self._resting: dict[str, tuple[int, int]] = {}  # duty -> the `_progress` that it has seen
        # Failure detection also registers the servers, whose first sessions need that.
        self._awaited_duties = {"initialization", *initial_duties, "failure detection"}
        self._leading = False
        self._prepared = False
        self._past = IndexHistory()
        self._staged: tuple[tuple[str, int] | None, float] = (None, 0.0)  # its newest chunk, and when first seen
        self._logged_checkpoint: StateHash | None = None
        self._coordinates: dict[str, CoordinateRow] = {}  # node -> its newest unwritten coordinate
        self._coordinates_at = -math.inf

    @property
    def has_prepared(self) -> bool:
        """True once this server, as the leader, has written whatever was missing of the initial state."""
        return not self._awaited_duties

    @property
    def suspects(self) -> int:
        """Return the number of nodes that are silent but have not failed yet; 0 on a follower."""
        return self.health.suspects if self._leading else 0

    def locate(self, coordinate: CoordinateRow) -> bool:
        """Queue a node's coordinate for the next batch. Return False if there is no such node."""
        node = self._node
        tables = self._node.store.tables
        if not node.is_leader:
            raise NoLeader
        name = tables.node_name(coordinate.node)
        if name not in tables.nodes.rows:
            return False
        self._coordinates[name] = coordinate._replace(node=name)
        if "network coordinates" in self._resting:
            self._wakes["network coordinates"].set()
        return True

    def start(self, tasks: Tasks) -> None:
        for name in self._duties:
            tasks.supervise(name, partial(self._repeat, name), most_s=RESTART_MAX_S)
        tasks.supervise("wake resting duties", self._wake_on_progress, most_s=RESTART_MAX_S)
        tasks.supervise("reports to the leader", self._report_agents, most_s=RESTART_MAX_S)
        tasks.supervise("index history", self._sample_index)

    def wake(self) -> None:
        """Start the next round of each duty early."""
        for event in self._wakes.values():
            event.set()

    def role_changed(self) -> None:
        self._leading = False
        self._prepared = False
        self._coordinates.clear()
        self.wake()

    async def _repeat(self, name: str) -> None:
        node = self._node
        wake = self._wakes[name]
        failing_since = math.inf
        while True:
            wake.clear()
            self._resting.pop(name, None)
            began = node.clock()
            try:
                if await self._may_run(name):
                    if not await wait_at_most(STALLED_S, self._run_round(name)):
                        raise TaskExited("a round has timed out")
                    self._awaited_duties.discard(name)
                failing_since = math.inf
            except NoLeader, Timeout:  # usually, leadership was lost meanwhile
                failing_since = min(failing_since, began)
                if began - failing_since > STALLED_S:
                    raise
            if await wait_at_most(self._pause_s(name, node.clock() - began), wake.wait()):
                await asyncio.sleep(len(node.tables.members.rows) * REST_S)

    async def _may_run(self, name: str) -> bool:
        node = self._node
        if not node.is_leader:
            return False
        if name == "failure detection" and not self._leading:
            self.health.became_leader(node.clock())
            self._leading = True
        await node.leader_index("default")  # raises NoLeader unless leadership is established
        return name == "initialization" or (bool(node.store.cluster_id) and not node.is_initializing)

    async def _run_round(self, name: str) -> None:
        progress = self._progress()
        needs_tick = await self._duties[name]()
        if not needs_tick and self._progress() == progress:
            self._resting[name] = progress

    def _progress(self) -> tuple[int, int]:
        """Return a value that changes with the state, and with each Raft entry, even if that changes nothing."""
        raft = self._node.raft
        return self._node.store.index, raft.commit_index if raft is not None else 0

    def _pause_s(self, name: str, round_s: float) -> float:
        """Return the pause after a round of a duty that took `round_s`."""
        if not self._node.is_leader:
            return until_tick_s(FOLLOWER_TICK_S)
        if name in self._resting:
            return until_tick_s(RESTING_TICKS * TICK_S)
        return max(TICK_S / 2, until_tick_s(TICK_S, ago_s=round_s))

    async def _wake_on_progress(self) -> None:
        """Wake the resting duties at the first tick after a change. Comparing indexes cannot miss a change."""
        while True:
            await next_tick(TICK_S)
            progress = self._progress()
            for name, seen in self._resting.items():
                if seen != progress:
                    self._wakes[name].set()

    async def _report_agents(self) -> None:
        node = self._node
        while True:
            began = node.clock()
            if not node.is_leader:
                await self.health.report()
            await asyncio.sleep(max(TICK_S, until_tick_s(REPORT_EVERY_S, ago_s=node.clock() - began)))

    async def _sample_index(self) -> None:
        """Followers do this too. Otherwise, frequent leader changes would keep tombstones from being reaped."""
        while True:
            now = self._node.clock()
            self._past.note(now, self._node.store.index)
            self._past.before(now - TOMBSTONE_S)  # drops the older samples
            await asyncio.sleep(NOTED_EVERY_S / 4)

    async def _prepare(self) -> None:
        node = self._node
        if self._prepared:
            return
        node.is_initializing = not node.store.cluster_id
        try:
            await self._initialize()
            self._prepared = True
            if node.is_initializing:
                for duty in self._initial_duties.values():
                    await duty()
        finally:
            if node.is_initializing and node.store.cluster_id:
                self.wake()
            node.is_initializing = False

    async def _detect_failures(self) -> bool:
        """Never rest, because a node can fall silent at any time."""
        await self.health.check()
        return True

    async def _log_checkpoint(self) -> None:
        checkpoint = self._node.store.checkpoint()
        if checkpoint is not None and checkpoint != self._logged_checkpoint:
            self._logged_checkpoint = checkpoint
            await self._node.own_write(checkpoint, hold_s=2)

    async def _log_coordinates(self) -> bool:
        """Write the queued coordinates if a batch is due. Return whether any are left."""
        now = self._node.clock()
        if not self._coordinates or now - self._coordinates_at < COORDINATES_EVERY_S:
            return bool(self._coordinates)
        told = self._coordinates
        self._coordinates_at = now
        self._coordinates = {}
        news: list[CoordinateRow] = []
        async for rows in in_slices(told.values(), lane=ESSENTIAL):
            news += [row for row in rows if self._node.store.tables.coordinates.get(row.node.lower()) != row]
        for batch in batched(news, COORDINATES_AT_ONCE, strict=False):
            part = tuple((c.node, c.vec, c.error, c.adjustment, c.height) for c in batch)
            await self._node.own_write(UpdateCoordinates(coordinates=part), hold_s=2)
        return bool(self._coordinates)

    async def _forget_deletions(self) -> None:
        """Reap the expired tombstones. The work is split into small Raft entries, so that each applies quickly."""
        below = self._past.before(self._node.clock() - TOMBSTONE_S) + 1
        node = self._node
        for floor in tuple(node.tables.floors.rows):
            for _ in range(REAPS_AT_ONCE):
                reaped = await node.read(partial(Tables.reapable, floor=floor, below=below, at_most=REAPED_AT_ONCE))
                if not reaped:
                    break
                await self._node.own_write(ReapTombstones(table=floor, below=reaped), hold_s=2)

    async def _drop_staged(self) -> None:
        """Drop the uploaded chunks of an abandoned snapshot restore, which would otherwise stay in every server's
        memory.
        """
        now = self._node.clock()
        newest = await self._node.read(lambda tables: next(reversed(tables.staged.rows), None))
        if newest != self._staged[0]:
            self._staged = newest, now
        elif newest is not None and now - self._staged[1] > STAGED_S:
            await self._node.own_write(DropStagedState(newest[0]), hold_s=2)
