"""Builds the parts of replication for one server, and serves their RPC methods and metrics."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from rostra.server.federation.metrics import Sample
from rostra.server.federation.replication.other_copy import OtherCopy, OwnCopy, fetch_copy
from rostra.server.federation.replication.protocol import VERB
from rostra.server.federation.replication.secondary import Secondary
from rostra.server.federation.replication.source import Source
from rostra.server.federation.replication.writes import COPY_WAIT_S, PrimaryWrites
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.federation.requests.router import Router
from rostra.server.federation.row_streams import relay
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.arguments import Peer, index_in
from rostra.server.rpc.dispatch import BYTE_STREAMS_MAX
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import acl_write, anyone, checked_by_handler, handle, method_table
from rostra.server.rpc.outcomes import settle
from rostra.server.settings import ServerSettings
from rostra.server.state.engine.effects import (
    Effect,
    Effects,
    LinkChanged,
    PrimaryChanged,
    may_include,
)
from rostra.server.state.federation.primary import other_members
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, TooLarge
from rostra.wire.methods import NoArguments
from rostra.wire.methods.replication import (
    REPLICATION_BEHIND,
    REPLICATION_CATCH_UP,
    REPLICATION_CONFIRMED,
    REPLICATION_STATUS,
    AtIndex,
    ReplicationStatus,
)
from rostra.wire.rpc import RpcClient, Served
from rostra.wire.values.text import printable

#: How long a revocation waits for the secondaries before it reports those that are behind.
CONFIRM_S = 1.0
_EFFECTS: frozenset[type[Effect]] = frozenset((PrimaryChanged, LinkChanged))


class Replication:
    """Both ends of replication on one server. `control` returns its own connection to a site, even in a conflict."""

    def __init__(
        self,
        node: ServerNode,
        settings: ServerSettings,
        *,
        router: Router,
        outbound: Outbound,
        control: Callable[[str], RpcClient | None],
        peers: Peers,
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._router = router
        self._outbound = outbound
        self._control = control
        self._peers = peers
        self._spawn = spawn
        self.source = Source(node, spawn)
        self.secondary = Secondary(node, settings, router, spawn)
        self.writes = PrimaryWrites(node, router, outbound, self._catch_up_here)
        self.table = method_table(
            handle(REPLICATION_STATUS, self._status, checked_by_handler),
            handle(REPLICATION_CATCH_UP, self._catch_up, checked_by_handler),
            handle(REPLICATION_BEHIND, self._behind, anyone),
            handle(REPLICATION_CONFIRMED, self._confirmed, acl_write),
        )
        node.observers.add("replication", self._on_effects)
        self._divert_if_federated()

    async def compare(self, datacenter: str, *, any_role: bool = False) -> OtherCopy:
        """Compare this site with a primary, or with `any_role` also with a secondary. Raises RostraError."""
        node = self._node
        if (client := self._control(datacenter)) is not None:
            open_stream = partial(client.byte_stream, VERB)
        else:
            open_stream = partial((await self._router.route(datacenter)).byte_stream, "dc", datacenter, VERB)
        own = await OwnCopy.of(node)
        return await fetch_copy(datacenter, open_stream, node.tables, own, node.wall_ms(), any_role=any_role)

    def samples(self) -> Iterator[Sample]:
        if self._node.is_leader and (primary := self._node.named_primary):
            status = self.secondary.status()
            yield Sample("replication.lag_seconds", status["lag_s"], primary)
            yield Sample("replication.stopped", int(bool(status["problem"])), primary)

    def serve_link(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        """Serve a stream that another site opens outside of forwarding, which is closed to it during a conflict."""
        self.source.serve(served, request_id, served.peer.link, arguments)

    def serve_comparison(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        """Serve a preview to a site that is being rebuilt."""
        digests, _, proofs, *_ = arguments
        self.source.serve(served, request_id, served.peer.link, (digests, True, proofs))

    def relay(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        """Relay the stream of a leader that has no connection of its own to the primary."""
        if served.peer.role != "server":
            raise Denied("only a server of this datacenter may replicate")
        if served.byte_streams >= BYTE_STREAMS_MAX:
            raise TooLarge(f"more than {BYTE_STREAMS_MAX} streams of bytes on one connection")
        near = served.open_bytes(request_id)

        async def work() -> None:
            client = await self._router.route(datacenter, may_hand_off=False)
            await relay(near, client.byte_stream("dc", datacenter, VERB, *arguments), self._spawn)

        near.on_cancel = self._spawn(settle(near.end, near.fail, work)).cancel

    def _on_effects(self, effects: Effects) -> None:
        if may_include(effects, _EFFECTS):
            self._divert_if_federated()
            self.secondary.state_changed()
            self.source.wake()

    def _divert_if_federated(self) -> None:
        node = self._node
        node.divert_write = self.writes.divert if node.named_primary or node.tables.primary.rows else None

    async def _status(self, peer: Peer, args: NoArguments, caller: Caller | None) -> ReplicationStatus:
        node = self._node
        status = partial(self.secondary.status, has_details=node.can(caller).acl_read())
        if not node.followed:
            return status()
        return await node.forwarder.call(REPLICATION_STATUS, {}, caller, status, timeout_s=2.0)

    async def _catch_up(self, peer: Peer, args: NoArguments, caller: Caller | None) -> bool:
        if peer.role != "server":
            raise Denied("only a server of this datacenter may ask for this")
        return await self.catch_up_leader()

    async def catch_up_leader(self) -> bool:
        """Return True once the leader has stored every write that the primary had acknowledged."""
        catch_up = partial(self.secondary.catch_up, COPY_WAIT_S)
        return await self._node.forwarder.call(REPLICATION_CATCH_UP, {}, None, catch_up, timeout_s=COPY_WAIT_S + 1)

    async def _catch_up_here(self) -> None:
        await self.catch_up_leader()
        await self._node.barrier("default")

    async def _behind(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Sequence[str]:
        node = self._node
        if node.followed and not peer.link:
            found = await self._outbound.call(node.followed, REPLICATION_BEHIND, {}, caller or Caller())
            return [printable(str(name))[:64] for name in found[:64]]
        secondaries = set(other_members(node.tables))
        if not secondaries:
            return []
        index = await node.barrier("default")
        own, others = await asyncio.gather(
            self.source.secondaries_at(index, CONFIRM_S),
            call_servers(self._peers.clients(), REPLICATION_CONFIRMED, {"index": index}, timeout_s=CONFIRM_S + 0.5),
        )
        return sorted(secondaries.difference(own, *(names for _, names in others)))

    async def _confirmed(self, peer: Peer, args: AtIndex, caller: Caller | None) -> Sequence[str]:
        return await self.source.secondaries_at(index_in(args["index"]), CONFIRM_S)
