"""This server's connections to other sites: the interface for the rest of federation, and the tasks behind it.

For each accepted link, a server dials the other site (`dialer.py`), accepts its connections (`handshake.py`), and
follows what the other servers of its own site see (`live_link.py`). The leader records the result (`link_status.py`).
"""

import asyncio
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from rostra.runtime.concurrency.tasks import retry, wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.tracebacks import describe
from rostra.server.federation.link.channel import Verb
from rostra.server.federation.link.dialer import Dialer
from rostra.server.federation.link.ending import WITHDRAWN, ending_of, record_ending
from rostra.server.federation.link.handshake import CONFIRM_S, LinkHandshakes
from rostra.server.federation.link.link_status import LinkStatus
from rostra.server.federation.link.live_link import LinkHooks, LiveLink, Signal
from rostra.server.federation.link.own_gateways import peers_through_gateways
from rostra.server.federation.link.own_site import OwnSite
from rostra.server.federation.link.site_card import CARD_BYTES_MAX, GATEWAYS_ONLY, SiteCard, card_for_peer
from rostra.server.federation.metrics import Sample
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.server.settings import ServerSettings
from rostra.server.state.engine.effects import (
    Effect,
    Effects,
    LinkChanged,
    LinkIdentityChanged,
    PrimaryChanged,
    TrustChanged,
    may_include,
)
from rostra.server.state.federation.link import ACCEPTED, CONFLICT, PENDING, WAITING, LinkRow
from rostra.server.state.federation.link_admission import REMOVED
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NotFound, RostraError
from rostra.wire.methods.links import LINK_VIEW, LinkView, LinkViewRequest
from rostra.wire.rpc import RpcClient, Served
from rostra.wire.transport.frames import pack

log = get("link")

#: While there are links, their tasks and their status are checked this often, besides after each change.
CHECK_S = 0.5
#: How long a server holds another server's request for its view.
VIEW_WAIT_S = 5.0
#: The pause after such a request has failed.
VIEW_RETRY_S = 0.1
_EFFECTS: frozenset[type[Effect]] = frozenset((LinkChanged, LinkIdentityChanged, PrimaryChanged, TrustChanged))


