"""The RPC protocol: requests, responses and streams over one `FrameConnection`, for both the client and the server.

This module knows nothing about individual methods. The first frame in each direction is a map, the *hello* (see `hello`
and `check_hello`). All later frames are msgpack arrays. A request is `[id, verb, *arguments]`, where `id` counts up
from 1 on each connection. The client may follow a request with:

    [id, "credit", n]      the client has consumed n chunks of stream `id`, so the server may send n more
    [id, "bytes", data]    an uploaded chunk of at most CHUNK_BYTES; it needs credit, and b"" ends the upload
    [id, "cancel"]         the response is no longer wanted; at most once per request

The server's frames carry the `id` of their request:

    [id, "ok", value]                                        the response
    [id, "err", code, message, reason]                       an error of `errors.py`
    [id, "rows", flags, index, watch_keys, rows, removed]    a chunk of a row stream, with at most 64 KiB of rows
    [id, "bytes", data]                                      a chunk of a byte stream; "ok" ends the stream
    [id, "credit", n]                                        the client may upload n more chunks

In `flags`, FULL marks the first chunk of an initial result, DONE its last chunk, and END the end of the stream. HIDES
means that ACLs filtered out some rows. RESUMED, together with FULL, is explained in `wire/reads/resume.py`.

Credit is the flow control. The server starts each stream with credit for CREDIT_CHUNKS chunks, so one slow reader holds
at most CREDIT_CHUNKS * CHUNK_BYTES of a server's memory. An upload starts without credit.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from rostra.wire.bounds import is_node_name
from rostra.wire.codec import Unknown
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, Timeout, TooLarge, from_wire
from rostra.wire.feature_level import LEVEL, level_in, outdated_peer, unsupported, version_in
from rostra.wire.outcome import Outcome
from rostra.wire.reasons import Reason
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import (
    ANSWER_FRAME_BYTES_MAX,
    RPC_FRAME_BYTES_MAX,
    pack,
    unpack,
    unpack_first,
    unpack_request,
)

PROTOCOL_VERSION = 1
CHUNK_BYTES = 64 << 10
CREDIT_CHUNKS = 8
#: A byte stream that stalls for this long is aborted.
STALL_S = 60.0
FULL = 1
DONE = 2
END = 4
HIDES = 8
RESUMED = 16

#: The maximum number of requests in flight on one connection. Further ones are refused.
REQUESTS_MAX = 16_384
#: The maximum number of pings and barriers in one read. An agent has one of each mode in flight. It retries every 0.5 s
#: for up to 7 s, and leaves a server that has not answered a ping for 0.75 s.
QUESTIONS_AT_ONCE_MAX = 64


def hello(protocol: str, **about: object) -> bytes:
    """Build the hello, the first frame of a connection. `protocol` is "rpc", "raft" or "bootstrap"."""
    return pack({"rostra": PROTOCOL_VERSION, "level": LEVEL, "protocol": protocol, **about})


def check_hello(payload: bytes) -> dict[str, object]:
    """Return the hello of a supported peer. Raises the errors of `read_hello`, and Denied if the peer is too old."""
    message = read_hello(payload)
    name = message.get("name")
    if outdated := outdated_peer(name if isinstance(name, str) and is_node_name(name) else "the peer", message):
        raise Denied(unsupported(outdated), Reason.LEVEL_TOO_LOW)
    return message


def read_hello(payload: bytes) -> dict[str, object]:
    """Validate and return the peer's hello. The caller must refuse an `outdated_peer`.

    Raises BadRequest if the hello is not Rostra's or has an unknown version, and the peer's error if it has one.
    """
    try:
        message = unpack_first(payload)
    except ValueError as e:
        raise BadRequest(f"the first frame is {e}", Reason.NOT_A_HELLO) from None
    if not isinstance(message, dict) or not isinstance(message.get("rostra"), int):
        raise BadRequest("the first frame is not a Rostra hello", Reason.NOT_A_HELLO)
    if "error" in message:
        match message["error"]:
            case (str(code), str(text)):
                raise from_wire(code, text, message.get("reason"))
        raise BadRequest("the first frame has a malformed error", Reason.NOT_A_HELLO)
    if message["rostra"] != PROTOCOL_VERSION:
        raise BadRequest(
            f"the peer speaks RPC version {message['rostra']}, this program {PROTOCOL_VERSION}; upgrade the older one"
        )
    return message


def hello_error(error: RostraError) -> bytes:
    """Build a hello (the first frame) that refuses the connection. The peer's `check_hello` then raises `error`."""
    reason = {"reason": error.reason.value} if error.reason else {}
    return pack({"rostra": PROTOCOL_VERSION, "error": [error.code, error.message], **reason})


