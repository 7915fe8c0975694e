"""Makes and removes links: the RPC methods of `wire/methods/links.py`, and the decision about another site's request.

A site that asks for a link thereby accepts it. The asked site accepts at once if the asker has a link token, if it has
no ACLs, or if the asker shows a token with `acl:write`. Otherwise the link waits for `rostra link accept`, because
every node knows `encrypt`, and a linked site may read the hashes of all global tokens.
"""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.observability.log import get
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.link_token import (
    ADDRESSES_MAX,
    KEYS_MAX,
    SECRET_BYTES,
    LinkToken,
    parse_link_token,
    token_ca,
    token_context,
)
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.federation.admission.link_request import (
    ENCRYPT_DIFFERS,
    AskedServer,
    Greeter,
    HandshakeListener,
    LinkReply,
    LinkRequest,
    Untrusted,
    reach,
)
from rostra.server.federation.admission.withdrawals import Withdrawals
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.ending import record_ending
from rostra.server.federation.link.site_card import card_problem, link_fields
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table, operator_and_acl_write, text_in
from rostra.server.settings import ServerSettings
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, CONFLICT, FAILING, WAITING
from rostra.server.state.federation.link_admission import (
    BY_TOKEN,
    BY_WAN,
    REMOVED,
    TTL_MAX_MS,
    AcceptLink,
    AdmitLink,
    RemoveLink,
    SetLinkToken,
    UseLinkToken,
    is_removed,
)
from rostra.server.state.federation.link_withdrawal import AdoptLink, is_introduced
from rostra.server.state.membership.cluster_ca import is_trusted
from rostra.wire.bounds import DATACENTER_CHARS_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError
from rostra.wire.methods import Done
from rostra.wire.methods.links import (
    LINK_ACCEPT,
    LINK_ESTABLISH,
    LINK_ESTABLISH_CONFIGURED,
    LINK_JOIN,
    LINK_JOIN_CONFIGURED,
    LINK_REMOVE,
    LINK_TOKEN_CREATE,
    GivenLinkToken,
    LinkAttempt,
    LinkName,
    LinkRemoval,
    LinkTokenRequest,
    NewLinkToken,
    RemovalEffects,
    WanAddress,
)
from rostra.wire.values.shell import shell_words

log = get("link")

#: Pauses before further attempts with a link token, which a server may not have loaded into its TLS context yet.
AGAIN_AFTER_S = (0.2, 0.8)
#: How long a new token waits for the other servers to record their WAN addresses, if this server has one.
WAN_ADDRESSES_S = 1.0
_DATACENTER = re.compile(rf"[a-z0-9_-]{{1,{DATACENTER_CHARS_MAX}}}")
_HOST = re.compile(r"[A-Za-z0-9_.:-]{1,253}")


class UnknownToken(Conflict):
    """No server of the issuer accepts the token's certificate."""