class LinkConnections:
    """The connections of this server to all linked sites."""

    def __init__(self, node: ServerNode, settings: ServerSettings, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        #: The verbs that other sites may call. `served.peer.link` is the other datacenter. They are served in the state
        #: `conflict` too, and whatever the link's grants are.
        self.verbs: dict[str, Verb] = {"ping": _ping}
        #: Further keys of this site's card. Each function takes the other datacenter and returns the key's value. It is
        #: called twice a second per connection, so it must be cheap.
        self.card_keys: dict[str, Callable[[str], object]] = {}
        #: The keys of `verbs` that apply to peers too. No other is served.
        self.peer_verbs = {"ping", "dc"}
        #: The keys of `card_keys` that apply to peers too. No other is sent or received.
        self.peer_card_keys = set[str]()
        self._federates_through_gateways = settings.links_through_gateways
        self.card_keys[GATEWAYS_ONLY] = self._prefers_gateways
        self.peer_card_keys.add(GATEWAYS_ONLY)
        self._card_hooks: list[Callable[[str, dict[str, Any]], None]] = []
        self._links: dict[str, LiveLink] = {}
        self._statuses: dict[str, LinkStatus] = {}
        self._tasks: dict[tuple[LiveLink, str], asyncio.Task[object]] = {}  # by link and server ID; "" is the dialer
        wan_address = settings.advertise_wan if settings.advertise_wan != settings.advertise else ""
        self._site = OwnSite(node, wan_address)
        self.handshakes = LinkHandshakes(node, self._site, self._links, settings.version)
        self._hooks = LinkHooks(
            self.verbs,
            self._packed_card,
            self._card_arrived,
            self._removed_remotely,
            self._notify,
            self.peer_verbs,
            self.peer_card_keys,
        )
        self._changed = Signal()
        self._state_changed = asyncio.Event()
        self._record_due = asyncio.Event()
        self._logged = RateLimited(log, 60.0)
        self.table = method_table(handle(LINK_VIEW, self._view, by_node_key))
        self.tasks = {"link connections": self._keep_links, "link status": self._keep_records}
        node.observers.add("link connections", self._on_effects)

    # -- the interface ------------------------------------------------------------------------------------------

    def client(self, datacenter: str) -> RpcClient | None:
        """Return this server's own connection to a site, or None if it has none or the two sites are in conflict."""
        return None if self.in_conflict(datacenter) else self.control(datacenter)

    def control(self, datacenter: str) -> RpcClient | None:
        """Return this server's own connection to a site, even if the two sites are in conflict."""
        link = self._links.get(datacenter)
        return link.client if link is not None else None

    def in_conflict(self, datacenter: str) -> bool:
        """Return whether both sites claim to be the primary. This is known before the leader has recorded it."""
        link = self._links.get(datacenter)
        return link is not None and (bool(link.conflict) or link.row.state == CONFLICT)

    def neighbours(self, datacenter: str) -> list[tuple[str, RpcClient]]:
        """Return (server ID, peer client) of the other servers of this site that have a connection, sorted by ID."""
        link = self._links.get(datacenter)
        if link is None or self.in_conflict(datacenter):
            return []
        peers = ((one, self._node.peer(one)) for one in sorted(link.views) if link.views[one]["is_connected"])
        return [(server_id, peer) for server_id, peer in peers if peer is not None and peer.open]

    def rtt_s(self, datacenter: str) -> float | None:
        """Return the round trip time to a site, or None while no server of this site is connected to it."""
        link = self._links.get(datacenter)
        return link.rtt_s if link is not None else None

    def silence_s(self, datacenter: str) -> tuple[float, float] | None:
        """Return how long ago this server heard from a site and sent it a heartbeat, or None if it is not connected."""
        link = self._links.get(datacenter)
        if link is None or not link.channels:
            return None
        heard_at = max(one.connection.heard_at for one in link.channels)
        return asyncio.get_running_loop().time() - heard_at, time.monotonic() - max(
            one.beat_at for one in link.channels
        )

    async def changed(self) -> None:
        """Return at the next change of a link's state, connections or neighbours."""
        await self._changed.wait()

    async def card(self) -> SiteCard:
        """Return this site's card, and create the link CA on first use. Raises RostraError."""
        await self._site.create()
        return self._site.card()

    def uses_only_gateways(self, *, is_peer: bool) -> bool:
        """Return whether the links to peers, or those to federated datacenters, are configured to use mesh gateways."""
        return peers_through_gateways(self._node.tables) if is_peer else self._federates_through_gateways

    def _prefers_gateways(self, name: str) -> bool:
        row = self._node.tables.links.get(name)
        return row is not None and self.uses_only_gateways(is_peer=row.is_peer)

    def received_card(self, datacenter: str) -> dict[str, Any] | None:
        """Return the latest card that any server of this site has received from a site, even if it is unreachable now.

        Only the keys of `SiteCard` have been validated.
        """
        link = self._links.get(datacenter)
        return link.card if link is not None else None

    def on_card(self, hook: Callable[[str, dict[str, Any]], None]) -> None:
        """Call `hook(datacenter, card)` whenever `received_card` changes. This happens on every server of this site."""
        self._card_hooks.append(hook)

    def metrics(self) -> Iterator[Sample]:
        for name, row in self._node.tables.links.rows.items():
            if row.state == PENDING:
                continue
            link = self._links.get(name)
            yield Sample("link.up", int(link is not None and link.down_since is None), name)
            yield Sample("link.conflict", int(self.in_conflict(name)), name)
            yield Sample("link.waiting", int(row.state == WAITING), name)
            if link is not None:
                sent, received = link.traffic
                yield Sample("link.bytes_sent", sent, name, is_counter=True)
                yield Sample("link.bytes_received", received, name, is_counter=True)
                if (rtt_s := link.rtt_s) is not None:
                    yield Sample("link.rtt", rtt_s, name)

    # -- following the state ------------------------------------------------------------------------------------

    def _on_effects(self, effects: Effects) -> None:
        if self._site.has_ca and may_include(effects, _EFFECTS):
            self._state_changed.set()
            self._record_due.set()

    def _notify(self) -> None:
        self._changed.fire()
        self._record_due.set()

    async def _keep_links(self) -> None:
        try:
            while True:
                raft = self._node.raft
                has_rows = bool(self._node.tables.links.rows)
                members = {member.id for member in raft.members} if raft is not None else set()
                is_member = self._node.node_id in members  # a removed server no longer speaks for this site
                self._follow_rows(self._node.tables.links.rows if is_member and self._site.has_ca else {})
                self._follow_servers(members)
                await _wait(self._state_changed, CHECK_S if has_rows else None)
        finally:  # without this task, a removed link would stay open
            for link in self._links.values():
                link.close()
            self._follow_rows({})
            self._follow_servers(set())

    def _follow_rows(self, rows: Mapping[str, LinkRow]) -> None:
        for name, link in list(self._links.items()):
            row = rows.get(name)
            if row is not None and row.state in ACCEPTED and row.create_index == link.row.create_index:
                link.follow(row)
                continue
            del self._links[name], self._statuses[name]
            link.is_closed = True
            self._start(self._close(link))
            self._notify()
        for name, row in rows.items():
            if name not in self._links and row.state in ACCEPTED and row.ca_pems:
                link = self._links[name] = LiveLink(self._node, row, self._hooks)
                self._statuses[name] = LinkStatus(self._node, link)
                link.refresh()

    def _follow_servers(self, members: set[str]) -> None:
        """Keep one dialer for each link, and one task for each other server's view of it."""
        servers = sorted({"", *members} - {self._node.node_id})  # a fixed order keeps simulations reproducible
        wanted = dict.fromkeys((link, server_id) for link in self._links.values() for server_id in servers)
        for key in [key for key in self._tasks if key not in wanted]:
            self._tasks.pop(key).cancel()
        for link, server_id in [key for key in wanted if key not in self._tasks]:
            dialer = Dialer(self._node, link, self.handshakes, self._terminate, self._prefers_gateways)
            work = partial(self._follow_view, link, server_id) if server_id else dialer.run
            self._tasks[link, server_id] = self._spawn(retry(f"link to {link.name}", work))

    def _start(self, work: Coroutine[object, object, None]) -> None:
        with suppress(RostraError):  # this server is stopping
            self._spawn(work)

    async def _close(self, link: LiveLink) -> None:
        """Close a link's connections. Tell the other site that it was removed, if the leader confirms that."""
        ending = ""
        try:
            with suppress(RostraError, TimeoutError):
                async with asyncio.timeout(CONFIRM_S):
                    await self._node.barrier("default")
                row = self._node.tables.links.get(link.name)
                if row is None or row.state == PENDING:
                    ending = WITHDRAWN if ending_of(self._node.tables, link.row.cluster_id) == WITHDRAWN else REMOVED
        finally:
            link.close(ending=ending)

    # -- the other servers of this site -------------------------------------------------------------------------

    async def _follow_view(self, link: LiveLink, server_id: str) -> None:
        while True:
            peer = self._node.peer(server_id)
            version = -1
            try:
                while peer is not None:
                    view = await LINK_VIEW.call(peer, {"datacenter": link.name, "version": version})
                    version = view["version"]
                    link.views[server_id] = view
                    link.refresh()
            except RostraError:
                pass  # that server is down, or has not applied the link's row yet
            finally:
                if link.views.pop(server_id, None) is not None:
                    link.refresh()
            await asyncio.sleep(VIEW_RETRY_S)

    async def _view(self, peer: Peer, args: LinkViewRequest, caller: Caller | None) -> LinkView:
        if peer.role != "server":
            raise Denied("only servers of this cluster may ask for a server's view of a link")
        link = self._links.get(args["datacenter"])
        if link is not None and link.version == args["version"]:
            await link.signal.wait(VIEW_WAIT_S)
        if link is None or link.is_closed:
            raise NotFound("this server has no such link")
        return link.view()

    # -- writing to the Raft log --------------------------------------------------------------------------------

    async def _keep_records(self) -> None:
        while True:
            try:
                if self._site.is_outdated:
                    await self._site.update()
                for status in list(self._statuses.values()) if self._node.is_leader else ():
                    await status.record()
            except RostraError as e:
                log.debug("cannot record the status of links yet; retrying", reason=e.message)
                await asyncio.sleep(CHECK_S)
            await _wait(self._record_due, CHECK_S if self._links or self._site.is_outdated else None)

    def _removed_remotely(self, datacenter: str, ending: str) -> None:
        link = self._links.get(datacenter)
        if link is not None:
            self._start(self._terminate(link.row, ending))

    async def _terminate(self, row: LinkRow, ending: str) -> None:
        with suppress(RostraError):  # the next refused attempt repeats it
            await record_ending(self._node, row, ending)

    # -- cards --------------------------------------------------------------------------------------------------

    def _packed_card(self, datacenter: str) -> bytes:
        card = self._site.card()
        keys = self.card_keys
        row = self._node.tables.links.get(datacenter)
        if row is None or row.is_peer:
            card = card_for_peer(card)
            keys = {key: keys[key] for key in keys if key in self.peer_card_keys}
        try:
            packed = pack({**{key: value(datacenter) for key, value in keys.items()}, **card})
            if len(packed) > CARD_BYTES_MAX:
                raise ValueError(f"it has {len(packed)} bytes, and the limit is {CARD_BYTES_MAX}")
        except Exception as e:  # heartbeats must go on
            self._logged.err("sending the site card without its optional keys", datacenter=datacenter, exc_info=e)
            return pack(card)
        return packed

    def _card_arrived(self, datacenter: str, card: dict[str, Any]) -> None:
        self._record_due.set()
        for hook in self._card_hooks:
            try:
                hook(datacenter, card)
            except Exception as e:  # another site's card can have any shape
                error = describe(e)
                self._logged.warn("ignoring a part of a site card", key=datacenter, datacenter=datacenter, error=error)


def _ping(served: Served, request_id: int, arguments: Sequence[Any]) -> None:
    served.count_question()
    served.reply(request_id, ())


async def _wait(event: asyncio.Event, timeout_s: float | None) -> None:
    await wait_at_most(timeout_s, event.wait())
    event.clear()
