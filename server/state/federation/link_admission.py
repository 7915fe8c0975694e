"""How links come and go: link tokens, the rules that admit another site, and the memory of removed links.

`server/federation/admission/linking.py` authenticates the other site and proposes these commands. The state stores
only the certificate of a link token's CA, never the token's secret.
"""

from collections.abc import Mapping
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.effects import JoinTokensChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.federation.link import (
    ACCEPTED,
    ACTIVE,
    ESTABLISHING,
    PENDING,
    TERMINATED,
    WAITING,
    DeleteLink,
    LinkRow,
    put_link,
)
from rostra.server.state.federation.link_withdrawal import record_end
from rostra.server.state.federation.primary import followed
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict, Denied, NotFound
from rostra.wire.values.shell import shell_words

TTL_MAX_MS = 30 * 86_400_000
#: The limit on links that wait for an operator.
WAITING_MAX = 16
#: The limit on remembered removals.
REMOVED_MAX = 256
#: The limit on the extra addresses of a link.
ADDRESSES_MAX = 8

#: The link was made with a link token.
BY_TOKEN = "token"  # noqa: S105
#: The link was made with the shared `encrypt`.
BY_WAN = "wan"
#: The link was made by the primary that both sites follow.
BY_PRIMARY = "primary"
#: What `AdmitLink` returns instead of a state if an operator has removed the link.
REMOVED = "removed"


class LinkTokenRow(NamedTuple):
    """The latest link token for one datacenter."""

    name: str
    id: str
    ca_pem: str
    expires_ms: int
    used_by: str = ""  # a cluster ID


class LinkOriginRow(NamedTuple):
    """How a link was made. The row outlives the link, so that nothing automatic undoes a removal."""

    name: str
    cluster_id: str
    made_by: str
    token_id: str = ""  # of the other site's token, if this site established the link
    introducer: str = ""
    removed_index: int = 0


class SetLinkToken(Struct, ServerCommand, frozen=True):
    """Create a link token and its pending link. It replaces an earlier token, or a link that was never accepted."""

    kind: ClassVar[str] = "link-token.set"
    name: str
    id: str
    ca_pem: str
    expires_ms: int
    reason: str = ""  # of the pending link

    def apply(self, tx: Tx) -> None:
        old = tx.tables.links.get(self.name)
        _check_no_peer(old)
        if old is not None and old.state in ACCEPTED:
            raise Conflict(
                f"a link to {self.name} exists; to replace it, run `rostra link remove {shell_words(self.name)}` first"
            )
        if not 0 < self.expires_ms - tx.at_ms <= TTL_MAX_MS:
            raise BadRequest("a link token is valid for 30 days at most")
        replace_link(tx, LinkRow(self.name, PENDING, reason=self.reason))
        tx.put(tx.tables.link_tokens, self.name, LinkTokenRow(self.name, self.id, self.ca_pem, self.expires_ms))
        tx.effect(JoinTokensChanged())


class UseLinkToken(Struct, ServerCommand, frozen=True):
    """Accept the site that presents a link token. `link` has fields of `LinkRow`.

    The same cluster may repeat this until the token expires. A repetition changes nothing, so whoever finds a used
    token cannot replace the link's CAs.
    """

    kind: ClassVar[str] = "link-token.use"
    maps: ClassVar[dict[str, type]] = {"link": LinkRow}
    id: str
    name: str
    link: Mapping[str, object]

    def apply(self, tx: Tx) -> None:
        row = decode_row(LinkRow, self.link, "link", name=self.name)
        token = self.check(tx.tables, row.cluster_id, tx.at_ms)
        if not token.used_by:
            _check_cluster(tx.tables, row)
            put_link(tx, row._replace(state=ESTABLISHING))
            tx.put(tx.tables.link_tokens, self.name, token._replace(used_by=row.cluster_id))
            tx.put(tx.tables.link_origins, self.name, LinkOriginRow(self.name, row.cluster_id, BY_TOKEN))

    def check(self, tables: Lookups, cluster_id: str, now_ms: int) -> LinkTokenRow:
        """Return the token's row. Raises Denied if the token does not admit this cluster."""
        token = next((row for row in tables.link_tokens.rows.values() if row.id == self.id), None)
        again = f"run `rostra link create {shell_words(self.name)}` again"
        if token is None:
            raise Denied(f"the link token was replaced, or its link was removed: {again}")
        if token.name in tables.peerings.rows:
            raise Denied("this is a peering token: use it with `rostra peering establish`")
        if token.name != self.name:
            raise Denied(f"the link token is for datacenter {token.name}, not for {self.name}")
        if token.used_by not in ("", cluster_id):
            raise Denied(f"the link token was already used by another cluster, {token.used_by}")
        if token.expires_ms <= now_ms:
            raise Denied(f"the link token expired {(now_ms - token.expires_ms) // 1000} s ago: {again}")
        return token


