"""The global token with which a site's servers read other sites' catalogs for agents that have a local token.

An agent that joins a secondary gets a local token, which is anonymous at other sites. So whoever creates a join token
there also creates this token at the primary, with their own permissions. Its secret is derived from this site's ACL
hash key, and no agent learns it. That key is in the site's snapshots, but another derivation would invalidate the
tokens that earlier releases have issued.
"""

from __future__ import annotations

import asyncio
import uuid
from contextlib import suppress

from rostra.runtime.observability.log import get
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.node.authorizers import TokenAuthorizers, secret_hash, stored_hash
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import SetToken
from rostra.server.state.access.workload_tokens import DNS_IDENTITY, agent_node
from rostra.server.state.federation.primary import has_reached_primary
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import Denied, RostraError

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

    @property
    def exists(self) -> bool:
        tables = self._node.tables
        return bool(tables.acl.rows) and stored_hash(tables, self._secret()) in tables.accessors

    async def create(self, caller: Caller) -> None:
        """Create the token at a secondary's primary if it is missing. A failure is only logged."""
        node = self._node
        if self._authorizers is None or not node.tables.acl.rows or not has_reached_primary(node.tables) or self.exists:
            return
        accessor = str(uuid.uuid4())
        token = {"description": f"DNS of the agents in {node.datacenter}", "identities": (DNS_IDENTITY,)}
        command = SetToken(accessor, token, secret=self._secret())
        try:
            async with asyncio.timeout(CREATE_S):
                await self._outbound.write(node.followed, (uuid.uuid4().hex, 1, 1), *encode_value(command), caller)
        except (RostraError, TimeoutError) as e:
            log.warn(
                "cannot create the token with which agents resolve names of other sites",
                reason=str(e) or "the primary did not respond",
                fix="create a join token with a global token while the primary is reachable",
            )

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