class Chunk:
    """One chunk of a row stream, as the client decodes it from a `rows` frame."""

    __slots__ = ("flags", "watch_keys", "index", "removed", "rows")

    def __init__(self, flags: int, index: int, watch_keys: tuple[int, ...], rows: Any, removed: Any) -> None:
        self.flags = flags
        self.index = index
        self.watch_keys = watch_keys
        self.rows = rows
        self.removed = removed


# -- the two ends of a stream, in whichever direction it goes --------------------------------------------------------


class _End:
    """The base class of a stream's sending and receiving ends. It lets a task wait until credit or a chunk arrives."""

    __slots__ = ("_waiter",)

    def __init__(self) -> None:
        self._waiter: asyncio.Future[None] | None = None

    async def _wait(self) -> None:
        self._waiter = asyncio.get_running_loop().create_future()
        await self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Sending(_End):
    """The sending end of a stream, with flow control. Each chunk uses one credit, and the receiver grants more."""

    __slots__ = ("cancelled", "credit")

    def __init__(self, credit: int) -> None:
        super().__init__()
        self.credit = credit
        self.cancelled = False

    async def more(self) -> bool:
        """Wait for credit. Return False if the stream was cancelled or the connection lost."""
        while self.credit <= 0 and not self.cancelled:
            await self._wait()
        return not self.cancelled

    def give(self, n: int) -> None:
        """Add the credit that the receiver has granted."""
        self.credit = min(self.credit + n, CREDIT_CHUNKS)
        self._wake()


class Taking(_End):
    """The receiving end of a stream: it yields chunks in order until the last one, an error or a lost connection."""

    __slots__ = ("_chunks", "error", "is_over")

    def __init__(self) -> None:
        super().__init__()
        self._chunks: list[object] = []
        self.is_over = False  # no more chunks will arrive
        self.error: RostraError | None = None

    async def next(self) -> Any:
        """Return the next chunk, or None after the last. Raises the stream's error, or NoLeader if the connection is
        lost.
        """
        while not self._chunks:
            if self.error is not None:
                raise self.error.detached()
            if self.is_over:
                return None
            await self._wait()
        chunk = self._chunks.pop(0)
        if not self.is_over:
            self._took()
        return chunk

    @property
    def queued(self) -> int:
        """The number of chunks that have arrived and were not consumed yet."""
        return len(self._chunks)

    def _took(self) -> None:
        """Grant credit for another chunk after one was consumed."""
        raise NotImplementedError

    def _feed(self, chunk: object) -> None:
        self._chunks.append(chunk)
        self._wake()

    def _end(self, error: RostraError | None = None) -> None:
        self.is_over = True
        self.error = error
        self._wake()


# -- the caller ------------------------------------------------------------------------------------------------------


class Stream(Taking):
    """The client's end of a stream of rows. `next` returns one `Chunk` at a time."""

    __slots__ = ("_client", "_taken", "id")

    def __init__(self, client: RpcClient, request_id: int) -> None:
        super().__init__()
        self._client = client
        self.id = request_id
        self._taken = 0

    def close(self) -> None:
        """Cancel the stream, so that the server sends no further chunks."""
        if self._client.streams.pop(self.id, None) is not None:
            self._client.notify(self.id, "cancel")
            self._end()

    def _took(self) -> None:
        # Grant credit in batches: otherwise the server reads a frame for each change it sends, which doubles its cost.
        self._taken += 1
        if self._taken >= CREDIT_CHUNKS // 2:
            self._client.notify(self.id, "credit", self._taken)
            self._taken = 0


