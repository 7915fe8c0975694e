"""Forwards the requests of this site's agents and servers to other datacenters: writes, RPC methods and byte streams.

A request for another site is `[id, "dc", datacenter, verb, *arguments]` on every hop. A write keeps its client ID and
sequence number, so the other site applies it once however often it is retried. Its outcome stays exact: NoLeader means
"not done", and Timeout means "unknown". `inbound.py` is the other end.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

from rostra.runtime.concurrency.tasks import on_failure
from rostra.server.federation.metrics import Sample
from rostra.server.federation.requests.inbound import METHODS, Verb, check_allowed
from rostra.server.federation.requests.router import RECONNECT_S, UNREACHABLE, Router
from rostra.server.node.forwarding import RETRY_S, Origin, Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import origin_in
from rostra.server.rpc.dispatch import BYTE_STREAMS_MAX
from rostra.server.rpc.outcomes import settle
from rostra.wire.caller import Caller, read_caller
from rostra.wire.codec import Unknown
from rostra.wire.errors import Denied, Internal, NoLeader, RostraError, Timeout, TooLarge
from rostra.wire.methods import Method, RequestOf
from rostra.wire.reasons import Reason
from rostra.wire.rpc import ByteStream, Lost, Served, ServedBytes

#: The time limit of a write or an RPC method. It is above the other site's wait for a leader, and below the agent's.
REQUEST_S = 9.0
#: The limit on writes and RPC methods in flight from one server to one datacenter.
IN_FLIGHT_MAX = 2048


class Outbound:
    """Serves the verb "dc" to agents and neighbours. `verbs` has a handler for each verb that can follow it."""

    def __init__(self, node: ServerNode, router: Router, spawn: Spawn) -> None:
        self._node = node
        self._router = router
        self._spawn = spawn
        self.verbs: dict[str, Verb] = {"write": self._serve_write, "act": self._serve_call, "stream": self._serve_bytes}
        self._in_flight: Counter[str] = Counter()
        self._requests: Counter[str] = Counter()

    def samples(self) -> Iterator[Sample]:
        for name in self._node.tables.links.rows:
            yield Sample("link.requests", self._requests[name], name, is_counter=True)

    def handle(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        datacenter, verb, *rest = arguments
        if (handler := self.verbs.get(verb)) is None:
            raise Unknown(f"unknown verb {str(verb)[:64]!r} for another datacenter", Reason.UNKNOWN_REQUEST)
        if datacenter in self._node.tables.links.rows:
            self._requests[datacenter] += 1
        handler(served, request_id, datacenter, rest)

    async def write(
        self,
        datacenter: str,
        origin: Origin,
        kind: str,
        args: dict[str, object],
        caller: Caller,
        *,
        may_hand_off: bool = True,
    ) -> object:
        """Apply a command at another site, and return its value.

        Raises NoLeader if it was certainly not applied, Timeout if it may have been, and otherwise its refusal.
        """
        request = "write", origin, kind, args, (await self._router.caller_for(caller)).packed()
        return await self._send(datacenter, request, may_hand_off, is_retried=True, changes=True)

    async def call[Request, Reply](
        self,
        datacenter: str,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        caller: Caller,
        *,
        may_hand_off: bool = True,
    ) -> Reply:
        """Call an RPC method at another site. The reply is not validated. Raises like `write`."""
        check_allowed(METHODS, method, datacenter)
        request = "act", method, args, (await self._router.caller_for(caller)).packed()
        changes = not METHODS[method]
        return cast(Reply, await self._send(datacenter, request, may_hand_off, is_retried=not changes, changes=changes))

    async def _send(
        self, datacenter: str, request: tuple[object, ...], may_hand_off: bool, *, is_retried: bool, changes: bool
    ) -> object:
        """Send a request, and again after a lost connection if `is_retried`.

        If the request `changes` something, an attempt that got no response makes the outcome unknown, until a later
        attempt returns the result.
        """
        began = self._node.clock()
        is_unknown = False
        with self._place(datacenter):
            while True:
                try:
                    client = await self._router.route(datacenter, may_hand_off=may_hand_off)
                except NoLeader as e:
                    raise _unknown(datacenter) if is_unknown else e from None
                try:
                    async with asyncio.timeout(began + REQUEST_S - self._node.clock()):
                        return await client.call("dc", datacenter, *request)
                except TimeoutError:
                    raise _unknown(datacenter) if changes else _silent(datacenter) from None
                except Lost as e:
                    is_unknown |= changes and e.was_sent
                    if (e.was_sent and not is_retried) or self._node.clock() > began + REQUEST_S - 1:
                        raise _unknown(datacenter) if is_unknown else _silent(datacenter) from None
                except NoLeader as e:
                    # A neighbour may have lost its connection a moment ago.
                    if e.reason is not Reason.SITE_UNREACHABLE or self._node.clock() > began + RECONNECT_S:
                        raise _unknown(datacenter) if is_unknown else e from None
                except (Denied, TooLarge) as e:  # refused before the Raft log, which says nothing of earlier attempts
                    raise _unknown(datacenter) if is_unknown else e from None
                await asyncio.sleep(RETRY_S)

    @contextmanager
    def _place(self, datacenter: str) -> Iterator[None]:
        """Count a request as in flight. Raises NoLeader if there are too many, or if there is no such link."""
        self._router.link(datacenter)
        if self._in_flight[datacenter] >= IN_FLIGHT_MAX:
            raise NoLeader(f"{IN_FLIGHT_MAX} requests already wait for datacenter {datacenter}; retry later")
        self._in_flight[datacenter] += 1
        try:
            yield
        finally:
            self._in_flight[datacenter] -= 1

    def _serve_write(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        origin, kind, args, caller = arguments
        write = partial(self.write, datacenter, origin_in(origin), kind, args, read_caller(caller))
        self._respond(served, request_id, partial(write, may_hand_off=served.peer.role != "server"))

    def _serve_call(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        method, args, caller = arguments
        call = partial(self.call, datacenter, method, args, read_caller(caller))
        self._respond(served, request_id, partial(call, may_hand_off=served.peer.role != "server"))

    def _respond(self, served: Served, request_id: int, work: Callable[[], Awaitable[object]]) -> None:
        self._spawn(settle(partial(served.reply, request_id), partial(served.fail, request_id), work))

    def _serve_bytes(self, served: Served, request_id: int, datacenter: str, arguments: Sequence[Any]) -> None:
        method, args, packed = arguments
        check_allowed(METHODS, method, datacenter)
        caller = read_caller(packed)
        may_hand_off = served.peer.role != "server"
        if served.byte_streams >= BYTE_STREAMS_MAX:
            raise TooLarge(f"more than {BYTE_STREAMS_MAX} streams of bytes on one connection")
        near = served.open_bytes(request_id)

        async def work() -> object:
            if near.cancelled:
                return None
            near.on_cancel = asyncio.current_task().cancel  # type: ignore[union-attr]
            sent = (await self._router.caller_for(caller)).packed()
            client = await self._router.route(datacenter, may_hand_off=may_hand_off)
            far = client.byte_stream("dc", datacenter, "stream", method, args, sent)
            upload = on_failure(self._spawn(_upload(near, far)), far.close)
            try:
                while (data := await far.next()) is not None:
                    if type(data) is not bytes:
                        raise Internal(f"datacenter {datacenter} sent a malformed stream")
                    await near.send_bytes(data)
                return far.value
            except Lost:
                raise _silent(datacenter) if METHODS[method] else _unknown(datacenter) from None
            finally:
                upload.cancel()
                far.close()

        self._spawn(settle(near.end, near.fail, work))


async def _upload(near: ServedBytes, far: ByteStream) -> None:
    """Pass the bytes that an agent uploads on to the other site. For a download, this only waits."""
    try:
        while (data := await near.taken.next()) is not None:
            if not await far.send(data):
                return
        await far.send(b"")
    except RostraError:
        pass  # the agent has given up, which also cancels the request


def _unknown(datacenter: str) -> Timeout:
    return Timeout(f"datacenter {datacenter} did not respond: the write may or may not have been done")


def _silent(datacenter: str) -> NoLeader:
    return NoLeader(f"{UNREACHABLE}: {datacenter} did not respond; see `rostra link status`", Reason.SITE_UNREACHABLE)
