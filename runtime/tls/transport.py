"""A TLS transport that uses little memory while idle. A server needs it because it has a connection for every agent.

The TLS transports of asyncio and uvloop give each connection a 256 KiB read buffer and two buffers that never shrink,
and no setting changes that. After one large response, a connection holds 570 kB with those transports, and 34 kB with
this one.

Here all accepted connections of a listener share two buffers. Both buffers are emptied before control returns to the
event loop, so no data can leak between connections. A partly received record is buffered inside OpenSSL. Unsent bytes
are buffered in the underlying plain transport.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.scheduler import HANDSHAKES, Scheduler, get_scheduler

#: A peer that does not close its side within this time after ours is disconnected.
CLOSING_S = 1.0
#: The maximum size of a TLS record.
_RECORD_BYTES = 16 << 10
#: How much is encrypted before it is written.
_WRITE_BYTES = 256 << 10
#: One read may hold ten thousand one-byte or key-update records. So the time budget is checked after each piece of this
#: size, and the rest waits for the next turn.
_PIECE_BYTES = 8 << 10
#: Input up to this size is decrypted without waiting for a turn, so that pings are not delayed by other traffic.
_SMALL_BYTES = 1 << 10
#: Input after our close is discarded with these pauses, because a peer could send gigabytes per second.
_DROPPING_S = 0.05


class Buffers:
    """The buffers that all connections of one listener share, on one loop."""

    def __init__(self) -> None:
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()


class TlsLayer(asyncio.Protocol):
    """The TLS layer between a plain transport and an application protocol.

    To the plain transport it acts as the protocol. After the handshake it creates the application protocol with
    `above()`, and acts as that protocol's transport.
    """

    __slots__ = (
        "_above",
        "_below",
        "_buffers",
        "_closing_s",
        "_error",
        "_has_rest",
        "_is_closing",
        "_is_open",
        "_is_paused",
        "_shaken",
        "_tls",
    )

    def __init__(
        self,
        context: ssl.SSLContext,
        buffers: Buffers,
        above: Callable[[], asyncio.Protocol],
        shaken: asyncio.Future[None],
        closing_s: float | None = None,
    ) -> None:
        self._tls = context.wrap_bio(buffers.incoming, buffers.outgoing, server_side=True)
        self._buffers = buffers
        self._closing_s = CLOSING_S if closing_s is None else closing_s
        self._above: Any = above  # a factory until the handshake ends, then its protocol
        self._below: Any = None
        self._shaken: asyncio.Future[None] | None = shaken
        self._is_open = self._is_closing = self._is_paused = self._has_rest = False
        self._error: Exception | None = None

    # -- as a protocol ------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._below = transport

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            if len(data) > _SMALL_BYTES:
                self._below.pause_reading()
                asyncio.get_running_loop().call_later(_DROPPING_S, self._drop_more)
        elif (self._is_open and len(data) <= _SMALL_BYTES) or self._turns().begin():
            self._take(memoryview(data))
        else:
            self._put_off(memoryview(data))

    def _drop_more(self) -> None:
        if not self._below.is_closing():
            self._below.resume_reading()

    def _turns(self) -> Scheduler:
        """Return the `Scheduler` that limits how much event loop time this connection's input may use.

        Handshakes have a scheduler of their own, because many stalled handshakes may resume at once. After the
        handshake, the connection uses the scheduler of its application protocol.
        """
        if not self._is_open:
            return get_scheduler(HANDSHAKES)
        return self._above.turns if isinstance(self._above, FrameConnection) else get_scheduler()

    def _take(self, left: memoryview) -> None:
        if self._is_closing:
            return
        incoming = self._buffers.incoming
        was_open = self._is_open
        plain: list[bytes] = []
        is_ended = False
        try:
            while True:
                incoming.write(left[:_PIECE_BYTES])
                left = left[_PIECE_BYTES:]
                is_ended = self._decrypt(plain)
                if is_ended or not left or not self._turns().has_budget():
                    break
        except ssl.SSLZeroReturnError:
            is_ended = True
        except ssl.SSLError as e:
            self._error = e.with_traceback(None)  # the traceback is a cycle, which a server rarely collects
        finally:
            if incoming.pending:
                incoming.read()
            self._hand_on()
        if left and not is_ended and self._error is None:
            self._put_off(left)
        if self._is_open and not was_open:
            self._above.connection_made(self)
            self._settle(None)
        if plain and plain[0] and not self._is_closing:  # `above` may have refused the connection at once
            self._above.data_received(b"".join(plain))
        if self._error is not None:
            self.abort()
        elif is_ended:
            self.close()

    def _put_off(self, rest: memoryview) -> None:
        if not self.is_closing():
            self._has_rest = True
            self._below.pause_reading()
            self._turns().queue(partial(self._go_on, rest))

    def _decrypt(self, plain: list[bytes]) -> bool:
        """Append the decrypted input to `plain`. Return whether the peer has closed its side. Raises SSLError."""
        try:
            if not self._is_open:
                self._tls.do_handshake()
                self._above = self._above()
                self._is_open = True
            while self._buffers.incoming.pending:  # OpenSSL takes one record at a time, and gives all of it
                plain.append(self._tls.read(_RECORD_BYTES))
                if not plain[-1]:
                    return True
        except ssl.SSLWantReadError:
            pass
        return False

    def _go_on(self, rest: memoryview) -> None:
        self._has_rest = False
        try:
            self._take(rest)
        except BaseException:
            self.abort()
            raise
        if not self._is_paused:
            self.resume_reading()

    def eof_received(self) -> bool:
        """Handle the peer's half-close. If unsent data remains, close the connection with a timeout.

        Without the timeout, the underlying transport would wait for ever for a peer that does not read.
        """
        if not self._below.get_write_buffer_size():
            return False
        self.close()
        return True

    def pause_writing(self) -> None:
        if self._is_open:
            self._above.pause_writing()

    def resume_writing(self) -> None:
        if self._is_open:
            self._above.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        above = self._above
        error = self._error or exc
        self._above = self._error = None
        self._is_closing = True
        if self._is_open:
            above.connection_lost(error)
        else:
            self._settle(error or ConnectionResetError())

    def _settle(self, error: Exception | None) -> None:
        shaken, self._shaken = self._shaken, None
        if shaken is None or shaken.done():
            return
        if error is None:
            shaken.set_result(None)
        else:
            shaken.set_exception(error)

    def _hand_on(self) -> None:
        if (data := self._buffers.outgoing.read()) and not self._below.is_closing():
            self._below.write(data)

    # -- as a transport -----------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if self._is_closing:
            return
        try:
            left = memoryview(data)
            while left:
                try:
                    left = left[self._tls.write(left[:_WRITE_BYTES]) :]
                finally:
                    self._hand_on()
        except ssl.SSLError as e:
            self._error = e.with_traceback(None)
            self.abort()

    def writelines(self, pieces: Iterable[bytes]) -> None:
        self.write(b"".join(pieces))

    def close(self) -> None:
        """Close our side, but keep reading and discarding input for a while.

        Closing a socket with unread input sends a TCP reset, which could make the peer lose the last data that we sent.
        """
        if self.is_closing():
            return
        self._is_closing = True
        with contextlib.suppress(ssl.SSLError):  # it would wait for the peer's close_notify
            self._tls.unwrap()
        self._hand_on()
        if not self._below.is_closing():
            self._below.resume_reading()
            with contextlib.suppress(OSError):
                self._below.write_eof()
            asyncio.get_running_loop().call_later(self._closing_s, self._below.abort)

    def abort(self) -> None:
        self._is_closing = True
        if self._below is not None:
            self._below.abort()

    def is_closing(self) -> bool:
        return self._is_closing or bool(self._below.is_closing())

    def pause_reading(self) -> None:
        self._is_paused = True
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        if not self._has_rest and not self.is_closing():
            self._below.resume_reading()

    def get_write_buffer_size(self) -> int:
        return int(self._below.get_write_buffer_size())

    def get_extra_info(self, name: str, default: object = None) -> object:
        if name == "sslcontext":
            return self._tls.context
        return self._tls if name == "ssl_object" else self._below.get_extra_info(name, default)
