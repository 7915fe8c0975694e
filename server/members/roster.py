"""Changes to the cluster's list of servers: admission, promotion, address changes and removal.

The list is the Raft configuration (`raft/configuration.py`). Only the leader changes it, one change at a time. A new
server, identified by its TLS-verified key, repeats a join request ("bootstrap.join"). Until it is admitted, the
responses tell it only which server is the leader. `sync_rows` updates the state store's member rows, which reserve the
servers' node names, to match the configuration. The RPC dispatcher, RPC methods and `autopilot.py` call this module.
"""

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.tasks import shield, wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.members.bootstrap_file import Membership, ServerInfo, dump_membership, parse_server
from rostra.server.members.bootstrap_protocol import MEMBER, WAITING
from rostra.server.members.enrolment import enrolment_problem
from rostra.server.members.introduction import introduce, introduced
from rostra.server.node.server_node import ServerNode
from rostra.server.raft.configuration import LEARNER, REPLICA, VOTER, Member, Members, voters
from rostra.server.raft.log import RaftLog
from rostra.server.rpc.arguments import Peer, about_node
from rostra.server.state.membership.cluster import (
    CLUSTER_CA_KEY,
    FORMER_CA_KEY,
    NEXT_CA_KEY,
    BindNode,
    SetMemberStatus,
    SetVoter,
)
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy
from rostra.wire.errors import BadRequest, Conflict, NoLeader, NotFound, Timeout
from rostra.wire.feature_level import LEVEL, Hold, version_in
from rostra.wire.methods.raft import RaftConfiguration, RaftMember, WaitingServer
from rostra.wire.values.address import host_port
from rostra.wire.values.shell import shell_words

log = get("servers")

WAITING_MAX = 64
#: The number of servers removed by autopilot that are remembered, to show them to operators.
REMOVED_MAX = 16
#: How long a server is without a leader before it queries others or accepts introductions. An election takes less.
ALONE_S = 2.0
#: A waiting server asks every half second. It is dropped from the waiting list after this much silence.
WAITING_S = 10.0
#: How long `admit` waits for the server's join request, in case the leader is new or the server has just started.
SOON_S = 2.0
#: The timeout of a configuration change, which must be committed by a majority of the new configuration.
CHANGE_S = 5.0


@dataclass(slots=True)
class Waiting:
    """A server that has asked to be admitted, indexed by its TLS-verified key hash."""

    node_id: str
    name: str
    key_hash: str
    host: str
    port: int
    suffrage: str
    version: str
    since: float
    seen: float
    level: int = LEVEL  # the feature level that it announces
    hold: Hold | None = None

    @property
    def address(self) -> str:
        return host_port(self.host, self.port)


def majority(count: int) -> int:
    return count // 2 + 1


def address_of(member: Member) -> str:
    return host_port(member.host, member.port)


def find(members: Collection[Member], *, node_id: str = "", name: str = "", address: str = "") -> Member:
    """Return the server with this id, name or address.

    Raises BadRequest if none of the three is given, NotFound if no server matches, and Conflict if several servers
    share the address.
    """
    if not (node_id or name or address):
        raise BadRequest("specify the server by its id, name or address")
    found = [
        m
        for m in members
        if (not node_id or m.id == node_id)
        and (not name or m.name == name)
        and (not address or address_of(m) == address)
    ]
    if not found:
        meant = " and ".join(filter(None, (node_id and f"id {node_id}", name and f"name {name!r}", address)))
        names = ", ".join(f"{m.name} ({address_of(m)})" for m in members)
        raise NotFound(f"no server with {meant} in this cluster; its servers are {names}")
    if len(found) > 1:
        raise Conflict(f"more than one server has the address {address}: specify the server by its id")
    return found[0]


def removal_problem(members: Collection[Member], reachable: Collection[str], leaving: Member) -> str:
    """Return a message that explains why removing the server `leaving` would cost the quorum, or "" if removal
    is safe.
    """
    if not leaving.votes:
        return ""
    rest = [m for m in members if m.votes and m.id != leaving.id]
    if not rest:
        return f"{leaving.name} is the last voting server: the cluster could not commit anything without it"
    here = [m for m in rest if m.id in reachable]
    if len(here) >= majority(len(rest)):
        return ""
    lost = ", ".join(m.name for m in rest if m.id not in reachable)
    return (
        f"without {leaving.name} {majority(len(rest))} of {len(rest)} voting servers are needed, and only {len(here)}"
        f" can be reached: bring back {lost} first, or remove it instead"
    )