class ByteStream(Stream):
    """The client's end of a byte stream, for downloads and uploads. The server ends the stream with a result value."""

    __slots__ = ("_sending", "value")

    def __init__(self, client: RpcClient, request_id: int) -> None:
        super().__init__(client, request_id)
        self._sending = Sending(0)  # the server grants credit once it starts reading
        self.value: object = None

    async def send(self, data: bytes) -> bool:
        """Send at most CHUNK_BYTES once there is credit; b"" ends the upload.

        Return False if the server accepts no more; `result` then tells why.
        """
        if not await self._sending.more():
            return False
        self._sending.credit -= 1
        self._client.notify(self.id, "bytes", data)
        return True

    async def result(self) -> Any:
        """Return the value with which the server ended the stream. Raises the same errors as `next`."""
        while await self.next() is not None:
            pass
        return self.value

    def give(self, n: int) -> None:
        self._sending.give(n)

    def _took(self) -> None:
        self._client.notify(self.id, "credit", 1)  # a slow reader must not seem to stall

    def _end(self, error: RostraError | None = None) -> None:
        super()._end(error)
        self._sending.cancelled = True
        self._sending._wake()


class RpcClient:
    """The client side of an RPC connection.

    Create it after both sides have exchanged their first frames (hellos), and pass every later frame to `on_frame`.
    """

    def __init__(
        self,
        connection: FrameConnection,
        hello: Mapping[str, object] | None = None,
        *,
        request_bytes_max: int = RPC_FRAME_BYTES_MAX,
    ) -> None:
        """Wrap a connection. `hello` is the peer's first frame. With None, as in tests, the peer has our
        feature level.
        """
        self._connection = connection
        self.hello = hello or {}
        self.level, self.version = (LEVEL, "") if hello is None else (level_in(hello), version_in(hello))
        self._request_bytes_max = request_bytes_max
        self._loop = asyncio.get_running_loop()
        self._next_id = 0
        self._calls: dict[int, Outcome] = {}
        self.streams: dict[int, Stream] = {}

    @property
    def open(self) -> bool:
        return self._connection.open

    @property
    def silent_s(self) -> float:
        """Seconds since the server last sent something."""
        return self._loop.time() - self._connection.heard_at

    def call(self, verb: str, *arguments: object) -> asyncio.Future[Any]:
        """Send a request, and return a future of its response.

        The future raises the server's error if the request fails, and `Lost` if the connection is lost.
        """
        future: asyncio.Future[object] = self._loop.create_future()
        self.call_for(future, verb, *arguments)
        return future

    def call_for(self, outcome: Outcome, verb: str, *arguments: object) -> None:
        """Send a request like `call`, but deliver the response to a Future-like object that the caller supplies."""
        if not self._connection.open:
            outcome.set_exception(Lost(was_sent=False))
            return
        self._next_id += 1
        request = pack((self._next_id, verb, *arguments))
        if len(request) > self._request_bytes_max:  # the server would close the connection, failing all other requests
            outcome.set_exception(
                TooLarge(f"a request of {len(request)} bytes; at most {self._request_bytes_max} are allowed")
            )
            return
        self._calls[self._next_id] = outcome
        self._connection.send(request)

    def stream(self, verb: str, *arguments: object) -> Stream:
        self._next_id += 1
        return self._open(Stream(self, self._next_id), verb, arguments)

    def byte_stream(self, verb: str, *arguments: object) -> ByteStream:
        self._next_id += 1
        return self._open(ByteStream(self, self._next_id), verb, arguments)

    def _open[S: Stream](self, stream: S, verb: str, arguments: Sequence[object]) -> S:
        if not self._connection.open:
            stream._end(Lost())
            return stream
        self.streams[stream.id] = stream
        self._connection.send(pack((stream.id, verb, *arguments)))
        return stream

    def send_keepalive(self) -> None:
        """Show the server that this client is alive, without a response. Call this at most once after each `call`.

        The frame cancels a request that does not exist, so servers of every release accept it.
        """
        self.notify(0, "cancel")

    def notify(self, request_id: int, verb: str, *arguments: object) -> None:
        self._connection.send(pack((request_id, verb, *arguments)))

    def decode(self, payload: bytes) -> Any:
        """Decode a frame. Raises ValueError. A client of a less trusted server overrides this to validate the frame."""
        return unpack(payload)

    def on_frame(self, payload: bytes) -> None:
        try:
            message = self.decode(payload)
            request_id = message[0]
            kind = message[1]
        except ValueError, TypeError, IndexError:
            self._connection.abort("malformed answer")
            return
        if kind == "rows":
            stream = self.streams.get(request_id)
            if stream is not None:
                _, _, flags, index, watch_keys, rows, removed = message
                if flags & END:
                    del self.streams[request_id]
                    stream.is_over = True
                stream._feed(Chunk(flags, index, watch_keys, rows, removed))
            return
        outcome = self._calls.pop(request_id, None)
        if outcome is not None:
            if outcome.done():
                return
            if kind == "ok":
                outcome.set_result(message[2])
            else:
                outcome.set_exception(from_wire(*message[2:5]))
            return
        stream = self.streams.get(request_id)
        if stream is None:
            return
        if kind == "bytes":
            stream._feed(message[2])
        elif kind == "credit":
            if isinstance(stream, ByteStream):
                stream.give(message[2])
        else:
            del self.streams[request_id]
            if kind == "ok" and isinstance(stream, ByteStream):
                stream.value = message[2]
            stream._end(from_wire(*message[2:5]) if kind == "err" else None)

    def on_lost(self, reason: str) -> None:
        calls, self._calls = self._calls, {}
        for outcome in calls.values():
            if not outcome.done():
                outcome.set_exception(Lost(reason))
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream._end(Lost(reason))

    def close(self) -> None:
        self._connection.close()


