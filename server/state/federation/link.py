"""Links to other datacenters: what this site knows about each of them, and what it allows them.

The rows are in the Raft log, so a restart forgets no site. Only servers write them: see `server/federation/`.
"""

from collections.abc import Iterable, Mapping
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.effects import LinkChanged
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, UnfilteredQuery, View
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.values.shell import shell_words

WATCH_KEY = "table:links"
LINKS_MAX = 64

#: A link token was created here, and has not been used yet.
PENDING = "pending"
#: The other site has asked for a link, and an operator of this site has not accepted it yet.
WAITING = "waiting"
#: This site has accepted the link, but has never been connected.
ESTABLISHING = "establishing"
ACTIVE = "active"
#: The link was active, and now no server of this site has a connection.
FAILING = "failing"
#: Both sites claim to be the primary. They are connected, but refuse each other's requests.
CONFLICT = "conflict"
#: The other site has removed the link.
TERMINATED = "terminated"
STATES = (PENDING, WAITING, ESTABLISHING, ACTIVE, FAILING, CONFLICT, TERMINATED)
#: The states in which this site accepts connections from the other site.
ACCEPTED = (ESTABLISHING, ACTIVE, FAILING, CONFLICT)

#: The other site may forward requests, which this site authorizes by their ACL tokens.
REQUESTS = "requests"
#: The other site may follow this one, and so read its policies, roles, token hashes and configuration entries.
REPLICATION = "replication"
#: The grants of a federated datacenter.
GRANTS = (REQUESTS, REPLICATION)
#: The other site may watch the services that `exported-services` names for it. This is the only grant of a peer.
EXPORTS = "exports"

#: A server of the other site: (node name, host, RPC port, version).
LinkServer = tuple[str, str, int, str]


class LinkRow(NamedTuple):
    """One link, as this site sees it. It holds no secret."""

    name: str  # the other site's datacenter, or the name that this site has chosen for a peer
    state: str = ESTABLISHING
    cluster_id: str = ""  # "" while the link is pending
    grants: tuple[str, ...] = GRANTS  # what the other site may do here
    ca_pems: tuple[str, ...] = ()  # the CAs that the other site's servers must have a certificate of
    servers: tuple[LinkServer, ...] = ()
    level: int = 0  # the other cluster's feature level
    primary: str = ""  # the other site's `PrimaryRow`, as it last announced it
    federation_id: str = ""
    epoch: int = 0
    reason: str = ""  # why the link is not active, or why the mesh does not fully work across it
    since_ms: int = 0  # when `state` last changed
    rtt_us: int = 0  # the round trip time, updated only when it changes considerably; 0: not measured yet
    #: (host, port) that worked when the link was made, such as a NAT's. They are dialled besides `servers`.
    addresses: tuple[tuple[str, int], ...] = ()
    create_index: int = 0
    modify_index: int = 0
    peer_datacenter: str = ""  # what a peer calls its datacenter; it may be this site's name, or another peer's
    #: (host, port) of the other site's mesh gateways, followed by a few that it has stopped announcing.
    gateways: tuple[tuple[str, int], ...] = ()
    gateways_only: bool = False  # the other site asks not to dial `servers`

    @property
    def is_peer(self) -> bool:
        """True for a peering, in any state."""
        return EXPORTS in self.grants

    @property
    def datacenter(self) -> str:
        """The other site's own name for its datacenter, or "" for a pending peering."""
        return self.peer_datacenter if self.is_peer else self.name

    @property
    def is_datacenter(self) -> bool:
        """True if clients can name the other site with `?dc=`, even if it is unreachable now."""
        return self.state in ACCEPTED and REQUESTS in self.grants


def by_round_trip(links: Iterable[LinkRow]) -> list[LinkRow]:
    """Return the links that clients can name, nearest first. Those without a measured round trip come last."""
    return sorted((row for row in links if row.is_datacenter), key=lambda row: (not row.rtt_us, row.rtt_us, row.name))


