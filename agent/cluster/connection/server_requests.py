"""The requests that an agent sends over its connection to a server: writes, watches, RPC methods and byte streams.

`server_link.py` sends them to this datacenter, and `agent/cluster/sites/datacenters.py` to the others. Writes are
idempotent: a write keeps its client ID and sequence number when it is retried, even on another server, and the Raft
state machine applies each such pair only once.
"""

import asyncio
import math
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any, cast

from rostra import __version__
from rostra.agent.cluster.contact import HOLD_S, OUTAGE_HOLD_S, Phase
from rostra.agent.cluster.interface import Barrier, Delta, Mode
from rostra.agent.cluster.server_lag import ServerLag
from rostra.server.state.engine.protocols import Command, Query
from rostra.server.state.federation.primary_owned import OWNED_KINDS
from rostra.server.state.required_level import NEEDS, OWN_SERVER_COMMANDS
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, Timeout
from rostra.wire.methods import Method, ReadMethod, RequestOf, StreamMethod
from rostra.wire.primary_redirect import UNKNOWN_PRIMARY, follow_redirect
from rostra.wire.progress import postponed
from rostra.wire.reads.resume import Held
from rostra.wire.reasons import Reason
from rostra.wire.rpc import CHUNK_BYTES, DONE, FULL, HIDES, ByteStream, Lost, RpcClient

#: The agent's timeout for a write.
WRITE_S = 10.0
NOT_IN_TIME = "the servers did not answer in time: a write may or may not have been done"
UNKNOWN = "the server was lost before it answered: the write may or may not have been done"
_GIVEN_UP = object()


