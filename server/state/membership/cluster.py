"""The cluster's own state: its identity, its members and their keys, its feature level, and tombstone reaping.

Only servers propose the commands of this module. Each node has a key pair. A node name belongs to the first key that
joined under it, until that node has failed, left or been forgotten. A voting server keeps its name until it is removed
from the Raft configuration.
"""

from collections.abc import Iterable
from itertools import takewhile
from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state import replay_rules
from rostra.server.state.access.token_holders import member_is_alive
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.effects import LeaderChecksum, NameBound
from rostra.server.state.engine.normalize import shared_fields
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import ClusterRow, MemberRow
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, View
from rostra.server.state.federation.independence import is_independent, record_independence
from rostra.server.state.federation.lineage import record_first_lineage
from rostra.server.state.key_value.lock import Ending
from rostra.server.state.key_value.session import end_session
from rostra.wire.codec import Unknown
from rostra.wire.conventions.lock_timing import SESSION_FAILURE_DEFAULT_S
from rostra.wire.errors import BadRequest, Conflict, NotFound
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL, width_at

#: The secret that holds the key of the cluster CA. It is not encrypted in the Raft log, because every earlier release
#: reads it from there.
CLUSTER_CA_KEY = "cluster-ca"
#: During a rotation, the secret that holds the key of the next CA.
NEXT_CA_KEY = "cluster-ca:next"
#: During a rotation, the secret that holds the key of the previous CA.
FORMER_CA_KEY = "cluster-ca:former"
STATUSES = ("alive", "failed", "left")
ROLES = ("server", "client")


class Bootstrap(Struct, ServerCommand, frozen=True):
    """Create the cluster. This is the first command in a cluster's Raft log.

    Each of `members` is an initial server's (node id, name, address, key hash).
    """

    kind: ClassVar[str] = "cluster.bootstrap"
    cluster_id: str
    members: tuple[tuple[str, str, str, str], ...]
    datacenter: str
    cluster_ca_cert_pem: str
    cluster_ca_key_pem: str
    at_ms: int = 0

    def apply(self, tx: Tx) -> bool:
        """Return True if this bootstrapped the cluster, or False if the same cluster was bootstrapped before."""
        tables = tx.tables
        present = tables.cluster.get("")
        if present is not None:
            if present.cluster_id == self.cluster_id:
                return False
            raise Conflict(f"this is cluster {present.cluster_id} already, not {self.cluster_id}")
        if not self.cluster_id or self.cluster_id != tx.cluster_id:
            raise BadRequest("a cluster needs an id, and its first entry has to carry it")
        row = ClusterRow(self.cluster_id, self.datacenter, self.cluster_ca_cert_pem, self.at_ms, tx.index, tx.index)
        tx.put(tables.cluster, "", row)
        tx.invalidate("table:cluster", "")
        if self.cluster_ca_key_pem:
            tx.put(tables.secrets, CLUSTER_CA_KEY, self.cluster_ca_key_pem)
        for node_id, name, address, key_hash in self.members:
            put_member(tx, MemberRow(name, node_id, "server", address, key_hash, voter=True))
        return True


class BindNode(Struct, ServerCommand, frozen=True):
    """Add a node as a member and bind its name to its public key, or update a member that rejoins with that key."""

    kind: ClassVar[str] = "cluster.join-node"
    name: str
    key_hash: str
    role: str
    address: str
    node_id: str = ""
    version: str = ""
    serf_port: int = 8301
    rpc_port: int = 8300

    def apply(self, tx: Tx) -> bool:
        """Return True. Raises Conflict if the name belongs to another key."""
        if not self.name or not self.key_hash:
            raise BadRequest("a member needs a name and a key")
        if self.role not in ROLES:
            raise BadRequest(f"role {self.role!r} is none of {', '.join(ROLES)}")
        old = tx.tables.members.get(self.name)
        if old is None or old.key_hash != self.key_hash:
            # A node with this name and another key loses the name: see `server/rpc/agent_sessions.py`.
            tx.effect(NameBound(self.name, self.key_hash, old.key_hash if old is not None else "", tx.at_ms))
        if old is not None and old.key_hash != self.key_hash:
            if old.voter:
                raise Conflict(
                    f"node name {self.name!r} belongs to a voting server with another key ({old.address}): remove that "
                    "server from the cluster first, or restore its node key"
                )
            if old.status == "alive":
                raise Conflict(
                    f"node name {self.name!r} belongs to another node key ({old.address}), and that node counts as"
                    " alive until it has been silent for some seconds: if this one replaces it, repeat it then (a"
                    " client does so by itself); else choose another node name"
                )
            _end_raised_sessions(tx, old)
            old = None
        row = old or MemberRow(self.name, self.node_id, self.role, self.address, self.key_hash)
        put_member(
            tx,
            row._replace(
                node_id=self.node_id or row.node_id,
                role="server" if row.voter else self.role,
                address=self.address,
                status="alive",
                serf_port=self.serf_port,
                rpc_port=self.rpc_port,
                version=self.version or row.version,
            ),
        )
        return True


