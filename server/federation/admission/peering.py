"""Makes and deletes peerings: the RPC methods of `wire/methods/peering.py`, and the decision about a peer's request.

A peering is made as a link with a token is (`linking.py`). The state of the site that generated the token decides
which of the two it makes, so `peering:write` can never admit a federated datacenter.
"""

import asyncio
import base64
import json
import re
import uuid
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.concurrency.slices import SLICE_ROWS, each_in_slices, next_slice
from rostra.runtime.observability.log import get
from rostra.runtime.tls.link_token import CHARS_MAX, PREFIX, LinkToken, parse_link_token, token_ca
from rostra.server.federation.admission.link_request import LinkReply, LinkRequest
from rostra.server.federation.admission.linking import Linking, UnknownToken
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.site_card import card_for_peer
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import Arguments, handle, method_table, text_in
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.transaction import View
from rostra.server.state.federation.exports import export_candidates
from rostra.server.state.federation.imported import IMPORTED, ImportedServices
from rostra.server.state.federation.link import ACCEPTED, ACTIVE
from rostra.server.state.federation.link_admission import TTL_MAX_MS
from rostra.server.state.federation.link_peering import (
    NEW_TOKEN,
    SAME_CLUSTER,
    DeletePeering,
    EstablishPeering,
    SetPeeringToken,
    UsePeeringToken,
    check_dialling,
)
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods import Done
from rostra.wire.methods.peering import (
    PEERING_DELETE,
    PEERING_ESTABLISH,
    PEERING_STREAMS,
    PEERING_TOKEN,
    GivenPeeringToken,
    PeeringName,
    PeeringTokenRequest,
    StreamStatus,
)
from rostra.wire.values.address import host_port

log = get("link")

DISABLED = "peering must be enabled to use this endpoint: set peering.enabled = true on the servers"
META_PAIRS_MAX = 64
META_KEY_MAX = 128
META_VALUE_MAX = 512
#: A link token names the only datacenter that may use it. A peering token is for whoever has it.
_ANYONE = "*"
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
PEERING_ID = re.compile(r"[0-9a-f-]{36}")
_INVALID = "failed to decode the peering token"


def _may_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.peering_read()


