"""Chooses the connection on which a request goes to another datacenter, and the token that goes with it.

A server uses its own connection if it has one. Otherwise it hands the request to a *neighbour*, another server of this
site that has one. A request is handed off at most once, and never passes through a third site.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.node.authorizers import TokenAuthorizers, TokenBlocked
from rostra.server.node.server_node import ServerNode
from rostra.server.state.access.acl import TokenRow
from rostra.server.state.federation.link import ACTIVE, ESTABLISHING, LinkRow
from rostra.wire.caller import Caller
from rostra.wire.errors import NO_PATH, Denied, NoLeader
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient

#: How long a request waits for a connection while its link still counts as up, as when a server has just restarted.
RECONNECT_S = 3.0
#: How long a request waits to learn whether this site knows its token, before it does without the leader.
TOKEN_CHECK_S = 0.5
#: Consul's text for a known datacenter that is down.
UNREACHABLE = "Remote DC has no server currently reachable"


class Router:
    """Routes requests to other datacenters. `authorizers` is None without ACLs."""

    def __init__(self, node: ServerNode, connections: LinkConnections, authorizers: TokenAuthorizers | None) -> None:
        self._node = node
        self._connections = connections
        self._authorizers = authorizers

    def link(self, datacenter: str) -> LinkRow:
        """Return the link to a datacenter that clients may name. Raises NoLeader."""
        row = self._node.tables.links.get(datacenter)
        if row is None or not row.is_datacenter:
            raise NoLeader(NO_PATH, Reason.NO_PATH)
        return row

    def route_now(self, datacenter: str, *, may_hand_off: bool = True, shared: bool = False) -> RpcClient | None:
        """Return the connection that `route` would choose, or None if there is none at the moment."""
        own = self._connections.client(datacenter)
        if own is not None and not own.open:
            own = None
        if not may_hand_off or (own is not None and not shared):
            return own
        candidates = [one for one in self._connections.neighbours(datacenter) if one[1].open]
        if own is not None:
            candidates.append((self._node.node_id, own))
        return min(candidates, key=lambda one: one[0])[1] if candidates else None

    async def route(self, datacenter: str, *, may_hand_off: bool = True, shared: bool = False) -> RpcClient:
        """Return a connection that takes requests of the form ("dc", datacenter, verb, ...). Raises NoLeader.

        With `shared`, all servers of this site choose the same server's connection, so that they can share watches. A
        request that was handed off does not wait for a connection, because its sender can choose another server.

        A peer is never reached, so that no client's request or token can be sent to one by mistake.
        """
        deadline = self._node.clock() + RECONNECT_S
        while True:
            row = self.link(datacenter)
            if (client := self.route_now(datacenter, may_hand_off=may_hand_off, shared=shared)) is not None:
                return client
            left_s = deadline - self._node.clock()
            if left_s <= 0 or not may_hand_off or row.state not in (ACTIVE, ESTABLISHING):
                raise self.unreachable(row)
            await wait_at_most(left_s, self._connections.changed())

    def unreachable(self, row: LinkRow) -> NoLeader:
        """Return the error for a request that found no connection."""
        if row.state == ACTIVE:
            return NoLeader(
                f"{UNREACHABLE}: the connection to {row.name} was lost; see `rostra link status`",
                Reason.SITE_UNREACHABLE,
            )
        for_s = max(0, self._node.wall_ms() - row.since_ms) // 1000
        reason = f" ({row.reason})" if row.reason else ""
        return NoLeader(
            f"{UNREACHABLE}: the link to {row.name} has had the state {row.state} for {for_s} s{reason}",
            Reason.SITE_UNREACHABLE,
        )

    async def caller_for(self, caller: Caller) -> Caller:
        """Return the caller that another site is told of. Raises Denied if the token is blocked at this site.

        A local token never leaves its site: as in Consul, the request is then anonymous. A token that this site does
        not know is passed on, because it may be a token of the other site.
        """
        if self._authorizers is None or not caller.token:
            return caller
        row = _known(self._authorizers, caller)
        if row is None:
            with suppress(NoLeader, TimeoutError):  # this server may be behind, and the token new
                async with asyncio.timeout(TOKEN_CHECK_S):
                    await self._node.barrier("default")
            row = _known(self._authorizers, caller)
        return replace(caller, token="") if row is not None and row.is_local else caller


def _known(authorizers: TokenAuthorizers, caller: Caller) -> TokenRow | None:
    """Return the caller's token, or None if it is unknown or expired. Raises TokenBlocked."""
    try:
        return authorizers.token(caller)
    except TokenBlocked:
        raise
    except Denied:
        return None
