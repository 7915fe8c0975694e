"""One server's current view of one link: its own connections, and those of the site's other servers."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.link.channel import VIOLATIONS, Channel, Verb
from rostra.server.federation.link.link_client import OPEN_MAX
from rostra.server.federation.link.site_card import card_of_peer, card_problem, link_fields
from rostra.server.node.server_node import ServerNode
from rostra.server.node.state_age import StateAge
from rostra.server.raft.configuration import MEMBERS_MAX
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.link import ACCEPTED, LinkRow
from rostra.server.state.federation.primary import PrimaryRow
from rostra.wire.codec import Unknown
from rostra.wire.errors import BadRequest, Conflict, Denied, Internal, NoLeader, TooLarge
from rostra.wire.methods.links import LinkView
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient, Served
from rostra.wire.transport.frames import unpack_first
from rostra.wire.values.shell import shell_words

log = get("link")

#: The limit on a link's connections that one server accepts: two from each server of the other site, and a spare pair.
ACCEPTED_MAX = 2 * MEMBERS_MAX + 2
#: The limit on a link's open requests and streams at one server, over all connections. Further ones are refused.
OPEN_OF_A_LINK_MAX = 2 * OPEN_MAX
#: A server whose state is this old tells the other site that it has no leader.
CONTACT_MS_MAX = 2000


class Signal:
    """Wakes all tasks that wait for the next change of something."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def fire(self) -> None:
        self._event.set()
        self._event = asyncio.Event()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Return at the next `fire`, or after `timeout_s` seconds."""
        await wait_at_most(timeout_s, self._event.wait())


class LinkHooks(Struct, frozen=True):
    """Callbacks into `LinkConnections`. Each function takes the other datacenter first, except `changed`."""

    verbs: dict[str, Verb]
    own_card: Callable[[str], bytes]
    on_card: Callable[[str, dict[str, Any]], None]
    removed_remotely: Callable[[str, str], None]
    changed: Callable[[], None]
    peer_verbs: set[str]
    peer_card_keys: set[str]


class LiveLink:
    """One accepted link on this server."""

    def __init__(self, node: ServerNode, row: LinkRow, hooks: LinkHooks) -> None:
        self._node = node
        self._hooks = hooks
        self._age = StateAge(node)
        self.name = row.name
        self.row = row
        self.channels: list[Channel] = []  # oldest first
        #: The views of the other servers of this site, by server ID.
        self.views: dict[str, LinkView] = {}
        #: The latest card of the other site, and its fields for `LinkRow`. Both outlive the connections.
        self.card: dict[str, Any] | None = None
        self.fields: dict[str, Any] = {}
        self.is_card_current = False  # it comes from a connected server that knows a leader
        self.conflict = ""
        self.problem = ""  # why this server's last connection or attempt failed
        #: When the last connection of any server of this site was lost, or None while there is one.
        self.down_since: float | None = node.clock()
        self.version = 0  # of `view`
        self.signal = Signal()  # for a change of the view, the routes or the addresses
        self.channel_ended = Signal()
        self.is_closed = False
        self._packed_card = b""
        self._checked: tuple[bytes, dict[str, Any], dict[str, Any]] | None = None  # the last card that was decoded
        self._own_view: tuple[object, ...] = ()
        self._routes: tuple[object, ...] = ()
        self._sent = self._received = 0  # the bytes of closed connections
        self._logged = RateLimited(log, 10.0)

    # -- what it knows ------------------------------------------------------------------------------------------

    @property
    def client(self) -> RpcClient | None:
        """The client of the oldest ready connection, preferably to a server that has a leader."""
        ready = (one for one in self.channels if one.client is not None and one.card)
        best = min(ready, key=lambda one: not one.is_current, default=None)
        return best.client if best is not None else None

    @property
    def has_leader(self) -> bool:
        """True if this server is in contact with the leader of its own site, and applies its writes."""
        is_known, age_ms = self._age.measure()
        return is_known and age_ms < CONTACT_MS_MAX

    @property
    def rtt_s(self) -> float | None:
        """The round trip time of this server's connections, or else of another server's."""
        own = self._own_rtt_s()
        others = (rtt_s for view in self.views.values() if (rtt_s := view["rtt_s"]) is not None)
        return own if own is not None else min(others, default=None)

    def _own_rtt_s(self) -> float | None:
        return min((rtt_s for one in self.channels if (rtt_s := one.rtt_s) is not None), default=None)

    @property
    def traffic(self) -> tuple[int, int]:
        """The bytes that this server has sent and received, before encryption."""
        connections = [one.connection for one in self.channels]
        return (
            self._sent + sum(one.bytes_sent for one in connections),
            self._received + sum(one.bytes_received for one in connections),
        )

    def view(self) -> LinkView:
        """Return this server's own view, for the other servers of this site."""
        source = min((one for one in self.channels if one.card), key=lambda one: not one.is_current, default=None)
        return {
            "version": self.version,
            "is_connected": self.client is not None,
            "rtt_s": self._own_rtt_s(),
            "card": source.card if source is not None else b"",
            "is_current": source is not None and source.is_current,
            "problem": self.problem,
        }

    # -- changes ------------------------------------------------------------------------------------------------

    def add(self, channel: Channel) -> None:
        self.channels.append(channel)
        accepted = [one for one in self.channels if not one.has_dialled]
        if len(accepted) > ACCEPTED_MAX:
            accepted[0].close(f"too many connections: the limit is {ACCEPTED_MAX} per link")

    def follow(self, row: LinkRow) -> None:
        """Adopt the link's current row. A new pinned CA closes all connections, which the previous CA vouched for."""
        before, self.row = self.row, row
        if row.ca_pems != before.ca_pems:
            for channel in list(self.channels):
                channel.close(f"reconnecting with the new link CA of {self.name}")
        self.refresh()
        if any(getattr(row, one) != getattr(before, one) for one in ("servers", "gateways", "addresses", "state")):
            self.signal.fire()

    def close(self, *, ending: str = "") -> None:
        self.is_closed = True
        for channel in list(self.channels):
            channel.close("the link was closed", ending=ending)

    def failed(self, problem: str) -> None:
        """Record why an attempt to connect failed. It is logged only if the site has no other connection."""
        if problem != self.problem and self.down_since is not None:
            self._logged.warn("cannot connect to a linked datacenter; retrying", datacenter=self.name, reason=problem)
        self.problem = problem
        self.refresh()

    def refresh(self) -> None:
        """Recompute what follows from the connections, the views and the state, and notify those who wait for it."""
        if self.is_closed:
            return
        own = self.view()
        views = [own, *(view for _, view in sorted(self.views.items()))]
        if any(view["is_connected"] for view in views):
            self.down_since = None
        elif self.down_since is None:
            self.down_since = self._node.clock()
        source = min((view for view in views if view["card"]), key=lambda view: not view["is_current"], default=None)
        self.is_card_current = source is not None and source["is_current"]
        is_new_card = source is not None and self._take_card(source["card"])
        self.conflict = primary_conflict(self._node.tables, self.row._replace(**self.fields))
        own_view = (own["is_connected"], own["rtt_s"] is None, own["card"], own["is_current"], own["problem"])
        connected = [server_id for server_id, view in self.views.items() if view["is_connected"]]
        routes = (self.client, connected, self.conflict, self.rtt_s is None, self.row.state)
        if own_view != self._own_view or routes != self._routes:
            self.version += own_view != self._own_view
            self.signal.fire()
        if routes != self._routes:
            self._hooks.changed()
        self._own_view = own_view
        self._routes = routes
        if is_new_card and self.card is not None:
            self._hooks.on_card(self.name, self.card)

    def _take_card(self, packed: bytes) -> bool:
        if packed == self._packed_card:
            return False
        self._packed_card = packed
        try:
            self.card, self.fields = self._decode(packed)
        except BadRequest:  # another server of this site, of another version, has accepted it
            return False
        return True

    def _decode(self, packed: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
        if self._checked is None or self._checked[0] != packed:
            try:
                card = unpack_first(packed)
                fields = link_fields(card)
            except (ValueError, BadRequest) as e:
                raise BadRequest(f"malformed site card: {e}") from None
            if self.row.is_peer:
                card = card_of_peer(card, self._hooks.peer_card_keys)
                fields = link_fields(card)
            if (card["datacenter"], card["cluster_id"]) != (self.row.datacenter, self.row.cluster_id):
                raise BadRequest("malformed site card: it describes another cluster")
            self._checked = packed, card, fields
        return self._checked[1:]

    # -- what its channels call ---------------------------------------------------------------------------------

    def own_card(self) -> tuple[bytes, bool]:
        return self._hooks.own_card(self.name), self.has_leader

    def reaches_current_server(self) -> bool:
        return any(one.client is not None and one.is_current for one in self.channels)

    def check_card(self, packed: bytes) -> None:
        if problem := card_problem(self.name, self._decode(packed)[0], self._node.tables.level):
            raise Conflict(problem)

    def serve(self, served: Served, request_id: int, verb: str, arguments: Sequence[Any]) -> None:
        row = self._node.tables.links.get(self.name)
        if self.is_closed or row is None or row.state not in ACCEPTED:
            raise NoLeader(f"No path to datacenter: {self._node.datacenter} has removed the link")
        if sum(one.served.open_requests for one in self.channels if one.served is not None) > OPEN_OF_A_LINK_MAX:
            raise TooLarge(f"more than {OPEN_OF_A_LINK_MAX} open requests and watches from {self.name} at one server")
        if row.is_peer and verb not in self._hooks.peer_verbs:
            raise Denied(f"a peer may not use the verb {verb[:64]!r}")
        handler = self._hooks.verbs.get(verb)
        if handler is None:
            raise Unknown(
                f"{self._node.datacenter} does not know the verb {verb[:64]!r}: is it of an older version?",
                Reason.UNKNOWN_AT_SITE,
            )
        handler(served, request_id, arguments)

    def unforeseen(self, verb: str, error: Exception) -> Internal:
        conditions.report_defect(f"requests from {self.name}", error, verb=verb)
        return Internal(f"{verb}: unexpected error in {self._node.datacenter}")

    def channel_changed(self) -> None:
        self.problem = ""
        self.refresh()

    def channel_lost(self, channel: Channel, reason: str) -> None:
        self.channels.remove(channel)
        self.channel_ended.fire()
        self._sent += channel.connection.bytes_sent
        self._received += channel.connection.bytes_received
        if reason.startswith(VIOLATIONS):
            event = "disconnected a linked datacenter that violated the protocol"
            self._logged.warn(event, datacenter=self.name, server=channel.peer.name, reason=reason)
        if not self.channels:
            self.problem = f"the connection to {channel.peer.name} was lost: {reason}"
        self.refresh()

    def removed_remotely(self, ending: str) -> None:
        self._hooks.removed_remotely(self.name, ending)


# Detects that this site and a linked one disagree on which of them is the primary.
#
# Both sites run the same test on the same two announcements, so both refuse the other and both report it. A site that
# lies in its announcement can only stop its own link.


class _Claim(NamedTuple):
    """A site, and the primary that it recognizes."""

    site: str
    primary: str
    federation_id: str
    epoch: int

    @property
    def is_primary(self) -> bool:
        return self.primary == self.site


def primary_conflict(tables: Lookups, link: LinkRow) -> str:
    """Return why this site and the other end of `link` must refuse each other, and what to do, or "" if they agree."""
    cluster = tables.cluster.get("")
    if cluster is None or link.is_peer:
        return ""
    own = tables.primary.get("") or PrimaryRow("")
    here = _Claim(cluster.datacenter, own.datacenter, own.federation_id, own.epoch)
    there = _Claim(link.name, link.primary, link.federation_id, link.epoch)
    here, there = _as_founder(here, cluster.cluster_id, there), _as_founder(there, link.cluster_id, here)
    older, newer = sorted((here, there), key=lambda claim: (claim.epoch, claim.site))
    is_shared = bool(here.federation_id) and here.federation_id == there.federation_id
    if is_shared and older.is_primary and newer.epoch > older.epoch and newer.primary != older.site:
        return (
            f"two primaries: {newer.primary} was promoted (epoch {newer.epoch}), but {older.site} still acts as the"
            f" primary (epoch {older.epoch}); run `rostra link follow {shell_words(newer.primary)}` in {older.site}"
        )
    if here.is_primary and there.is_primary:
        first, second = sorted((here.site, there.site))
        return (
            f"two primaries: {first} and {second} both act as the primary; run"
            f" `rostra link follow {shell_words(first)}` in {second}, or `rostra link follow {shell_words(second)}` in"
            f" {first}"
        )
    return ""


def _as_founder(claim: _Claim, cluster_id: str, other: _Claim) -> _Claim:
    """Treat a site that announces no primary as one if the other site's federation began with its data."""
    if not claim.primary and cluster_id and other.federation_id == cluster_id:
        return claim._replace(primary=claim.site, federation_id=cluster_id)
    return claim