def _may_write(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.peering_write()


class Peering:
    """The handlers of peerings. Unless `is_enabled`, no peering can be made, but existing ones go on."""

    def __init__(self, node: ServerNode, linking: Linking, connections: LinkConnections, *, is_enabled: bool) -> None:
        self._node = node
        self._linking = linking
        self._connections = connections
        self._is_enabled = is_enabled
        linking.admit_peer = self._admit
        self.table = method_table(
            handle(PEERING_TOKEN, self._generate_token, _may_write),
            handle(PEERING_ESTABLISH, self._establish, _may_write),
            handle(PEERING_DELETE, self._delete, _may_write),
            handle(PEERING_STREAMS, self._streams, _may_read),
        )

    async def _ready(self) -> Lookups:
        if not self._is_enabled:
            raise BadRequest(DISABLED)
        return await self._linking.ready()

    async def _generate_token(self, peer: Peer, args: PeeringTokenRequest, caller: Caller | None) -> str:
        name = _name(args)
        meta = _meta(args["meta"])
        await self._ready()
        token = await self._linking.new_token(_ANYONE, TTL_MAX_MS, args["addresses"], is_peer=True)
        token_id, ca_pem = await asyncio.to_thread(token_ca, token.secret)
        until = show_time(token.expires_ms / 1000)
        reason = f"its peering token is valid until {until}: run `rostra peering establish` in the other cluster"
        command = SetPeeringToken(name, str(uuid.uuid4()), meta, token_id, ca_pem, token.expires_ms, reason)
        return PeeringToken(token, await self._node.own_write(command)).encode()

    async def _establish(self, peer: Peer, args: GivenPeeringToken, caller: Caller | None) -> Done:
        node = self._node
        name = _name(args)
        meta = _meta(args["meta"])
        tables = await self._ready()
        token, peer_id = parse_peering_token(str(args["token"]))
        if token.cluster_id == node.cluster_id:
            raise BadRequest(f"{SAME_CLUSTER}: use the token in the other cluster")
        if token.expires_ms <= node.wall_ms():
            raise BadRequest(f"{NEW_TOKEN}: this one expired at {show_time(token.expires_ms / 1000)}")
        check_dialling(tables, name, token.cluster_id)
        own_id = old.id if (old := tables.peerings.get(name)) is not None else str(uuid.uuid4())
        request = LinkRequest(card_for_peer(await self._connections.card()), peering_id=own_id)
        try:
            fields = await self._linking.present(token, request)
        except UnknownToken:
            raise BadRequest(f"{NEW_TOKEN}: this one was replaced, or its peering was deleted") from None
        await node.own_write(EstablishPeering(name, own_id, meta, _of_peer(token.issuer, dict(fields)), peer_id))
        log.info("added a peering", peering=name, cluster=token.cluster_id)
        return ()

    async def _admit(self, peer: Peer, request: LinkRequest) -> LinkReply:
        """Decide about a cluster that asks for a peering."""
        node = self._node
        tables = await self._ready()
        if not peer.join_token or not PEERING_ID.fullmatch(request.peering_id):
            raise Denied("a peering needs a peering token")
        fields = _of_peer(*self._linking.fields(request.card))
        command = UsePeeringToken(peer.join_token, fields, request.peering_id)
        token = command.check(tables, node.wall_ms())
        card = await self._connections.card()
        if not token.used_by:
            await node.own_write(command)
            log.info("added a peering", peering=token.name, cluster=fields["cluster_id"], peer=peer.address)
        return LinkReply(ACTIVE, card_for_peer(card))

    async def _delete(self, peer: Peer, args: PeeringName, caller: Caller | None) -> Done:
        node = self._node
        name = text_in(args, "name", 1024)
        await node.barrier("default")
        if name in node.tables.peerings.rows and await node.own_write(DeletePeering(name)):
            log.info("deleted a peering", peering=name)
        return ()

    async def _streams(self, peer: Peer, args: PeeringName, caller: Caller | None) -> dict[str, StreamStatus]:
        names = [name for name in self._node.tables.peerings.rows if args["name"] in ("", name)]
        return {name: await self._stream(name) for name in names}

    async def _stream(self, name: str) -> StreamStatus:
        tables = self._node.tables
        query = ImportedServices(name)
        if (link := tables.links.get(name)) is None or link.state not in ACCEPTED:
            return StreamStatus(imported=(), exported=(), heard_ms=0, sent_ms=0)

        def imported_names(tables: Tables) -> Iterator[str | None]:
            view = View(tables)
            rows = (query.row(view, key) for key in query.keys(view))
            return (row.service if row and row.is_exported and row.state == IMPORTED else None for row in rows)

        imported = await self._names(imported_names)
        candidates = await self._names(lambda tables: export_candidates(tables, name))
        exported = {service.lower(): service async for service in each_in_slices(candidates)}
        now_ms = self._node.wall_ms()
        ages_s = self._connections.silence_s(name)
        heard_ms, sent_ms = (now_ms - int(age_s * 1000) for age_s in ages_s) if ages_s else (0, 0)
        return StreamStatus(imported=imported, exported=sorted(exported.values()), heard_ms=heard_ms, sent_ms=sent_ms)

    async def _names(self, open_cursor: Callable[[Tables], Iterator[str | None]]) -> list[str]:
        """Consume a cursor over the state in slices, and skip None."""
        cursor = await self._node.read(open_cursor, once=True)
        names: list[str] = []
        while part := await self._node.read(lambda _: list(islice(cursor, SLICE_ROWS)), once=True):
            names += filter(None, part)
            await next_slice()
        return names


def _of_peer(datacenter: str, fields: dict[str, object]) -> dict[str, object]:
    """Return the fields of a link to a peer, without any claim about a primary."""
    return fields | {"peer_datacenter": datacenter, "primary": "", "federation_id": "", "epoch": 0}


def _name(args: PeeringName) -> str:
    name = text_in(args, "name", 1024)
    if not _LABEL.fullmatch(name):
        shown = name[:64] if name.isprintable() else repr(name[:64])
        raise BadRequest(
            f"{shown} is not a valid peer name: a name must be a DNS label of at most 63 lower-case letters, digits"
            " and hyphens, and must begin and end with a letter or digit"
        )
    return name


def _meta(meta: object) -> dict[str, str]:
    if not isinstance(meta, dict) or len(meta) > META_PAIRS_MAX:
        raise BadRequest(f"meta tags failed validation: Meta must be a map of at most {META_PAIRS_MAX} pairs")
    for key, value in meta.items():
        is_text = type(key) is str and type(value) is str
        if not (is_text and 0 < len(key) <= META_KEY_MAX and len(value) <= META_VALUE_MAX):
            raise BadRequest(
                f"meta tags failed validation: a key has 1 to {META_KEY_MAX} characters, and a value at most"
                f" {META_VALUE_MAX}"
            )
    return dict(sorted(meta.items()))


# The peering token: a link token and the ID of its peering, as base64 of JSON.
#
# Some tools decode Consul's tokens to show where they lead, so the fields `PeerID`, `ServerAddresses` and `Remote` have
# Consul's names. Consul itself cannot use the token.


class PeeringToken(NamedTuple):
    link: LinkToken
    peering_id: str  # at the cluster that generated the token

    def encode(self) -> str:
        fields = {
            "PeerID": self.peering_id,
            "ServerAddresses": [host_port(*address) for address in self.link.addresses],
            "Remote": {"Datacenter": self.link.issuer},
            "Link": self.link.encode(),
        }
        return base64.b64encode(json.dumps(fields).encode()).decode()


def parse_peering_token(text: str) -> PeeringToken:
    """Parse a peering token. Raises BadRequest, whose message never quotes the secret `text`."""
    text = "".join(text.split())  # a terminal may have broken the line
    if text.startswith(PREFIX):
        raise BadRequest("this is a link token, which federates two datacenters: use it with `rostra link establish`")
    try:
        fields = json.loads(base64.b64decode(text, validate=True)) if len(text) <= 2 * CHARS_MAX else None
    except ValueError, RecursionError:
        fields = None
    match fields:
        case {"Link": str(link), "PeerID": str(peering_id)} if PEERING_ID.fullmatch(peering_id):
            try:
                return PeeringToken(parse_link_token(link), peering_id)
            except BadRequest as e:
                raise BadRequest(f"{_INVALID}: {e.message}") from None
        case {"EstablishmentSecret": _}:
            raise BadRequest(f"{_INVALID}: it comes from Consul, and Rostra can peer only with Rostra")
    raise BadRequest(f"{_INVALID}: copy the whole output of `rostra peering generate-token`")