class SetMemberStatus(Struct, ServerCommand, frozen=True):
    """Mark a member as alive, failed or left.

    If `key_hash` is set, the status changes only if the member still has that node key.
    """

    kind: ClassVar[str] = "cluster.member-status"
    name: str
    status: str
    key_hash: str = ""

    def apply(self, tx: Tx) -> bool:
        """Return True if the member now has that status, or False if the name belongs to another key."""
        if self.status not in STATUSES:
            raise BadRequest(f"status {self.status!r} is none of {', '.join(STATUSES)}")
        old = tx.tables.members.get(self.name)
        if old is None:
            raise NotFound(f"no member is called {self.name!r}")
        if self.key_hash and self.key_hash != old.key_hash:
            return False
        put_member(tx, old._replace(status=self.status))
        return True


class SetVoter(Struct, ServerCommand, frozen=True):
    """Record whether a server is a Raft voter."""

    kind: ClassVar[str] = "cluster.set-voter"
    name: str
    voter: bool

    def apply(self, tx: Tx) -> bool:
        old = tx.tables.members.get(self.name)
        if old is None:
            raise NotFound(f"no member is called {self.name!r}")
        if self.voter and old.role != "server":
            raise Conflict(f"{self.name!r} is a client and cannot vote")
        put_member(tx, old._replace(voter=self.voter))
        return True


class ForgetNode(Struct, ServerCommand, frozen=True):
    """Free a node's name. A voting server has to be removed from the cluster first."""

    kind: ClassVar[str] = "cluster.forget-node"
    name: str

    def apply(self, tx: Tx) -> bool:
        old = tx.tables.members.get(self.name)
        if old is not None:
            if old.voter:
                raise Conflict(f"{self.name!r} is a voting server: remove it from the cluster first")
            _end_raised_sessions(tx, old)
            tx.delete(tx.tables.members, self.name)
            tx.invalidate("table:cluster", self.name)
        return True


class NodeReports(Struct, ServerCommand, frozen=True):
    """Store what members report about themselves.

    Each of `reports` is (node name, software version, hashes of the CA certificates that the node trusts). `issuers`
    has, for each report, the hash of the CA that issued the node's current certificate.
    """

    kind: ClassVar[str] = "cluster.node-reports"
    reports: tuple[tuple[str, str, tuple[str, ...]], ...]
    issuers: tuple[str, ...] = ()

    def apply(self, tx: Tx) -> None:
        for at, (name, version, anchors) in enumerate(self.reports):
            old = tx.tables.members.get(name)
            if old is not None:
                issuer = self.issuers[at] if at < len(self.issuers) else old.issuer
                put_member(tx, old._replace(version=version, anchors=anchors, issuer=issuer))


class StateHash(Struct, ServerCommand, frozen=True):
    """Replicate the leader's checksum of all changes up to `index` (see `Store.checkpoint`).

    Each server compares it with its own checksum, and warns of a difference.
    """

    kind: ClassVar[str] = "cluster.state-hash"
    index: int
    hash: int

    def apply(self, tx: Tx) -> bool:
        tx.effect(LeaderChecksum(self.index, self.hash))
        return True


class ReapTombstones(Struct, ServerCommand, frozen=True):
    """Drop the tombstones of `table` whose index is less than `below`.

    From then on, a query for something that does not exist reports at least `below` as its index, so that the index of
    a result never decreases.
    """

    kind: ClassVar[str] = "cluster.reap-tombstones"
    table: str
    below: int

    def apply(self, tx: Tx) -> int:
        """Return the number of reaped tombstones."""
        tables = tx.tables
        deletions = tables.deletions.get(self.table)
        if deletions is None:
            raise BadRequest(f"table {self.table!r} is none of {', '.join(tables.deletions)}")
        if self.below > tx.index:
            raise BadRequest(f"index {self.below} has not been reached")
        names = [name for _, name in takewhile(lambda one: one[0] < self.below, paced(deletions.oldest()))]
        for name in names:
            tx.delete(deletions.table, name)
        if self.below > tables.floors.rows[self.table]:
            tx.put(tables.floors, self.table, self.below)
        return len(names)


class RaiseLevel(Struct, ServerCommand, frozen=True):
    """Raise the cluster's feature level, which enables the commands that need the new level. The level never decreases.

    The leader proposes this only after every server has announced support for the new level.
    """

    kind: ClassVar[str] = "cluster.raise-level"
    level: int

    def apply(self, tx: Tx) -> int:
        """Return the cluster's feature level."""
        if self.level > LEVEL:
            raise Unknown(f"the cluster is at level {self.level}, this version knows {LEVEL}")
        row = tx.tables.cluster.rows[""]
        if row.level < replay_rules.RECORDED_INDEPENDENCE <= self.level and is_independent(tx.tables):
            record_independence(tx)
        if row.level < replay_rules.FIRST_LINEAGE <= self.level:
            record_first_lineage(tx)
        if self.level > row.level:
            row = row._replace(level=self.level, modify_index=tx.index)
            tx.put(tx.tables.cluster, "", row)
            tx.invalidate("table:cluster", "")
        return row.level


