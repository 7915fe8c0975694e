"""Peerings: links whose only grant is `exports`, under a name that each side chooses for itself.

A peering is a `LinkRow` and a `PeeringRow`. The latter has what Consul's API adds, and only `peering:read` shows it.
`server/federation/admission/peering.py` authenticates the other cluster and proposes these commands.
"""

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.effects import JoinTokensChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx, UnfilteredQuery, View
from rostra.server.state.federation.link import (
    ACCEPTED,
    ACTIVE,
    ESTABLISHING,
    EXPORTS,
    PENDING,
    WATCH_KEY,
    DeleteLink,
    LinkRow,
    put_link,
)
from rostra.server.state.federation.link_admission import LinkTokenRow, forget_token, replace_link
from rostra.server.state.federation.primary import followed
from rostra.wire.codec import decode_row
from rostra.wire.errors import Conflict, Denied

NEW_TOKEN = "a new peering token must be generated"  # noqa: S105 - the start of Consul's error
SAME_CLUSTER = "cannot create a peering within the same cluster"


class PeeringRow(NamedTuple):
    name: str
    id: str
    meta: dict[str, str]
    peer_id: str = ""  # the ID of the peering at the other cluster
    has_dialled: bool = False  # this site used the other's token
    modify_index: int = 0


class SetPeeringToken(Struct, ServerCommand, frozen=True):
    """Create a peering token, which replaces any earlier one. An established peering stays as it is.

    `id` is used if the peering is new.
    """

    kind: ClassVar[str] = "peering.set-token"
    name: str
    id: str
    meta: dict[str, str]
    token_id: str
    ca_pem: str
    expires_ms: int
    reason: str = ""  # of the pending link

    def apply(self, tx: Tx) -> str:
        """Return the ID of the peering. Raises Conflict."""
        tables = tx.tables
        link = check_peer_name(tables, self.name)
        old = tables.peerings.get(self.name)
        if link is None or old is None or link.state not in ACCEPTED:
            peering = PeeringRow(self.name, old.id if old else self.id, self.meta)
            replace_link(tx, LinkRow(self.name, PENDING, grants=(EXPORTS,), reason=self.reason))
        elif old.has_dialled:
            raise Conflict(
                f'cannot create peering with name: "{self.name}"; there is already an established peering, whose'
                " token came from the peer: generate the new token there"
            )
        else:
            peering = old._replace(meta=self.meta)
        _put(tx, peering)
        tx.put(tables.link_tokens, self.name, LinkTokenRow(self.name, self.token_id, self.ca_pem, self.expires_ms))
        tx.effect(JoinTokensChanged())
        return peering.id


class UsePeeringToken(Struct, ServerCommand, frozen=True):
    """Accept the cluster that presents a peering token. `link` has fields of `LinkRow`.

    The same cluster may repeat this, which changes nothing.
    """

    kind: ClassVar[str] = "peering.use-token"
    maps: ClassVar[dict[str, type]] = {"link": LinkRow}
    token_id: str
    link: Mapping[str, object]
    peer_id: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        token = self.check(tables, tx.at_ms)
        if not token.used_by:
            row = decode_row(LinkRow, self.link, "link", name=token.name)
            _connect(tx, row)
            _put(tx, tables.peerings.rows[token.name]._replace(peer_id=self.peer_id))
            tx.put(tables.link_tokens, token.name, token._replace(used_by=row.cluster_id))

    def check(self, tables: Lookups, now_ms: int) -> LinkTokenRow:
        """Return the token's row. Raises Denied or Conflict, whose text goes to the other cluster."""
        token = token_with_id(tables, self.token_id)
        cluster_id = str(self.link.get("cluster_id"))
        if token is None:
            raise Denied(f"{NEW_TOKEN}: this one was replaced, or its peering was deleted")
        link = tables.links.rows[token.name]
        if not link.is_peer:
            raise Denied("this is a link token: use it with `rostra link establish`")
        if token.used_by and (token.used_by != cluster_id or link.state not in ACCEPTED):
            raise Denied(f"{NEW_TOKEN}: this one was already used")
        if token.expires_ms <= now_ms:
            raise Denied(f"{NEW_TOKEN}: this one has expired")
        check_peer_cluster(tables, token.name, cluster_id)
        return token


