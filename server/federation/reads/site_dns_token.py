"""The global token with which a site's servers read other sites' catalogs for agents that have a local token.

An agent that joins a secondary gets a local token, which is anonymous at other sites. So whoever creates a join token
there also creates this token at the primary, with their own permissions. `rostra link follow` makes existing agent
tokens local too. Its caller is unknown at the primary, so the primary then creates the token for the site itself.

The secret is derived from this site's ACL hash key, and no agent learns it. That key is in the site's snapshots, but
another derivation would invalidate the tokens that earlier releases have issued.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress

from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.observability.log import get
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.node.authorizers import TokenAuthorizers, secret_hash, stored_hash
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import checked_by_handler, handle, method_table, text_in
from rostra.server.state.access.acl import SetToken
from rostra.server.state.access.workload_tokens import DNS_IDENTITY, agent_node
from rostra.server.state.federation.link import REPLICATION
from rostra.server.state.federation.primary import has_reached_primary
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods import Done
from rostra.wire.methods.primary import PRIMARY_DNS_TOKEN, DnsTokenRequest

log = get("link")

CREATE_S = 2.0
#: The prefixes of the kinds of queries from which DNS is answered.
_DNS_QUERIES = ("catalog.", "health.", "gateway.", "coordinate.", "query.run")


class SiteDnsToken:
    """Creates and selects this site's DNS token. `authorizers` is None without ACLs."""

    def __init__(self, node: ServerNode, outbound: Outbound, authorizers: TokenAuthorizers | None) -> None:
        self._node = node
        self._outbound = outbound
        self._authorizers = authorizers
        self.table = method_table(handle(PRIMARY_DNS_TOKEN, self._create_for_secondary, checked_by_handler))

    @property
    def exists(self) -> bool:
        tables = self._node.tables
        return bool(tables.acl.rows) and stored_hash(tables, self._secret()) in tables.accessors

    async def create(self, caller: Caller) -> None:
        """Create the token at a secondary's primary if it is missing. A failure is only logged."""

        def write() -> Awaitable[object]:
            command = _new_token(str(uuid.uuid4()), self._node.datacenter, self._secret())
            return self._outbound.write(self._node.followed, (uuid.uuid4().hex, 1, 1), *encode_value(command), caller)

        await self._create_with(write)

    async def create_for_local_agents(self) -> None:
        """Ask the primary for the token if it is missing and an agent needs it. A failure is only logged."""
        node = self._node

        def ask() -> Awaitable[object]:
            return self._outbound.call(node.followed, PRIMARY_DNS_TOKEN, {"secret": self._secret()}, ANONYMOUS)

        async for tokens in in_slices(await node.read(lambda tables: list(tables.tokens.rows.values()))):
            if any(token.is_local and agent_node(token, node.datacenter) for token in tokens):
                await self._create_with(ask)
                return

    async def _create_with(self, request: Callable[[], Awaitable[object]]) -> None:
        node = self._node
        if self._authorizers is None or not node.tables.acl.rows or not has_reached_primary(node.tables) or self.exists:
            return
        try:
            async with asyncio.timeout(CREATE_S):
                await request()
        except (RostraError, TimeoutError) as e:
            log.warn(
                "cannot create the token with which agents resolve names of other sites",
                reason=str(e) or "the primary did not respond",
                fix="create a join token with a global token while the primary is reachable",
            )

    async def _create_for_secondary(self, peer: Peer, args: DnsTokenRequest, caller: Caller | None) -> Done:
        """Create the calling site's token. Its AccessorID is derived from the site, which so gets only one."""
        node = self._node
        await node.barrier("default")
        link = node.tables.links.get(peer.link)
        if link is None or REPLICATION not in link.grants or node.followed or self._authorizers is None:
            raise Denied(f"only a secondary of {node.datacenter} can ask it for a DNS token")
        secret = text_in(args, "secret", 36)
        accessor = str(uuid.uuid5(uuid.NAMESPACE_DNS, f"DNS token of {link.cluster_id}"))
        if accessor not in node.tables.tokens.rows and stored_hash(node.tables, secret) not in node.tables.accessors:
            await node.own_write(_new_token(accessor, link.name, secret))
        return ()

    def secret_for(self, caller: Caller, datacenter: str, kind: str) -> str:
        """Return the secret if it replaces the caller's token for this kind of query, and otherwise ""."""
        tables = self._node.tables
        own = tables.primary.get("")
        link = tables.links.get(datacenter)
        if self._authorizers is None or own is None or link is None or link.federation_id != own.federation_id:
            return ""
        with suppress(Denied):  # either token is missing or blocked
            token = self._authorizers.token(caller)
            if token.is_local and agent_node(token, self._node.datacenter) and kind.startswith(_DNS_QUERIES):
                self._authorizers.token(Caller(secret := self._secret()))
                return secret
        return ""

    def _secret(self) -> str:
        digest = secret_hash(self._node.tables.acl.rows[""].key, f"DNS token of {self._node.datacenter}")
        return str(uuid.UUID(digest[:32]))


def _new_token(accessor: str, datacenter: str, secret: str) -> SetToken:
    token = {"description": f"DNS of the agents in {datacenter}", "identities": (DNS_IDENTITY,)}
    return SetToken(accessor, token, secret=secret)