class Linking:
    """The handlers that make and remove links, and `listener`, which serves the requests of other sites."""

    def __init__(
        self,
        node: ServerNode,
        settings: ServerSettings,
        identity: NodeIdentity,
        connections: LinkConnections,
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._settings = settings
        self._identity = identity
        self._connections = connections
        ca_proof = partial(identity.ca_proof, settings.cert_file, settings.key_file) if settings.cert_file else None
        self._greeter = Greeter(self._about, identity.key_hash, parse_secrets(settings.secrets), ca_proof)
        #: Held while a link is checked and recorded, so that concurrent requests write and log it once.
        self._recording = asyncio.Lock()
        self.listener = HandshakeListener(self._greeter, self._admit, spawn)
        self.withdrawals = Withdrawals(node, connections)
        #: Decides about requests for peerings. Set by `Peering`.
        self.admit_peer: Callable[[Peer, LinkRequest], Awaitable[LinkReply]]
        self.table = method_table(
            handle(LINK_TOKEN_CREATE, self.create_token, operator_and_acl_write),
            handle(LINK_ESTABLISH, self.establish, operator_and_acl_write),
            handle(LINK_JOIN, self.join, operator_and_acl_write),
            handle(LINK_ACCEPT, self.accept, operator_and_acl_write),
            handle(LINK_REMOVE, self.remove, operator_and_acl_write),
            handle(LINK_ESTABLISH_CONFIGURED, partial(self.establish, is_automatic=True), by_node_key),
            handle(LINK_JOIN_CONFIGURED, partial(self.join, is_automatic=True), by_node_key),
        )

    def _about(self) -> dict[str, object]:
        node = self._node
        return {"name": node.name, "cluster": node.cluster_id, "datacenter": node.datacenter}

    async def ready(self) -> Lookups:
        """Return the current state. Raises NoLeader."""
        node = self._node
        await node.barrier("default")
        if node.tables.cluster.get("") is None:
            raise NoLeader
        return node.tables

    # -- link tokens ------------------------------------------------------------------------------------------------

    async def create_token(self, peer: Peer, args: LinkTokenRequest, caller: Caller | None) -> NewLinkToken:
        node = self._node
        name = text_in(args, "name", 1024)
        if not _DATACENTER.fullmatch(name):
            raise BadRequest(f"invalid datacenter name: use only a-z, 0-9, - and _, {DATACENTER_CHARS_MAX} at most")
        token = await self.new_token(name, args["ttl_ms"], args["addresses"])
        expires_ms = token.expires_ms
        token_id, ca_pem = await asyncio.to_thread(token_ca, token.secret)
        reason = f"its link token is valid until {show_time(expires_ms / 1000)}: run `rostra link establish` in {name}"
        await node.own_write(SetLinkToken(name, token_id, ca_pem, expires_ms, reason))
        return {"token": token.encode(), "expires_ms": expires_ms}

    async def new_token(
        self, invited: str, ttl_ms: int, given: Sequence[tuple[str, int]], *, is_peer: bool = False
    ) -> LinkToken:
        """Return a token with a new secret, which is not stored yet. It leads to the `given` addresses, if any."""
        node = self._node
        if len(given) > ADDRESSES_MAX:
            raise BadRequest(f"a link token has at most {ADDRESSES_MAX} addresses")
        addresses = [_address(host, port) for host, port in given]
        await self.ready()
        await self._connections.card()  # creates the link CA, after which each server records its WAN address
        addresses = addresses or await self._default_addresses(is_peer)
        keys = tuple(server.key_hash for server in (node.raft.members if node.raft is not None else ()))
        if not 0 < ttl_ms <= TTL_MAX_MS:
            raise BadRequest("the TTL of a link token must be positive, and 30 days at most")
        secret = secrets.token_bytes(SECRET_BYTES)
        expires_ms = node.wall_ms() + int(ttl_ms)
        places = tuple(addresses[:ADDRESSES_MAX])
        return LinkToken(secret, node.datacenter, node.cluster_id, invited, expires_ms, places, keys[:KEYS_MAX])

    async def _default_addresses(self, is_peer: bool) -> list[tuple[str, int]]:
        """Return the addresses of this site's gateways, and of its servers unless links use only gateways."""
        gateways = list((await self._connections.card())["gateways"])
        if not self._connections.uses_only_gateways(is_peer=is_peer):
            servers = await self._own_addresses()
            return servers[:1] + gateways[:2] + servers[1:] + gateways[2:]
        if not gateways:
            setting = "PeerThroughMeshGateways" if is_peer else "connect.enable_mesh_gateway_wan_federation"
            raise Conflict(
                f"{setting} is set, but {self._node.datacenter} has no mesh gateway that other sites can reach:"
                " register one, give an address, or create the token at the other site"
            )
        return gateways

    async def _own_addresses(self) -> list[tuple[str, int]]:
        """Return the WAN addresses of this site's servers, beginning with this one's."""
        node = self._node
        deadline = self._node.clock() + WAN_ADDRESSES_S
        while True:
            servers = (await self._connections.card())["servers"]
            recorded = node.tables.wan_addresses.rows
            if node.name not in recorded or len(recorded) >= len(servers) or node.clock() >= deadline:
                return [server[1:3] for server in sorted(servers, key=lambda server: server[0] != node.name)]
            await asyncio.sleep(WAN_ADDRESSES_S / 10)

    async def establish(
        self, peer: Peer, args: GivenLinkToken, caller: Caller | None, *, is_automatic: bool = False
    ) -> LinkAttempt:
        """Use a link token. Raises BadRequest if it can never work here, and other errors if it may work later."""
        node = self._node
        token = parse_link_token(str(args["token"]))
        name = token.issuer
        again = f"run `rostra link create {shell_words(node.datacenter)}` in {token.issuer}"
        if token.cluster_id == node.cluster_id:
            raise BadRequest(f"this cluster created the link token: use it in {token.invited}")
        if token.invited != node.datacenter:
            raise BadRequest(f"the link token is for datacenter {token.invited}, not for {node.datacenter}: {again}")
        token_id, _ = await asyncio.to_thread(token_ca, token.secret)
        tables = await self.ready()
        row = tables.links.get(name)
        origin = tables.link_origins.get(name)
        is_used = origin is not None and origin.token_id == token_id
        is_linked = row is not None and row.cluster_id == token.cluster_id and row.is_datacenter
        is_expired = token.expires_ms <= node.wall_ms()
        if row is not None and is_linked and (is_used or (is_automatic and (row.state == ACTIVE or is_expired))):
            return LinkAttempt(outcome="linked", datacenter=name, reason="")
        if is_used:
            reason = f"the link token was already used, and its link was removed: {again}"
            if is_automatic:
                return LinkAttempt(outcome="removed", datacenter=name, reason=reason)
            raise BadRequest(reason)
        if is_expired:
            raise BadRequest(f"the link token expired at {show_time(token.expires_ms / 1000)}: {again}")
        self._check_name(name, token.cluster_id)
        fields = await self.present(token, LinkRequest(await self._connections.card()))
        await self._record(AdmitLink(name, fields, BY_TOKEN, is_accepted=True, token_id=token_id))
        return LinkAttempt(outcome="linked", datacenter=name, reason="")

    async def present(self, token: LinkToken, request: LinkRequest) -> Mapping[str, object]:
        """Show the token to one of the issuer's servers, and return the fields of the link to the issuer."""
        try:
            context = await asyncio.to_thread(token_context, token, self._identity)
        except OSError as e:
            raise Conflict(f"cannot prepare the certificate for the link token: {e}") from None
        errors: dict[tuple[str, int], RostraError] = {}
        addresses: Sequence[tuple[str, int]] = token.addresses
        for pause_s in (0.0, *AGAIN_AFTER_S):
            await asyncio.sleep(pause_s if addresses else 0.0)
            for address in addresses:
                try:
                    async with reach(*address, context, self._greeter, token.keys) as server:
                        reply = await server.request(request)
                    return self._asked_fields(reply, token.issuer, token.cluster_id, address, token.addresses)
                except NoLeader as e:
                    errors[address] = e
                except Denied as e:  # not the caller's ACL token
                    raise BadRequest(e.message) from None
            addresses = [address for address, error in errors.items() if isinstance(error, Untrusted)]
        if addresses:
            raise UnknownToken(
                f"{token.issuer} does not know the link token: it was replaced by a newer one, or its link was removed;"
                f" run `rostra link create {shell_words(token.invited)}` there again"
            )
        reasons = "; ".join(error.message for error in errors.values())
        raise NoLeader(f"no server of {token.issuer} took the link token: {reasons}")

    # -- the shared secret ------------------------------------------------------------------------------------------

    async def join(
        self, peer: Peer, args: WanAddress, caller: Caller | None, *, is_automatic: bool = False
    ) -> LinkAttempt:
        address = _address(args["host"], args["port"])
        server = None
        try:
            async with reach(*address, self._identity.client_context(), self._greeter) as server:
                return await self._ask(server, address, str(args["replication_token"]), is_automatic)
        except Untrusted as e:
            reason = (
                f"{e.message}: it needs the same `encrypt` as this datacenter, and a cluster that admits nodes only by"
                " join token needs a link token (`rostra link create`)"
            )
            return LinkAttempt(outcome="unreachable", datacenter="", reason=reason)
        except RostraError as e:
            if not isinstance(e, NoLeader):
                return LinkAttempt(outcome="refused", datacenter=server.datacenter if server else "", reason=e.message)
            if server is None:
                return LinkAttempt(outcome="unreachable", datacenter="", reason=e.message)
            return LinkAttempt(outcome="not-ready", datacenter=server.datacenter, reason=e.message)

    async def _ask(self, server: AskedServer, address: tuple[str, int], token: str, is_automatic: bool) -> LinkAttempt:
        node = self._node
        name = server.datacenter
        if not server.cluster_id or not node.cluster_id:
            raise NoLeader(f"{name if node.cluster_id else node.datacenter} has not formed its cluster yet")
        if server.cluster_id == node.cluster_id:
            return LinkAttempt(outcome="own", datacenter=name, reason="")
        if not server.shares_secret:
            raise Denied(ENCRYPT_DIFFERS)
        removed = LinkAttempt(outcome="removed", datacenter=name, reason="to link again, run `rostra join -wan`")
        if is_removed(await self.ready(), name, server.cluster_id) and is_automatic:
            return removed
        self._check_name(name, server.cluster_id)
        token = token if self._needs_replication_token(name, is_automatic) else ""
        reply = await server.request(LinkRequest(await self._connections.card(), is_automatic, token))
        if reply.state == REMOVED:
            row = node.tables.links.get(name)
            if row is not None and row.cluster_id == server.cluster_id and row.state in ACCEPTED:
                await record_ending(node, row, REMOVED)
            return removed
        fields = self._asked_fields(reply, name, server.cluster_id, address)
        hint = f"run `rostra link accept {shell_words(node.datacenter)}` in {name}"
        if token:
            hint += ", or set acl.tokens.replication to a token that has acl:write there; the current one has not"
        if reply.state == WAITING:
            fields = {**fields, "reason": f"{name} has not accepted the link yet: {hint}"}
        command = AdmitLink(name, fields, BY_WAN, is_accepted=True, is_automatic=is_automatic)
        if await self._record(command) == REMOVED:
            return removed
        if reply.state == WAITING:
            return LinkAttempt(outcome="waiting", datacenter=name, reason=hint)
        return LinkAttempt(outcome="linked", datacenter=name, reason="")

    def _needs_replication_token(self, name: str, is_automatic: bool) -> bool:
        """Return whether to show the replication token to a server that claims to belong to the datacenter `name`.

        Any holder of `encrypt` can claim that. So only the current primary gets the token, and the retry loop stops
        sending it once the link has been connected.
        """
        tables = self._node.tables
        primary = tables.primary.get("")
        row = tables.links.get(name)
        if is_automatic and row is not None and row.state in (ACTIVE, FAILING, CONFLICT):
            return False
        return name == (primary.datacenter if primary is not None else self._settings.primary_datacenter)

    async def _record(self, command: AdmitLink) -> str:
        async with self._recording:
            await self._node.barrier("default")
            state = await admit_link(self._node, command)
            await self._node.barrier("default")
            tables = self._node.tables
            if command.is_accepted and is_introduced(tables, command.name):
                await self._node.own_write(AdoptLink(command.name))
            return state

    def _check_name(self, name: str, cluster_id: str) -> None:
        """Raise Conflict if this site would refuse the link, before the other site records it."""
        AdmitLink(name, {"cluster_id": cluster_id}, BY_WAN, is_accepted=True).plan(self._node.tables)

    def fields(self, card: Any) -> tuple[str, dict[str, object]]:
        """Return the name and the fields of the link to the site with this card. Raises BadRequest or Conflict."""
        fields = link_fields(card)
        if problem := card_problem(card["datacenter"], card, self._node.tables.level):
            raise Conflict(problem)
        return card["datacenter"], fields

    def _asked_fields(
        self,
        reply: LinkReply,
        name: str,
        cluster: str,
        address: tuple[str, int],
        others: Sequence[tuple[str, int]] = (),
    ) -> dict[str, object]:
        """Return the fields of the link to a site that was reached at `address`. Raises Conflict for a wrong card.

        The link also keeps the addresses in `others` that the site does not announce, such as further ones of a NAT.
        """
        card: Any = reply.card
        try:
            its_name, fields = self.fields(card)
        except BadRequest as e:
            raise Conflict(f"cannot link with {name}: {e.message}") from None
        if (its_name, fields["cluster_id"]) != (name, cluster):
            raise Conflict(f"the server at {address[0]} is not of the cluster {cluster} of {name}")
        announced = {tuple(server[1:3]) for server in card["servers"]}
        return {
            **fields,
            "addresses": tuple(dict.fromkeys([address, *(one for one in others if one not in announced)])),
        }

    # -- requests of other sites ------------------------------------------------------------------------------------

    async def _admit(self, peer: Peer, request: LinkRequest) -> LinkReply:
        """Decide about a site that has proved a link token or `encrypt`."""
        node = self._node
        if request.peering_id:
            return await self.admit_peer(peer, request)
        tables = await self.ready()
        name, fields = self.fields(request.card)
        if peer.join_token:
            command = UseLinkToken(peer.join_token, name, fields)
            async with self._recording:
                card = await self._connections.card()  # this also brings the state up to date
                if not command.check(node.tables, str(fields["cluster_id"]), node.wall_ms()).used_by:
                    await node.own_write(command)
                    log.info("added a link", datacenter=name, by=BY_TOKEN, peer=peer.address)
            return LinkReply(ACTIVE, card)
        # Without a foreign CA the peer is a node of this cluster, which may have disabled enrolment by `encrypt`.
        if not peer.ca_key or is_trusted(tables, peer.ca_key):
            raise NoLeader("the asking server has no certificate of its own cluster yet")
        is_accepted = not self._settings.acl_enabled or self._may_replicate(request.replication_token)
        card = await self._connections.card()
        state = await self._record(AdmitLink(name, fields, BY_WAN, is_accepted, request.is_automatic))
        if state == WAITING:
            self._check_waiting(name, request.card)
        return LinkReply(state, None if state == REMOVED else card)

    def _check_waiting(self, name: str, card: Any) -> None:
        """Raise Conflict if the link that waits under this name has another link CA than the asker.

        Any holder of `encrypt` can copy a site's name, cluster ID and addresses. The real site must then not report
        that it is waiting, or an operator would accept the copy.
        """
        row = self._node.tables.links.get(name)
        here = self._node.datacenter
        if row is not None and row.state == WAITING and not set(row.ca_pems) <= set(card["ca_pems"]):
            raise Conflict(
                f"a request in the name of {name} is already waiting, but with another link CA. Do not accept it: run"
                f" `rostra link remove {shell_words(name)}` in {here}, and link with a token from"
                f" `rostra link create {shell_words(name)}`"
            )

    def _may_replicate(self, token: str) -> bool:
        try:
            return bool(token) and self._node.can(Caller(token)).acl_write()
        except Denied:
            return False

    # -- operators --------------------------------------------------------------------------------------------------

    async def accept(self, peer: Peer, args: LinkName, caller: Caller | None) -> Done:
        await self.ready()
        await self._node.own_write(AcceptLink(text_in(args, "name", DATACENTER_CHARS_MAX)))
        return ()

    async def remove(self, peer: Peer, args: LinkRemoval, caller: Caller | None) -> RemovalEffects:
        name = text_in(args, "name", DATACENTER_CHARS_MAX)
        await self.ready()
        effects = self.withdrawals.effects_of_removing(name)
        await self._node.own_write(RemoveLink(name, bool(args["force"])))
        log.info("removed a link", datacenter=name)
        return effects


async def admit_link(node: ServerNode, command: AdmitLink) -> str:
    """Apply `command` unless it changes nothing, so that retries do not fill the Raft log. Return its result."""
    state, row = command.plan(node.tables)
    if row is None:
        return state
    state = await node.own_write(command)
    if state == WAITING:
        hint = f"to accept it, run `rostra link accept {shell_words(row.name)}`"
        log.warn("a link is waiting", datacenter=row.name, cluster=row.cluster_id, hint=hint)
    elif state != REMOVED and not row.create_index:
        log.info("added a link", datacenter=row.name, by=command.introducer or command.made_by)
    return state


def _address(host: object, port: object) -> tuple[str, int]:
    if not (isinstance(host, str) and _HOST.fullmatch(host) and type(port) is int and 0 < port < 65536):
        raise BadRequest("an address must be HOST or HOST:PORT")
    return host, port