class Members(Struct, PublicQuery, frozen=True):
    """Query {name: MemberRow} of all nodes that ever enrolled and were not forgotten."""

    kind: ClassVar[str] = "cluster.members"

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:cluster")
        return scan(view.tables.members.order)

    def row(self, view: View, key: str) -> MemberRow | None:
        return view.tables.members.get(key)

    def visible(self, can: Authorizer, key: str, row: MemberRow) -> bool:
        return can.node_read(key)


class ClusterResource(
    Resource,
    commands=(
        Bootstrap,
        BindNode,
        SetMemberStatus,
        SetVoter,
        ForgetNode,
        NodeReports,
        StateHash,
        ReapTombstones,
        RaiseLevel,
    ),
    queries=(Members,),
):
    """The tables of members, the cluster's identity and private keys."""

    def declare(self) -> None:
        self.cluster: Table[str, ClusterRow] = Table(
            "cluster", ClusterRow, self._cluster_changed, key=lambda _: "", stays=True
        )  # one row
        self.members: Table[str, MemberRow] = Table(
            "members", MemberRow, self._member_changed, key=lambda row: row.name, ordered=True, stays=True
        )
        #: Indexes of member names: by lower-case name, by key hash and by node ID.
        self._marked: dict[str, tuple[str, ...]] = {}
        #: The number of members with the status "alive", by role.
        self.alive_members = dict.fromkeys(ROLES, 0)
        #: Private keys, which no query reads. A restore treats those of the mesh CA's roots like the roots.
        self.secrets: Table[str, str] = Table("secrets", stays=lambda name: name.startswith(CLUSTER_CA_KEY), part="ca")

    @property
    def level(self) -> int:
        """Return the cluster's current feature level: see `wire/feature_level.py`."""
        row = self.cluster.rows.get("")
        return row.level if row is not None else FIRST_LEVEL

    def members_like(self, name: str, key_hash: str, node_id: str) -> list[MemberRow]:
        """Return the members that have this name (ignoring case), this key hash or this node ID.

        The three share one index, so a member whose name equals `node_id`, for example, is also returned.
        """
        names = {one for mark in (name.lower(), key_hash, node_id) for one in self._marked.get(mark, ())}
        return [row for row in map(self.members.get, sorted(names)) if row is not None]

    def _member_changed(self, name: str, old: MemberRow | None, new: MemberRow | None) -> None:
        for member, step in ((old, -1), (new, 1)):
            if member is not None and member.status == "alive" and member.role in ROLES:
                self.alive_members[member.role] += step
        before, after = ({name.lower(), row.key_hash, row.node_id} - {""} if row else set() for row in (old, new))
        for mark in before - after:
            if others := tuple(one for one in self._marked.pop(mark) if one != name):
                self._marked[mark] = others
        for mark in after - before:
            self._marked[mark] = tuple(sorted((*self._marked.get(mark, ()), name)))

    def _cluster_changed(self, key: str, old: ClusterRow | None, new: ClusterRow | None) -> None:
        for table in self.all:
            table.width = width_at(table.make, self.level)


def put_member(tx: Tx, row: MemberRow) -> None:
    row = MemberRow(**shared_fields(row._asdict()))
    old = tx.tables.members.get(row.name)
    if row.status == "alive" and tx.tables.level >= replay_rules.MEMBER_RETURNS:
        row = row._replace(absent_since_ms=0)
        member_is_alive(tx, old, row)
    if old is None:
        row = row._replace(create_index=tx.index, modify_index=tx.index)
    else:
        row = row._replace(create_index=old.create_index, modify_index=old.modify_index)
        if row == old:
            return
        row = row._replace(modify_index=tx.index)
    tx.put(tx.tables.members, row.name, row)
    tx.invalidate("table:cluster", row.name)


def _end_raised_sessions(tx: Tx, member: MemberRow) -> None:
    """End the sessions of a member before its row goes, if only that row says how long their locks must stay closed."""
    tables = tx.tables
    if tables.level < replay_rules.REMOVAL_ENDS_SESSIONS:
        return
    if member.session_failure_timeout_ms <= SESSION_FAILURE_DEFAULT_S * 1000:
        return
    listed = tables.nodes.get(tables.node_name(member.name))
    if listed is not None and listed.id in ("", member.node_id.lower()):
        for session_id in list(tables.sessions_on.get(listed.name, ())):
            end_session(tx, session_id, Ending("node-gone"))