class Lost(NoLeader):
    """The connection to the server was lost.

    If `was_sent` is true, the request may have been carried out, so retry a write only with the same client ID and
    sequence number. If it is false, the request was certainly not carried out.
    """

    def __init__(self, reason: str = "connection lost", *, was_sent: bool = True) -> None:
        #: The message without the prefix by which Consul's clients know that they may retry.
        self.description = f"the connection to the server was lost ({reason})"
        super().__init__(f"No cluster leader: {self.description}")
        self.was_sent = was_sent


class ServedStream(Sending):
    """The server's end of a stream. Call `send` while `credit` is positive, and `await more()` when it runs out."""

    __slots__ = ("served", "id", "on_cancel", "on_over")

    def __init__(self, served: Served, request_id: int) -> None:
        super().__init__(CREDIT_CHUNKS)
        self.served = served
        self.id = request_id
        self.on_cancel: Callable[[], object] | None = None
        self.on_over: Callable[[], object] | None = None  # called once, however the stream ends

    def send(self, packed_rest: bytes, *, end: bool = False) -> None:
        """Send a chunk that `pack_rows` has encoded. A chunk can thus be encoded once and sent on many streams."""
        if self.cancelled:
            return
        if len(packed_rest) > ANSWER_FRAME_BYTES_MAX - 16:
            on_cancel = self.on_cancel
            self.fail(TooLarge(f"a row of {len(packed_rest)} bytes is too large to be sent"))
            if on_cancel is not None:
                on_cancel()
            return
        self._send(b"\x97" + pack(self.id) + packed_rest)
        if end:
            self._over()

    def _send(self, chunk: bytes) -> None:
        self.credit -= 1
        self.served.chunks_untaken += 1
        self.served.connection.send(chunk)

    def fail(self, error: RostraError) -> None:
        if not self.cancelled:
            self._over()
            self.served.send_error(self.id, error)

    def _over(self) -> None:
        self.served.streams.pop(self.id, None)
        self.cancelled = True
        self._wake()
        self.on_cancel = None  # break the reference cycle: the server process rarely collects garbage
        on_over, self.on_over = self.on_over, None
        if on_over is not None:
            on_over()

    def _cancel(self) -> None:
        if not self.cancelled:
            on_cancel = self.on_cancel
            self._over()
            if on_cancel is not None:
                on_cancel()


