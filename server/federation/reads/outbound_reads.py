"""Reads from other datacenters, for this site's agents and for neighbours (`wire/reads/remote_reads.py`).

A read sends the validator of this server's last known result, so unchanged rows do not cross the link again. Identical
reads share overlapping rounds. If the other site does not respond, a stale read gets the newest result that any server
of this site has.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Any

from rostra.runtime.concurrency.rounds import Rounds
from rostra.server.federation.reads.last_known import LastKnown
from rostra.server.federation.reads.remote_query import (
    RemoteQueries,
    RemoteQuery,
    RemoteResult,
    as_error,
    decode_query,
    serve_stream,
)
from rostra.server.federation.reads.remote_rows import RowChecker
from rostra.server.federation.requests.router import RECONNECT_S, Router
from rostra.server.node.forwarding import RETRY_S, Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watch_queue import Answer
from rostra.server.rpc.arguments import index_in
from rostra.server.state.engine.protocols import Query
from rostra.wire.caller import Caller, read_caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, NotFound, RostraError, Timeout
from rostra.wire.progress import Progress, next_chunk
from rostra.wire.reads.remote_reads import LAST_KNOWN, MODES, STATUS, UNCHANGED, VALIDATOR_BYTES, Status, read_status
from rostra.wire.reasons import Reason
from rostra.wire.rpc import END, HIDES, Lost, RpcClient, Served, ServedStream

#: How long a read waits for each chunk. A default read outlasts the other site's wait for a leader.
SILENT_S = 8.0
STALE_SILENT_S = 3.0
NEIGHBOUR_SILENT_S = 1.0
#: A read is sent again if its connection is lost within this time, in which a link leaves a sick server.
RESEND_S = 6.5
#: The time limit of a whole read, however steadily the other site sends.
READ_S = 120.0
#: The limit per link on the reads in flight.
READS_MAX = 2048
#: The limit per link on the size of their rows so far.
BYTES_MAX = 128 << 20

_Found = tuple[RemoteResult, Status]


class OutboundReads:
    """The verb "read" of `Outbound`. `others` returns the connections to the other servers of this site."""

    def __init__(
        self,
        node: ServerNode,
        router: Router,
        queries: RemoteQueries,
        last_known: LastKnown,
        others: Callable[[], list[tuple[str, RpcClient]]],
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._router = router
        self._queries = queries
        self._last_known = last_known
        self._others = others
        self._spawn = spawn
        self._rounds: dict[str, Rounds[_Found]] = {}
        self._bytes: Counter[str] = Counter()

    def serve(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        kind, args, packed, mode, validator, *more = arguments
        site_index = index_in(more[0]) if more else 0
        query = decode_query(served, datacenter, kind, args)
        caller = read_caller(packed)
        if mode not in MODES and (mode != LAST_KNOWN or served.peer.role != "server"):
            raise BadRequest(f"unknown consistency mode {str(mode)[:64]!r}")
        stream = served.open_stream(request_id)
        work = partial(self._serve, stream, datacenter, query, caller, mode, validator, site_index)
        self._spawn(serve_stream(stream, work))

    async def _serve(
        self,
        stream: ServedStream,
        datacenter: str,
        query: Query[object],
        caller: Caller,
        mode: str,
        validator: object,
        site_index: int,
    ) -> None:
        asked = await self._queries.make(datacenter, query, caller)
        self._last_known.site_index(asked, site_index)
        if mode == LAST_KNOWN:
            if (result := await self._last_known.get(asked)) is None:
                raise NotFound(f"this server has no last known result of {datacenter}")
            status = self._aged(result, "")
        else:
            peer = stream.served.peer
            with closing(Progress(stream)):
                result, status = await self._join(asked, mode, may_hand_off=peer.role != "server")
            self._queries.check(caller, asked.is_known)  # this site may have blocked the token meanwhile
            if status.age_ms is not None:
                self._queries.check(caller, result.was_known)
                status = self._aged(result, status.problem)
        if validator and validator == status.validator:
            stream.send(status.packed(UNCHANGED | END, result.index), end=True)
            return
        stream.send(status.packed(0, result.index))
        rows = result.rows if status.age_ms is None else result.rows.copy()  # a mirror may resume meanwhile
        answer = Answer(rows, result.index, (), None, None, True, False, None, result.hides)
        await self._node.watches.answers.send(stream, answer)

    def _aged(self, result: RemoteResult, problem: str) -> Status:
        result.validator = result.validator or os.urandom(VALIDATOR_BYTES)  # so that agents can keep their copy
        return result.last_known(self._node.wall_ms(), problem)

    def _join(self, asked: RemoteQuery, mode: str, *, may_hand_off: bool) -> asyncio.Future[_Found]:
        rounds = self._rounds.get(asked.datacenter)
        if rounds is None:
            rounds = self._rounds[asked.datacenter] = Rounds(self._spawn)
        if len(rounds) >= READS_MAX:
            raise NoLeader(f"{READS_MAX} reads already wait for datacenter {asked.datacenter}; retry later")
        read = self._read_or_recall if mode == "stale" and may_hand_off else self._read
        return rounds.join((asked.key, mode, may_hand_off), lambda: _guarded(read(asked, mode, may_hand_off)))

    async def _read_or_recall(self, asked: RemoteQuery, mode: str, may_hand_off: bool) -> _Found:
        """Read, or else return the last known result. Wait for a link that reconnects only if there is none."""
        problem = self._router.unreachable(self._router.link(asked.datacenter))
        was_routed = self._router.route_now(asked.datacenter) is not None
        if was_routed:
            try:
                return await self._read(asked, mode, may_hand_off, may_retry=False)
            except NoLeader as e:
                problem = e
        if (result := await self.recall(asked)) is not None:
            return result, self._aged(result, problem.message)
        if was_routed and problem.reason is not Reason.SITE_UNREACHABLE:
            raise problem
        return await self._read(asked, mode, may_hand_off)

    async def _read(self, asked: RemoteQuery, mode: str, may_hand_off: bool, may_retry: bool = True) -> _Found:
        datacenter = asked.datacenter
        began = self._node.clock()
        while True:
            client = await self._router.route(datacenter, may_hand_off=may_hand_off)
            began_ms = self._node.wall_ms()
            try:
                silent_s = STALE_SILENT_S if mode == "stale" else SILENT_S
                result, status = await self._fetch(client, asked, mode, self._last_known.in_memory(asked), silent_s)
            except Denied:
                self._last_known.forget(asked)
                raise
            except NoLeader as e:
                is_passing = isinstance(e, Lost) or e.reason is Reason.SITE_UNREACHABLE
                is_late = self._node.clock() - began >= (RESEND_S if isinstance(e, Lost) else RECONNECT_S)
                if not (is_passing and may_hand_off and may_retry) or is_late:
                    raise self._reworded(e, datacenter) from None
                await asyncio.sleep(RETRY_S)
                continue
            result.confirmed_ms = max(
                result.confirmed_ms, began_ms - (status.last_contact_ms if mode == "stale" else 0)
            )
            result.was_known |= asked.is_known
            self._last_known.put(asked, result)
            return result, Status(result.validator, status.known_leader, status.last_contact_ms)

    def _reworded(self, error: NoLeader, datacenter: str) -> NoLeader:
        """Reword a lost connection, which the agent must not mistake for the loss of its own."""
        return self._router.unreachable(self._router.link(datacenter)) if isinstance(error, Lost) else error

    async def recall(self, asked: RemoteQuery) -> RemoteResult | None:
        """Return the newest last known result of any server of this site. The caller must check the token."""
        own = await self._last_known.get(asked)
        tasks = [self._spawn(self._ask_other(client, asked, own)) for _, client in self._others()]
        found = [one for one in (own, *await asyncio.gather(*tasks)) if isinstance(one, RemoteResult)]
        if not found:
            return None
        newest = max(found, key=lambda one: (one.index, one.confirmed_ms))
        newest.was_known = asked.is_known or any(one.was_known for one in found)
        self._last_known.put(asked, newest)
        return newest

    async def _ask_other(self, client: RpcClient, asked: RemoteQuery, own: RemoteResult | None) -> RemoteResult | None:
        try:
            result, status = await self._fetch(client, asked, LAST_KNOWN, own, NEIGHBOUR_SILENT_S)
        except RostraError:
            return None
        result.confirmed_ms = max(result.confirmed_ms, self._node.wall_ms() - (status.age_ms or 0))
        result.was_known |= status.was_known
        return result

    async def _fetch(
        self, client: RpcClient, asked: RemoteQuery, mode: str, held: RemoteResult | None, silent_s: float
    ) -> _Found:
        """Send one conditional read. Return `held` if it is unchanged, and otherwise a result that is not dated yet."""
        datacenter = asked.datacenter
        checker = RowChecker(asked.datacenter, asked.query)
        validator = held.validator if held is not None else b""
        stream = asked.send(client, "read", mode, validator, self._last_known.site_index(asked))
        counted = 0
        loop = asyncio.get_running_loop()
        deadline = loop.time() + READ_S
        try:
            async with asyncio.timeout_at(deadline) as patience:
                checker.check_head(head := await next_chunk(stream, silent_s))
                if not head.flags & STATUS:
                    raise checker.malformed("it does not begin with a status")
                status = read_status(head, datacenter)
                if head.flags & UNCHANGED:
                    if held is None or not validator or status.validator != validator:
                        raise checker.malformed("it confirms a result that this server does not have")
                    return held, status
                rows: dict[object, object] = {}
                while True:
                    patience.reschedule(min(deadline, loop.time() + silent_s))
                    checker.check_head(chunk := await stream.next())
                    await checker.sizes(chunk)
                    self._bytes[datacenter] += checker.size_bytes - counted
                    counted = checker.size_bytes
                    if self._bytes[datacenter] > BYTES_MAX:
                        raise NoLeader(f"too many large reads from datacenter {datacenter} at a time; retry later")
                    rows.update(chunk.rows)
                    if chunk.flags & END:
                        index = max(head.index, chunk.index)
                        hides = bool(chunk.flags & HIDES)
                        return RemoteResult(rows, index, hides, counted, 0, False, status.validator), status
        except Timeout, TimeoutError:
            raise NoLeader(f"datacenter {datacenter} did not respond to a read in time") from None
        finally:
            self._bytes[datacenter] -= counted
            stream.close()


async def _guarded(read: Awaitable[_Found]) -> _Found:
    try:
        return await read
    except Exception as e:
        raise as_error(e) from None
