"""The agent's RPC connection to one server at a time, with failover to the other servers.

The connection carries writes, reads, read barriers, watches and other RPC methods; `interface.py` describes each.
Writes are idempotent: a write keeps its client ID and sequence number when it is retried, even on another server, and
the Raft state machine applies each such pair only once.
"""

from __future__ import annotations

import asyncio
import random
import ssl
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar, cast

from rostra.agent.cluster.interface import Barrier, Delta, Key, Mode, R, ReadAnswer, Result
from rostra.runtime.log import RateLimited, get
from rostra.runtime.metrics import Metrics
from rostra.runtime.tls.contexts import explain
from rostra.server.state.protocols import Command, Query
from rostra.server.state.required_level import NEEDS
from rostra.server.state.rows import WireRow
from rostra.wire.address import host_port
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.codec import encode_value
from rostra.wire.connection import FrameConnection
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, RostraError, Timeout
from rostra.wire.feature_level import FIRST_LEVEL
from rostra.wire.frames import ANSWER_FRAME_BYTES_MAX
from rostra.wire.jitter import patience_s, respite_s, spread_s
from rostra.wire.methods import Method, Reply, Request, RequestOf, StreamMethod
from rostra.wire.outcome import Outcome
from rostra.wire.resume import Held
from rostra.wire.rpc import CHUNK_BYTES, DONE, END, FULL, HIDES, ByteStream, Lost, RpcClient, check_hello, hello
from rostra.wire.single_flight import SingleFlight

log = get("servers")

T = TypeVar("T")

#: The agent's timeout for a write.
WRITE_S = 10.0
#: Consul's rpc_hold_timeout: how long a request waits for a server that can answer it.
HOLD_S = 7.0
NOT_IN_TIME = "the servers did not answer in time: a write may or may not have been done"
UNKNOWN = "the server was lost before it answered: the write may or may not have been done"
#: Minimum timeout of a barrier, however long its requests waited for the previous one.
ASK_MIN_S = 0.5
DIAL_S = 3.0
PING_EVERY_S = 0.5
#: With PING_EVERY_S, how long a network failure can go unnoticed. Writes must work again 1.5 s after it.
PING_TIMEOUT_S = 0.75
#: Grace period after a ping timeout: a busy loop runs its timers before it reads a response that has arrived.
LAST_LOOK_S = 0.005
#: A server agent has no other server. Leaving a slow server process would only break streams and calls.
LOCAL_PING_TIMEOUT_S = 5.0
#: A server that has known no leader for so long may be cut off from the others while we are not.
LEADERLESS_S = 3.0
RECONNECT_MIN_S, RECONNECT_MAX_S = 0.05, 5.0
#: How long to wait at most before the join addresses are asked again, while none of them knows a server.
DISCOVER_MAX_S = 1.0
#: Prefixes of the errors with which an older server rejects what it does not support.
_NOT_KNOWN = ("unknown verb", "unknown stream", "unknown act", "unknown kind")
#: Retry and log intervals after a rejection, which lasts until an operator acts or another node is declared dead.
REFUSED_RETRY_S, REFUSED_TELL_S = 5.0, 60.0
_GIVEN_UP = object()


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """A server's address: the path of its local socket, or its host, port and key hash ("" if unknown)."""

    path: str = ""
    host: str = ""
    port: int = 0
    key_hash: str = ""

    def __str__(self) -> str:
        return self.path or host_port(self.host, self.port)


