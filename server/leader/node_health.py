"""Keeps each node's member status and serfHealth check current, and removes nodes that leave or are revoked.

Each follower reports to the leader when it last heard from each of its agents. The leader passes those reports to
`failure_detector.py`, and writes the resulting status changes to the Raft log. A node that is too old to connect counts
as failed even though it responds to probes, because its checks and proxies get no updates.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from itertools import batched

from rostra import CONSUL_API_VERSION
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices, next_slice
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.leader.failed_sessions import keeps_sessions
from rostra.server.leader.failure_detector import BACK_S, GRACE_S, PARTING_S, FailureDetector, Node, Round
from rostra.server.leader.revocation import revoke_node
from rostra.server.node.home import hides_failure
from rostra.server.node.refused_nodes import NODES_MAX
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import REPLICA, voters
from rostra.server.state.discovery.catalog import SERF_HEALTH, Deregister, Register
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.key_value.lock import member_of
from rostra.server.state.membership.cluster import SetMemberStatus
from rostra.server.state.membership.departure import RemoveMember
from rostra.server.state.membership.failure import FailNode, serf_health
from rostra.server.state.membership.join_token import RevokeJoinToken
from rostra.wire.errors import Conflict, NoLeader, NotFound, RostraError, Timeout
from rostra.wire.feature_level import is_outdated_release, unsupported
from rostra.wire.methods import Done
from rostra.wire.methods.members import REPORT_AGENTS, ConnectedAgents, Revocation
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient
from rostra.wire.values.shell import shell_words

log = get("leader")

REPORT_EVERY_S = 0.5
#: The number of members that are examined or reported in one event loop step.
SLICE = 256
#: The most members that are written about per round, so that a cold start does not delay other duties.
WRITES_PER_ROUND = 256
#: The number of member slices that are compared with the catalog per round, besides the members that have changed.
COMPARED_SLICES = 1
#: The number of members whose changes are written concurrently.
CHANGED_AT_ONCE = 16
#: The number of port checks that start in one event loop iteration.
PORT_CHECKS_AT_ONCE = 8
#: A write for a node that the state machine refused is tried again after this long.
REFUSED_S = 10.0
#: An enrolled name whose node never reported its trust anchors is removed after it has been failed for this long.
UNUSED_S = 60.0
FORGOTTEN_AT_ONCE = 16

#: A planned write about a member, and the member's row when it was planned.
_Change = tuple[MemberRow, Callable[[], Awaitable[None]]]


def is_unused(member: MemberRow) -> bool:
    """Return whether a client node enrolled its name but never ran as an agent.

    A real agent reports which CA certificates it trusts (`member.anchors`) right after enrolling.
    """
    return member.role == "client" and not member.voter and not member.anchors


def is_only_in_consul(node: ServerNode, member: MemberRow) -> bool:
    """Return whether a migration copies a member's node from Consul with its health, since no agent runs."""
    tables = node.tables
    migration = tables.migration.get("")
    name = member.name.lower()
    if migration is None or name not in migration.agents or name in tables.attached_hosts.rows:
        return False
    return is_unused(member) or (member.status == "failed" and hides_failure(node.store, member.name))