class AdmitLink(Struct, ServerCommand, frozen=True):
    """Record a site that this one has asked for a link, that has asked this one, or that a third site has introduced.

    `link` has fields of `LinkRow`. Unless `is_accepted`, a new link waits for an operator, and an accepted link does
    not change. `is_automatic` means that no operator has just asked for the link, so it does not undo a removal.
    """

    kind: ClassVar[str] = "link.admit"
    maps: ClassVar[dict[str, type]] = {"link": LinkRow}
    name: str
    link: Mapping[str, object]
    made_by: str
    is_accepted: bool = False
    is_automatic: bool = False
    token_id: str = ""
    introducer: str = ""

    def apply(self, tx: Tx) -> str:
        """Return the state of the link, or `REMOVED`. Raises Conflict."""
        state, row = self.plan(tx.tables)
        if row is None:
            return state
        if row.create_index:  # only its addresses change
            put_link(tx, row)
            return state
        replace_link(tx, row)
        forget_token(tx, self.name)
        origin = LinkOriginRow(self.name, row.cluster_id, self.made_by, self.token_id, self.introducer)
        tx.put(tx.tables.link_origins, self.name, origin)
        return state

    def plan(self, tables: Lookups) -> tuple[str, LinkRow | None]:
        """Return the result of `apply` and the row that it stores, or None if it changes nothing. Raises Conflict."""
        name = self.name
        new = decode_row(LinkRow, self.link, "link", name=self.name)
        old = tables.links.get(name)
        is_same = old is not None and old.cluster_id == new.cluster_id
        if self.is_automatic and is_removed(tables, name, new.cluster_id):
            return REMOVED, None
        _check_no_peer(old)
        _check_cluster(tables, new)
        if old is not None and old.state in ACCEPTED:
            if not is_same:
                raise Conflict(
                    f"another cluster is already linked as {name}; if it is gone, run"
                    f" `rostra link remove {shell_words(name)}` first"
                )
            origin = tables.link_origins.get(name)
            if not self.token_id or (origin is not None and origin.token_id == self.token_id):
                return old.state, _with_addresses(old, new) if self.is_accepted else None
        if self.is_accepted:
            return ESTABLISHING, new._replace(state=ESTABLISHING)
        if old is not None and old.state == WAITING and is_same:
            return WAITING, None  # what an operator has looked at must be what `rostra link accept` accepts
        if old is not None and old.state != TERMINATED:
            raise Conflict(
                f"another link to {name} is {old.state}; to discard it, run `rostra link remove {shell_words(name)}`"
            )
        if sum(row.state == WAITING for row in tables.links.rows.values()) >= WAITING_MAX:
            raise Conflict(f"{WAITING_MAX} links are already waiting, which is the limit: accept or remove them")
        who = f"{self.introducer} introduced {name}" if self.introducer else f"{name} asked for a link"
        return WAITING, new._replace(state=WAITING, reason=f"{who}: run `rostra link accept {shell_words(name)}`")


class AcceptLink(Struct, ServerCommand, frozen=True):
    """Accept a waiting link. An accepted link stays as it is."""

    kind: ClassVar[str] = "link.accept"
    name: str

    def apply(self, tx: Tx) -> None:
        row = _existing(tx.tables, self.name)
        if row.state == WAITING:
            _check_cluster(tx.tables, row)
            put_link(tx, row._replace(state=ESTABLISHING, reason=""))
        elif row.state not in ACCEPTED:
            raise Conflict(f"the link to {self.name} is {row.state}; only a waiting link can be accepted")