class ServerLink:
    """Implements `Servers` over whichever server can be reached."""

    def __init__(
        self,
        *,
        addresses: Callable[[bool], Awaitable[list[ServerAddress]]],
        context: Callable[[], ssl.SSLContext],
        about: Callable[[], dict[str, object]],
        key_of: Callable[[ssl.SSLObject], str],
        spawn: Callable[..., asyncio.Task[object]],
        jitter: Callable[[float, float], float] = random.uniform,
        fleet: Callable[[], int] = lambda: 0,
    ) -> None:
        """`addresses(has_failed)` returns the servers to try; `has_failed` is true if the last attempt failed."""
        self._addresses, self._context, self._about, self._key_of = addresses, context, about, key_of
        self._spawn, self._jitter = spawn, jitter
        self._loop = asyncio.get_running_loop()
        self._client: RpcClient | None = None
        self._connection: FrameConnection | None = None
        self._changed = asyncio.Event()
        self._client_id = str(uuid.uuid4())
        self._sequence = 0
        self._outstanding: dict[int, _Begun | None] = {}  # by sequence; those of `begin_write` are looked after here
        self._since = 0
        self._barriers = {
            m: SingleFlight(partial(self._barrier, m), self._spawn) for m in ("default", "consistent", "stale")
        }
        self._invalidation_callbacks: list[Callable[[int, frozenset[int] | None], None]] = []
        self.on_connected: list[Callable[[], None]] = []
        self.on_refused: list[Callable[[str], None]] = []
        #: Set while writes are traced: see agent/telemetry/control_spans.py.
        self.trace_write: Callable[[str, Caller], tuple[Caller, Callable[[Exception | None], None]]] | None = None
        #: Returns the cluster's number of nodes. Larger clusters spread their reconnects further.
        self.fleet = fleet
        self.server_hello: dict[str, object] = {}
        self._address: ServerAddress | None = None  # of the current server
        self._left: ServerAddress | None = None  # the previous server, which is tried last
        self._next: tuple[FrameConnection, dict[str, object], ServerAddress] | None = None  # see `move_to`
        self._once_until = 0.0  # until then, a call that cannot be retried may be in flight
        self._for_people: list[ByteStream] = []
        self.last_error = ""
        self.reconnects = 0
        self._quiet = RateLimited(log, REFUSED_TELL_S)
        self._leaderless = False  # the server that was left last knew no leader, and none has since

    # -- the port ---------------------------------------------------------------------------------------------

    @property
    def connected(self) -> bool:
        return self._client is not None and self._client.open

    def measure(self, metrics: Metrics) -> None:
        metrics.gauge("session.connected", lambda: int(self.connected))
        metrics.total("session.reconnects", lambda: self.reconnects)
        metrics.total("session.writes", lambda: self._sequence)
        metrics.gauge("session.writes_waiting", lambda: len(self._outstanding))

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        self._invalidation_callbacks.append(callback)

    async def write(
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

    def begin_write(self, kind: str, args: Mapping[str, object], caller: Caller, outcome: Outcome) -> bool:
        client = self._client
        if client is None or not client.open or kind in NEEDS:
            return False
        self._sequence += 1
        if self.trace_write is not None:
            caller, end = self.trace_write(kind, caller)
            outcome = _Traced(outcome, end)
        begun = _Begun(self, self._sequence, kind, args, caller, outcome, time.monotonic() + WRITE_S)
        self._outstanding[self._sequence] = begun
        first = next(iter(self._outstanding))
        client.call_for(begun, "write", (self._client_id, self._sequence, first), kind, args, caller.packed())
        return True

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
        self._outstanding[sequence] = None
        try:
            while True:
                try:
                    client = self._client
                    if client is None or not client.open:
                        client = await self._connected_by(deadline)
                    if kind in NEEDS and (needed := NEEDS.level(kind, args)) > max(client.level, FIRST_LEVEL):
                        name, version = self.server_hello.get("name", ""), client.version or "an older version"
                        why = f"{kind} needs level {needed}: upgrade server {name}, which runs {version}"
                        raise Timeout(UNKNOWN) if is_unknown else Conflict(why)
                    origin = self._client_id, sequence, next(iter(self._outstanding))
                    return await _by(client.call("write", origin, kind, args, caller.packed()), deadline)
                except Lost as e:
                    is_unknown |= e.was_sent
                    if time.monotonic() >= deadline:
                        if is_unknown:
                            raise Timeout(UNKNOWN) from None
                        raise
                except NoLeader:
                    if is_unknown:
                        raise Timeout(UNKNOWN) from None
                    raise
        finally:
            del self._outstanding[sequence]

    async def read(self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        kind, args = encode_value(query)
        deadline = time.monotonic() + HOLD_S
        while True:
            client = await self._connected_by(deadline)
            try:
                async with asyncio.timeout(max(0.0, deadline - time.monotonic())):
                    return await self._told(self._read(client, kind, args, min_index, Caller(token)))
            except (Timeout, TimeoutError):
                raise NoLeader from None
            except Lost:
                if time.monotonic() >= deadline:
                    raise

    async def _read(self, client: RpcClient, kind: str, args: object, min_index: int, caller: Caller) -> ReadAnswer[R]:
        stream = client.stream("read", kind, args, min_index, caller.packed())
        try:
            rows: list[tuple[Key, WireRow[R]]] = []
            while (chunk := await stream.next()) is not None:
                rows += chunk.rows
                if chunk.flags & END:
                    return ReadAnswer(chunk.index, chunk.watch_keys, rows, bool(chunk.flags & HIDES))
            raise Lost
        finally:
            stream.close()

    def barrier(self, mode: Mode) -> asyncio.Future[Barrier]:
        return self._barriers[mode].join()

    async def watch(self, query: Query[R], *, token: str = "") -> AsyncIterator[Delta[R]]:
        kind, args = encode_value(query)
        seen = 0  # the next server may be behind the last one: it answers when it has caught up
        present = 0  # the leader's index after a refusal: a server that is behind may not know the token yet
        held = Held()
        while True:
            offer = await held.offer()
            try:
                client = await self._connected_by(time.monotonic() + 60.0)
            except NoLeader:
                continue
            stream = client.stream("watch", kind, args, Caller(token).packed(), max(seen, present), offer)
            full = True
            try:
                while (came := await stream.next()) is not None:
                    if (chunk := held.take(came)) is None:
                        continue
                    # That server has come as far, but its watch may be older: an index moves only with rows there.
                    full, seen, present = False, max(seen, chunk.index), 0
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
                if present or not (seen and full):
                    raise
                try:
                    present = (await self.barrier("default")).index
                except NoLeader:
                    await asyncio.sleep(self._jitter(0.2, 1.0))
            except BadRequest as e:
                raise self._of_older(e) from None
            except Timeout:
                seen = present = 0  # it does not catch up; its history may differ (a restore, or -dev)
            finally:
                stream.close()

    async def call(
        self,
        method: Method[Request, Reply],
        args: RequestOf[Request],
        *,
        caller: Caller = ANONYMOUS,
        timeout_s: float = 10.0,
        once: bool = False,
    ) -> Reply:
        deadline = time.monotonic() + timeout_s
        if once:
            self._once_until = max(self._once_until, deadline)
        while True:
            client = await self._connected_by(deadline)
            try:
                reply: Reply = await self._told(_by(client.call("act", method, args, caller.packed()), deadline))
                return reply
            except Lost:
                if once:
                    raise Timeout("the server was lost before it answered; it may or may not have been done") from None
                if time.monotonic() >= deadline:
                    raise

    async def download(
        self, method: StreamMethod[Request, Reply], args: RequestOf[Request], *, caller: Caller = ANONYMOUS
    ) -> AsyncGenerator[bytes, None]:
        stream = await self._byte_stream(method, args, caller)
        try:
            while (data := await self._told(stream.next())) is not None:
                yield data
        finally:
            stream.close()

    async def upload(
        self,
        method: StreamMethod[Request, Reply],
        args: RequestOf[Request],
        body: AsyncIterator[bytes],
        *,
        caller: Caller = ANONYMOUS,
    ) -> Reply:
        stream = await self._byte_stream(method, args, caller)
        try:
            async for data in body:
                for at in range(0, len(data), CHUNK_BYTES):
                    if not await stream.send(data[at : at + CHUNK_BYTES]):
                        return cast(Reply, await self._told(stream.result()))  # raises the reason
            await stream.send(b"")
            return cast(Reply, await self._told(stream.result()))
        finally:
            stream.close()

    async def prove(self) -> None:
        """Test on a new connection that the server accepts this node's current certificate. Raises RostraError."""
        address = self._address
        if address is None:
            raise NoLeader
        connection, _ = await self._dial(address)
        connection.close()

    async def move_to(self, address: ServerAddress) -> None:
        """Switch the connection to the server at `address`.

        Do nothing if that server cannot confirm that it is up to date with the leader, or if the switch would interrupt
        a request that cannot be retried.
        """
        if self._address is None or self._address.key_hash == address.key_hash or not self._may_move():
            return
        with suppress(RostraError):
            connection, server = await self._dial(address)
            try:
                trial = RpcClient(connection, server)
                connection.on_frame, connection.on_lost = trial.on_frame, trial.on_lost
                await _by(trial.call("barrier", "default", 0), time.monotonic() + DIAL_S)
                if self._connection is not None and self._may_move():
                    self._next = connection, server, address
                    self._connection.abort("switching to another server")
            finally:
                if self._next is None:
                    connection.abort("it stays")

    def _may_move(self) -> bool:
        """Return whether every request in flight can be retried on another server.

        Downloads, uploads and other streams opened for a caller cannot be retried, nor can calls made with `once=True`.
        """
        return time.monotonic() >= self._once_until and all(stream.is_over for stream in self._for_people)

    async def _byte_stream(self, kind: str, args: object, caller: Caller) -> ByteStream:
        client = await self._connected_by(time.monotonic() + HOLD_S)
        stream = client.byte_stream("stream", kind, args, caller.packed())
        if args:  # streams without arguments are the agent's own, and are reopened
            self._for_people = [stream, *(other for other in self._for_people if not other.is_over)]
        return stream

    async def _told(self, answer: Awaitable[T]) -> T:
        """Await a server's response, and reword the error of an older server that does not support the request."""
        try:
            return await answer
        except BadRequest as e:
            raise self._of_older(e) from None

    def _of_older(self, refusal: BadRequest) -> BadRequest:
        if not refusal.message.startswith(_NOT_KNOWN):
            return refusal
        version, what = self.server_hello.get("version", ""), refusal.message.partition(":")[0]
        return BadRequest(f"the server runs version {version}, which does not support this: {what}")

    # -- the session ------------------------------------------------------------------------------------------

    async def _connected_by(self, deadline: float) -> RpcClient:
        while True:
            client = self._client
            if client is not None and client.open:
                return client
            self._changed.clear()  # a connection that is lost tells so only when the frames before that are handled
            left = min(deadline, time.monotonic() + HOLD_S) - time.monotonic()
            if left <= 0:
                raise NoLeader
            try:
                async with asyncio.timeout(left):
                    await self._changed.wait()
            except TimeoutError:
                raise NoLeader from None

    async def run(self) -> None:
        """Stay connected to a server until cancelled."""
        delay = RECONNECT_MIN_S
        told = 0.0
        refusals = RateLimited(log, REFUSED_TELL_S)
        while True:
            tried: list[str] = []
            refused: dict[str, None] = {}
            held = False
            for address in sorted(await self._addresses(bool(self.last_error)), key=lambda a: a == self._left):
                try:
                    connection, server = await self._dial(address)
                except (Conflict, Denied) as e:
                    refused[e.message] = None
                    continue
                except RostraError as e:
                    # What a server finds wrong with this node, such as its datacenter, is said first.
                    tried.insert(0 if isinstance(e, BadRequest) else len(tried), f"{address}: {e.message}")
                    continue
                delay, tried, told, self.last_error = RECONNECT_MIN_S, [], 0.0, ""
                refused, refusals = {}, RateLimited(log, REFUSED_TELL_S)
                held = True
                await self._hold(connection, server, address)
                while (moved := self._next) is not None:
                    self._next = None
                    await self._hold(*moved)
                break
            if refused:
                self.last_error = reason = "; ".join(refused)
                refusals.err("the servers refuse this node; retrying", key=reason, reason=reason)
                for refused_by in self.on_refused:
                    refused_by(reason)
                delay = REFUSED_RETRY_S
            elif tried:
                self.last_error = "; ".join(tried)
                now = time.monotonic()
                if now - told > 10.0:
                    told = now
                    log.warn("no server can be reached; retrying", tried=self.last_error)
            await asyncio.sleep(self._jitter(delay / 2, delay + self._spread_s(held)))
            if held or refused:
                delay = RECONNECT_MIN_S
            else:
                delay = min(delay * 1.6, RECONNECT_MAX_S if tried else DISCOVER_MAX_S)

    def _spread_s(self, is_first: bool) -> float:
        """Return the extra random delay allowed before a reconnect, so that agents do not all start TLS handshakes at
        once.

        It is 0 for a local socket, which has no handshake.
        """
        return 0.0 if self._left is not None and self._left.path else spread_s(self.fleet(), is_first=is_first)

    async def _hold(self, connection: FrameConnection, server: dict[str, object], address: ServerAddress) -> None:
        client = RpcClient(connection, server)
        lost = asyncio.Event()

        def on_lost(reason: str) -> None:
            lost.set()
            if self._client is client:  # before anyone resumes who would look for the next session in a loop
                self._changed.clear()
                self._client = None
            client.on_lost(reason)

        connection.on_frame, connection.on_lost = client.on_frame, on_lost
        if not connection.open:
            return
        self.server_hello = server
        self._client, self._connection, self._address = client, connection, address
        self._since = 0
        self.reconnects += 1
        self._forget()
        self._changed.set()
        # A leaderless server is dropped after some seconds and may be found again. Do not log that each time.
        (self._quiet if self._leaderless else log).info(
            "connected to a server", server=str(address), name=server.get("name", "")
        )
        for callback in self.on_connected:
            callback()
        led = self._loop.time()
        try:
            while not lost.is_set():
                self._end_overdue()
                asked = self._loop.time()
                timeout_s = LOCAL_PING_TIMEOUT_S if address.path else PING_TIMEOUT_S + patience_s(self.fleet())
                try:
                    async with asyncio.timeout(timeout_s):
                        known_leader, _ = await client.call("ping")
                except TimeoutError:
                    await asyncio.sleep(LAST_LOOK_S)
                    if connection.heard_at > self._loop.time() - timeout_s / 2:
                        continue  # its answer is on the way, behind others that are coming
                    if self._loop.time() - asked > 2 * timeout_s:
                        continue  # it was this process that stood still; the answer may lie unread
                    log.warn("the server does not respond; trying another", server=str(address))
                    return
                now = self._loop.time()
                if known_leader or address.path:
                    led = now
                    if self._leaderless:
                        self._leaderless = False
                        log.info("the servers have a leader again", server=str(address))
                elif now - led > LEADERLESS_S:
                    self._leaderless = True
                    self._quiet.warn("the server has no leader; trying another", key=str(address), server=str(address))
                    return
                with suppress(TimeoutError):
                    async with asyncio.timeout(PING_EVERY_S + respite_s(0 if address.path else self.fleet())):
                        await lost.wait()
        except RostraError:
            pass
        finally:
            self._left, self._address = address, None
            self._changed.clear()
            self._client = self._connection = None
            connection.abort("session over")

    def _end_overdue(self) -> None:
        """Fail each write that `begin_write` started and that is past its deadline."""
        now = time.monotonic()
        for begun in [b for b in self._outstanding.values() if b is not None and b.deadline <= now]:
            begun.set_exception(Timeout(NOT_IN_TIME))

    async def _dial(self, address: ServerAddress) -> tuple[FrameConnection, dict[str, object]]:
        connection = FrameConnection(frame_bytes_max=ANSWER_FRAME_BYTES_MAX)
        connection.is_of_the_cluster()
        first = connection.first_frame()
        try:
            async with asyncio.timeout(HOLD_S + 1 if address.path else DIAL_S + patience_s(self.fleet())):
                if address.path:
                    await self._loop.create_unix_connection(lambda: connection, address.path)
                else:
                    shown = self._key_of(await connection.dial(address.host, address.port, self._context()))
                    if address.key_hash and shown != address.key_hash:
                        # The server that named it may not know yet that it was replaced. It refuses nobody.
                        raise NoLeader("its key differs from the one in the list of servers: was it replaced?")
                connection.send(hello("rpc", **self._about()))
                return connection, check_hello(await first)
        # the last two: an invalid address
        except (OSError, ssl.SSLError, TimeoutError, ValueError, OverflowError) as e:
            connection.abort("dial failed")
            raise NoLeader(explain(e)) from None
        except BaseException:
            connection.abort("refused")
            raise

    def _forget(self) -> None:
        for callback in self._invalidation_callbacks:
            callback(0, None)

    async def _barrier(self, mode: str, first_came: float) -> Barrier:
        """Ask the server for the index that reads must reflect (a read barrier), on behalf of a batch of requests.

        Raises NoLeader on timeout. The timeout counts from `first_came`, the time at which the oldest request of the
        batch arrived.
        """
        # A request that waited for the end of the last round has used up that part of its time.
        deadline = max(first_came + HOLD_S, time.monotonic() + ASK_MIN_S)
        while True:
            client = await self._connected_by(deadline)
            since = self._since
            try:
                index, packed, known, contact_ms = await _by(client.call("barrier", mode, since), deadline)
            except Timeout:
                raise NoLeader from None
            except Lost:
                if time.monotonic() >= deadline:
                    raise
                continue
            if client is not self._client:
                continue  # the connection was replaced, so its invalidations do not apply
            if packed is None or index < since:
                touched = None
            else:
                touched = frozenset(int.from_bytes(packed[i : i + 8], "big") for i in range(0, len(packed), 8))
            self._since = max(index, self._since)
            for callback in self._invalidation_callbacks:
                callback(index, touched)
            return Barrier(index, known, contact_ms)


@dataclass(slots=True)
class _Traced:
    """A wrapper around the receiver of a write's result. It ends the write's trace span when a result or error
    arrives.
    """

    outcome: Outcome
    end: Callable[[Exception | None], None]

    def done(self) -> bool:
        return self.outcome.done()

    def set_result(self, result: object) -> None:
        self.outcome.set_result(result)
        self.end(None)

    def set_exception(self, error: Exception) -> None:
        self.outcome.set_exception(error)
        self.end(error)


class _Begun:
    """A write that `begin_write` started, which has no asyncio task.

    If the connection to the server is lost, a task is created to retry the write with the same sequence number.
    """

    __slots__ = ("_args", "_caller", "_kind", "_link", "_outcome", "_sequence", "deadline")

    def __init__(
        self,
        link: ServerLink,
        sequence: int,
        kind: str,
        args: Mapping[str, object],
        caller: Caller,
        outcome: Outcome,
        deadline: float,
    ) -> None:
        self._link, self._sequence = link, sequence
        self._kind, self._args, self._caller, self._outcome = kind, args, caller, outcome
        self.deadline = deadline

    def done(self) -> bool:
        return self._link._outstanding.get(self._sequence) is not self

    def set_result(self, result: object) -> None:
        del self._link._outstanding[self._sequence]
        self._outcome.set_result(result)

    def set_exception(self, error: Exception) -> None:
        link = self._link
        if isinstance(error, Lost):
            link._outstanding[self._sequence] = None
            rest = (self._kind, self._args, self._caller, self.deadline, error.was_sent)
            try:
                link._spawn(link._write(self._sequence, *rest)).add_done_callback(self._ended)
                return
            except RuntimeError:  # this agent stops
                error = Timeout(UNKNOWN)
        del link._outstanding[self._sequence]
        self._outcome.set_exception(error)

    def _ended(self, task: asyncio.Task[object]) -> None:
        error = Timeout(UNKNOWN) if task.cancelled() else task.exception()
        if error is None:
            self._outcome.set_result(task.result())
        else:
            assert isinstance(error, Exception)
            self._outcome.set_exception(error)


async def _by(call: asyncio.Future[Any], deadline: float) -> Any:
    """Await `call`, or raise Timeout at `deadline` (monotonic seconds). This is 4 µs faster than `asyncio.timeout`."""
    timer = call.get_loop().call_later(max(0.0, deadline - time.monotonic()), _give_up, call)
    try:
        answer = await call
    finally:
        timer.cancel()
        del call, timer  # its error holds this frame: that would be a cycle
    if answer is _GIVEN_UP:
        raise Timeout(NOT_IN_TIME)
    return answer


def _give_up(call: asyncio.Future[object]) -> None:
    """Signal a timeout by setting the result of `call` to `_GIVEN_UP`.

    Setting an exception instead would keep the waiter's stack frames in memory until the server responds.
    """
    if not call.done():
        call.set_result(_GIVEN_UP)
