"""An asyncio connection that carries length-prefixed frames (`frames.py`), for both RPC and Raft.

Outgoing frames are batched and written once per event loop iteration, so a batch costs one system call. The
connection's owner sets the callbacks `on_frame(payload)` and `on_lost(reason)`, which must not block. `on_lost` runs
exactly once, after the last frame. Incoming frames are handled within the time budget of `scheduler.py`. While received
frames wait for budget, the socket is not read, so at most one read's data is buffered.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable
from typing import Any

from rostra.wire.transport.dialing import open_transport
from rostra.wire.transport.frames import HEADER_BYTES, RPC_FRAME_BYTES_MAX, FrameDecoder, FrameTooLarge
from rostra.wire.transport.scheduler import CLUSTER, get_scheduler

#: A peer that leaves this much unread is dropped, to limit memory. It will reconnect.
BACKLOG_BYTES_MAX = 64 << 20


class FrameConnection(asyncio.Protocol):
    """A framed connection to one peer, as an asyncio protocol.

    It works with `loop.create_connection`, `create_server` and `create_unix_*`, with or without `ssl=`.
    """

    def __init__(
        self,
        on_frame: Callable[[bytes], None] | None = None,
        on_lost: Callable[[str], None] | None = None,
        *,
        frame_bytes_max: int = RPC_FRAME_BYTES_MAX,
    ) -> None:
        self.on_frame = on_frame
        self.on_lost = on_lost
        self._decoder = FrameDecoder(frame_bytes_max)
        self._out: list[bytes] = []
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._flush_scheduled = False
        self._lost = False
        self.turns = get_scheduler()
        self._waits = False  # frames wait for the scheduler; reading is paused meanwhile
        self._end_reason = ""  # why the stream ended, kept until the buffered frames are handled
        #: The number of reads so far. Frames of one read were all sent before any of them was answered.
        self.arrivals = 0
        self.bytes_sent = self.bytes_received = 0
        #: When the peer last sent something, in the loop's time.
        self.heard_at = self._loop.time()

    # -- what the owner calls -----------------------------------------------------------------------------------

    async def dial(self, host: str, port: int, context: ssl.SSLContext, server_name: str = "") -> ssl.SSLObject:
        """Open the connection. Raises OSError, or ValueError or OverflowError for an invalid address."""
        await open_transport(self, host, port, ssl=context, server_hostname=server_name)
        raw = self.info("socket")
        if raw is not None:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.ssl_object is None:
            raise ConnectionError("closed right after the handshake")
        return self.ssl_object

    def first_frame(self) -> asyncio.Future[bytes]:
        """Return a future of the first frame, which raises ConnectionError if the connection is lost first.

        This call overwrites the callbacks `on_frame` and `on_lost`.
        """
        first: asyncio.Future[bytes] = self._loop.create_future()
        first.add_done_callback(lambda f: f.cancelled() or f.exception())  # avoids asyncio's "never retrieved" warning
        self.on_frame = lambda payload: None if first.done() else first.set_result(payload)
        self.on_lost = lambda reason: None if first.done() else first.set_exception(ConnectionError(reason))
        return first

    def send(self, payload: bytes) -> None:
        """Queue one frame. If the connection is lost, the frame is dropped silently: `on_lost` has already reported
        that.
        """
        if self._lost or self._transport is None:
            return
        self._out.append(len(payload).to_bytes(HEADER_BYTES, "big") + payload)
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Write the queued frames now, without waiting for the end of this event loop iteration."""
        self._flush_scheduled = False
        if not self._out or self._lost or self._transport is None:
            return
        data = b"".join(self._out) if len(self._out) > 1 else self._out[0]
        self._out.clear()
        self.bytes_sent += len(data)
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > BACKLOG_BYTES_MAX:
            self.abort("peer does not read")

    def close(self) -> None:
        """Write the queued frames and close the connection. Received frames that were not handled yet are dropped."""
        self.flush()
        self._decoder.clear()
        if self._transport is not None:
            self._transport.close()

    def abort(self, reason: str = "aborted") -> None:
        """Drop the connection and everything queued on it."""
        if self._transport is not None:
            self._transport.abort()
        self._gone(reason)

    @property
    def open(self) -> bool:
        return self._transport is not None and not self._lost

    @property
    def has_unhandled_input(self) -> bool:
        """True while received frames wait for the scheduler. The socket is not read, so `heard_at` stands still."""
        return self._waits

    @property
    def queued_bytes(self) -> int:
        waiting = sum(map(len, self._out))
        return waiting + (self._transport.get_write_buffer_size() if self.open and self._transport else 0)

    @property
    def ssl_object(self) -> ssl.SSLObject | None:
        return self.info("ssl_object")  # type: ignore[no-any-return]

    def info(self, name: str) -> Any:
        """Return the transport's `get_extra_info`: "peername", "socket" or "ssl_object"."""
        return self._transport.get_extra_info(name) if self._transport is not None else None

    def raise_bound(self, frame_bytes_max: int) -> None:
        self._decoder.raise_bound(frame_bytes_max)

    def is_of_the_cluster(self) -> None:
        """Mark this connection as cluster traffic, which has its own time budget so that clients cannot delay it."""
        self.turns = get_scheduler(CLUSTER)

    # -- what asyncio calls -------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        self.heard_at = self._loop.time()
        self.arrivals += 1
        self.bytes_received += len(data)
        self._decoder.feed(data)
        if self._waits:
            return
        if not (self.turns.begin() and self._handle()):
            self._waits = True
            if self._transport is not None and not self._transport.is_closing():
                self._transport.pause_reading()
            self.turns.queue(self._go_on)

    def _handle(self) -> bool:
        """Handle buffered frames until the scheduler's time budget is spent. Return True if no frames remain."""
        decoder = self._decoder
        room = self.turns.has_budget
        try:
            while (payload := decoder.take()) is not None:
                if self.on_frame is not None:  # a callback may replace `on_frame`
                    self.on_frame(payload)
                if self._lost or not decoder.buffered:
                    return True
                if not room():
                    return False
        except FrameTooLarge as e:
            self.abort(str(e))
        return True

    def _go_on(self) -> None:
        """Resume handling frames when the scheduler calls back."""
        if self._lost:
            return
        self.heard_at = self._loop.time()  # the silence was our own pause
        try:
            if not self._handle():
                self.turns.queue(self._go_on)
                return
        except BaseException:
            self.abort("failed")
            raise
        self._waits = False
        if self._end_reason:
            self._gone(self._end_reason)
        elif self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        # The transport references us as its protocol. Break the cycle: the server process rarely collects garbage.
        self._transport = None
        reason = str(exc) if exc else "closed by the peer"
        if self._waits:
            self._end_reason = reason
        else:
            self._gone(reason)

    def _gone(self, reason: str) -> None:
        if self._lost:
            return
        self._lost = True
        self._out.clear()
        on_lost = self.on_lost
        self.on_frame = self.on_lost = None  # closures that reference us form cycles too
        self._decoder.clear()
        if on_lost is not None:
            on_lost(reason)