class ServedBytes(ServedStream):
    """The server's end of a byte stream. It sends a download or receives an upload, and ends with a result value."""

    __slots__ = ("authorize", "taken")

    def __init__(self, served: Served, request_id: int) -> None:
        super().__init__(served, request_id)
        self.taken = _Taken(served, request_id)
        #: Raises if the client has lost its permission. It is awaited for everything that is sent or taken.
        self.authorize: Callable[[], Awaitable[None]] = _allow

    async def send_bytes(self, data: bytes) -> None:
        """Send bytes as fast as flow control allows. Raises Timeout if the client grants no credit for `STALL_S`
        seconds.
        """
        await self.authorize()
        for at in range(0, len(data), CHUNK_BYTES):
            if self.credit <= 0:
                await _soon(self.more(), "the bytes of a stream were not taken")
            if self.cancelled:
                return
            self._send(pack((self.id, "bytes", data[at : at + CHUNK_BYTES])))

    async def take_bytes(self) -> bytes | None:
        """Return the client's next uploaded chunk, or None after the last chunk.

        Raises Timeout if nothing arrives for `STALL_S` seconds.
        """
        data = await _soon(self.taken.next(), "the bytes of a stream did not come")
        await self.authorize()
        return data

    def end(self, value: object) -> None:
        """End the stream with its result."""
        if not self.cancelled:
            self._over()
            self.served.connection.send(pack((self.id, "ok", value)))

    def _over(self) -> None:
        super()._over()
        self.served.byte_streams -= 1
        self.served.strays_left += self.taken.room  # this many chunks may still be in flight
        self.taken._end(Lost("the stream was given up"))


async def _allow() -> None:
    """Authorize a stream that needs no permission."""


async def _soon[T](moved: Awaitable[T], why_not: str) -> T:
    try:
        async with asyncio.timeout(STALL_S):
            return await moved
    except TimeoutError:
        raise Timeout(f"{why_not} for {STALL_S:g} s") from None


class _Taken(Taking):
    """The server's queue of the chunks that a client uploads.

    The client gets no flow-control credit until the server starts to read from the queue.
    """

    __slots__ = ("_id", "served", "room")

    def __init__(self, served: Served, request_id: int) -> None:
        super().__init__()
        self.served = served
        self._id = request_id
        self.room = 0

    async def next(self) -> bytes | None:
        if not self.room and not self._chunks and not self.is_over:
            self._grant(CREDIT_CHUNKS)
        return await super().next()  # type: ignore[no-any-return]

    def _took(self) -> None:
        self._grant(1)

    def _grant(self, n: int) -> None:
        self.room += n
        self.served.connection.send(pack((self._id, "credit", n)))

    def came(self, data: bytes) -> bool:
        """Queue the next uploaded chunk. Return False if the client sent the chunk without flow-control credit."""
        self.room -= 1
        if self.room < 0:
            return False
        if data:
            self._feed(data)
        else:
            self.room = 0
            self._end()
        return True


def pack_rows(flags: int, index: int, watch_keys: object, rows: object, removed: object) -> bytes:
    """Encode the elements of a `rows` frame after its id."""
    return pack(("rows", flags, index, watch_keys, rows, removed))[1:]  # without the header of the array


def join_rows(flags: int, index: int, watch_keys: object, rows: Sequence[bytes], removed: object) -> bytes:
    """Encode a `rows` frame like `pack_rows`, from fewer than 65,536 rows that are already encoded."""
    head = b"\xdc" + len(rows).to_bytes(2, "big")
    return b"".join((pack("rows"), pack(flags), pack(index), pack(watch_keys), head, *rows, pack(removed)))