class RemoveLink(Struct, ServerCommand, frozen=True):
    """Remove a link and its token, and remember the removal."""

    kind: ClassVar[str] = "link.remove"
    name: str
    force: bool = False

    def apply(self, tx: Tx) -> None:
        row = _existing(tx.tables, self.name)
        origins = tx.tables.link_origins
        if row.state in ACCEPTED and self.name == followed(tx.tables) and not self.force:
            raise Conflict(
                f"{self.name} is the primary that this datacenter follows, and without the link no ACL token, policy or"
                " intention can be changed here: run `rostra link promote` first, or remove the link with -force"
            )
        DeleteLink(self.name).apply(tx)
        record_end(tx, row)
        forget_token(tx, self.name)
        if row.cluster_id and not row.is_peer:
            origin = origins.get(self.name) or LinkOriginRow(self.name, row.cluster_id, BY_TOKEN)
            tx.put(origins, self.name, origin._replace(cluster_id=row.cluster_id, removed_index=tx.index))
        removed = sorted((one.removed_index, one.name) for one in origins.rows.values() if one.removed_index)
        for _, name in removed[:-REMOVED_MAX]:
            tx.delete(origins, name)


def is_removed(tables: Lookups, name: str, cluster_id: str) -> bool:
    """Return whether an operator of either site has removed the link to this cluster."""
    row = tables.links.get(name)
    origin = tables.link_origins.get(name)
    if row is not None and row.cluster_id == cluster_id:
        return row.state == TERMINATED
    return origin is not None and origin.removed_index > 0 and origin.cluster_id == cluster_id


def is_by_wan(tables: Lookups, name: str) -> bool:
    """Return whether the link was made with `encrypt`. A peer may have the name of a removed link that was."""
    link = tables.links.get(name)
    origin = tables.link_origins.get(name)
    return link is not None and not link.is_peer and origin is not None and origin.made_by == BY_WAN


def _existing(tables: Lookups, name: str) -> LinkRow:
    row: LinkRow | None = tables.links.get(name)
    if row is None:
        raise NotFound(f"there is no link to {name}: see `rostra link list`")
    return row


def _check_no_peer(row: LinkRow | None) -> None:
    if row is not None and row.is_peer:
        raise Conflict(f"{row.name} is the name of a peering; to federate, first run `rostra peering delete`")


def _check_cluster(tables: Lookups, new: LinkRow) -> None:
    own = tables.cluster.rows[""]
    if new.cluster_id == own.cluster_id:
        raise Conflict("a cluster cannot be linked with itself")
    if new.name == own.datacenter:
        raise Conflict(f"both datacenters are named {new.name}; linked datacenters need different names")
    for row in tables.links.rows.values():
        if row.cluster_id == new.cluster_id and row.name != new.name and row.state in ACCEPTED:
            raise Conflict(f"cluster {new.cluster_id} is already linked as {row.name}")


def _with_addresses(old: LinkRow, new: LinkRow) -> LinkRow | None:
    """Return `old` with the addresses of `new` besides its own, or None if it needs none of them.

    Only a link's own connection may change its CAs and servers. A wrong address costs no more than a failed handshake.
    """
    offered = dict.fromkeys([*new.addresses, *(server[1:3] for server in new.servers)])
    known = {*old.addresses, *(server[1:3] for server in old.servers)}
    added = [address for address in list(offered)[: ADDRESSES_MAX // 2] if address not in known]
    if old.state == ACTIVE or not added:
        return None
    return old._replace(addresses=(*added, *old.addresses)[:ADDRESSES_MAX])


def replace_link(tx: Tx, row: LinkRow) -> None:
    """Store `row` as a new link, in place of any link of that name."""
    tx.delete(tx.tables.links, row.name)
    put_link(tx, row)


def forget_token(tx: Tx, name: str) -> None:
    if tx.delete(tx.tables.link_tokens, name) is not None:
        tx.effect(JoinTokensChanged())


class LinkAdmissionResource(Resource, commands=(SetLinkToken, UseLinkToken, AdmitLink, AcceptLink, RemoveLink)):
    def declare(self) -> None:
        self.link_tokens: Table[str, LinkTokenRow] = Table(
            "link_tokens", LinkTokenRow, key=lambda row: row.name, stays=True
        )
        self.link_origins: Table[str, LinkOriginRow] = Table(
            "link_origins", LinkOriginRow, key=lambda row: row.name, stays=True
        )