class EstablishPeering(Struct, ServerCommand, frozen=True):
    """Record the cluster that has accepted this site's use of its peering token. `id` is used if the peering is new."""

    kind: ClassVar[str] = "peering.establish"
    maps: ClassVar[dict[str, type]] = {"link": LinkRow}
    name: str
    id: str
    meta: dict[str, str]
    link: Mapping[str, object]
    peer_id: str

    def apply(self, tx: Tx) -> None:
        row = decode_row(LinkRow, self.link, "link", name=self.name)
        check_dialling(tx.tables, self.name, row.cluster_id)
        old = tx.tables.peerings.get(self.name)
        _connect(tx, row)
        _put(tx, PeeringRow(self.name, old.id if old else self.id, self.meta, self.peer_id, has_dialled=True))
        forget_token(tx, self.name)


class DeletePeering(Struct, ServerCommand, frozen=True):
    """Delete a peering and its token. A federated datacenter of that name is left alone."""

    kind: ClassVar[str] = "peering.delete"
    name: str

    def apply(self, tx: Tx) -> bool:
        """Return True if the peering existed."""
        if self.name not in tx.tables.peerings.rows:
            return False
        forget_token(tx, self.name)
        return DeleteLink(self.name).apply(tx)


def token_with_id(tables: Lookups, token_id: str) -> LinkTokenRow | None:
    return next((row for row in tables.link_tokens.rows.values() if row.id == token_id), None)


def check_peer_name(tables: Lookups, name: str) -> LinkRow | None:
    """Return the link of the peering `name`, if there is one. Raises Conflict if the name belongs to a datacenter."""
    link: LinkRow | None = tables.links.get(name)
    if name == tables.cluster.rows[""].datacenter:
        owner = "this datacenter"
    elif link is not None and not link.is_peer:
        owner = "a linked datacenter"
    elif link is None and name == followed(tables):
        owner = "the primary datacenter"
    else:
        return link
    raise Conflict(f'cannot create peering with name: "{name}"; that is the name of {owner}: choose another name')


def check_peer_cluster(tables: Lookups, name: str, cluster_id: str) -> None:
    """Raise Conflict unless this cluster may become the peer `name`. The message names none of this site's links."""
    if cluster_id == tables.cluster.rows[""].cluster_id:
        raise Conflict(SAME_CLUSTER)
    for row in tables.links.rows.values():
        if row.name != name and row.cluster_id == cluster_id and row.state in ACCEPTED:
            how = "peered under another name" if row.is_peer else "federated"
            raise Conflict(f"the two clusters are already {how}, and can have only one link: see `rostra link list`")
        if row.name == name and row.cluster_id != cluster_id and row.state == ACTIVE:
            raise Conflict("there is an active peering of that name with another cluster: delete it first")


def check_dialling(tables: Lookups, name: str, cluster_id: str) -> None:
    """Raise Conflict unless this site may use a token of the cluster `cluster_id` for the peering `name`."""
    link = check_peer_name(tables, name)
    old = tables.peerings.get(name)
    check_peer_cluster(tables, name, cluster_id)
    if link is not None and old is not None and not old.has_dialled and link.state in (PENDING, *ACCEPTED):
        raise Conflict(
            f'cannot create peering with name: "{name}"; there is an existing peering expecting to be dialed:'
            " delete it first, or choose another name"
        )


def _connect(tx: Tx, row: LinkRow) -> None:
    """Store the link to a peer. One that already leads to this cluster keeps its state and its imports."""
    old = tx.tables.links.get(row.name)
    row = row._replace(grants=(EXPORTS,), state=ESTABLISHING)
    if old is not None and old.state in ACCEPTED and old.cluster_id == row.cluster_id:
        put_link(tx, row._replace(state=old.state, reason=old.reason, rtt_us=old.rtt_us))
    elif old is not None and old.state == PENDING:
        put_link(tx, row)
    else:
        replace_link(tx, row)


def _put(tx: Tx, row: PeeringRow) -> None:
    tx.put(tx.tables.peerings, row.name, row._replace(modify_index=tx.index))
    tx.invalidate(WATCH_KEY, row.name)


class Peerings(Struct, UnfilteredQuery, frozen=True):
    """Query {name: (LinkRow, PeeringRow)} of all peerings."""

    kind: ClassVar[str] = "peering.list"

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.peering_read()

    def keys(self, view: View) -> list[str]:
        view.reads(WATCH_KEY)
        return sorted(view.tables.peerings.rows)

    def row(self, view: View, key: str) -> tuple[LinkRow, PeeringRow] | None:
        peering = view.tables.peerings.get(key)
        return None if peering is None else (view.tables.links.rows[key], peering)


class PeeringResource(
    Resource, commands=(SetPeeringToken, UsePeeringToken, EstablishPeering, DeletePeering), queries=(Peerings,)
):
    def declare(self) -> None:
        self.peerings: Table[str, PeeringRow] = Table("peerings", PeeringRow, key=lambda row: row.name, stays=True)
