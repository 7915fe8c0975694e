"""Queues the large one-time reads of agents (`concurrency/read_queue.py`), before any of their rows are held."""

import asyncio
from contextlib import closing
from functools import partial
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.runtime.concurrency.read_queue import ReadQueue, Slot
from rostra.server.node.forwarding import Spawn
from rostra.server.node.policies import when_compiled
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.outcomes import settle
from rostra.server.state.engine.protocols import Query
from rostra.wire.caller import Caller
from rostra.wire.errors import overloaded
from rostra.wire.progress import Progress
from rostra.wire.rpc import ServedStream

SLOTS = 64
#: More than an agent gives to one of its clients, so that another client with the same token need not wait.
SLOTS_PER_CLIENT = 4
WAIT_S = 20.0


class _Client(NamedTuple):
    node: str
    caller: Caller
    query_kind: str


class LargeReads:
    def __init__(self, node: ServerNode, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        self._queue: ReadQueue[_Client] = ReadQueue(SLOTS, SLOTS_PER_CLIENT)  # agents report their heavy clients

    def start(self, query: Query[object], stream: ServedStream, can: Authorizer, caller: Caller) -> None:
        """Send the rows of an authorized query as soon as its client has a slot."""
        peer = stream.served.peer
        slot = self._queue.enter(_Client(peer.name or self._node.name, Caller(caller.token), query.kind))
        stream.on_over = partial(self._queue.leave, slot)
        if slot.admitted.is_set():
            self._node.watches.subscribe(query, stream, can, once=True, caller=caller)
        else:
            self._spawn(settle(lambda _: None, stream.fail, partial(self._start_later, query, stream, slot)))

    async def _start_later(self, query: Query[object], stream: ServedStream, slot: Slot[_Client]) -> None:
        if stream.cancelled:
            return
        stream.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
        node = self._node
        with closing(Progress(stream)):
            if not await slot.wait(WAIT_S):
                stream.on_over = partial(self._queue.leave, slot, is_refused=True)
                raise overloaded(f"a large read has waited for {WAIT_S:g} s; rostra doctor names the heaviest clients")
            # The token may have been revoked meanwhile.
            may_see = partial(node.check_query, query, slot.client.caller, stream.served.peer.key_hash)
            can = await when_compiled(may_see)
        node.watches.subscribe(query, stream, can, once=True, caller=slot.client.caller)