class NodeHealth:
    """Tracks which nodes are alive. A follower reports its connected agents; the leader decides each node's status."""

    def __init__(
        self,
        node: ServerNode,
        wake: Callable[[], None],
        *,
        sessions: Callable[[], Iterable[tuple[Node, float]]],
        has_agent: Callable[[], bool],
        start_round: Callable[[Round, Callable[[], None], Callable[[], None]], object],
        start_port_check: Callable[[MemberRow, Callable[[], None]], object],
        probe: Callable[[MemberRow], Awaitable[bool]],
        remove_server: Callable[[str], Awaitable[object]],
        is_leaving: Callable[[str], bool],
    ) -> None:
        """Store the callbacks that this class needs.

        `wake` makes the leader's task loop run again early. `sessions` (`Agents.ages`) lists the connected agents and
        the seconds since each was heard. `start_round` starts a round of probes (`Probing.carry_out`), and
        `start_port_check` a port check (`Probing.check_port`). `has_agent` tells whether an agent has ever run on this
        host.
        """
        self._node = node
        self._wake = wake
        self._sessions = sessions
        self._probe = probe
        self._remove_server = remove_server
        self._is_leaving = is_leaving
        self._has_agent = has_agent
        self._start_round = start_round
        self._start_port_check = start_port_check
        self._liveness = FailureDetector()
        self._followers: dict[str, bool] = {}  # id -> whether its host has an agent
        #: The descriptions of the members that a server has refused for their level, until they are heard again.
        self._outdated: LimitedMap[Node, str] = LimitedMap(NODES_MAX)
        self._compared = self._looked_at = 0  # the slice to compare next; the last round's index
        self._doubted = RateLimited(log, 60.0)
        self._postponed = RateLimited(log, 60.0)
        self._parting: dict[str, float] = {}  # key of a leaving node -> until when it is ignored
        self._replaced = (0, math.inf)  # the index of the last restore; when its grace period ends
        self._changing = asyncio.Lock()  # keeps a duty's write about a member from following its leave
        self._unused_since: dict[str, float] = {}  # by the hash of the key
        self._refused = RateLimited(log, 60.0)
        self._forgotten = RateLimited(log, 60.0)
        self._refused_until: dict[str, float] = {}  # by member name

    def became_leader(self, now: float) -> None:
        """Discard what was learned in an earlier term, and start the grace period in which agents may reconnect."""
        self._looked_at = 0
        self._liveness.begin(now)
        self._followers.clear()
        self._outdated.clear()
        self._refused_until.clear()

    @property
    def suspects(self) -> int:
        return self._liveness.suspects

    def silence_s(self, member: MemberRow) -> float:
        return self._liveness.silence_s(member, self._node.clock())

    def heard(self, nodes: Iterable[Node]) -> None:
        """Record that these nodes are alive now."""
        self.heard_ago((node, 0.0) for node in nodes)

    def heard_ago(self, ages: Iterable[tuple[Node, float]], server_id: str = "") -> None:
        """Record how many seconds ago this server, or the follower `server_id`, heard from each node's agent.

        Each item of `ages` is ((node name, key hash), seconds). The key hash is "" for the agent on a server's own
        host. An item is ignored if its node name is bound to another key.
        """
        now = self._node.clock()
        members = self._node.store.tables.members.rows
        for (name, key_hash), age_s in ages:
            member = members.get(name)
            if member is not None and key_hash in ("", member.key_hash) and member.key_hash not in self._parting:
                via = "" if member.role == "server" else server_id
                self._liveness.heard((member.name, member.key_hash), now - age_s, via)
                if self._outdated:
                    self._outdated.pop((member.name, member.key_hash), None)

    def refused(self, refusals: Iterable[tuple[str, str, str]]) -> None:
        """Record the members that a server has refused, each as (name, key hash, description). See `heard_ago`."""
        for name, key_hash, outdated in refusals:
            member = self._node.store.tables.members.get(name)
            if member is not None and key_hash in ("", member.key_hash):
                self._outdated[member.name, member.key_hash] = outdated

    def reported(self, server_id: str, *, has_agent: bool) -> None:
        """Record that a follower has reported, and whether its host has an agent."""
        self._liveness.reported(server_id, self._node.clock())
        self._node.lock_timers.note_report(server_id)
        self._followers[server_id] = has_agent

    async def force_leave(self, name: str, *, prune: bool) -> None:
        """Mark a dead node as left and remove it from the catalog. With `prune`, also free its name.

        If the node is a server, it is also removed from the Raft configuration. The call is idempotent, and a node that
        returns later becomes alive again. Raises NotFound for an unknown name, and Conflict if the node is alive.
        """
        node = self._node
        tables = node.store.tables
        member = tables.members.get(name)
        if member is None:
            raise NotFound(f"no member is called {name!r}")
        is_up = member.role == "server" and self._is_up(member.node_id)  # even if its agent has failed
        is_heard = is_up or not self._liveness.is_silent(member, node.clock())
        if (is_up and member.voter) or (member.status == "alive" and (is_heard or await self._probe(member))):
            how = (
                "stop its agent first" if member.status == "alive" else "its server process is running; stop that first"
            )
            if member.voter:
                how += (
                    ", or take the server out with"
                    f" `rostra operator raft remove-peer -id={shell_words(member.node_id)}`"
                )
            raise Conflict(f"node {name!r} ({member.address}) is alive: {how}", reason=Reason.NODE_IS_ALIVE)
        await self._take_out(member, prune=prune)
        log.info("node force-left", node=name, pruned=prune)

    async def revoke(self, name: str, *, key_hash: str | None = None, only_previous: bool = False) -> Revocation:
        """Revoke a node, even if it is alive: see `revoke_node`. Raises NotFound or Conflict."""
        take_out = partial(self._take_out, prune=True)
        return await revoke_node(self._node, name, take_out, key_hash=key_hash, only_previous=only_previous)

    async def leave(self, name: str, key_hash: str) -> None:
        """Remove a node that is leaving gracefully. Idempotent. Raises Conflict for a server that the quorum needs.

        The last voter is not removed, because it has the only copy of the cluster's data.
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
        """Give a node's agent a grace period to restart. On a busy host, a restart can outlast the failure detection
        time.
        """
        self._liveness.expect_restart(key_hash, self._node.clock())

    def _deduct_silences(self) -> None:
        """Shorten the closed time of the locks that silent nodes have lost. A new leader counts from its election."""
        node = self._node
        for name in node.lock_timers.silent_nodes()[:SLICE]:
            member = node.store.try_read(partial(member_of, node=name))
            heard_at = now = node.clock()
            if member is not None and member.status != "left":  # else the failure detector has forgotten it
                heard_at = max(self._liveness.since, now - self._liveness.silence_s(member, now))
            node.lock_timers.deduct_silence(name, heard_at)

    async def _take_out(self, member: MemberRow, *, prune: bool) -> None:
        """Remove a member from the Raft configuration, the failure detector and the catalog."""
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
                        await self._node.own_write(RevokeJoinToken(token_id), hold_s=2)  # it would admit it again
                await self._remove(member)

    async def _remove(self, member: MemberRow) -> None:
        await self._node.own_write(RemoveMember(member.name, member.key_hash), hold_s=2)

    async def report(self) -> None:
        """Send the leader this follower's connected agents. Call this every `REPORT_EVERY_S`."""
        self._node.refused_nodes.update_condition(self._node.store.tables.members.rows)
        peer = self._node.forwarder.route()
        if peer is None or not peer.open:
            return
        last = None
        with contextlib.suppress(TimeoutError, RostraError):
            async for part in in_slices(self._sessions(), SLICE, ESSENTIAL):
                last = self._send_report(peer, part)  # pipelined, because the leader may be far away
            async with asyncio.timeout(1.0):
                await (last or self._send_report(peer, []))

    def _send_report(self, leader: RpcClient, ages: list[tuple[Node, float]]) -> asyncio.Future[Done]:
        report: ConnectedAgents = {
            "names": [name for (name, _), _ in ages],
            "keys": [key for (_, key), _ in ages],
            "ages_ms": [int(age_s * 1000) for _, age_s in ages],
            "has_agent": self._has_agent(),
        }
        if refused := self._node.refused_nodes.take_unreported():
            report["refused"] = refused
        call = REPORT_AGENTS.call(leader, report)
        call.add_done_callback(lambda call: call.cancelled() or call.exception())
        return call

    # -- on the leader ----------------------------------------------------------------------------------------

    async def check(self) -> None:
        node = self._node
        liveness = self._liveness
        now = self._node.clock()
        self._parting = {key: until for key, until in self._parting.items() if now < until}
        node.refused_nodes.update_condition(node.store.tables.members.rows)
        self.refused(node.refused_nodes.take_unreported())
        async for ages in in_slices(self._sessions(), SLICE, ESSENTIAL):
            self.heard_ago(ages)
        self._hear_servers()
        self._deduct_silences()
        members = list(node.store.tables.members.rows.values())
        changes: list[_Change] = []
        unused: list[MemberRow] = []
        alive = 0
        slices = len(members) // SLICE + 1
        turn = self._compared = (self._compared + COMPARED_SLICES) % slices
        index = self._looked_at
        self._looked_at = node.store.index
        async for part in in_slices(members, SLICE, ESSENTIAL):
            now = node.clock()
            turn = turn + 1
            alive += liveness.look(part, len(members), now)
            if turn % slices >= COMPARED_SLICES:
                part = [m for m in part if m.modify_index > index or m.status != "alive"]
            unused += [m for m in part if m.status == "failed" and is_unused(m)]
            if len(changes) < WRITES_PER_ROUND:
                changes += filter(None, (self._correction(member, now) for member in part))
        await self._judge(alive)
        if len(changes) >= WRITES_PER_ROUND:
            self._looked_at = index  # the others are looked at in the next round
            self._wake()
        await self._change_all(changes[:WRITES_PER_ROUND])
        await self._forget_unused(unused, now)
        liveness.keep_only(members)

    def _is_up(self, server_id: str) -> bool:
        return server_id == self._node.node_id or ((peer := self._node.peer(server_id)) is not None and peer.open)

    def _hear_servers(self) -> None:
        """Tell the failure detector which server processes are reachable.

        Normally a server's node counts as alive only if the agent on that host is alive. If no agent has ever run on
        the host, a reachable server process is enough.
        """
        node = self._node
        for server in node.raft.members if node.raft is not None else ():
            member = node.store.tables.members.get(server.name)
            if member is None or member.node_id != server.id or not self._is_up(server.id):
                continue
            if server.id == node.node_id:
                has_agent = self._has_agent()
            else:  # until it has reported, its node stays as it is
                has_agent = self._followers.get(server.id, member.status != "alive")
            if has_agent:
                self._liveness.host_is_up((member.name, member.key_hash))
            else:
                self.heard([(member.name, member.key_hash)])

    def _correction(self, member: MemberRow, now: float) -> _Change | None:
        """Return the write that corrects a member's status or catalog entry, or None if both are right."""
        if now < self._refused_until.get(member.name, 0.0) or self._is_leaving(member.name):
            return None
        outdated = self._outdated.get((member.name, member.key_hash)) if self._outdated else None
        if member.status == "alive" and outdated and self._liveness.is_silent(member, now):
            return member, partial(self._fail, member)
        if member.status == "alive":
            return None if self._is_registered(member) else (member, partial(self._register, member, True))
        was_server = member.role == "server" and not member.voter  # heard or not, it has left
        if self._liveness.silence_s(member, now) < BACK_S and not was_server:
            return member, partial(self._mark, member, "alive")
        if is_only_in_consul(self._node, member) and member.status == "failed" and not self._has_server_service(member):
            return None
        if member.status == "failed" and self._passes(member):  # leadership was lost between the writes of `_mark`
            return member, partial(self._register, member, False)
        if member.status == "failed" and outdated and self._may_explain(member):
            return member, partial(self._explain, member, outdated)
        if self._is_partly_removed(member):
            return member, partial(self._node.deregister, member.name, member.node_id.lower())
        return None

    def _may_explain(self, member: MemberRow) -> bool:
        """Return whether a failed node's serfHealth lacks a reason. Writing one would end its sessions too early."""
        tables = self._node.store.tables
        name = tables.node_name(member.name)
        check = tables.checks.get((name, SERF_HEALTH))
        if check is None or check.output != serf_health(False)["output"]:
            return False
        key = name, SERF_HEALTH.lower()
        return self._node.store.try_read(lambda tables: not tables.sessions_by_check.get(key)) is True

    async def _explain(self, member: MemberRow, outdated: str) -> None:
        check = serf_health(False) | {"output": f"Agent refused: {unsupported(outdated)}"}
        await self._node.own_write(Register(node=member.name, skip_node_update=True, checks=(check,)), hold_s=2)

    def _is_partly_removed(self, member: MemberRow) -> bool:
        """Return whether a member has left, but the leader failed before it removed the node from the catalog."""
        if member.status != "left":
            return False
        if member.voter and self._is_up(member.node_id):  # it is still a server, and becomes alive again
            return False
        tables = self._node.store.tables
        row = tables.nodes.get(tables.node_name(member.name))
        return row is not None and row.id == member.node_id.lower() and (row.name, SERF_HEALTH) in tables.checks.rows

    @contextlib.contextmanager
    def _refusals_of(self, member: MemberRow) -> Iterator[None]:
        """Catch and log the error if a write about `member` is refused, for example because of a name conflict.

        The leader's other tasks then continue. NoLeader and Timeout are re-raised.
        """
        try:
            yield
        except NoLeader, Timeout:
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

    def _has_server_service(self, member: MemberRow) -> bool:
        tables = self._node.store.tables
        return member.role == "server" and (tables.node_name(member.name), "consul") in tables.services.rows

    def _is_listed(self, name: str, member: MemberRow) -> bool:
        """Return whether the catalog has this server's `consul` service with the current port and metadata.

        The metadata can be outdated because older versions registered fewer fields.
        """
        service = self._node.store.tables.services.get((name, "consul"))
        return service is not None and (service.port, dict(service.meta)) == (member.rpc_port, self._meta(member))

    def _meta(self, member: MemberRow) -> dict[str, str]:
        """Return the metadata of the `consul` service, in the form that Consul's clients expect."""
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
        """Start probes of suspect nodes in the background, and mark as failed the nodes that answered none of their
        probes.
        """
        node = self._node
        servers = [one for one in self._followers if self._is_up(one)]
        plan = self._liveness.plan(alive, [node.node_id, *servers], node.clock())
        if plan.too_many:
            self._doubted.warn("many nodes are unreachable at once: probing each twice", nodes=plan.too_many, of=alive)
        if slow := self._liveness.slow:
            self._postponed.warn("nodes are silent but their ports are open: assuming overload", nodes=slow, of=alive)
        for at, member in enumerate(plan.port_checks, 1):
            self._start_port_check(member, partial(self._port_is_open, (member.name, member.key_hash)))
            if at % PORT_CHECKS_AT_ONCE == 0:
                await next_slice(ESSENTIAL)
        for round_ in plan.rounds:
            suspect = round_.member.name, round_.member.key_hash
            self._start_round(round_, partial(self._answered, round_.member), partial(self._port_is_open, suspect))
            await next_slice(ESSENTIAL)
        await self._change_all([(member, partial(self._fail, member)) for member in plan.failed])

    def _port_is_open(self, suspect: Node) -> None:
        self._liveness.port_is_open(suspect, self._node.clock())

    def _answered(self, member: MemberRow) -> None:
        if member.key_hash not in self._parting and not self._is_outdated(member):
            self._liveness.answered((member.name, member.key_hash), self._node.clock())

    def _is_outdated(self, member: MemberRow) -> bool:
        """The recorded release matters too, because a node that stays with an old server is never refused."""
        return (member.name, member.key_hash) in self._outdated or is_outdated_release(member.version)

    async def _fail(self, member: MemberRow) -> None:
        if self._liveness.is_silent(member, self._node.clock()):  # else it came back while others failed
            if self._is_outdated(member):
                log.warn("node failed: it is connected to no server, and its release is too old", node=member.name)
            else:
                log.warn("node failed: it is connected to no server and does not respond to a probe", node=member.name)
            await self._mark(member, "failed")
            self._node.counts["nodes_failed"] += 1

    async def _change_all(self, changes: list[_Change]) -> None:
        """Carry out planned writes, skipping members that have changed or begun to leave since the plan was made."""

        async def change(member: MemberRow, write: Callable[[], Awaitable[None]]) -> None:
            if not self._is_leaving(member.name) and self._node.store.tables.members.get(member.name) == member:
                with self._refusals_of(member):
                    await write()

        for batch in batched(changes, CHANGED_AT_ONCE, strict=False):
            async with self._changing:
                some = (change(*one) for one in batch)
                errors = [error for error in await asyncio.gather(*some, return_exceptions=True) if error]
            if errors:
                raise errors.pop()

    async def _mark(self, member: MemberRow, status: str) -> None:
        await self._node.own_write(SetMemberStatus(name=member.name, status=status, key_hash=member.key_hash), hold_s=2)
        if not self._is_leaving(member.name):
            await self._register(member._replace(status=status), status == "alive")

    async def _register(self, member: MemberRow, alive: bool) -> None:
        tables = self._node.store.tables
        if is_only_in_consul(self._node, member):
            if self._has_server_service(member):  # no check would show that this instance has failed
                await self._node.own_write(Deregister(member.name, service_id="consul"), hold_s=2)
            return
        if not alive and keeps_sessions(self._node) and self._passes(member):
            await self._node.own_write(FailNode(member.name), hold_s=2)
            return
        service = None
        if member.role == "server":
            service = {
                "id": "consul",
                "name": "consul",
                "port": member.rpc_port,
                "meta": self._meta(member),
            }
        # The agent owns the node's row, and its write may already be in the log. So only create or correct the row.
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
        """Remove names that were enrolled but never used, so that no operator has to force-leave them."""
        unused = {m.key_hash: m for m in failed if not is_only_in_consul(self._node, m)}
        self._unused_since = {key: self._unused_since.get(key, now) for key in unused}
        due = [unused[key] for key, since in self._unused_since.items() if now - since > UNUSED_S]
        await self._change_all([(member, partial(self._forget, member)) for member in due[:FORGOTTEN_AT_ONCE]])
        if due:
            self._forgotten.info(
                "removed node names that were enrolled but never used", nodes=len(due), for_s=int(UNUSED_S)
            )

    async def _forget(self, member: MemberRow) -> None:
        await self._node.deregister(member.name, member.node_id)
        await self._remove(member)

    async def remove_restored_nodes(self, now: float) -> None:
        """After a snapshot restore, deregister the catalog nodes that are not members of this cluster.

        No agent runs their checks, so their services would stay passing forever. Nodes without a serfHealth check are
        external nodes and are kept.
        """
        tables = self._node.store.tables
        replaced = tables.replaced.rows.get("", 0)
        if replaced != self._replaced[0]:
            self._replaced = replaced, now + GRACE_S
        if now < self._replaced[1] or tables.migration.rows:  # a migration copies such nodes from Consul
            return
        members: set[str] = set()
        orphans: list[str] = []
        async for rows in in_slices(list(tables.members.rows.values()), SLICE, ESSENTIAL):
            members.update(m.name.lower() for m in rows if m.status != "left")
        async for names in in_slices(await self._node.read(lambda tables: list(tables.nodes.rows)), SLICE, ESSENTIAL):
            orphans += [
                name
                for name in names
                if name.lower() not in members
                and (check := tables.checks.get((name, SERF_HEALTH))) is not None
                and check.modify_index < replaced
            ]
        for name in orphans[:FORGOTTEN_AT_ONCE]:
            await self._node.own_write(Deregister(node=name), hold_s=2)
        if orphans:
            self._forgotten.info("removing restored nodes that are not members", nodes=len(orphans))
        else:
            self._replaced = replaced, math.inf
