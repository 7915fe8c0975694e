"""The decisions of the bootstrap protocol: which server proposes a cluster, how the others respond, and when to commit.

This module does no I/O. `bootstrap.py` explains the rules, and owns the file, the RPCs and the clock.
"""

import math
import uuid
from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.server.members.bootstrap_file import (
    EXPECT_MAX,
    FILE_NAME,
    PEERS_MAX,
    REFUSED_MAX,
    Membership,
    ServerInfo,
    Stored,
    dump_membership,
    number,
    parse_membership,
    parse_server,
    text,
    texts,
)
from rostra.server.raft.configuration import LEARNER, REPLICA, VOTER
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.values.shell import shell_words

HELLO = "bootstrap.hello"
PREPARE = "bootstrap.prepare"
COMMIT = "bootstrap.commit"
REFUSE = "bootstrap.refuse"
#: The join request. `roster.py` answers it, not this protocol.
JOIN = "bootstrap.join"
WAITING = "waiting"
MEMBER = "member"
#: How long a server counts as present after it responded, or three times its response time if that is longer.
FRESH_S = 2.0
#: After this long, the other members take over from a silent proposer. If other servers could bootstrap the cluster
#: instead, they ask the members that lack the proposal to refuse it. Otherwise they complete it: the proposer may
#: return, and a majority can work without it.
PATIENCE_S = 3.0
#: The interval between join requests of a server that waits for admission.
JOIN_EVERY_S = 0.5
#: The number of a cluster's servers that are asked at once while its leader is unknown.
JOIN_AT_ONCE = 8
#: How long a server listens for an existing cluster before a mixed bootstrap. A cluster that misses a server calls
#: its address within this time (`rediscovery.py`).
LISTEN_S = 8.0


class Peer(Struct):
    """Another server's latest description of itself, indexed by its TLS-verified key hash."""

    info: ServerInfo
    instance: str
    expect: int
    cluster_id: str | None
    prepared: str | None
    refused: frozenset[str]
    has_data: bool
    sees: frozenset[str]
    servers: tuple[str, ...]
    allows_mixed: bool
    reached_at: float = -math.inf
    fresh_s: float = FRESH_S
    address: str = ""  # where we reached it


class Call(Struct, frozen=True):
    address: str
    kind: str
    args: dict[str, object]


class Remark(Struct, frozen=True):
    level: str
    event: str
    fields: dict[str, object]


class BootstrapPlan(Struct, frozen=True):
    """The next steps of a bootstrap.

    If `stored` differs from the content of the bootstrap file, the caller must first write `stored` to the file and
    then plan again.
    """

    stored: Stored
    calls: tuple[Call, ...] = ()
    remarks: tuple[Remark, ...] = ()


