"""Serves the reads and watches of other datacenters (`wire/reads/remote_reads.py`), authorized by their ACL tokens.

A read runs its barrier here, so it takes the other site one round trip. A watch is an ordinary subscription to this
server's shared watches.
"""

import asyncio
import math
import os
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any
from weakref import WeakSet

from rostra.acl.authorizer import Authorizer
from rostra.runtime.concurrency.slices import in_slices
from rostra.server.federation.link.live_link import CONTACT_MS_MAX
from rostra.server.federation.reads.remote_query import decode_query, serve_stream
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watch_queue import Offer
from rostra.server.node.watches import bytes_of
from rostra.server.rpc.arguments import index_in
from rostra.server.rpc.dispatch import SMALL_ANSWER_ROWS
from rostra.server.state.access.acl import PERMISSIONS_KEY
from rostra.server.state.engine.evaluation import Evaluation
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import View
from rostra.server.state.tables import Tables
from rostra.wire.caller import Caller, read_caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import MESH_DISABLED, BadRequest, Denied, NoLeader, RostraError, Timeout, TooLarge
from rostra.wire.reads.remote_reads import MODES, UNCHANGED, VALIDATOR_BYTES, Status
from rostra.wire.rpc import CHUNK_BYTES, DONE, END, FULL, HIDES, Served, ServedStream, pack_rows
from rostra.wire.transport.frames import pack

#: The limit on the watches and reads that one datacenter has open at one server.
STREAMS_MAX = 6144
#: No read or watch starts while this much is waiting to be sent on its connection.
QUEUED_BYTES_MAX = 16 << 20
#: The first credit of a stream while the link is quiet. With the usual one, every 800 rows would take a round trip.
WINDOW_CHUNKS = 64
#: How often the watches are told whether the leader status has changed.
REPORT_S = 1.0
#: A link is quiet while fewer bytes than this are queued.
_QUIET_BYTES = 1 << 20
_WIDENED_MAX = 4
_WIDENED_WITHIN_S = 0.1


