"""One HTTP connection: a task that reads a request, awaits its response, and writes it, one request at a time.

Input is buffered up to a limit, and parsed only when the task needs it. A connection with much input yields to the
event loop between pieces, so that it does not starve other connections. While the task waits for the first byte of a
request, a familiar request goes to the fast path (`agent/http/fast_path/fast_reads.py`,
`agent/http/fast_path/first_reads.py`, `agent/http/fast_path/fast_writes.py`) instead. The task starts only when it
is needed, so a connection that carries only such requests has none.

If the client disconnects, the task is cancelled. A client that only closes its sending side still gets its responses.
"""

import asyncio
import fcntl
import socket
import sys
import termios
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import perf_counter
from typing import cast

from msgspec import Struct

from rostra.agent.cluster.caching.read_batches import BegunReads
from rostra.agent.http.admission.access import READS
from rostra.agent.http.fast_path.fast_reads import FastReads
from rostra.agent.http.fast_path.fast_writes import FAST_WRITE_PREFIX, FastWrites
from rostra.agent.http.fast_path.first_reads import FirstReads
from rostra.agent.http.protocol.parser import MalformedRequest, RequestHead, RequestParser
from rostra.agent.http.protocol.reply import REASONS, WriteScheduler, encode_response, write_response
from rostra.agent.http.routing import Response, remote_address, text_response
from rostra.agent.http.server.open_connections import OpenConnections
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability.metrics import Metrics
from rostra.wire.transport.scheduler import SLICE_S, get_scheduler
from rostra.wire.values.address import unmapped

#: A connection stops reading when it has buffered more input than this.
BUFFER_BYTES_MAX = 64 << 10
KEEPALIVE_S = 300.0
#: How long a new connection may take to begin its first request, before it has to make room for others.
FIRST_REQUEST_S = 1.0
#: How long input is discarded after an early response. Closing with unread input would reset the connection, and the
#: client could lose the response.
LINGER_S = 2.0
#: A longer body that was not read may not arrive in that time, so its response closes the connection.
SKIPPED_BYTES_MAX = 256 << 10
#: How long a client may take no byte of a response, and how often that is checked.
WRITE_S = 60.0
PROGRESS_CHECK_S = 0.25
#: TCP keepalive settings, in seconds. A half-closed client answers the probes. A departed one does not, or only while
#: its kernel remembers the connection: a minute on Linux.
PROBE_AFTER = 5
PROBE_EVERY = 5
PROBES = 3

_TOO_MANY = (
    b"HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\nRetry-After: 1\r\nConnection: close\r\n\r\n"
    b"Your IP is issuing too many concurrent connections, please rate limit your calls\n"
)


class ServerParts(Struct, frozen=True):
    """The handler, caches and metrics that all connections of a server share.

    `handle` returns the response to a request. It clears the head's `keep_alive` if the connection must then close.
    """

    handle: Callable[[Connection, RequestHead], Awaitable[Response]]
    connections: OpenConnections
    fast_reads: FastReads
    first_reads: FirstReads
    fast_writes: FastWrites
    write_scheduler: WriteScheduler
    metrics: Metrics