class SetLink(Struct, ServerCommand, frozen=True):
    """Create the link `name`, or change some fields of it. `link` has fields of `LinkRow`.

    With `exists`, a link that has been removed meanwhile is not created again. With `cas`, the link must also still
    have that `modify_index`.
    """

    kind: ClassVar[str] = "link.set"
    maps: ClassVar[dict[str, type]] = {"link": LinkRow}
    name: str
    link: Mapping[str, object]
    exists: bool = False
    cas: int = 0

    def apply(self, tx: Tx) -> bool:
        """Return False if `exists` or `cas` does not hold. Raises Conflict for a duplicate name or cluster."""
        old = tx.tables.links.get(self.name)
        if old is None and self.exists:
            return False
        if self.cas and (old is None or old.modify_index != self.cas):
            return False
        given = decode_row(LinkRow, self.link, "link", name=self.name)
        row = given if old is None else old._replace(**{field: getattr(given, field) for field in self.link})
        put_link(tx, row)
        return True


class DeleteLink(Struct, ServerCommand, frozen=True):
    """Remove a link."""

    kind: ClassVar[str] = "link.delete"
    name: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the link existed."""
        if tx.delete(tx.tables.links, self.name) is None:
            return False
        tx.delete(tx.tables.peerings, self.name)
        _changed(tx, self.name)
        return True


def put_link(tx: Tx, row: LinkRow) -> None:
    """Validate and store a link, and set its indexes and `since_ms`. Raises BadRequest or Conflict."""
    tables = tx.tables
    old = tables.links.get(row.name)
    if row.state not in STATES or not (set(row.grants) <= set(GRANTS) or row.grants == (EXPORTS,)):
        raise BadRequest(
            f"a link has one of the states {', '.join(STATES)}, and grants among {', '.join(GRANTS)}, or only {EXPORTS}"
        )
    if row.name == tables.cluster.rows[""].datacenter:
        raise Conflict(f"{row.name} is the name of this datacenter; linked datacenters need different names")
    if old is None and len(tables.links.rows) >= LINKS_MAX:
        raise Conflict(f"this datacenter already has {LINKS_MAX} links, which is the limit")
    if old is not None and old.cluster_id not in ("", row.cluster_id):
        raise Conflict(
            f"another cluster is already linked as {row.name}; if it is gone, run"
            f" `rostra link remove {shell_words(row.name)}` first"
        )
    if old is not None and old.is_peer != row.is_peer:
        raise Conflict(f"the link {row.name} cannot change between a peering and a federation: remove it first")
    if row == old:
        return
    row = row._replace(
        since_ms=old.since_ms if old is not None and old.state == row.state else tx.at_ms,
        create_index=old.create_index if old is not None else tx.index,
        modify_index=tx.index,
    )
    tx.put(tables.links, row.name, row)
    if row.is_datacenter:
        tx.delete(tables.ended_links, row.cluster_id)
    _changed(tx, row.name)


def _changed(tx: Tx, name: str) -> None:
    tx.invalidate(WATCH_KEY, name)
    tx.effect(LinkChanged(name))
    row = tx.tables.links.get(name)
    if row is None or row.state not in ACCEPTED or row.create_index == tx.index:
        tx.tables.forget_imports(tx, name)
        tx.tables.forget_trust(tx, name)


class Links(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {name: LinkRow} of all links.

    It needs no permission, because every agent needs the names to route requests, and Consul lists datacenters and
    their servers to anyone. HTTP routes that show more than that check `operator:read`.
    """

    kind: ClassVar[str] = "link.list"

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        return scan(view.tables.links.order)

    def row(self, view: View, key: str) -> LinkRow | None:
        return view.tables.links.get(key)


class LinkResource(Resource, commands=(SetLink, DeleteLink), queries=(Links,)):
    def declare(self) -> None:
        self.links: Table[str, LinkRow] = Table("links", LinkRow, key=lambda row: row.name, ordered=True, stays=True)