class BootstrapProtocol:
    """Makes the bootstrap decisions of one server, without I/O.

    It keeps track of the peers in memory. Its methods return the state to persist; the caller writes that state to disk
    and then assigns it to `stored`.
    """

    def __init__(
        self,
        me: ServerInfo,
        expect: int,
        stored: Stored,
        *,
        has_data: bool = False,
        suffrage: str = LEARNER,
        version: str = "",
        instance: str = "",
        new_id: Callable[[], str] = lambda: str(uuid.uuid4()),
    ) -> None:
        self.me = me
        self.expect = expect
        self.stored = stored
        self.peers: LimitedMap[str, Peer] = LimitedMap(PEERS_MAX)
        self.existing: Peer | None = None  # a server of an existing cluster; if set, never bootstrap
        self.leader = ""  # the address of that cluster's leader, as its servers report it
        self.counted_on = ""  # a server of that cluster that lists us as a voter although we have no Raft log
        self._suffrage = suffrage
        self._version = version
        self.twin = ""  # address of another process with our node id
        self._has_data = has_data
        self.instance = instance or str(uuid.uuid4())
        self._new_id = new_id
        self._holding_since: tuple[str, float] = ("", 0.0)
        self._sees: frozenset[str] = frozenset()
        self._why_not_mixed = "it is starting"

    # -- outgoing hellos ----------------------------------------------------------------------------------------

    def hello(self, stored: Stored | None = None) -> dict[str, object]:
        """Return this server's description of itself, which every request and response carries."""
        stored = stored or self.stored
        me = self.me
        return {
            "node_id": me.node_id,
            "name": me.name,
            "address": me.address,
            "rpc_port": me.rpc_port,
            "key_hash": me.key_hash,
            "datacenter": me.datacenter,
            "expect": self.expect,
            "cluster_id": stored.committed.cluster_id if stored.committed else None,
            "has_data": self._has_data or stored.committed is not None,
            "instance": self.instance,
            "prepared": stored.prepared.cluster_id if stored.prepared else None,
            "refused": list(stored.refused),
            "sees": sorted(self._sees),
            "allows_mixed": not self._why_not_mixed,
            "servers": [p.info.host_port for p in self.peers.values() if p.reached_at > -math.inf][:16],
        }

    # -- incoming messages --------------------------------------------------------------------------------------

    def note(
        self, hello: Mapping[str, object], key_hash: str, now: float, *, address: str = "", took_s: float = 0.0
    ) -> bool:
        """Record the hello message in which a server describes itself. Return True if this process sent the message
        itself.

        If this server made the call, `address` is the address that it called and `took_s` is the response time. For an
        incoming call, `address` is "". Raises BadRequest for a malformed message, and Denied if the key in the message
        differs from the key that TLS verified.
        """
        peer = _parse_hello(hello)
        if peer.info.key_hash != key_hash:
            raise Denied(f"server {peer.info.name} claims a key that is not its own")
        if peer.instance == self.instance:
            return True
        if peer.info.node_id == self.me.node_id or key_hash == self.me.key_hash:
            self.twin = address or peer.info.host_port
            return False
        before = self.peers.pop(key_hash, None)
        if address:
            peer.reached_at = now
            peer.address = address
            peer.fresh_s = max(FRESH_S, 3 * took_s)
        elif before is not None:
            peer.reached_at = before.reached_at
            peer.address = before.address
            peer.fresh_s = before.fresh_s
        self.peers[key_hash] = peer
        if peer.cluster_id and not self._is_mine(peer.cluster_id) and peer.info.datacenter == self.me.datacenter:
            self.existing = peer
        return False

    def _is_mine(self, cluster_id: str) -> bool:
        return any(m is not None and m.cluster_id == cluster_id for m in (self.stored.prepared, self.stored.committed))

    def update_visible(self, now: float) -> bool:
        """Update the set of servers that responded recently.

        Return True if the set changed. The caller should then send new hello messages to the peers.
        """
        sees = frozenset(k for k, p in self.peers.items() if self._is_fresh(p, now))
        changed = sees != self._sees
        self._sees = sees
        return changed

    def update_mixed(self, now: float, *, listened_s: float, unanswered: Sequence[str], is_enrolled: bool) -> None:
        """Decide whether this server allows a mixed bootstrap. `unanswered` lists addresses that never responded."""
        present = {p.info.host_port for p in self.peers.values() if self._is_fresh(p, now)}
        expecting = {p.info.host_port for p in self.peers.values() if p.expect}
        if self._suffrage == REPLICA:
            self._why_not_mixed = "it is a read replica"
        elif is_enrolled or self.existing is not None:
            self._why_not_mixed = "it knows an existing cluster"
        elif silent := sorted({*unanswered, *(expecting - present)}):
            self._why_not_mixed = f"no server responds at {', '.join(silent)}"
        elif listened_s < LISTEN_S:
            self._why_not_mixed = f"it listens for an existing cluster during its first {LISTEN_S:g} s"
        else:
            self._why_not_mixed = ""

    def _is_fresh(self, peer: Peer, now: float) -> bool:
        return now - peer.reached_at <= peer.fresh_s

    def answer(
        self, kind: str, args: Mapping[str, object], key_hash: str, now: float
    ) -> tuple[Stored, dict[str, object]]:
        """Handle a request. Return the state to store before responding, and the response."""
        if kind == HELLO:
            self.note(args, key_hash, now)
            return self.stored, self.hello()
        if kind == PREPARE:
            stored, reason = self._answer_prepare(parse_membership(args.get("proposal")), key_hash)
        elif kind == COMMIT:
            stored, reason = self._answer_commit(text(args, "cluster_id"), key_hash)
        elif kind == REFUSE:
            stored, reason = self._answer_refuse(text(args, "cluster_id"))
        else:
            raise BadRequest(f"unknown request {kind[:64]!r}")
        return stored, {**self.hello(stored), "ok": not reason, "reason": reason}

    def _answer_prepare(self, proposal: Membership, key_hash: str) -> tuple[Stored, str]:
        stored = self.stored
        cluster_id = proposal.cluster_id
        if not proposal.has_key(key_hash):
            raise Denied("only a member of the proposed cluster may propose it")
        if not proposal.has_key(self.me.key_hash):
            raise BadRequest(f"{self.me.name} is not a member of the proposed cluster")
        if stored.committed is not None:
            same = stored.committed.cluster_id == cluster_id
            return stored, "" if same else f"{self.me.name} is in cluster {stored.committed.cluster_id}"
        if cluster_id in stored.refused:
            return stored, "refused before"
        held = stored.prepared
        if held is not None and held.cluster_id == cluster_id:
            return stored, ""
        if reason := self._objection(proposal):
            return self._refuse(cluster_id), reason
        if held is not None:
            # Of two competing proposals, the one from the lower node id wins, which prevents a deadlock.
            if held.members[0].node_id < proposal.members[0].node_id:
                return self._refuse(cluster_id), f"{self.me.name} holds the proposal of {held.members[0].name}"
            return stored, f"{self.me.name} still holds the proposal of {held.members[0].name}"
        if not self.expect and self._why_not_mixed:
            return stored, f"{self.me.name} has no bootstrap_expect, and {self._why_not_mixed}"
        return replace(stored, prepared=proposal), ""

    def _objection(self, proposal: Membership) -> str:
        """Return why this server can never join the proposed cluster, or ""."""
        if self._has_data:
            return f"{self.me.name} has data already"
        if self.existing is not None:
            return f"{self.me.name} sees cluster {self.existing.cluster_id} at {self.existing.info.name}"
        if proposal.datacenter != self.me.datacenter:
            return f"{self.me.name} is in datacenter {self.me.datacenter}, not {proposal.datacenter}"
        if self.expect not in (0, len(proposal.members)):
            return f"{self.me.name} has bootstrap_expect {self.expect}, not {len(proposal.members)}"
        if self.me not in proposal.members:
            return f"{self.me.name} has another name or address now"
        if len({m.host_port for m in proposal.members}) != len(proposal.members):
            return "two members have the same address"
        if any(m.suffrage != VOTER for m in proposal.members):
            return "not all members vote"
        return ""

    def _answer_commit(self, cluster_id: str, key_hash: str) -> tuple[Stored, str]:
        stored = self.stored
        if stored.committed is not None:
            return stored, "" if stored.committed.cluster_id == cluster_id else "in another cluster"
        held = stored.prepared
        if held is None or held.cluster_id != cluster_id:
            return stored, f"{self.me.name} does not hold this proposal"
        if not held.has_key(key_hash):
            raise Denied("only a member of the cluster may commit it")
        return replace(stored, prepared=None, committed=held), ""

    def _answer_refuse(self, cluster_id: str) -> tuple[Stored, str]:
        if self._is_mine(cluster_id):
            return self.stored, f"{self.me.name} holds this proposal"
        if self.stored.committed is not None:
            return self.stored, ""  # membership of one cluster already refuses all others
        stored = self._refuse(cluster_id)
        return stored, "" if cluster_id in stored.refused else "too many refused proposals"

    def _refuse(self, cluster_id: str) -> Stored:
        refused = self.stored.refused
        if cluster_id in refused or len(refused) >= REFUSED_MAX:
            return self.stored
        return replace(self.stored, refused=(*refused, cluster_id))

    # -- joining an existing cluster ----------------------------------------------------------------------------

    def join_request(self) -> dict[str, object]:
        """Return the arguments of a JOIN request: this server's identity and the suffrage that it wants."""
        return {**self.hello(), "suffrage": self._suffrage, "version": self._version}

    def handle_join_reply(self, reply: Mapping[str, object], key_hash: str) -> Stored:
        """Return the state to store after a response to JOIN. Raises BadRequest if the response is inconsistent."""
        self.leader = text(reply, "leader") if reply.get("leader") else ""
        self.counted_on = ""
        existing = self.existing
        stored = self.stored
        if reply.get("state") != MEMBER or existing is None or stored.prepared or stored.committed:
            return stored
        membership = parse_membership(reply.get("membership"))
        mine = next((m for m in membership.members if m.key_hash == self.me.key_hash), None)
        if (
            membership.cluster_id != existing.cluster_id
            or membership.datacenter != self.me.datacenter
            or not membership.has_key(key_hash)
            or mine is None
            or (mine.node_id, mine.name) != (self.me.node_id, self.me.name)
        ):
            raise BadRequest("it was admitted to a different cluster, or under a different name, than it requested")
        # An admitted server becomes a voter only once its log has caught up. If this server is listed as a voter, it
        # has lost its log.
        if mine.suffrage == VOTER:
            self.counted_on = existing.info.name
            return stored
        return replace(stored, committed=membership)

    def _plan_joining(self, existing: Peer, now: float) -> tuple[Call, ...]:
        if self.twin:
            return ()
        found = [
            p.address for p in self.peers.values() if p.cluster_id == existing.cluster_id and self._is_fresh(p, now)
        ]
        asked = [self.leader] if self.leader else found[:JOIN_AT_ONCE]
        return tuple(Call(address, JOIN, {}) for address in asked)

    # -- planning -----------------------------------------------------------------------------------------------

    def plan(self, now: float, *, all_tried: bool = True) -> BootstrapPlan:
        """Return the next bootstrap steps.

        `all_tried` means that each candidate address was called at least once, and that the call has succeeded, failed
        or timed out.
        """
        self.update_visible(now)
        if self.stored.committed is not None:
            return BootstrapPlan(self.stored)
        if self.stored.prepared is not None:
            return self._plan_holding(self.stored.prepared, now)
        return self._plan_empty(now, all_tried)

    def _plan_holding(self, held: Membership, now: float) -> BootstrapPlan:
        if self._holding_since[0] != held.cluster_id:
            self._holding_since = (held.cluster_id, now)
        waited_s = now - self._holding_since[1]
        lacking: list[ServerInfo] = []
        for member in held.members[1:]:  # the proposer stored it before anyone else knew of it
            peer = self.peers.get(member.key_hash)
            if member.key_hash != self.me.key_hash and not (
                peer and held.cluster_id in (peer.prepared, peer.cluster_id)
            ):
                lacking.append(member)
        if not lacking:
            return BootstrapPlan(replace(self.stored, prepared=None, committed=held))
        for member in held.members:
            peer = self.peers.get(member.key_hash)
            if peer and (held.cluster_id in peer.refused or (peer.cluster_id or held.cluster_id) != held.cluster_id):
                return BootstrapPlan(replace(self._refuse(held.cluster_id), prepared=None))
        if held.members[0].key_hash != self.me.key_hash and waited_s < PATIENCE_S:
            return BootstrapPlan(self.stored)
        if waited_s >= PATIENCE_S and self._could_bootstrap_another(held, now):
            calls = [self._call(m, REFUSE, {"cluster_id": held.cluster_id}) for m in lacking]
        else:
            calls = [self._call(m, PREPARE, {"proposal": dump_membership(held)}) for m in lacking]
        remarks = []
        if waited_s >= PATIENCE_S:
            names = ", ".join(f"{m.name} ({m.host_port})" for m in lacking)
            remarks.append(
                Remark(
                    "warn",
                    "waiting for the servers that began to bootstrap the cluster with this one",
                    {
                        "servers": names,
                        "cluster": held.cluster_id,
                        "hint": f"if one of them is permanently lost, stop all of them and remove {FILE_NAME} on each",
                    },
                )
            )
        return BootstrapPlan(self.stored, tuple(calls), tuple(remarks))

    def _could_bootstrap_another(self, held: Membership, now: float) -> bool:
        here = {self.me, *(p.info for p in self._willing(now))}
        return 0 < self._expected(now) <= len(here) and not here.issuperset(held.members)

    def _call(self, member: ServerInfo, kind: str, args: dict[str, object]) -> Call:
        peer = self.peers.get(member.key_hash)
        return Call(peer.address if peer and peer.address else member.host_port, kind, args)

    def _empty_peers(self, now: float) -> list[Peer]:
        """Return the peers of this datacenter that have responded recently and have no data."""
        return [
            p
            for p in self.peers.values()
            if self._is_fresh(p, now) and p.info.datacenter == self.me.datacenter and not (p.has_data or p.cluster_id)
        ]

    def _expected(self, now: float) -> int:
        """Return this server's `bootstrap_expect`, or else the value on which its peers agree, or else 0."""
        values = {self.expect} if self.expect else {p.expect for p in self._empty_peers(now) if p.expect}
        return values.pop() if len(values) == 1 else 0

    def _willing(self, now: float) -> list[Peer]:
        """Return the peers with which this server could bootstrap a cluster."""
        expect = self._expected(now)
        empty = self._empty_peers(now)
        expecting = [p for p in empty if p.expect and p.expect == expect]
        if self._why_not_mixed or not all(p.allows_mixed for p in expecting):
            return expecting if self.expect else []
        return expecting + [p for p in empty if not p.expect and p.allows_mixed]

    def _waiting_remark(self, now: float) -> Remark:
        here = [p.info.name for p in self._willing(now)]
        fields: dict[str, object] = {"expect": self._expected(now), "here": [self.me.name, *sorted(here)]}
        if uncounted := sorted({p.info.name for p in self._empty_peers(now)} - set(here)):
            fields["not_counted"] = uncounted
            fields["reason"] = self._why_not_mixed or "another server is not ready"
            fields["hint"] = "if this lasts and the cluster is new, set the same bootstrap_expect on all servers"
            return Remark("info", "waiting for servers without bootstrap_expect", fields)
        return Remark("info", "waiting for servers", fields)

    def _plan_empty(self, now: float, all_tried: bool) -> BootstrapPlan:
        remarks, may_propose = self._obstacles(now)
        if self.existing is not None:
            return BootstrapPlan(self.stored, self._plan_joining(self.existing, now), tuple(remarks))
        wait = BootstrapPlan(self.stored, (), tuple(remarks))
        expect = self._expected(now)
        if not may_propose or expect < 1 or not all_tried or (expect == 1 and not self.expect):
            return wait
        willing = sorted(self._willing(now), key=lambda p: p.info)
        if len(willing) + 1 < expect:
            return replace(wait, remarks=(*wait.remarks, self._waiting_remark(now)))
        # Servers with `bootstrap_expect` come first, so that any two mixed proposals have a member in common.
        ranked = sorted([(not self.expect, self.me), *((not p.expect, p.info) for p in willing)])
        chosen = sorted(info for _, info in ranked[:expect])
        if chosen[0] != self.me:
            return wait  # the lowest node id proposes
        keys = {m.key_hash for m in chosen}
        for peer in willing:
            if peer.info.key_hash not in keys:
                continue
            if peer.prepared is not None:
                return wait  # another proposal must end first
            if missing := keys - peer.sees - {peer.info.key_hash}:
                names = [m.name for m in chosen if m.key_hash in missing]
                remark = Remark("info", "waiting for servers to reach each other", {peer.info.name: names})
                return replace(wait, remarks=(*wait.remarks, remark))
        proposal = Membership(self._new_id(), self.me.datacenter, tuple(chosen))
        if len(chosen) == 1:
            return BootstrapPlan(replace(self.stored, committed=proposal), (), tuple(remarks))
        return BootstrapPlan(replace(self.stored, prepared=proposal), (), tuple(remarks))

    def _obstacles(self, now: float) -> tuple[list[Remark], bool]:
        """Return the problems to log for the operator, and whether this server may still propose a cluster."""
        remarks: list[Remark] = []
        may_propose = True

        def obstacle(event: str, *, level: str = "warn", stops: bool = True, **fields: object) -> None:
            nonlocal may_propose
            remarks.append(Remark(level, event, fields))
            may_propose &= not stops

        me = self.me
        if self.twin:
            hint = "its data directory is a copy: remove node-id and tls/ there"
            obstacle("another server has this server's identity", level="err", address=self.twin, hint=hint)
        if self.counted_on:
            obstacle(
                "this server is a voter, but its Raft log is missing: it stays inactive until it is replaced",
                level="err",
                server=self.counted_on,
                hint=f"put back the server directory if it was only moved or not mounted (never an older copy); or run"
                f" `rostra operator raft remove-peer -id={shell_words(me.node_id)}` on another server, then"
                f" `rostra operator raft add-peer {shell_words(me.name)}`",
            )
        elif (found := self.existing) is not None:
            obstacle(
                "a cluster exists: this server is waiting to be admitted",
                cluster=found.cluster_id,
                server=found.info.name,
                address=found.address or found.info.host_port,
                hint="a new server with a join token is admitted automatically; for any other, run"
                f" `rostra operator raft add-peer {shell_words(me.name)}` on one of the cluster's servers",
            )
        fresh = [p for p in self.peers.values() if self._is_fresh(p, now)]
        for peer in fresh:
            info = peer.info
            where = peer.address
            if info.datacenter != me.datacenter:
                event = "ignoring a server of another datacenter"
                obstacle(
                    event, stops=False, server=info.name, address=where, theirs=info.datacenter, ours=me.datacenter
                )
            elif self.expect and peer.expect not in (0, self.expect) and not peer.has_data:
                event = "cannot bootstrap: servers differ in bootstrap_expect"
                obstacle(event, server=info.name, address=where, theirs=peer.expect, ours=self.expect)
            elif peer.has_data and not peer.cluster_id:
                event = "ignoring a server that has data but no cluster"
                obstacle(event, stops=False, server=info.name, address=where)
        everyone = [me, *(p.info for p in fresh)]
        for what, values in (
            ("node id", [i.node_id for i in everyone]),
            ("name", [i.name for i in everyone]),
            ("address", [i.host_port for i in everyone]),
        ):
            if doubled := sorted({v for v in values if values.count(v) > 1}):
                obstacle(f"cannot bootstrap: two servers have the same {what}", values=doubled)
        return remarks, may_propose


def _parse_hello(hello: Mapping[str, object]) -> Peer:
    return Peer(
        info=parse_server(hello),
        instance=text(hello, "instance"),
        expect=number(hello, "expect", EXPECT_MAX),
        cluster_id=text(hello, "cluster_id") if hello.get("cluster_id") else None,
        prepared=text(hello, "prepared") if hello.get("prepared") else None,
        refused=frozenset(texts(hello, "refused", REFUSED_MAX)),
        has_data=bool(hello.get("has_data")),
        sees=frozenset(texts(hello, "sees", PEERS_MAX)),
        servers=tuple(texts(hello, "servers", 16)),
        allows_mixed=hello.get("allows_mixed") is True,
    )
