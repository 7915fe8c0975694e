"""`rostra link follow`: makes a site follow a primary, after showing what it would lose."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from rostra.runtime.log import get
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.primary.promotion import may_change_primary
from rostra.server.federation.primary.succession import Succession
from rostra.server.federation.replication.parts import Replication
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import handle, method_table, text_in
from rostra.server.state.link import ACCEPTED
from rostra.server.state.promotion import ChangePrimary
from rostra.wire.bounds import DATACENTER_CHARS_MAX
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.errors import BadRequest, Conflict, NoLeader, NotFound
from rostra.wire.methods.primary import PRIMARY_FOLLOW, Following, FollowRequest

log = get("link")

#: The time limit of the comparison with the primary.
COMPARE_S = 45.0
#: How many lost objects a reply names.
LOST_MAX = 1000


class Follows:
    """Serves PRIMARY_FOLLOW."""

    def __init__(
        self,
        node: ServerNode,
        connections: LinkConnections,
        replication: Replication,
        succession: Succession,
        peers: Peers,
    ) -> None:
        self._node, self._connections, self._replication = node, connections, replication
        self._succession, self._peers = succession, peers
        self.table = method_table(handle(PRIMARY_FOLLOW, self._follow, may_change_primary))

    async def _follow(self, peer: Peer, args: FollowRequest, caller: Caller | None) -> Following:
        node, name = self._node, text_in(args, "datacenter", DATACENTER_CHARS_MAX)
        await node.barrier("default")
        if name == node.datacenter:
            raise BadRequest(f"{name} is this datacenter; to make it the primary, run `rostra link promote`")
        if (link := node.tables.links.get(name)) is None or link.is_peer or link.state not in ACCEPTED:
            raise NotFound(f"there is no accepted link to {name!r}: see `rostra link list`")
        if self._connections.in_conflict(name) and self._connections.control(name) is None and peer.role != "server":
            for _, neighbour in self._peers.clients():  # the router hands nothing off during a conflict
                with suppress(NoLeader):
                    reply: Following = await neighbour.call("act", PRIMARY_FOLLOW, args, (caller or ANONYMOUS).packed())
                    return reply
        return await self._compare_and_follow(name, force=args["force"] is True)

    async def _compare_and_follow(self, name: str, *, force: bool) -> Following:
        node = self._node
        own = node.tables.primary.get("") or ()
        try:
            async with asyncio.timeout(COMPARE_S):
                primary, lost = await self._replication.preview(name)
        except TimeoutError:
            raise NoLeader(f"the comparison with {name} took more than {COMPARE_S:g} s; nothing was changed") from None
        if (newer := self._succession.next_after(primary)) is not None:
            raise Conflict(
                f"{newer.datacenter} has succeeded {name} as the primary (epoch {newer.epoch}), so this datacenter"
                f" must not follow {name}; to go back, run `rostra link follow {name}` in {newer.datacenter}"
            )
        more = [f"and {len(lost) - LOST_MAX} more"] if len(lost) > LOST_MAX else []
        reply: Following = {"done": force or not lost, "epoch": primary.epoch, "lost": sorted(lost[:LOST_MAX]) + more}
        if reply["done"] and primary != own:
            if not await node.own_write(ChangePrimary(tuple(own), *primary)):
                raise Conflict("the primary changed during the comparison; see `rostra link status`, and try again")
            log.warn("this datacenter now follows a primary", primary=name, epoch=primary.epoch, lost=len(lost))
        return reply