class Served:
    """The server side of an RPC connection. It enforces limits, and passes each request to the callback `handle`.

    The callback's arguments are this object and the request's ID, verb and arguments.
    """

    def __init__(
        self,
        connection: FrameConnection,
        handle: Callable[[Served, int, str, Sequence[Any]], None],
        peer: Any = None,
        *,
        unforeseen: Callable[[str, Exception], RostraError] | None = None,
        malformed: Callable[[Exception], None] = lambda error: None,
        unknown: Callable[[Any, Unknown], None] = lambda peer, error: None,
    ) -> None:
        """Serve requests on a connection.

        `unforeseen(verb, error)` is called for an unexpected exception from `handle`, and returns the error to send
        instead. `unknown(peer, error)` is called if the peer requests something that this version lacks.
        """
        self.connection = connection
        self.peer = peer
        self._handle = handle
        self._unforeseen = unforeseen
        self._malformed = malformed  # told of each exception that counts as the peer's error
        self._unknown = unknown
        self._open = 0
        self.request_bytes = 0  # the size of the current request
        self.streams: dict[int, ServedStream] = {}
        # The peer's allowance of frames that get no response. Its requests and consumed chunks add to it.
        self.chunks_untaken = self._cancels_left = 0
        self.byte_streams = 0
        self.strays_left = 0  # chunks still allowed for streams that have ended
        self._asked_in = self._asked_at_once = 0

    def on_frame(self, payload: bytes) -> None:
        try:
            request_id, verb, *arguments = unpack_request(payload)
            if type(request_id) is not int or type(verb) is not str:
                raise ValueError("id or verb of the wrong type")
        except Exception:  # the library raises a dozen types for bad input
            self.connection.abort("malformed request")
            return
        if verb == "credit":
            n = arguments[0] if len(arguments) == 1 and type(arguments[0]) is int else 0
            self.chunks_untaken -= n
            if n < 1 or self.chunks_untaken < 0:
                self.connection.abort("malformed credit: for more chunks than were sent")
                return
            stream = self.streams.get(request_id)
            if stream is not None:
                stream.give(n)
            return
        if verb == "bytes":
            self._take_bytes(request_id, arguments)
            return
        if verb == "cancel":
            self._cancels_left -= 1
            if self._cancels_left < 0:
                self.connection.abort("malformed cancel: more of them than requests")
                return
            stream = self.streams.pop(request_id, None)
            if stream is not None:
                stream._cancel()
            return
        if request_id in self.streams:
            # Reusing the ID would orphan the open stream: it would outlive the connection and escape all limits.
            self.connection.abort("malformed request: the id of an open stream")
            return
        self._cancels_left += 1
        if self._open >= REQUESTS_MAX or len(self.streams) >= REQUESTS_MAX:
            self.connection.send(pack((request_id, "err", "internal", "too many requests on this connection")))
            return
        self._open += 1
        self.request_bytes = len(payload)
        try:
            self._handle(self, request_id, verb, arguments)
        except RostraError as e:
            self.fail(request_id, e)
        except (TypeError, ValueError, IndexError, KeyError) as e:
            # The arguments have the wrong number or type: report that to the peer as its error.
            self._malformed(e)
            self.fail(request_id, BadRequest(f"malformed arguments of {verb}: {e}"))
        except Exception as e:
            if self._unforeseen is None:
                raise
            self.fail(request_id, self._unforeseen(verb, e))

    def _take_bytes(self, request_id: int, arguments: Sequence[object]) -> None:
        """Accept an uploaded chunk for an open stream, or for one that ended while the chunk was in flight."""
        (data,) = arguments if len(arguments) == 1 else (None,)
        if type(data) is bytes and len(data) <= CHUNK_BYTES:
            stream = self.streams.get(request_id)
            if isinstance(stream, ServedBytes):
                if stream.taken.came(data):
                    return
            elif self.strays_left > 0:
                self.strays_left -= 1
                return
        self.connection.abort("malformed bytes: more than there was room for")

    def count_question(self) -> None:
        """Count a ping or a read barrier, and disconnect a peer that sends too many of them in one socket read.

        A read barrier is the request with which an agent checks that its cached results are current. A well-behaved
        peer waits for the responses, and so never reaches the limit.
        """
        arrivals = self.connection.arrivals
        if self._asked_in != arrivals:
            self._asked_in = arrivals
            self._asked_at_once = 0
        self._asked_at_once += 1
        if self._asked_at_once > QUESTIONS_AT_ONCE_MAX:
            self.connection.abort("too many pings and barriers that wait for no answer")

    @property
    def open_requests(self) -> int:
        """The number of requests that await their response, plus the number of open streams."""
        return self._open + len(self.streams)

    def open_stream(self, request_id: int) -> ServedStream:
        self._open -= 1
        stream = self.streams[request_id] = ServedStream(self, request_id)
        return stream

    def open_bytes(self, request_id: int) -> ServedBytes:
        self._open -= 1
        self.byte_streams += 1
        stream = self.streams[request_id] = ServedBytes(self, request_id)
        return stream

    def reply(self, request_id: int, value: object) -> None:
        self._open -= 1
        self.connection.send(pack((request_id, "ok", value)))

    def fail(self, request_id: int, error: RostraError) -> None:
        if isinstance(error, Unknown):
            self._unknown(self.peer, error)
        self._open -= 1
        self.send_error(request_id, error)

    def send_error(self, request_id: int, error: RostraError) -> None:
        self.connection.send(pack((request_id, "err", *error.to_wire())))

    def on_lost(self, reason: str) -> None:
        streams, self.streams = self.streams, {}
        for stream in streams.values():
            stream._cancel()