class InboundReads:
    """The verbs "read" and "watch" of `Inbound`."""

    def __init__(self, node: ServerNode, spawn: Spawn, *, mesh_enabled: bool) -> None:
        self._node = node
        self._spawn = spawn
        self._mesh_enabled = mesh_enabled
        self._connections: dict[str, WeakSet[Served]] = {}
        self._watching: dict[ServedStream, bool] = {}  # → whether it was last told of a leader
        self._widened_at = deque([-math.inf] * _WIDENED_MAX, maxlen=_WIDENED_MAX)
        #: Validators are valid only in this process. An equal index elsewhere could belong to another history, as after
        #: a recovery, or to another default ACL policy.
        self._salt = os.urandom(16)

    def read(self, served: Served, request_id: int, sender: str, arguments: Sequence[Any]) -> None:
        kind, args, packed, mode, validator, *more = arguments
        site_index = index_in(more[0]) if more else 0
        query = self._admit(served, sender, kind, args)
        caller = read_caller(packed)
        if mode not in MODES:
            raise BadRequest(f"unknown consistency mode {str(mode)[:64]!r}")
        self._node.counts["reads"] += 1
        stream = served.open_stream(request_id)
        self._spawn(serve_stream(stream, partial(self._read, stream, query, caller, mode, validator, site_index)))

    def watch(self, served: Served, request_id: int, sender: str, arguments: Sequence[Any]) -> None:
        kind, args, packed, seen, marks, *more = arguments
        site_index = index_in(more[0]) if more else 0
        query = self._admit(served, sender, kind, args)
        caller = read_caller(packed)
        min_index = index_in(seen)
        offer = self._node.watches.answers.offered(marks, f"link {sender}")
        self._node.counts["watches_opened"] += 1
        stream = served.open_stream(request_id)
        self._spawn(serve_stream(stream, partial(self._watch, stream, query, caller, min_index, offer, site_index)))

    def _admit(self, served: Served, sender: str, kind: str, args: dict[str, object]) -> Query[object]:
        own = self._node.datacenter
        query = decode_query(served, own, kind, args)
        if not self._mesh_enabled and kind.startswith("ca."):
            raise RostraError(MESH_DISABLED)
        connections = self._connections.setdefault(sender, WeakSet())
        connections.add(served)
        if sum(len(one.streams) for one in connections) >= STREAMS_MAX:
            raise TooLarge(f"a server of {own} serves at most {STREAMS_MAX} watches and reads of {sender} at a time")
        if served.connection.queued_bytes > QUEUED_BYTES_MAX:
            raise NoLeader(f"the link from {own} to {sender} is congested; retry later")
        return query

    async def _read(
        self, stream: ServedStream, query: Query[object], caller: Caller, mode: str, validator: object, site_index: int
    ) -> None:
        node = self._node
        await node.barrier(mode, is_of_query=True)
        if mode == "stale":
            await self._confirm_if_behind(site_index)
        await node.until_compiled(caller)
        await node.read(partial(self._respond, stream, query, caller, validator))

    def _respond(
        self, stream: ServedStream, query: Query[object], caller: Caller, validator: object, tables: Tables
    ) -> None:
        node = self._node
        can = node.check_query(query, caller)
        evaluation = Evaluation(query, View(tables), can)
        evaluation.index = max(evaluation.index, node.watches.permissions_index(query, caller))
        edition = evaluation.index, tables.table_index(PERMISSIONS_KEY), *encode_value(query), caller.token
        status = Status(blake2b(pack(edition), digest_size=VALIDATOR_BYTES, key=self._salt).digest(), *node.contact())
        if validator == status.validator:
            stream.send(status.packed(UNCHANGED | END, evaluation.index), end=True)
            return
        rows = evaluation.rows_if_few(SMALL_ANSWER_ROWS)
        stream.send(status.packed(0, evaluation.index))
        if rows is not None and sum(bytes_of(row) for _, row in rows) <= CHUNK_BYTES:
            flags = FULL | DONE | END | (HIDES if evaluation.hides else 0)
            stream.send(pack_rows(flags, evaluation.index, (), rows, ()), end=True)
            return
        # These rows may be newer than the validator. That is safe: it then never matches again.
        self._widen(stream)
        node.watches.subscribe(query, stream, can, once=True, caller=caller)

    async def _watch(
        self,
        stream: ServedStream,
        query: Query[object],
        caller: Caller,
        min_index: int,
        offer: Offer | None,
        site_index: int,
    ) -> None:
        await self._catch_up(min_index)
        await self._node.barrier("stale")  # refuses until the Raft log has started
        await self._confirm_if_behind(site_index)
        can = await self._authorize(query, caller)
        if not self._watching:
            self._spawn(self._report_leader())
        self._watching[stream] = True
        self._report(stream, self._leader_status())
        self._widen(stream)
        self._node.watches.subscribe(query, stream, can, caller=caller, offer=offer)

    def _leader_status(self) -> Status:
        """Return the status of a watch. An ordinary election is too short to appear in it."""
        _, contact_ms = self._node.contact()
        return Status() if contact_ms < CONTACT_MS_MAX else Status(known_leader=False, last_contact_ms=contact_ms)

    def _report(self, stream: ServedStream, status: Status) -> None:
        if self._watching[stream] != status.known_leader:
            self._watching[stream] = status.known_leader
            stream.send(status.packed())

    async def _report_leader(self) -> None:
        """Tell the watches when this server loses or finds its leader, for as long as there are any."""
        while self._watching:
            await asyncio.sleep(REPORT_S)
            async for streams in in_slices(list(self._watching)):
                status = self._leader_status()
                for stream in streams:
                    self._report(stream, status)
            self._watching = {stream: told for stream, told in self._watching.items() if not stream.cancelled}

    async def _confirm_if_behind(self, site_index: int) -> None:
        """Catch up with the leader if the other site has seen a newer state. Raises NoLeader."""
        node = self._node
        if node.store.index >= site_index:
            return
        known_leader, contact_ms = node.contact()
        if known_leader or contact_ms < CONTACT_MS_MAX:
            with suppress(NoLeader, Timeout):
                await node.barrier("default", is_of_query=True)
                return
        raise NoLeader(f"No cluster leader in {node.datacenter}, and its server has older data than was read before")

    async def _catch_up(self, min_index: int) -> None:
        """Wait for an index that the other site has seen.

        Timeout makes that site accept an older state, as it must after a recovery. So it is raised only if a leader
        confirms this state. A server that merely lags raises NoLeader.
        """
        try:
            await self._node.at_least(min_index)
        except Timeout:
            try:
                confirmed_index = await self._node.barrier("default")
            except Timeout as e:
                raise NoLeader(e.message) from None
            if confirmed_index < min_index:
                raise

    async def _authorize(self, query: Query[object], caller: Caller) -> Authorizer:
        node = self._node
        await node.until_compiled(caller)
        with suppress(Denied):
            return node.check_query(query, caller)
        with suppress(NoLeader):  # this server may be behind, and the token new
            await node.barrier("default")
        return node.check_query(query, caller)

    def _widen(self, stream: ServedStream) -> None:
        """Raise the stream's first credit, unless much is queued or a few other streams got that just now."""
        now = self._node.clock()
        widened = self._widened_at
        if stream.served.connection.queued_bytes < _QUIET_BYTES and now - widened[0] > _WIDENED_WITHIN_S:
            widened.append(now)
            stream.credit = WINDOW_CHUNKS