class ServerRequests:
    """Sends requests, and retries them after a lost connection. A subclass provides the connection.

    `scope` precedes the verb of each request. It is empty for this datacenter, and ("dc", name) for another. Each
    instance has its own client ID, so that writes which wait for a slow datacenter never hold up those to another.
    """

    def __init__(self, jitter: Callable[[float, float], float], scope: tuple[str, ...] = ()) -> None:
        self._jitter = jitter
        self._scope = scope
        self._client_id = str(uuid.uuid4())
        self._sequence = 0
        #: The writes without a result, by sequence number. The value is None unless a subclass tracks the write.
        self._outstanding: dict[int, object] = {}
        #: Set while writes are traced: see agent/telemetry/control_spans.py.
        self.trace_write: Callable[[str, Caller], tuple[Caller, Callable[[Exception | None], None]]] | None = None
        self._client: RpcClient | None = None  # the current connection, if the subclass keeps it here
        self._once_calls = 0  # the calls in progress that cannot be retried
        self._transfers: set[ByteStream] = set()  # the streams that cannot be retried
        self.server_hello: dict[str, object] = {}
        self.lag = ServerLag()
        #: When the server last reported that a large write is making progress.
        self.progress_at = -math.inf
        #: Returns the index of the stored result that the agent is using for a query and token, or 0.
        self.restored_index: Callable[[Query[object], str], int] = lambda query, token: 0
        #: Returns the phase that the stored state has followed: see `agent/offline/outage.py`.
        self.offline_phase: Callable[[], Phase] = lambda: Phase.CURRENT

    async def connected_by(self, deadline: float) -> RpcClient:
        """Return the connection to a server, and wait for one until `deadline` (monotonic seconds). Raises NoLeader."""
        raise NotImplementedError

    async def _connected_to_serve(self, kind: str, args: object, deadline: float) -> RpcClient:
        """Do the same as `connected_by`, but wait for a server that can serve this request: see `OwnServer`."""
        return await self.connected_by(deadline)

    async def _connected_for(self, kind: str, token: str, deadline: float, *, args: object = None) -> RpcClient:
        """Do the same as `connected_by`, but also wait while the server is behind and could undo an earlier result.

        `args` are those of an RPC method, and None for a query.
        """
        while True:
            client = await self._connected_to_serve(kind, args, deadline)
            if not self.lag.is_behind:
                return client
            is_read = args is None or (isinstance(args, dict) and args.get("mode") == "stale")
            if not is_read and not self.lag.was_refused(kind, token):
                return client
            await self.lag.caught_up_by(deadline)

    def left_s(self, deadline: float) -> float:
        """Return the time until a request's deadline, which the progress of a large write postpones."""
        return postponed(deadline, self.progress_at + HOLD_S) - time.monotonic()

    def barrier(self, mode: Mode) -> Awaitable[Barrier]:
        raise NotImplementedError

    def lease_barrier(self) -> Awaitable[Barrier]:
        return self.barrier("default")

    def barrier_now(self, mode: Mode, *, only_permissions: bool = False) -> Barrier | None:
        return None

    @property
    def can_retry_all(self) -> bool:
        """True if every request in flight can be retried on another server.

        Uploads and downloads that have begun cannot be retried, nor can calls made with `once=True`.
        """
        return not self._once_calls and not self.has_open_transfer

    @property
    def has_open_transfer(self) -> bool:
        return not all(stream.is_over for stream in self._transfers)

    async def write[Result](
        self, command: Command[Result], *, caller: Caller = ANONYMOUS, timeout_s: float = WRITE_S
    ) -> Result:
        kind, args = encode_value(command)
        self._sequence += 1
        if self.trace_write is None:
            result: Result = await self._write(self._sequence, kind, args, caller, time.monotonic() + timeout_s)
            return result
        caller, end = self.trace_write(kind, caller)
        try:
            result = await self._write(self._sequence, kind, args, caller, time.monotonic() + timeout_s)
        except Exception as error:
            end(error)
            raise
        end(None)
        return result

    async def _write(
        self,
        sequence: int,
        kind: str,
        args: Mapping[str, object],
        caller: Caller,
        deadline: float,
        is_unknown: bool = False,
    ) -> Any:
        """Send a write, and retry it with the same sequence number after a lost connection.

        `is_unknown` is true if an earlier attempt was sent but got no response, and so may have been applied.
        """
        if kind in OWNED_KINDS:
            # Another datacenter is assumed to be the primary, because a redirect from it would cross the link.
            caller = replace(caller, primary=self._scope[1] if self._scope else UNKNOWN_PRIMARY)
        self._outstanding[sequence] = None
        try:
            while True:
                try:
                    client = self._client
                    if client is None or not client.open or kind in OWN_SERVER_COMMANDS:
                        client = await self._connected_to_serve(kind, args, deadline)
                    if (needed := NEEDS.level(kind, args, at_least=client.level)) > client.level:
                        name = self.server_hello.get("name", "")
                        why = f"{kind} needs level {needed}: upgrade server {name}, which runs {client.version}"
                        raise Timeout(UNKNOWN) if is_unknown else Conflict(why, Reason.LEVEL_TOO_LOW)
                    origin = self._client_id, sequence, next(iter(self._outstanding))
                    return await by_deadline(
                        client.call(*self._scope, "write", origin, kind, args, caller.packed()), deadline, self.left_s
                    )
                except Lost as e:
                    is_unknown |= e.was_sent
                    deadline = time.monotonic() + self.left_s(deadline)
                    if time.monotonic() >= deadline:
                        if is_unknown:
                            raise Timeout(UNKNOWN) from None
                        raise
                except NoLeader as e:
                    redirected = follow_redirect(caller, e, is_unknown=is_unknown)
                    if redirected is not None and self.left_s(deadline) > 0:
                        caller = redirected
                    elif is_unknown:
                        raise Timeout(UNKNOWN) from None
                    else:
                        raise
        finally:
            del self._outstanding[sequence]

    async def watch[R](self, query: Query[R], *, token: str = "") -> AsyncIterator[Delta[R]]:
        kind, args = encode_value(query)
        seen = 0  # the next server may be behind the last one: it answers when it has caught up
        present = 0  # the leader's index after a refusal: a server that is behind may not know the token yet
        held = Held()
        has_timed_out = False
        while True:
            offer = await held.offer()
            try:
                client = await self._connected_for(kind, token, time.monotonic() + 60.0)
            except NoLeader:
                continue
            if not seen and not has_timed_out:
                seen = self.restored_index(query, token)
            seen = min(seen, self.lag.highest_index)  # it is lower if a leader has confirmed an older state
            stream = client.stream(*self._scope, "watch", kind, args, Caller(token).packed(), max(seen, present), offer)
            full = True
            try:
                while (came := await stream.next()) is not None:
                    if (chunk := held.take(came)) is None:
                        continue
                    # That server has come as far, but its watch may be older: an index moves only with rows there.
                    full = False
                    seen = max(seen, chunk.index)
                    present = 0
                    self.lag.saw(seen)
                    if chunk.flags & FULL:
                        self.lag.index_wanted.set()
                    yield Delta(
                        seen,
                        bool(chunk.flags & FULL),
                        bool(chunk.flags & DONE),
                        chunk.watch_keys,
                        list(chunk.rows),
                        list(chunk.removed),
                        bool(chunk.flags & HIDES),
                        held.is_resumed and bool(chunk.flags & FULL),
                    )
            except Lost:
                await asyncio.sleep(self._jitter(0.0, 0.05) if full else 0)
            except NoLeader:
                # Before the first answer: the server is starting. After it: the rows that callers hold are outdated,
                # for example because the token has other permissions now.
                await asyncio.sleep(self._jitter(0.05, 0.2) if full else 0)
            except Denied:
                self.lag.index_wanted.set()
                if present or not full or self._scope:  # another site's server has caught up before it refused
                    raise
                try:
                    present = (await self.barrier("default")).index
                except NoLeader:
                    await asyncio.sleep(self._jitter(0.2, 1.0))
            except BadRequest as e:
                raise self._of_older(e) from None
            except Timeout:
                seen = present = 0  # it does not catch up; its history may differ (a restore, or -dev)
                has_timed_out = True
            finally:
                stream.close()

    async def call[Request, Reply](
        self,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Reply:
        deadline = time.monotonic() + timeout_s
        if self._client is None and isinstance(method, ReadMethod) and self.offline_phase() is Phase.LONG_OUTAGE:
            await self.connected_by(time.monotonic() + OUTAGE_HOLD_S)
        while True:
            client = await self._connected_for(method, caller.token, deadline, args=args)
            was_behind = self.lag.is_behind
            self._once_calls += once
            try:
                reply: Reply = await self._told(
                    by_deadline(client.call(*self._scope, "act", method, args, caller.packed()), deadline)
                )
                return reply
            except Denied as e:
                self.lag.refused(method, caller.token)
                if not was_behind or (once and e.reason is not Reason.UNKNOWN_TOKEN):
                    raise
            except Timeout:
                if isinstance(method, ReadMethod):
                    raise NoLeader(f"the servers did not respond to the read {method} in time; retry later") from None
                raise
            except Lost:
                if once:
                    raise Timeout("the server was lost before it answered; it may or may not have been done") from None
                if time.monotonic() >= deadline:
                    raise
            finally:
                self._once_calls -= once

    async def download[Request, Reply](
        self, method: StreamMethod[Request, Reply], args: RequestOf[Request], *, caller: Caller = ANONYMOUS
    ) -> AsyncGenerator[bytes]:
        deadline = time.monotonic() + HOLD_S
        is_reopened = not args or getattr(method, "own_server", None) is not None  # by its caller
        while True:
            with closing(await self._byte_stream(method, args, caller)) as stream:
                try:
                    data = await self._told(stream.next())
                except Lost:
                    if is_reopened or time.monotonic() >= deadline:
                        raise
                    continue
                if not is_reopened:
                    self._note_transfer(stream)
                while data is not None:
                    yield data
                    data = await self._told(stream.next())
                return

    async def upload[Request, Reply](
        self,
        method: StreamMethod[Request, Reply],
        args: RequestOf[Request],
        body: AsyncIterator[bytes],
        *,
        caller: Caller = ANONYMOUS,
    ) -> Reply:
        with closing(await self._byte_stream(method, args, caller)) as stream:
            self._note_transfer(stream)
            async for data in body:
                for at in range(0, len(data), CHUNK_BYTES):
                    if not await stream.send(data[at : at + CHUNK_BYTES]):
                        return cast(Reply, await self._told(stream.result()))  # raises the reason
            is_complete = await stream.send(b"")
            try:
                return cast(Reply, await self._told(stream.result()))
            except Lost:
                if is_complete:
                    raise Timeout(UNKNOWN) from None
                raise

    async def _byte_stream(self, kind: str, args: object, caller: Caller) -> ByteStream:
        client = await self._connected_to_serve(kind, args, time.monotonic() + HOLD_S)
        return client.byte_stream(*self._scope, "stream", kind, args, caller.packed())

    def _note_transfer(self, stream: ByteStream) -> None:
        self._transfers = {stream, *(other for other in self._transfers if not other.is_over)}

    async def _told[T](self, answer: Awaitable[T]) -> T:
        """Await a server's response, and reword the error of an older server that does not support the request."""
        try:
            return await answer
        except BadRequest as e:
            raise self._of_older(e) from None

    def _of_older(self, refusal: BadRequest) -> BadRequest:
        if refusal.reason is not Reason.UNKNOWN_REQUEST:
            return refusal
        version = self.server_hello.get("version", "")
        what = refusal.message.partition(":")[0]
        is_forwarded = version == __version__  # a server of this version knows every request of this agent
        who = "the request was forwarded to an older server" if is_forwarded else f"the server runs version {version}"
        return BadRequest(f"{who}, which does not support this: {what}", Reason.UNKNOWN_REQUEST)


async def by_deadline(
    call: asyncio.Future[Any], deadline: float, left_s: Callable[[float], float] | None = None
) -> Any:
    """Await `call`, or raise Timeout at `deadline` (monotonic seconds). This is 4 µs faster than `asyncio.timeout`.

    If `left_s(deadline)` is positive at that time, wait so much longer.
    """
    timer = call.get_loop().call_later(max(0.0, deadline - time.monotonic()), _give_up, call, deadline, left_s)
    try:
        answer = await call
    finally:
        timer.cancel()
        del call, timer  # its error holds this frame: that would be a cycle
    if answer is _GIVEN_UP:
        raise Timeout(NOT_IN_TIME)
    return answer


def _give_up(call: asyncio.Future[object], deadline: float, left_s: Callable[[float], float] | None) -> None:
    """Signal a timeout by setting the result of `call` to `_GIVEN_UP`.

    Setting an exception instead would keep the waiter's stack frames in memory until the server responds.
    """
    if call.done():
        return
    if left_s is not None and (more_s := left_s(deadline)) > 0:
        call.get_loop().call_later(more_s, _give_up, call, deadline, left_s)
    else:
        call.set_result(_GIVEN_UP)
