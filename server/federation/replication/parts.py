"""Builds the parts of replication for one server, and serves their RPC methods and metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from rostra.server.federation.metrics import Sample
from rostra.server.federation.replication.follower import Follower
from rostra.server.federation.replication.loss import would_lose
from rostra.server.federation.replication.protocol import VERB, Buckets, Stopped, copy_rows
from rostra.server.federation.replication.receiver import Receiver
from rostra.server.federation.replication.source import Source
from rostra.server.federation.replication.validation import printable
from rostra.server.federation.replication.writes import COPY_WAIT_S, PrimaryWrites
from rostra.server.federation.requests.outbound import Outbound
from rostra.server.federation.requests.router import Router
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import Effects, ServerNode
from rostra.server.node.server_pool import Peers
from rostra.server.rpc.arguments import Peer, index_in
from rostra.server.rpc.dispatch import BYTE_STREAMS_MAX
from rostra.server.rpc.fanout import call_servers
from rostra.server.rpc.method import acl_write, checked_by_handler, handle, method_table
from rostra.server.rpc.outcomes import settle
from rostra.server.settings import ServerSettings
from rostra.server.state.link import ACCEPTED
from rostra.server.state.primary import PrimaryRow
from rostra.wire.caller import Caller
from rostra.wire.errors import Conflict, Denied, RostraError, TooLarge
from rostra.wire.methods import NoArguments
from rostra.wire.methods.replication import (
    REPLICATION_BEHIND,
    REPLICATION_CATCH_UP,
    REPLICATION_CONFIRMED,
    REPLICATION_STATUS,
    AtIndex,
    ReplicationStatus,
)
from rostra.wire.rpc import ByteStream, RpcClient, Served, ServedBytes

#: How long a revocation waits for the followers before it reports those that are behind.
CONFIRM_S = 1.0
_EFFECTS = frozenset(("primary-changed", "link-changed", "adopted", "replaced"))


class Preview(NamedTuple):
    """The result of `preview`: the record to store as this site's primary, and the list of `would_lose`."""

    primary: PrimaryRow
    lost: list[str]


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
        self._node, self._router, self._outbound, self._control = node, router, outbound, control
        self._peers, self._spawn = peers, spawn
        self.source, self.follower = Source(node, spawn), Follower(node, settings, router, spawn)
        self.writes = PrimaryWrites(node, router, outbound, self._catch_up_here)
        self.table = method_table(
            handle(REPLICATION_STATUS, self._status, checked_by_handler),
            handle(REPLICATION_CATCH_UP, self._catch_up, checked_by_handler),
            handle(REPLICATION_BEHIND, self._behind, acl_write),
            handle(REPLICATION_CONFIRMED, self._confirmed, acl_write),
        )
        node.subscribe(self._on_effects)
        self._divert_if_following()

    async def preview(self, datacenter: str) -> Preview:
        """Compare this site with the primary `datacenter`, without changing either. Raises RostraError.

        To follow despite the losses, record `Preview.primary`: a follower with a federation ID accepts any batch.
        """
        own = await Buckets.of(copy_rows(self._node.tables))
        if (client := self._control(datacenter)) is not None:
            stream = client.byte_stream(VERB, own.digests(), True)
        else:
            stream = (await self._router.route(datacenter)).byte_stream("dc", datacenter, VERB, own.digests(), True)
        receiver = Receiver(datacenter, stream, lambda: self._node.tables)
        try:
            batch = await receiver.first_batch(own)
        except Stopped as e:
            raise Conflict(str(e)) from None
        finally:
            stream.close()
        return Preview(receiver.primary, await would_lose(self._node.tables, batch.changes))

    def samples(self) -> Iterator[Sample]:
        if self._node.is_leader and (primary := self._node.followed):
            status = self.follower.status()
            yield Sample("replication.lag_seconds", status["lag_s"], primary)
            yield Sample("replication.stopped", int(bool(status["problem"])), primary)

    def serve_link(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        """Serve a stream that another site opens outside of forwarding, which is closed to it during a conflict."""
        self.source.serve(served, request_id, served.peer.link, arguments)

    def relay(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        """Relay the stream of a leader that has no connection of its own to the primary."""
        if served.peer.role != "server":
            raise Denied("only a server of this datacenter may replicate")
        if served.byte_streams >= BYTE_STREAMS_MAX:
            raise TooLarge(f"more than {BYTE_STREAMS_MAX} streams of bytes on one connection")
        near = served.open_bytes(request_id)

        async def work() -> None:
            client = await self._router.route(datacenter, may_hand_off=False)
            far = client.byte_stream("dc", datacenter, VERB, *arguments)
            upload = self._spawn(_relay_reports(near, far))
            try:
                while (data := await far.next()) is not None:
                    await near.send_bytes(data)
            finally:
                upload.cancel()
                far.close()

        near.on_cancel = self._spawn(settle(near.end, near.fail, work)).cancel

    def _on_effects(self, effects: Effects) -> None:
        for effect in effects:
            if effect[0] in _EFFECTS:
                self._divert_if_following()
                self.follower.state_changed()
                self.source.wake()
                return

    def _divert_if_following(self) -> None:
        self._node.divert_write = self.writes.divert if self._node.followed else None

    async def _status(self, peer: Peer, args: NoArguments, caller: Caller | None) -> ReplicationStatus:
        node = self._node
        status = partial(self.follower.status, has_details=node.can(caller).acl_read())
        if not node.followed:
            return status()
        return await node.forwarder.call(REPLICATION_STATUS, {}, caller, status, timeout_s=2.0)

    async def _catch_up(self, peer: Peer, args: NoArguments, caller: Caller | None) -> bool:
        if peer.role != "server":
            raise Denied("only a server of this datacenter may ask for this")
        return await self._catch_up_leader()

    async def _catch_up_leader(self) -> bool:
        catch_up = partial(self.follower.catch_up, COPY_WAIT_S)
        return await self._node.forwarder.call(REPLICATION_CATCH_UP, {}, None, catch_up, timeout_s=COPY_WAIT_S + 1)

    async def _catch_up_here(self) -> None:
        await self._catch_up_leader()
        await self._node.barrier("default")

    async def _behind(self, peer: Peer, args: NoArguments, caller: Caller | None) -> Sequence[str]:
        node = self._node
        if node.followed and not peer.link:
            found = await self._outbound.call(node.followed, REPLICATION_BEHIND, {}, caller or Caller())
            return [printable(str(name))[:64] for name in found[:64]]
        links = node.tables.links.rows.values()
        followers = {link.name for link in links if link.state in ACCEPTED and link.primary == node.datacenter}
        if not followers:
            return []
        index = await node.barrier("default")
        own, others = await asyncio.gather(
            self.source.followers_at(index, CONFIRM_S),
            call_servers(self._peers.clients(), REPLICATION_CONFIRMED, {"index": index}, timeout_s=CONFIRM_S + 0.5),
        )
        return sorted(followers.difference(own, *(names for _, names in others)))

    async def _confirmed(self, peer: Peer, args: AtIndex, caller: Caller | None) -> Sequence[str]:
        return await self.source.followers_at(index_in(args["index"]), CONFIRM_S)


async def _relay_reports(near: ServedBytes, far: ByteStream) -> None:
    with suppress(RostraError):  # the leader has closed the stream
        while (data := await near.taken.next()) is not None and await far.send(data):
            pass