class Roster:
    """Admits, promotes and removes the cluster's servers, and tracks the servers that wait for admission.

    `hello()` returns this server's description of itself. `hint(id, host, port)` records the address from which a
    server was heard, and `where(member)` returns that address. `introduce(members)` makes Raft accept messages from
    servers outside its configuration.
    """

    def __init__(
        self,
        node: ServerNode,
        *,
        serf_port: int,
        version: str,
        hello: Callable[[], dict[str, Any]],
        hint: Callable[[str, str, int], None],
        where: Callable[[Member], tuple[str, int]],
        introduce: Callable[[Members], None],
        policy: AccessPolicy = OPEN,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._node = node
        self._policy = policy
        self._serf_port = serf_port
        self._version = version
        self._serf_ports: dict[str, int] = {}  # by server id
        self._hello = hello
        self._hint = hint
        self._where = where
        self._introduce = introduce
        self._now = now
        self._waiting: dict[str, Waiting] = {}
        # by autopilot: id -> (name, address, when)
        self._removed: LimitedMap[str, tuple[str, str, float]] = LimitedMap(REMOVED_MAX)
        self._change = ""  # describes the change in progress
        self._removing = asyncio.Lock()  # serializes removals, which have several steps
        self._refused = RateLimited(log, 60.0)
        self._announced = RateLimited(log, 1.0)
        self._versions: dict[str, str] = {node.node_id: version}
        #: The names of servers that an operator is removing. Hearing from them must not mark them alive.
        self.leaving: set[str] = set()

    # -- admission -------------------------------------------------------------------------------------------

    def answer_join(self, args: dict[str, object], peer: Peer) -> dict[str, object]:
        """Return the response to "bootstrap.join". Raises BadRequest or Denied."""
        sender = parse_server(args)
        if (sender.node_id, sender.name) != (peer.node_id, peer.name) or sender.key_hash != peer.key_hash:
            raise BadRequest(f"{peer.name} asks for another name, id or key than its certificate has")
        if sender.datacenter != self._node.datacenter:
            raise BadRequest(
                f"{sender.name} is in datacenter {sender.datacenter!r}, this cluster in {self._node.datacenter!r}"
            )
        about_node(args, sender.datacenter, "")  # validates the address and the version
        if not sender.rpc_port:
            raise BadRequest(f"{sender.name} did not send a valid port")
        answer: dict[str, Any] = {**self._hello(), "state": "", "leader": "", "reason": ""}
        raft = self._node.raft
        if raft is None:
            return {**answer, "reason": f"{self._node.name} has not joined a cluster yet"}
        member = next((m for m in raft.members if m.key_hash == peer.key_hash), None)
        if member is not None:
            self._hint(member.id, sender.address, sender.rpc_port)
            answer |= self.introduction() or {"membership": dump_membership(self._membership(raft))}
            if raft.members_committed:
                return {**answer, "state": MEMBER}
            # Tell a listed server even if the configuration is uncommitted: committing it may need that server.
            return {**answer, "reason": "it is being admitted"}
        is_alone = raft.leader_id is None and raft.last_heard_age_s() > ALONE_S
        if is_alone and self.accept_introduction(sender, args, peer.key_hash):
            return {**answer, "reason": f"{self._node.name} did not know this server, and now accepts its messages"}
        if not raft.is_leader:
            leader = next((m for m in raft.members if m.id == raft.leader_id), None)
            return {**answer, "state": WAITING, "leader": address_of(leader) if leader is not None else ""}
        return {
            **answer,
            "state": WAITING,
            "leader": host_port(answer["address"], answer["rpc_port"]),
            "reason": self._record_request(sender, args, peer),
        }

    def introduction(self) -> dict[str, object]:
        """Return this server's member list and its proof of being a server (`introduction.py`), or {} if it has none
        yet.

        They are sent to a peer whose Raft configuration may not list this server.
        """
        raft = self._node.raft
        ca_key_pem = self._node.store.secret(CLUSTER_CA_KEY)
        if raft is None or not ca_key_pem:
            return {}
        return introduce(self._membership(raft), self._hello()["key_hash"], ca_key_pem)

    def accept_introduction(self, sender: ServerInfo, message: Mapping[str, object], key_hash: str) -> bool:
        """Verify the sender's proof of being a server, and accept Raft messages from the servers that `message` lists.

        Call this only while there is no leader. Return whether the proof was valid. Raises BadRequest.
        """
        me = self._hello()["key_hash"]
        cluster_id = self._node.cluster_id
        # During a CA rotation, one of the two servers may be a step ahead of the other.
        keys = [key for name in (CLUSTER_CA_KEY, NEXT_CA_KEY, FORMER_CA_KEY) if (key := self._node.store.secret(name))]
        found = (introduced(message, key_hash, me=me, cluster_id=cluster_id, ca_key_pem=key) for key in keys)
        membership = next(filter(None, found), None)
        if membership is None:
            return False
        self._introduce(membership.as_members())
        self._hint(sender.node_id, sender.address, sender.rpc_port)  # it may have moved since that list was made
        return True

    def _record_request(self, sender: ServerInfo, args: dict[str, object], peer: Peer) -> str:
        """Record a join request. Return why the server cannot be admitted, or ""."""
        suffrage = args.get("suffrage")
        if suffrage not in (LEARNER, REPLICA):
            raise BadRequest(f"a server is admitted as {LEARNER} or {REPLICA}")
        if missing := self._policy.missing_in(self._policy.after(peer.about)):
            problem = f"{sender.name} would open the cluster: give it {' and '.join(missing)}, and restart it"
            self._refused.warn("a server is not admitted", key=sender.name, reason=problem)
            return problem
        now = self._now()
        self._forget_silent(now)
        old = self._waiting.get(sender.key_hash)
        if old is None:
            # A server whose data was wiped returns with a new key, so drop its entry under the old key.
            new = (sender.name, sender.address, sender.rpc_port)
            for key_hash in [k for k, w in self._waiting.items() if (w.name, w.host, w.port) == new]:
                del self._waiting[key_hash]
            if len(self._waiting) >= WAITING_MAX:
                return f"{WAITING_MAX} servers are already waiting to be admitted"
            tables = self._node.store.tables
            row = tables.members.get(sender.name)
            is_new = sender.key_hash in tables.invited_servers() and (row is None or row.status != "left")
            self._announced.info(
                "a server is waiting to be admitted to the cluster",
                server=sender.name,
                id=sender.node_id,
                address=sender.host_port,
                hint="it joined with a server token, and is admitted automatically"
                if is_new
                else f"admit it with `rostra operator raft add-peer {shell_words(sender.name)}`",
            )
        waiting = self._waiting[sender.key_hash] = Waiting(
            sender.node_id,
            sender.name,
            sender.key_hash,
            sender.address,
            sender.rpc_port,
            str(suffrage),
            peer.version,
            old.since if old is not None else now,
            now,
            peer.level,
            peer.hold,
        )
        return self._admission_problem(waiting)

    def _forget_silent(self, now: float) -> None:
        for key_hash in [k for k, w in self._waiting.items() if now - w.seen > WAITING_S]:
            del self._waiting[key_hash]

    def _admission_problem(self, new: Waiting) -> str:
        raft = self._leading()
        name = new.name
        for member in raft.members:
            if member.name == name:
                return (
                    f"{name} is the name of a server of this cluster with another key ({member.id} at"
                    f" {address_of(member)}): if the new one replaces it, run"
                    f" `rostra operator raft remove-peer -id={shell_words(member.id)}` first"
                )
            if member.id == new.node_id:
                return (
                    f"{name} has the node id of server {member.name} ({address_of(member)}): remove the file node-id in"
                    " its data directory and start it again"
                )
        return self._node.level.refusal(name, new.version, new.level, new.hold) or enrolment_problem(
            self._node.store.tables, name, new.node_id, new.key_hash
        )

    def waiting(self) -> list[Waiting]:
        """Return the servers that wait for admission, sorted by name. Only the leader knows them."""
        self._forget_silent(self._now())
        return sorted(self._waiting.values(), key=lambda w: (w.name, w.node_id))

    def describe_waiting(self) -> list[WaitingServer]:
        now = self._now()
        return [
            {
                "id": w.node_id,
                "name": w.name,
                "address": w.address,
                "suffrage": w.suffrage,
                "key_hash": w.key_hash,
                "version": w.version,
                "waiting_s": round(now - w.since, 1),
                "heard_s": round(now - w.seen, 1),
                "problem": self._admission_problem(w),
            }
            for w in self.waiting()
        ]

    # -- changes of the list ------------------------------------------------------------------------------------

    async def admit(self, *, name: str = "", node_id: str = "") -> Member:
        """Admit a waiting server as a learner or a replica. Raises NotFound, Conflict, NoLeader or Timeout."""
        raft = self._leading()
        until = self._now() + SOON_S
        if not (name or node_id):
            raise BadRequest("specify the server to admit by its name or id")
        while not (found := [w for w in self.waiting() if name in ("", w.name) and node_id in ("", w.node_id)]):
            present = next((m for m in raft.members if name in ("", m.name) and node_id in ("", m.id)), None)
            if present is not None:
                raise Conflict(f"{present.name} is a server of this cluster already ({present.suffrage})")
            if self._now() < until:
                await asyncio.sleep(0.1)
                raft = self._leading()
                continue
            others = ", ".join(w.name for w in self.waiting()) or "none"
            raise NotFound(
                f"no server {name or node_id!r} is waiting to be admitted (waiting: {others}):"
                " start it with the address of a server in retry_join, and look at its log."
                " Without a shared secret, it needs a token from `rostra join-token create -role=server` instead"
            )
        if len(found) > 1:
            ids = ", ".join(f"{w.node_id} at {w.address}" for w in found)
            raise Conflict(
                f"{len(found)} servers called {name!r} are waiting to be admitted ({ids}): specify one by its id"
            )
        new = found[0]
        if problem := self._admission_problem(new):
            raise Conflict(problem)
        self._check_no_change()
        member = Member(new.node_id, new.host, new.port, new.key_hash, new.name, new.suffrage)
        # Bind the name before changing the configuration, so that no other node can take it in between.
        await self._bind(member)
        await self._change_to((*raft.members, member), f"adding {member.name}")
        self._waiting.pop(new.key_hash, None)
        log.info("admitted a server", server=member.name, id=member.id, address=address_of(member), as_=member.suffrage)
        return member

    async def promote(self, node_id: str) -> None:
        raft = self._leading()
        member = find(raft.members, node_id=node_id)
        if member.suffrage != LEARNER:
            raise Conflict(f"{member.name} is a {member.suffrage}, not a learner")
        await self._change_to(_with(raft.members, replace(member, suffrage=VOTER)), f"promoting {member.name}")

    async def moved(self, node_id: str, host: str, port: int) -> None:
        """Record the new address that a server has reported for itself."""
        raft = self._leading()
        member = find(raft.members, node_id=node_id)
        if (member.host, member.port) != (host, port):
            await self._change_to(_with(raft.members, replace(member, host=host, port=port)), f"moving {member.name}")
            log.info(
                "a server's address changed", server=member.name, before=address_of(member), now=host_port(host, port)
            )

    async def remove(self, *, node_id: str = "", name: str = "", address: str = "") -> Member:
        """Remove a server at an operator's request. Raises BadRequest, NotFound, Conflict or Timeout.

        To remove itself, the leader transfers leadership and raises NoLeader, so that the next leader does the removal.
        """
        async with self._removing:
            return await self._remove(node_id, name, address)

    async def _remove(self, node_id: str, name: str, address: str) -> Member:
        raft = self._leading()
        member = find(raft.members, node_id=node_id, name=name, address=address)
        self._check_removal(raft, member)
        if member.id == self._node.node_id:
            log.info("transferring leadership before this server is removed")
            await raft.transfer()
            raise NoLeader("leadership is being transferred first")
        self._check_no_change()
        row = self._node.store.tables.members.get(member.name)
        row = row if row is not None and row.key_hash == member.key_hash else None
        # Mark the row "left" before the configuration changes, in case this leader fails in between. That status keeps
        # the server from rejoining by itself, as one that autopilot removed may.
        self.leaving.add(member.name)
        try:
            if row is not None:
                await self._set_status(row.name, "left", row.key_hash)
            try:
                await self._remove_from_configuration(raft, member)
            except BadRequest, Conflict:
                if row is not None:
                    await self._set_status(row.name, row.status, row.key_hash)
                raise
            await self.sync_rows()
        finally:
            self.leaving.discard(member.name)
        await self._node.deregister(member.name, member.id)
        log.warn("removed a server from the cluster", server=member.name, id=member.id, address=address_of(member))
        return member

    async def remove_dead(self, node_id: str) -> None:
        """Remove a dead server for autopilot. Unlike a server that an operator removed, it may rejoin automatically."""
        raft = self._leading()
        member = find(raft.members, node_id=node_id)
        self._check_removal(raft, member)
        await self._remove_from_configuration(raft, member)
        self._removed[member.id] = (member.name, address_of(member), self._now())

    async def transfer(self, *, node_id: str = "", name: str = "") -> Member:
        """Transfer leadership to the given server, or else to the most up-to-date one. Return the new leader."""
        raft = self._leading()
        to = ""
        if node_id or name:
            member = find(raft.members, node_id=node_id, name=name)
            if not member.votes:
                raise Conflict(f"{member.name} cannot lead: it is a {member.suffrage} and does not vote")
            if member.id == self._node.node_id:
                return member
            to = member.id
        elif len(voters(raft.members)) == 1:
            raise Conflict(f"{self._node.name} is the only voting server: no other server can become leader")
        return find(raft.members, node_id=await raft.transfer(to))

    async def _remove_from_configuration(self, raft: RaftLog, member: Member) -> None:
        await self._change_to(tuple(m for m in raft.members if m.id != member.id), f"removing {member.name}")

    def _check_removal(self, raft: RaftLog, member: Member) -> None:
        reachable = {self._node.node_id, *(p.id for p in raft.peers() if p.is_up)}
        if problem := removal_problem(raft.members, reachable, member):
            raise Conflict(problem)

    def _check_no_change(self) -> None:
        """Raise Conflict, naming the change, if another configuration change is in progress."""
        if self._change:
            raise Conflict(f"another change of the servers is in progress ({self._change}): try again when it is done")
        if not self._leading().members_committed:
            raise Conflict(
                "another change of the servers is in progress, begun by the previous leader: try again when it is done"
            )

    async def _change_to(self, new: Members, what: str) -> None:
        self._check_no_change()
        raft = self._leading()
        self._change = what
        change = raft.change_members(new)
        change.add_done_callback(lambda done: self._changed(what, done))
        if not await wait_at_most(CHANGE_S, shield(change)):
            raise Timeout(
                f"{what}: not committed within {CHANGE_S:.0f} s, it may still be done; see `rostra operator raft"
                " list-peers`"
            )

    def _changed(self, what: str, done: asyncio.Future[None]) -> None:
        if not done.cancelled():
            done.exception()  # mark it as retrieved, because the caller may be gone
        if self._change == what:
            self._change = ""

    def _leading(self) -> RaftLog:
        raft = self._node.raft
        if raft is None or not raft.is_leader:
            raise NoLeader
        return raft

    # -- member rows ----------------------------------------------------------------------------------------------

    def note_version(self, server_id: str, hello: Mapping[str, object]) -> None:
        """Record the version that a server announces."""
        if version := version_in(hello):
            self._versions[server_id] = version

    def note_serf_port(self, server_id: str, hello: Mapping[str, object]) -> None:
        """Record the LAN port of the agent on the host of server `server_id`."""
        if type(port := hello.get("serf_port")) is int and 0 < port < 65536:
            self._serf_ports[server_id] = port

    async def sync_rows(self) -> None:
        """Update the member rows so that exactly the servers in the committed Raft configuration are marked as such.

        Raises NoLeader.
        """
        raft = self._leading()
        rows = self._node.store.tables.members
        if not raft.members_committed or not self._node.store.cluster_id:
            return
        keys = {m.name: m.key_hash for m in raft.members}
        for row in [r for r in rows.rows.values() if r.voter and keys.get(r.name) != r.key_hash]:
            await self._node.own_write(SetVoter(name=row.name, voter=False), hold_s=2)
        for member in raft.members:
            try:
                await self._sync_row(member)
            except (BadRequest, Conflict) as e:  # do not hold up the leader's other duties
                self._refused.err("cannot record a server in the state store", key=member.name, reason=e.message)

    async def _sync_row(self, member: Member) -> None:
        rows = self._node.store.tables.members
        known = rows.get(member.name)
        if self._is_leaving(member):
            return
        has_other_port = known is not None and self._serf_ports.get(member.id, known.serf_port) != known.serf_port
        if (
            known is None
            or has_other_port
            or (known.key_hash, known.role, known.address, known.rpc_port, known.version)
            != (
                member.key_hash,
                "server",
                member.host,
                member.port,
                self._versions.get(member.id) or known.version or self._version,
            )
        ):
            await self._bind(member)
        if (known is None or not known.voter) and not self._is_leaving(member):
            await self._node.own_write(SetVoter(name=member.name, voter=True), hold_s=2)

    def _is_leaving(self, member: Member) -> bool:
        """Return whether a server is being removed, or was removed since the configuration was read."""
        return member.name in self.leaving or all(m.id != member.id for m in self._leading().members)

    async def _bind(self, member: Member) -> None:
        known = self._node.store.tables.members.get(member.name)
        # A row written at bootstrap lacks the version and the agent's port. Use this server's until the member reports
        # its own.
        known = known if known is not None and known.key_hash == member.key_hash and known.version else None
        await self._node.own_write(
            BindNode(
                name=member.name,
                key_hash=member.key_hash,
                role="server",
                address=member.host,
                node_id=member.id,
                serf_port=self._serf_ports.get(member.id) or (known.serf_port if known else self._serf_port),
                rpc_port=member.port,
                version=self._versions.get(member.id) or (known.version if known is not None else "") or self._version,
            ),
            hold_s=2,
        )

    async def _set_status(self, name: str, status: str, key_hash: str) -> None:
        await self._node.own_write(SetMemberStatus(name=name, status=status, key_hash=key_hash), hold_s=2)

    # -- what operators see ---------------------------------------------------------------------------------------

    def _membership(self, raft: RaftLog) -> Membership:
        """Return the membership with each server's last known address, which may be newer than the Raft
        configuration's.
        """
        infos = [
            ServerInfo(m.id, m.name, *self._where(m), m.key_hash, self._node.datacenter, m.suffrage)
            for m in raft.members
        ]
        return Membership(self._node.cluster_id, self._node.datacenter, tuple(sorted(infos)))

    def configuration(self) -> RaftConfiguration:
        """Return the Raft configuration as this server knows it, for operators. Raises NoLeader before it has a
        cluster.
        """
        raft = self._node.raft
        if raft is None:
            raise NoLeader("No cluster leader: this server has not joined a cluster yet")
        rows = self._node.store.tables.members
        up = {p.id: p.is_up for p in raft.peers()} if raft.is_leader else {}
        members: list[RaftMember] = []
        for m in raft.members:
            row = rows.get(m.name)
            members.append(
                {
                    "id": m.id,
                    "name": m.name,
                    "address": address_of(m),
                    "leader": m.id == raft.leader_id,
                    "voter": m.votes,
                    "suffrage": m.suffrage,
                    "key_hash": m.key_hash,
                    "version": row.version if row is not None and row.key_hash == m.key_hash else "",
                    "up": m.id == self._node.node_id or up.get(m.id),
                }
            )
        return {
            "members": members,
            "index": raft.members_index,
            "settled": raft.members_committed,
            "change": self._change,
            "removed": [
                {"id": i, "name": name, "address": address, "ago_s": round(self._now() - at)}
                for i, (name, address, at) in self._removed.items()
            ],
        }


def _with(members: Members, changed: Member) -> Members:
    return tuple(changed if m.id == changed.id else m for m in members)