class Connection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, server: ServerParts) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self.scheduler = get_scheduler()
        self.remote = ""  # the client's IP address, or "" on a Unix socket
        self.client = ""  # the same, but "" for any client on this host
        self._is_open = False  # admitted, and not yet lost
        self._task: asyncio.Task[None] | None = None
        self.begun_reads: BegunReads = {}  # by the fast path, for the current request
        # Input.
        self._buffer = b""
        self._at = 0  # the offset of the first unparsed byte
        self._is_reading_paused = False
        self._has_eof = False
        self._slice_ends = 0.0  # 0 if nothing was parsed since the task last waited
        self._is_head_late = False
        # Output.
        self.is_writing_paused = False
        # What the task does.
        self._wakeup: asyncio.Future[None] | None = None
        self._is_idle = False  # it waits for the first byte of a request
        self._is_on_fast_path = False  # it must keep waiting until the fast path has responded
        self._has_request = False  # it has read a request's head, and has not yet written the response
        self.has_write = False  # that request, or the one on the fast path, is a write
        self._is_shutting_down = False
        self._has_sent_last = False  # the fast path has sent a response that closes the connection
        self._has_had_input = False
        self.last_response_at = self._loop.time()

    # -- calls from the transport ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.remote = unmapped(peer[0]) if isinstance(peer, tuple) else ""
        self.client = remote_address(self.remote)
        if peer is None:  # the client has already gone, and must not be taken for one on a Unix socket
            self.abort()
        elif not self._server.connections.admit(self):
            self._server.metrics.count("http.connections.refused")
            self.transport.write(_TOO_MANY)
            self.transport.close()
            self._loop.call_later(1.0, self.transport.abort)  # TLS would wait for the client to close
        else:
            self._is_open = True
            self._is_idle = True
            self._idle_timer = self._loop.call_later(KEEPALIVE_S, self._close_if_unused)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._is_open:  # leave no reference cycle; see `runtime/process/tuning.py`
            self._is_open = False
            self._server.connections.remove(self)
            self._idle_timer.cancel()
            del self._idle_timer
        if self._task is not None:
            self._parser.close()
            self._task.cancel()
            self._task = None

    def data_received(self, data: bytes) -> None:
        self._has_had_input = True
        if self._is_idle:
            self._is_idle = False
            if not self.is_writing_paused and self._take_fast_path(data):
                return
        self._buffer = self._buffer[self._at :] + data
        self._at = 0
        if len(self._buffer) > BUFFER_BYTES_MAX and not self._is_reading_paused:
            self._is_reading_paused = True
            self.transport.pause_reading()
        self._wake()

    def eof_received(self) -> bool:
        """Keep a half-closed connection open while responses are due. TCP keepalive detects a departed client."""
        if self._is_idle or not self._is_open or self._is_tls():
            return False
        self._has_eof = True
        sock = self.transport.get_extra_info("socket")
        if self.remote:
            with suppress(OSError):  # the client has gone
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_AFTER)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
        self._server.connections.half_closed(self, sock.fileno())
        self._wake()
        return True

    def pause_writing(self) -> None:
        self.is_writing_paused = True

    def resume_writing(self) -> None:
        self.is_writing_paused = False
        self._wake()

    # -- calls from the handler and the writer of a response --------------------------------------------------------

    @property
    def has_input(self) -> bool:
        return self._at < len(self._buffer)

    @property
    def is_ending(self) -> bool:
        """True if no request will follow the current one."""
        return self._is_shutting_down or (self._has_eof and not self.has_input)

    async def read_body_piece(self) -> bytes:
        """Return the next part of the request body, or b"" at its end. Raises MalformedRequest."""
        while self._parser.in_body:
            if not self.has_input:
                if not await self._wait_for_input():
                    raise MalformedRequest("the body is unfinished")
            elif self._parser.is_chunked:
                await self._share_loop()
            piece, self._at = self._parser.feed_body(self._buffer, self._at)
            if piece:
                return piece
        return b""

    async def drain(self) -> None:
        """Wait until writing can continue. Raises ConnectionError if the client stops reading."""
        await self._wait_for_reader(lambda: not self.is_writing_paused)

    async def _wait_for_reader(self, is_done: Callable[[], bool]) -> None:
        """Watch the kernel's queue for progress, because a socket may be unwritable until megabytes have been read."""
        last_unsent = None
        deadline = 0.0
        while not is_done():
            if (unsent := self._unsent_bytes()) != last_unsent:
                last_unsent = unsent
                deadline = self._loop.time() + WRITE_S
            elif self._loop.time() >= deadline:
                self.abort()
                raise ConnectionResetError("the client does not read")
            await wait_at_most(PROGRESS_CHECK_S, self._new_wakeup())

    def _unsent_bytes(self) -> int:
        with suppress(OSError, ValueError, TypeError):  # the socket is closed
            return self._queued_bytes(termios.TIOCOUTQ) + self.transport.get_write_buffer_size()
        return 0

    def _queued_bytes(self, queue: int) -> int:
        """Return the size of the kernel's send queue (TIOCOUTQ) or receive queue (FIONREAD)."""
        return int.from_bytes(fcntl.ioctl(self.transport.get_extra_info("socket"), queue, bytes(4)), sys.byteorder)

    # -- calls from `OpenConnections` -------------------------------------------------------------------------------

    def is_unused(self) -> bool:
        """Return whether the connection can be aborted without the loss of a request or a response."""
        if not self._is_idle or self.transport.is_closing() or self._is_request_on_its_way():
            return False
        with suppress(OSError, ValueError, TypeError):  # the socket is closed
            # A TLS transport does not report the buffer below it, which is empty if the kernel's queue is.
            unsent = self._unsent_bytes() if self._is_tls() else self.transport.get_write_buffer_size()
            return not unsent
        return False

    def expects_request(self) -> bool:
        """Return whether a connection that was shut down stays open for a request whose head it has not yet read."""
        return not (self._has_request or self._is_on_fast_path or self._has_sent_last or self.transport.is_closing())

    def _is_request_on_its_way(self) -> bool:
        """Return whether the kernel has unread input, or the client has only just connected."""
        if not self._has_had_input and self._loop.time() - self.last_response_at < FIRST_REQUEST_S:
            return True
        with suppress(OSError, ValueError, TypeError):  # the socket is closed
            return self._queued_bytes(termios.FIONREAD) > 0
        return False

    def time_out_head(self) -> None:
        self._is_head_late = True
        self._wake()

    def shut_down(self) -> None:
        """Close the connection after the response to a request that is in flight or on its way, if any."""
        self._is_shutting_down = True
        self._wake()

    def abort(self) -> None:
        self.transport.abort()

    # -- the fast path ----------------------------------------------------------------------------------------------

    def _take_fast_path(self, data: bytes) -> bool:
        """Hand `data` to the fast path if it is one familiar request. The fast path may respond at once."""
        self._is_on_fast_path = True
        server = self._server
        if data.startswith(b"GET "):
            is_taken = server.fast_reads.begin(self, data) or server.first_reads.begin(self, data)
        else:
            self.has_write = True
            is_taken = data.startswith(FAST_WRITE_PREFIX) and server.fast_writes.begin(self, data)
        if not is_taken:
            self.has_write = False
            self._is_on_fast_path = False
        return is_taken

    def fast_path_respond(self, data: bytes, keep_alive: bool) -> None:
        self._is_on_fast_path = False
        self.has_write = False
        if self.transport.is_closing():
            return
        self.transport.write(data)
        self.last_response_at = self._loop.time()
        if not keep_alive:
            self._close_after_response()
        elif self._buffer or self._has_eof or self._is_shutting_down:
            self._wake()
        else:
            self._is_idle = True

    def _close_after_response(self) -> None:
        """Close at once, unless the task must first discard further input or wait for a TLS client to read."""
        self._has_sent_last = True
        if self._buffer or self._is_tls():
            self._wake()
        else:
            self.transport.close()

    def fast_path_read_again(self, request: bytes) -> None:
        """Serve a request whose cached response has turned out to be outdated."""
        if not self._server.first_reads.begin(self, request):
            self.fast_path_decline(request)

    def fast_path_decline(self, request: bytes) -> None:
        self._is_on_fast_path = False
        self._buffer = request + self._buffer
        self._wake()

    # -- the task ---------------------------------------------------------------------------------------------------

    async def _serve(self) -> None:
        try:
            await self._serve_requests()
            if self._is_tls():  # closing gives a TLS transport only 30 s to send what it has buffered
                await self._wait_for_reader(lambda: self._unsent_bytes() < BUFFER_BYTES_MAX)
        except ConnectionError, asyncio.CancelledError:
            pass  # a cancelled task would keep its traceback, and so any handler that refers to the task: a cycle
        except Exception as error:
            conditions.report_defect("HTTP API", error)
        finally:
            self._is_idle = False
            self.transport.close()

    async def _serve_requests(self) -> None:
        server = self._server
        try:
            while (head := await self._read_head()) is not None:
                self._has_request = True
                self.has_write = head.method not in READS
                response = await server.handle(self, head)
                self.begun_reads.clear()
                skips_body = self._parser.in_body and head.keep_alive
                if skips_body and (head.body_bytes or 0) > SKIPPED_BYTES_MAX:
                    head.keep_alive = False
                await write_response(self, head, response, server.write_scheduler)
                self._has_request = False
                self.has_write = False
                self.last_response_at = self._loop.time()
                if (skips_body and not await self._skip_body()) or not head.keep_alive:
                    break
                del head, response  # an idle connection must not hold them
        except MalformedRequest as error:
            text = f"{error.status} {REASONS[error.status]}: {error.reason}"
            self.transport.write(encode_response(text_response(text, status=error.status), keep_alive=False))
        else:
            if not self._parser.in_body and not self.has_input:
                return
        await self._linger()

    async def _read_head(self) -> RequestHead | None:
        """Return the head of the next request, or None if there will be none. Raises MalformedRequest."""
        parser = self._parser
        connections = self._server.connections
        while not self._has_sent_last:
            if self._is_head_late:
                raise MalformedRequest("the request's head did not arrive in time", 408)
            if not self.has_input:
                if self._has_eof:
                    break
                if self._is_shutting_down and not parser.in_message and not self._is_request_on_its_way():
                    break
                self._is_idle = not parser.in_message and not self._is_shutting_down
                await self._expect_input()
                self._is_idle = False
                continue
            if self._slice_ends:
                await self._share_loop()
            else:
                self._slice_ends = perf_counter() + SLICE_S
            is_continued = parser.framing_bytes
            head, self._at = parser.feed_head(self._buffer, self._at)
            if head is None:
                if parser.in_message:
                    connections.head_began(self)
                continue
            if is_continued:
                connections.head_ended(self)
            return head
        return None

    async def _skip_body(self) -> bool:
        """Discard the rest of a body that the handler did not read. Return False if it does not end in time."""
        try:
            async with asyncio.timeout(LINGER_S):
                while await self.read_body_piece():
                    pass
        except TimeoutError, MalformedRequest:
            return False
        return True

    async def _linger(self) -> None:
        """Discard input until the client closes the connection, for `LINGER_S` at most."""
        self._server.connections.head_ended(self)
        if self._is_tls() or self.transport.is_closing():  # the TLS transport does the same when it is closed
            return
        with suppress(OSError):  # includes the timeout
            self.transport.write_eof()
            async with asyncio.timeout(LINGER_S):
                while not self._has_eof and not self._is_shutting_down:
                    await self._expect_input()
                    await self.scheduler.wait_after_slice()

    async def _share_loop(self) -> None:
        """Before parsing a further piece, yield if this connection's time slice or the loop's budget is used up."""
        if perf_counter() > self._slice_ends or not self.scheduler.begin():
            await self.scheduler.wait_after_slice()
            self._slice_ends = perf_counter() + SLICE_S

    async def _wait_for_input(self) -> bool:
        """Return True when there is input, or False if the client has closed its sending side."""
        while not self.has_input and not self._has_eof:
            await self._expect_input()
        self._slice_ends = perf_counter() + SLICE_S
        return self.has_input

    def _expect_input(self) -> asyncio.Future[None]:
        """Empty the buffer, and return a future for the next event on this connection."""
        self._buffer = b""
        self._at = 0
        self._slice_ends = 0.0
        wakeup = self._new_wakeup()
        if self._is_reading_paused:
            self._is_reading_paused = False
            self.transport.resume_reading()
        return wakeup

    def _new_wakeup(self) -> asyncio.Future[None]:
        self._wakeup = self._loop.create_future()
        return self._wakeup

    def _wake(self) -> None:
        """Resume or start the task, unless the fast path has yet to respond."""
        if self._is_on_fast_path:
            return
        if self._wakeup is not None:
            wakeup = self._wakeup
            self._wakeup = None
            self._is_idle = False
            if not wakeup.done():
                wakeup.set_result(None)
        elif self._task is None and self._is_open:
            self._is_idle = False
            self._parser = RequestParser()
            self._task = self._loop.create_task(self._serve(), name="http connection")

    def _close_if_unused(self) -> None:
        """Abort the connection `KEEPALIVE_S` after its last response, if it is idle or still cannot finish closing."""
        left_s = self.last_response_at + KEEPALIVE_S - self._loop.time()
        if left_s <= 0 and self.transport.is_closing():
            self.abort()
            return
        if left_s <= 0 and self._is_idle:
            self.shut_down()
        self._idle_timer = self._loop.call_later(left_s if left_s > 0 else KEEPALIVE_S, self._close_if_unused)

    def _is_tls(self) -> bool:
        return self.transport.get_extra_info("sslcontext") is not None
