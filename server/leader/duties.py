"""The loop that runs the leader's periodic tasks (its *duties*), such as failure detection and session expiry.

Each duty examines the state and proposes commands to Raft. The larger duties are in `node_health.py` and
`session_expiry.py`. This module itself writes network coordinates, reaps tombstones and drops the chunks of abandoned
snapshot restores. A follower runs the same loop, but only reports to the leader which agents are connected to the
follower.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from rostra.runtime.log import RateLimited, get
from rostra.server.leader.node_health import NodeHealth
from rostra.server.leader.session_expiry import SessionExpiry
from rostra.server.leader.slices import in_slices
from rostra.server.node.server_node import ServerNode
from rostra.server.state.cluster import ReapTombstones, StateHash
from rostra.server.state.coordinate import CoordinateRow, UpdateCoordinates
from rostra.server.state.restore import DropStagedState
from rostra.wire.errors import NoLeader, RostraError, Timeout
from rostra.wire.feature_level import FIRST_LEVEL

log = get("leader")

TICK_S = 0.25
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
    """The duty loop of one server."""

    def __init__(
        self,
        node: ServerNode,
        wake: asyncio.Event,
        health: NodeHealth,
        sessions: SessionExpiry,
        *,
        ensure_roots: Callable[[], Awaitable[None]],
        duties: Iterable[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        """Set up the loop. The leader calls `ensure_roots` once per term, and each of `duties` in every round.

        Setting `wake` starts a round early.
        """
        self._node = node
        self._wake = wake
        self.health = health
        self.sessions = sessions
        self._ensure_roots = ensure_roots
        self._duties = tuple(duties)
        self._leading = False
        self._prepared = False
        #: True once this server, as the leader, has written whatever was missing of the initial state.
        self.has_prepared = False
        self._past = IndexHistory()
        self._staged: tuple[tuple[str, int] | None, float] = (None, 0.0)  # its newest chunk, and when first seen
        self._logged_checkpoint: StateHash | None = None
        self._coordinates: dict[str, CoordinateRow] = {}  # node -> its newest unwritten coordinate
        self._coordinates_at = -math.inf
        self._refused = RateLimited(log, 60.0)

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
        node.level.check(UpdateCoordinates.kind, {})
        name = tables.node_name(coordinate.node)
        if name not in tables.nodes.rows:
            return False
        self._coordinates[name] = coordinate._replace(node=name)
        return True

    async def run(self) -> None:
        while True:
            began = self._node.clock()
            try:
                await self._tick()
            except (NoLeader, Timeout):
                pass  # leadership was lost meanwhile
            except RostraError as e:
                log.err("a leader task was refused", error=e.message)
            except Exception as e:
                # A bug in a duty does not endanger the Raft log, so log it and keep leading.
                self._refused.err("a leader task failed", key=repr(e), exc_info=e)
                await asyncio.sleep(1.0)
            try:
                async with asyncio.timeout(max(TICK_S / 2, began + TICK_S - self._node.clock())):
                    await asyncio.sleep(len(self._node.store.tables.members.rows) * REST_S)
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()

    async def _tick(self) -> None:
        node = self._node
        now = self._node.clock()
        # Followers keep the history too. Otherwise, frequent leader changes would keep tombstones from being reaped.
        self._past.note(now, node.store.index)
        expired_index = self._past.before(now - TOMBSTONE_S)
        if not node.is_leader:
            self._leading = self._prepared = False
            self._coordinates.clear()
            await self.health.report(now)
            return
        if not self._leading:
            self._leading = True
            self.health.became_leader(now)
        await node.leader_index("default")  # raises NoLeader unless leadership is established
        await self._prepare()
        await self.health.check()  # also registers the servers, whose first sessions need that
        self.has_prepared = True
        await self.health.remove_restored_nodes(now)
        await self.sessions.expire(now)
        checkpoint = node.store.checkpoint()
        if checkpoint is not None and checkpoint != self._logged_checkpoint:
            self._logged_checkpoint = checkpoint
            await node.own_write(checkpoint, hold_s=2)
        await self.sessions.log_renewals()
        await self._log_coordinates(now)
        await self._forget_deletions(expired_index + 1)
        await self._drop_staged(now)

    async def _prepare(self) -> None:
        """Do the duties on which the writes of clients depend."""
        node = self._node
        node.is_initializing = not node.store.cluster_id
        try:
            if not self._prepared:
                await self._ensure_roots()
                self._prepared = True
            await node.level.raise_it()
            for duty in self._duties:
                await duty()
        finally:
            node.is_initializing = False

    async def _log_coordinates(self, now: float) -> None:
        if not self._coordinates or now - self._coordinates_at < COORDINATES_EVERY_S:
            return
        told = self._coordinates
        self._coordinates_at = now
        self._coordinates = {}
        news: list[CoordinateRow] = []
        async for rows in in_slices(told.values()):
            news += [row for row in rows if self._node.store.tables.coordinates.get(row.node.lower()) != row]
        for at in range(0, len(news), COORDINATES_AT_ONCE):
            part = tuple((c.node, c.vec, c.error, c.adjustment, c.height) for c in news[at : at + COORDINATES_AT_ONCE])
            await self._node.own_write(UpdateCoordinates(coordinates=part), hold_s=2)

    async def _forget_deletions(self, below: int) -> None:
        """Reap the tombstones whose index is less than `below`. The work is split into small Raft entries, so that each
        applies quickly.
        """
        store = self._node.store
        # The first release reaps tables other than KV in a different order, so its state would diverge permanently.
        floors = ("kv",) if self._node.level.in_force == FIRST_LEVEL else tuple(store.tables.deletions)
        for floor in floors:
            for _ in range(REAPS_AT_ONCE):
                reaped = store.reapable(floor, below, REAPED_AT_ONCE)
                if not reaped:
                    break
                await self._node.own_write(ReapTombstones(table=floor, below=reaped), hold_s=2)

    async def _drop_staged(self, now: float) -> None:
        """Drop the uploaded chunks of an abandoned snapshot restore, which would otherwise stay in every server's
        memory.
        """
        newest = next(reversed(self._node.store.tables.staged.rows), None)
        if newest != self._staged[0]:
            self._staged = newest, now
        elif newest is not None and now - self._staged[1] > STAGED_S:
            await self._node.own_write(DropStagedState(newest[0]), hold_s=2)
