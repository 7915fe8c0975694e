"""What the leader does besides leading: the first root, serfHealth, the death of nodes, the expiry of sessions.

Each duty is a small pure plan over the state and what was heard, and a loop that proposes what the plan says. A
follower runs the same loop and only reports to the leader which agents it hears. `failure_detector.py` decides which
nodes have failed. Members and sessions are walked in slices, so that no step of the loop grows with the fleet.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Any, TypeVar, cast

from rostra import CONSUL_API_VERSION
from rostra.runtime.log import RateLimited, get
from rostra.server.leader.failure_detector import BACK_S, GRACE_S, PARTING_S, Liveness, Node, Round
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import REPLICA, voters
from rostra.server.state.acl import DeleteTokens
from rostra.server.state.catalog import SERF_HEALTH, Deregister, Register
from rostra.server.state.cluster import ForgetNode, ReapTombstones, SetMemberStatus, StateHash
from rostra.server.state.coordinate import CoordinateRow, UpdateCoordinates
from rostra.server.state.join_token import RevokeJoinToken, of_agent
from rostra.server.state.lock import about_lock
from rostra.server.state.restore import DropStagedState
from rostra.server.state.revoked import RevokeKey
from rostra.server.state.rows import MemberRow, SessionRow
from rostra.server.state.session import ExpireSession, RenewSessions
from rostra.wire.errors import Conflict, NoLeader, NotFound, RostraError, Timeout
from rostra.wire.feature_level import FIRST_LEVEL
from rostra.wire.methods.members import REPORT_AGENTS, ConnectedAgents
from rostra.wire.methods.sessions import LockState

log = get("leader")

T = TypeVar("T")

TICK_S = 0.25
REPORT_EVERY_S = 0.5
#: So many members or sessions are looked at, and so many nodes are told to the leader, in one step of the loop.
SLICE = 256
#: So many slices of the members are compared with the catalog in one round, beside the members that have changed.
COMPARED_SLICES = 1
#: So many members are written about at once, and so many in one round: the other duties do not wait for a cold start.
CHANGED_AT_ONCE, CHANGED_IN_A_ROUND = 16, 256
#: However often it is kicked, a leader rests so long for each member between two rounds.
REST_S = 1e-5
#: A write for a node that the state machine refused is tried again after this long.
REFUSED_S = 10.0
#: A session is never expired before its TTL; Consul's servers wait twice as long, and clients divide by two.
TTL_FACTOR = 2.0
#: A name that was enrolled, and whose node never said what it trusts, is forgotten when it has been gone for this long.
UNUSED_S = 60.0
FORGOTTEN_AT_ONCE = 16
#: For so long it is remembered at which index something was deleted, as in Consul (`tombstone_ttl`).
TOMBSTONE_S = 15 * 60.0
#: How often the index is noted to which that has come.
NOTED_EVERY_S = 60.0
#: So many deletions are forgotten by one entry (0.6 ms), and so many entries are written in one round of the duties.
REAPED_AT_ONCE, REAPS_AT_ONCE = 128, 16
#: Nobody waits for coordinates: new ones are logged so often, and so many by one entry.
COORDINATES_EVERY_S, COORDINATES_AT_ONCE = 5.0, 256
#: A state that is being sent and of which nothing has come for so long will not be whole.
STAGED_S = 120.0


#: What is to be written about a member as it was: the method, and its second argument.
_Change = tuple[MemberRow, Callable[[MemberRow, Any], Awaitable[None]], Any]


async def in_slices(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """The loop does other things between two. The last one may be empty."""
    rest = iter(items)
    while len(part := list(islice(rest, SLICE))) == SLICE:
        yield part
        await asyncio.sleep(0)
    yield part


def serf_health(alive: bool) -> dict[str, str]:
    return {
        "id": SERF_HEALTH,
        "name": "Serf Health Status",
        "status": "passing" if alive else "critical",
        "output": "Agent alive and reachable" if alive else "Agent not live or unreachable",
    }


def is_unused(member: MemberRow) -> bool:
    """Whether a node of that name has enrolled and no more. An agent would at once ask for a certificate, and report
    the anchors that it trusts."""
    return member.role == "client" and not member.voter and not member.anchors


def plan_expired(sessions: Iterable[SessionRow], seen: Mapping[str, float], now: float) -> list[SessionRow]:
    """Sessions whose time is up, by the clock of this server alone."""
    return [s for s in sessions if s.ttl_ms and now - seen.get(s.id, now) > s.ttl_ms / 1000 * TTL_FACTOR]


class Past:
    """Which index the state had how long ago, as far as this server has led."""

    def __init__(self) -> None:
        self._notes: deque[tuple[float, int]] = deque()  # (monotonic time, index), oldest first
        self._index = 0

    def note(self, now: float, index: int) -> None:
        if not self._notes or now - self._notes[-1][0] >= NOTED_EVERY_S:
            self._notes.append((now, index))

    def before(self, then: float) -> int:
        """The highest index that is known to have been reached before `then`; 0 where none is."""
        while self._notes and self._notes[0][0] < then:
            self._index = self._notes.popleft()[1]
        return self._index


class LeaderDuties:
    """The duties of one server."""

    def __init__(
        self,
        node: ServerNode,
        *,
        sessions: Callable[[], Iterable[tuple[Node, float]]],
        has_agent: Callable[[], bool],
        start_round: Callable[[Round, Callable[[], None], Callable[[], None]], Any],
        peer: Callable[[str], Any],
        probe: Callable[[MemberRow], Awaitable[bool]],
        ensure_roots: Callable[[], Awaitable[None]],
        remove_server: Callable[[str], Awaitable[Any]],
        is_leaving: Callable[[str], bool],
        duties: Iterable[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        """`duties` of others, which are called again and again while this server leads. `sessions`: see `Agents.ages`.
        `has_agent`: whether one has ever run on this host. `start_round`: see `Probing.carry_out`."""
        self._node, self._sessions, self._peer, self._probe = node, sessions, peer, probe
        self._ensure_roots, self._remove_server, self._is_leaving = ensure_roots, remove_server, is_leaving
        self._duties = tuple(duties)
        self._has_agent, self._start_round = has_agent, start_round
        self._liveness = Liveness()
        self._followers: dict[str, tuple[bool, bool]] = {}  # by id: what each has said in `reported`
        self._compared = self._looked_at = 0  # whose turn it is among the slices, and the index of the last round
        self._doubted = RateLimited(log, 60.0)
        self._parting: dict[str, float] = {}  # key of a node that says that it leaves -> until when it is not heard
        self._leading = False
        self._prepared = False
        self._past = Past()
        self._staged: tuple[tuple[str, int] | None, float] = (None, 0.0)  # its newest chunk, and since when it is that
        self._replaced = (0, math.inf)  # where the state was replaced, and when its nodes have to be members
        self._logged_checkpoint: StateHash | None = None
        self._last_report = 0.0
        self._renewed: dict[str, None] = {}
        self._coordinates: dict[str, CoordinateRow] = {}  # by node: the newest that is not logged yet
        self._coordinates_at = -math.inf
        self._kick = asyncio.Event()
        self._changing = asyncio.Lock()  # of what is known of a member: a duty's write must not follow its leaving
        self._unused_since: dict[str, float] = {}  # by the hash of the key
        self._refused, self._forgotten = RateLimited(log, 60.0), RateLimited(log, 60.0)
        self._refused_until: dict[str, float] = {}  # of members

    @property
    def suspects(self) -> int:
        """Nodes that are silent and have not failed yet. Only a leader knows of any."""
        return self._liveness.suspects if self._leading else 0

    def kick(self) -> None:
        """Something happened that a duty may care about."""
        self._kick.set()

    def heard(self, nodes: Iterable[Node]) -> None:
        """These nodes live now."""
        self.heard_ago((node, 0.0) for node in nodes)

    def heard_ago(self, ages: Iterable[tuple[Node, float]], server_id: str = "") -> None:
        """A server (this one, or that follower) heard the agents of these nodes so many seconds ago. No key: an agent
        of a server's own host, or a server of an older version reports it. An agent with a key to which the name does
        not belong is not that node."""
        now = self._node.clock()
        members = self._node.store.tables.members.rows
        for (name, key_hash), age_s in ages:
            member = members.get(name)
            if member is not None and key_hash in ("", member.key_hash) and member.key_hash not in self._parting:
                via = "" if member.role == "server" else server_id
                self._liveness.heard((member.name, member.key_hash), now - age_s, via)

    def reported(self, server_id: str, *, has_agent: bool, has_witnesses: bool) -> None:
        """That follower tells whom it hears, and this of itself."""
        self._liveness.reported(server_id, self._node.clock())
        self._followers[server_id] = has_agent, has_witnesses

    def renew(self, session_id: str) -> SessionRow | None:
        """Under the lease: the session's clock starts again now; the other servers learn of it with the next tick."""
        if not self._node.is_leader:
            raise NoLeader
        row = self._node.store.tables.sessions.get(session_id)
        if row is None:
            return None
        self._node.session_seen[session_id] = self._node.clock()
        self._renewed[session_id] = None
        return row

    def locate(self, coordinate: CoordinateRow) -> bool:
        """A node lies there now; the servers learn of it in some seconds. False: there is no such node."""
        node, tables = self._node, self._node.store.tables
        if not node.is_leader:
            raise NoLeader
        node.level.check(UpdateCoordinates.kind, {})
        name = tables.node_name(coordinate.node)
        if name not in tables.nodes.rows:
            return False
        self._coordinates[name] = coordinate._replace(node=name)
        return True

    def about_lock(self, key: str) -> LockState:
        """All that is known of the lock on `key`, see `state/lock.py`, with what only this leader's clock knows.

        `ends_in_ms`: when its holder's session ends unless it is renewed, None: never by time. `closed_ms`: for how
        long nobody can take the lock.
        """
        node = self._node
        about, now = about_lock(node.store.tables, key), node.clock()
        session, ends_in_ms = about["session"], None
        if session is not None and session.ttl_ms:
            unseen_ms = (now - node.session_seen.get(session.id, now)) * 1000
            ends_in_ms = max(0, round(session.ttl_ms * TTL_FACTOR - unseen_ms))
        closed_ms = round((node.lock_delays[key] - now) * 1000) if node.is_lock_delayed(key) else 0
        return cast(LockState, {**about, "ends_in_ms": ends_in_ms, "closed_ms": closed_ms})

    async def force_leave(self, name: str, *, prune: bool) -> None:
        """Mark a node that is gone as left and take it out of the catalog; with `prune`, free its name.

        A server is taken out of the list of servers as well. Raises NotFound, and Conflict for what is not gone.
        Repeating it is harmless. A node that comes back is alive again.
        """
        node = self._node
        tables = node.store.tables
        member = tables.members.get(name)
        if member is None:
            raise NotFound(f"no member is called {name!r}")
        is_up = member.role == "server" and self._is_up(member.node_id)  # also where its agent has failed
        is_heard = is_up or not self._liveness.is_silent(member, node.clock())
        if (is_up and member.voter) or (member.status == "alive" and (is_heard or await self._probe(member))):
            how = (
                "stop its agent first" if member.status == "alive" else "its server process is running; stop that first"
            )
            if member.voter:
                how += f", or take the server out with `rostra operator raft remove-peer -id={member.node_id}`"
            raise Conflict(f"node {name!r} ({member.address}) is alive: {how}")
        await self._take_out(member, prune=prune)
        log.info("node force-left", node=name, pruned=prune)

    async def revoke(self, name: str) -> None:
        """Cut a node off for good, alive or not, with the token that its join has made. Raises NotFound, Conflict."""
        node = self._node
        member = node.store.tables.members.get(name)
        if member is None:
            raise NotFound(f"no member is called {name!r}")
        await node.own_write(RevokeKey(name, member.key_hash), hold_s=2)
        tables = node.store.tables
        names = [one for one in tables.members.rows.values() if one.key_hash == member.key_hash]
        begins = tuple(of_agent(one.name) for one in names)
        tokens = [row.accessor for row in tables.tokens.rows.values() if row.description.startswith(begins)]
        if tokens:
            await node.own_write(DeleteTokens(tuple(tokens)), hold_s=2)
        for one in names:
            await self._take_out(one, prune=True)
        log.warn("node revoked permanently", node=name, key=member.key_hash)

    async def leave(self, name: str, key_hash: str) -> None:
        """The node itself says that it leaves, and then stops. Raises Conflict for a server that the others need.

        The last voting server only stops: the cluster is what it has on its disk. Repeating it is harmless.
        """
        node = self._node
        member = node.store.tables.members.get(name)
        if member is None or member.key_hash != key_hash:
            raise NotFound(f"no member is called {name!r}")
        if member.voter and node.raft is not None and voters(node.raft.members) == {member.node_id}:
            return
        self._parting[key_hash] = node.clock() + PARTING_S
        await self._take_out(member, prune=False)
        log.info("node has left", node=name)

    def expect_restart(self, key_hash: str) -> None:
        """The node says that its agent stops and starts again: on a busy host that takes longer than a trial."""
        self._liveness.expect_restart(key_hash, self._node.clock())

    async def _take_out(self, member: MemberRow, *, prune: bool) -> None:
        """Of the list of servers, of those that are heard, and of the catalog."""
        if member.voter:
            await self._remove_server(member.node_id)
        self._liveness.forget((member.name, member.key_hash))
        async with self._changing:
            left = SetMemberStatus(name=member.name, status="left", key_hash=member.key_hash)
            await self._node.own_write(left, hold_s=2)
            await self._node.deregister(member.name, member.node_id)
            if prune:
                for token_id, row in list(self._node.store.tables.join_tokens.rows.items()):
                    if row.role == "server" and any(key == member.key_hash for key, _, _ in row.keys):
                        await self._node.own_write(RevokeJoinToken(token_id), hold_s=2)  # it would be let in again
                await self._node.own_write(ForgetNode(name=member.name), hold_s=2)

    async def run(self) -> None:
        while True:
            began = self._node.clock()
            try:
                await self._tick()
            except (NoLeader, Timeout):
                pass  # lost it meanwhile
            except RostraError as e:
                log.err("a leader task was refused", error=e.message)
            except Exception as e:
                # A defect in a duty breaks no promise of the log: say so, and lead on.
                self._refused.err("a leader task failed", key=repr(e), exc_info=e)
                await asyncio.sleep(1.0)
            try:
                async with asyncio.timeout(max(TICK_S / 2, began + TICK_S - self._node.clock())):
                    await asyncio.sleep(len(self._node.store.tables.members.rows) * REST_S)
                    await self._kick.wait()
            except TimeoutError:
                pass
            self._kick.clear()

    async def _tick(self) -> None:
        node = self._node
        now = self._node.clock()
        if not node.is_leader:
            self._leading = self._prepared = False
            self._coordinates.clear()
            await self._report(now)
            return
        if not self._leading:
            self._leading, self._looked_at = True, 0
            self._liveness.begin(now)
            self._followers.clear()
            self._refused_until.clear()
            self._past = Past()
        await node.leader_index("default")  # NoLeader: it has only just been elected, or does not lead any more
        if not self._prepared:
            await self._ensure_roots()
            self._prepared = True
        await node.level.raise_it()
        for duty in self._duties:
            await duty()
        await self._keep_health()
        await self._forget_strangers(now)
        await self._expire(now)
        checkpoint = node.store.checkpoint()
        if checkpoint is not None and checkpoint != self._logged_checkpoint:
            self._logged_checkpoint = checkpoint
            await node.own_write(checkpoint, hold_s=2)
        if self._renewed:
            ids, self._renewed = tuple(self._renewed), {}
            await node.own_write(RenewSessions(ids=ids), hold_s=2)
        await self._log_coordinates(now)
        self._past.note(now, node.store.index)
        await self._forget_deletions(self._past.before(now - TOMBSTONE_S) + 1)
        await self._drop_staged(now)

    async def _log_coordinates(self, now: float) -> None:
        if not self._coordinates or now - self._coordinates_at < COORDINATES_EVERY_S:
            return
        told, self._coordinates_at, self._coordinates = self._coordinates, now, {}
        news: list[CoordinateRow] = []
        async for rows in in_slices(told.values()):
            news += [row for row in rows if self._node.store.tables.coordinates.get(row.node.lower()) != row]
        for at in range(0, len(news), COORDINATES_AT_ONCE):
            part = tuple((c.node, c.vec, c.error, c.adjustment, c.height) for c in news[at : at + COORDINATES_AT_ONCE])
            await self._node.own_write(UpdateCoordinates(coordinates=part), hold_s=2)

    async def _forget_deletions(self, below: int) -> None:
        """Those that are older than the index `below`, in small entries: no apply of one may take long."""
        store = self._node.store
        # Servers of the first release forget all but keys in another order, and their history would differ for ever.
        floors = ("kv",) if self._node.level.in_force == FIRST_LEVEL else tuple(store.tables.deletions)
        for floor in floors:
            for _ in range(REAPS_AT_ONCE):
                reaped = store.reapable(floor, below, REAPED_AT_ONCE)
                if not reaped:
                    break
                await self._node.own_write(ReapTombstones(table=floor, below=reaped), hold_s=2)

    async def _drop_staged(self, now: float) -> None:
        """A state that somebody began to send, and gave up, lies in the memory of every server."""
        newest = next(reversed(self._node.store.tables.staged.rows), None)
        if newest != self._staged[0]:
            self._staged = newest, now
        elif newest is not None and now - self._staged[1] > STAGED_S:
            await self._node.own_write(DropStagedState(newest[0]), hold_s=2)

    async def _report(self, now: float) -> None:
        if now - self._last_report < REPORT_EVERY_S:
            return
        self._last_report = now
        leader_id = self._node.leader_id
        peer = self._peer(leader_id) if leader_id else None
        if peer is None or not peer.open:
            return
        sent = []
        with contextlib.suppress(TimeoutError, RostraError):
            async for part in in_slices(self._sessions()):
                report: ConnectedAgents = {  # separate lists, because an older leader reads only the first ones
                    "names": [name for (name, _), _ in part],
                    "keys": [key for (_, key), _ in part],
                    "ages_ms": [int(age_s * 1000) for _, age_s in part],
                    "has_agent": self._has_agent(),
                }
                sent.append(REPORT_AGENTS.call(peer, report))  # none waits for another: the leader may be far away
                sent[-1].add_done_callback(lambda call: call.cancelled() or call.exception())
            async with asyncio.timeout(1.0):
                await sent.pop()

    # -- health of nodes --------------------------------------------------------------------------------------

    async def _keep_health(self) -> None:
        node, liveness, now = self._node, self._liveness, self._node.clock()
        self._parting = {key: until for key, until in self._parting.items() if now < until}
        async for ages in in_slices(self._sessions()):
            self.heard_ago(ages)
        self._hear_cores()
        members = list(node.store.tables.members.rows.values())
        changes: list[_Change] = []
        unused: list[MemberRow] = []
        alive, slices = 0, len(members) // SLICE + 1
        turn = self._compared = (self._compared + COMPARED_SLICES) % slices
        index, self._looked_at = self._looked_at, node.store.index
        async for part in in_slices(members):
            now, turn = node.clock(), turn + 1
            alive += liveness.look(part, len(members), now)
            if turn % slices >= COMPARED_SLICES:
                part = [m for m in part if m.modify_index > index or m.status != "alive"]
            unused += [m for m in part if m.status == "failed" and is_unused(m)]
            if len(changes) < CHANGED_IN_A_ROUND:
                changes += filter(None, (self._amiss(member, now) for member in part))
        await self._judge(alive)
        if len(changes) >= CHANGED_IN_A_ROUND:
            self._looked_at = index  # the others are looked at in the next round
            self.kick()
        await self._change_all(changes[:CHANGED_IN_A_ROUND])
        await self._forget_unused(unused, now)
        liveness.keep_only(members)

    def _is_up(self, server_id: str) -> bool:
        return server_id == self._node.node_id or ((peer := self._peer(server_id)) is not None and peer.open)

    def _hear_cores(self) -> None:
        """The node of a server lives by its agent. Only where no agent has ever run does the core stand for it."""
        node = self._node
        for server in node.raft.members if node.raft is not None else ():
            member = node.store.tables.members.get(server.name)
            if member is None or member.node_id != server.id or not self._is_up(server.id):
                continue
            if server.id == node.node_id:
                has_agent = self._has_agent()
            else:  # until it has reported, its node stays as it is
                has_agent, _ = self._followers.get(server.id, (member.status != "alive", False))
            if has_agent:
                self._liveness.host_is_up((member.name, member.key_hash))
            else:
                self.heard([(member.name, member.key_hash)])

    def _amiss(self, member: MemberRow, now: float) -> _Change | None:
        """What the state says of a member and should not."""
        if now < self._refused_until.get(member.name, 0.0) or self._is_leaving(member.name):
            return None
        if member.status == "alive":
            return None if self._is_registered(member) else (member, self._register, True)
        was_server = member.role == "server" and not member.voter  # heard or not, it has left
        if self._liveness.silence_s(member, now) < BACK_S and not was_server:
            return member, self._mark, "alive"
        if member.status == "failed" and self._passes(member):  # leadership was lost between the writes of `_mark`
            return member, self._register, False
        return None

    @contextlib.contextmanager
    def _refusals_of(self, member: MemberRow) -> Iterator[None]:
        """A refusal for one node (its name is taken in the catalog, say) stops no other duty."""
        try:
            yield
        except (NoLeader, Timeout):
            raise
        except RostraError as e:
            self._refused_until[member.name] = self._node.clock() + REFUSED_S  # each attempt is an entry of the log
            self._refused.err("cannot record a node in the catalog", key=member.name, error=e.message)

    def _is_registered(self, member: MemberRow) -> bool:
        tables = self._node.store.tables
        name = tables.node_name(member.name)
        row = tables.nodes.get(name)
        return (
            row is not None
            and row.address == member.address
            and self._passes(member)
            and (member.role != "server" or self._is_listed(name, member))
        )

    def _is_listed(self, name: str, member: MemberRow) -> bool:
        """Whether the service `consul` of a server says what it should; an older version said less."""
        service = self._node.store.tables.services.get((name, "consul"))
        return service is not None and (service.port, dict(service.meta)) == (member.rpc_port, self._meta(member))

    def _meta(self, member: MemberRow) -> dict[str, str]:
        """What Consul's clients look for, as Consul writes it."""
        raft = self._node.raft
        never_votes = raft is not None and any(m.id == member.node_id and m.suffrage == REPLICA for m in raft.members)
        return {
            "non_voter": str(never_votes).lower(),
            "raft_version": "3",
            "serf_protocol_current": "2",
            "serf_protocol_max": "5",
            "serf_protocol_min": "1",
            "version": CONSUL_API_VERSION,
        }

    def _passes(self, member: MemberRow) -> bool:
        tables = self._node.store.tables
        check = tables.checks.get((tables.node_name(member.name), SERF_HEALTH))
        return check is not None and check.status == "passing"

    async def _judge(self, alive: int) -> None:
        """Have suspects probed, which no duty waits for, and fail those whose trial is over."""
        node = self._node
        servers = [one for one, (_, has_witnesses) in self._followers.items() if has_witnesses and self._is_up(one)]
        plan = self._liveness.plan(alive, [node.node_id, *servers], node.clock())
        if plan.too_many:
            self._doubted.warn("many nodes are unreachable at once: probing each twice", nodes=plan.too_many, of=alive)
        for round_ in plan.rounds:
            suspect = round_.member.name, round_.member.key_hash
            self._start_round(round_, partial(self._answered, suspect), partial(self._liveness.host_is_up, suspect))
            await asyncio.sleep(0)
        await self._change_all([(member, self._fail, None) for member in plan.failed])

    def _answered(self, suspect: Node) -> None:
        if suspect[1] not in self._parting:
            self._liveness.answered(suspect, self._node.clock())

    async def _fail(self, member: MemberRow, _how: None) -> None:
        if self._liveness.is_silent(member, self._node.clock()):  # else it came back while others failed
            log.warn("node failed: it is connected to no server and does not respond to a probe", node=member.name)
            await self._mark(member, "failed")
            self._node.counts["nodes_failed"] += 1

    async def _change_all(self, changes: list[_Change]) -> None:
        """Carry out decisions about members as they were; none about one that has been made to leave meanwhile."""

        async def change(member: MemberRow, write: Callable[[MemberRow, Any], Awaitable[None]], how: Any) -> None:
            if not self._is_leaving(member.name) and self._node.store.tables.members.get(member.name) == member:
                with self._refusals_of(member):
                    await write(member, how)

        for at in range(0, len(changes), CHANGED_AT_ONCE):
            async with self._changing:
                some = (change(*one) for one in changes[at : at + CHANGED_AT_ONCE])
                errors = [error for error in await asyncio.gather(*some, return_exceptions=True) if error]
            if errors:
                raise errors.pop()

    async def _mark(self, member: MemberRow, status: str) -> None:
        await self._node.own_write(SetMemberStatus(name=member.name, status=status, key_hash=member.key_hash), hold_s=2)
        if not self._is_leaving(member.name):
            await self._register(member, status == "alive")

    async def _register(self, member: MemberRow, alive: bool) -> None:
        tables, service = self._node.store.tables, None
        if member.role == "server":
            service = {
                "id": "consul",
                "name": "consul",
                "port": member.rpc_port,
                "meta": self._meta(member),
            }
        # The row is the agent's, whose write may be in the log already. A missing one is made all the same.
        row = tables.nodes.get(tables.node_name(member.name))
        is_outdated = row is not None and (row.id, row.address) != (member.node_id.lower(), member.address)
        await self._node.own_write(
            Register(
                node=member.name,
                address=member.address,
                node_id=member.node_id,
                datacenter=self._node.datacenter,
                tagged_addresses={k: member.address for k in ("lan", "lan_ipv4", "wan", "wan_ipv4")},
                node_meta={"consul-network-segment": ""},
                skip_node_update=not (alive and is_outdated),
                service=service,
                checks=(serf_health(alive),),
            ),
            hold_s=2,
        )

    async def _forget_unused(self, failed: list[MemberRow], now: float) -> None:
        """Names that were enrolled and never used go: nobody has to find them out and force them to leave."""
        unused = {m.key_hash: m for m in failed}
        self._unused_since = {key: self._unused_since.get(key, now) for key in unused}
        due = [unused[key] for key, since in self._unused_since.items() if now - since > UNUSED_S]
        await self._change_all([(member, self._forget, None) for member in due[:FORGOTTEN_AT_ONCE]])
        if due:
            self._forgotten.info(
                "removed node names that were enrolled but never used", nodes=len(due), for_s=int(UNUSED_S)
            )

    async def _forget(self, member: MemberRow, _how: None) -> None:
        await self._node.deregister(member.name, member.node_id)
        await self._node.own_write(ForgetNode(name=member.name), hold_s=2)

    async def _forget_strangers(self, now: float) -> None:
        """A state that was put back has nodes that are no members any more: nobody hears whether they live, and their
        services would pass for ever. Nodes without serfHealth are somebody else's business."""
        tables = self._node.store.tables
        replaced = tables.replaced.rows.get("", 0)
        if replaced != self._replaced[0]:
            self._replaced = replaced, now + GRACE_S
        if now < self._replaced[1]:
            return
        members: set[str] = set()
        strangers: list[str] = []
        async for rows in in_slices(list(tables.members.rows.values())):
            members.update(m.name.lower() for m in rows if m.status != "left")
        async for names in in_slices(list(tables.nodes.rows)):
            strangers += [
                name
                for name in names
                if name.lower() not in members
                and (check := tables.checks.get((name, SERF_HEALTH))) is not None
                and check.modify_index < replaced
            ]
        for name in strangers[:FORGOTTEN_AT_ONCE]:
            await self._node.own_write(Deregister(node=name), hold_s=2)
        if strangers:
            self._forgotten.info("removing restored nodes that are not members", nodes=len(strangers))
        else:
            self._replaced = replaced, math.inf

    # -- sessions ---------------------------------------------------------------------------------------------

    async def _expire(self, now: float) -> None:
        node, expired = self._node, list[SessionRow]()
        async for rows in in_slices(list(node.store.tables.sessions.rows.values())):
            for row in rows:
                if row.id not in node.session_seen and row.id in node.store.tables.sessions.rows:
                    node.session_seen[row.id] = now
            expired += plan_expired(rows, node.session_seen, now)
        if len(expired) > CHANGED_IN_A_ROUND:
            self.kick()
        for row in expired[:CHANGED_IN_A_ROUND]:
            if not plan_expired((row,), node.session_seen, node.clock()):
                continue  # renewed while another was ended
            log.info("session expired", session=row.id, node=row.node)
            index = self._node.store.session_seen(row.id)
            if index is not None:
                await self._node.own_write(ExpireSession(id=row.id, seen_index=index), hold_s=2)
