"""Copy the bytes of one direction of a gateway's connection.

Small messages are read and written, which is cheapest for them. Once a read fills its buffer, the pump switches to
splice(2) through the process's pipe, so that bulk data stays in the kernel. The pipe is always empty between calls:
what the receiver does not take is moved to the pump's own buffer, and nothing more is read until that is sent.
"""

import fcntl
import os
import select
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from rostra.connect_proxy.last_bytes import unread
from rostra.connect_proxy.loop import Loop

SMALL_BYTES: Final = 16 << 10
BULK_BYTES: Final = 256 << 10
#: The limit on the bytes that all pumps hold for slow receivers. Beyond it, a pump reads only SMALL_BYTES at a time.
HELD_BYTES_MAX: Final = 32 << 20
_IN: Final = select.EPOLLIN
_OUT: Final = select.EPOLLOUT
_ENDS: Final = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR


class Buffers:
    """The buffer and the pipe that all pumps of a process share."""

    def __init__(self) -> None:
        self.scratch = memoryview(bytearray(SMALL_BYTES))
        self.pipe_out, self.pipe_in = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        with suppress(OSError):  # a smaller pipe only moves less in each call
            fcntl.fcntl(self.pipe_in, fcntl.F_SETPIPE_SZ, 4 * BULK_BYTES)
        self.held_bytes = 0

    def close(self) -> None:
        os.close(self.pipe_out)
        os.close(self.pipe_in)


class Pump:
    """Copies from `source` to `sink`, and half-closes `sink` at the end of `source`.

    `ended()` is called after the half-close. If either socket fails, `failed(socket, errno)` is called instead.
    """

    __slots__ = (
        "_again",
        "_at_end",
        "_buffers",
        "_ended",
        "_failed",
        "_held",
        "_is_bulk",
        "_is_queued",
        "_sink",
        "_source",
        "is_done",
        "moved",
        "reverse",
    )

    def __init__(
        self,
        loop: Loop,
        buffers: Buffers,
        source: socket.socket,
        sink: socket.socket,
        ended: Callable[[], None],
        failed: Callable[[socket.socket, int | None], None],
    ) -> None:
        self._again = loop.again
        self._buffers = buffers
        self._source = source
        self._sink = sink
        self._ended = ended
        self._failed = failed
        self._held: memoryview | None = None
        self._is_bulk = self._is_queued = self.is_done = False
        self._at_end = True  # EOF may follow the data, so a short read does not prove that the socket is drained
        self.moved = 0
        self.reverse = self  # the pump of the other direction

    def on_event(self, mask: int) -> None:
        """Handle an event of the source socket, which is also the sink of the reverse pump."""
        if mask & _ENDS:
            self._at_end = True
            if mask & select.EPOLLERR and (self.is_done or self._held is not None):
                self._failed(self._source, None)  # no read would report this error
                return
        if mask & (_IN | _ENDS) and not self._is_queued:
            self.run()
        if mask & _OUT and self.reverse._held is not None:
            self.reverse._flush()

    def stop(self) -> None:
        """Stop copying, and drop what is held."""
        self.is_done = True
        self._hold(None)

    def rest(self, *, has_finished: bool) -> Iterator[bytes]:
        """Return the chunks that are left of a failed source, for `LastBytes`. Call this before `stop`."""

        def chunks(held: bytes) -> Iterator[bytes]:
            if held:
                yield held
            for data in unread(self._source):
                self.moved += len(data)
                yield data
            if has_finished:
                yield b""

        return chunks(bytes(self._held or b""))

    def run(self) -> None:
        """Copy one chunk, and queue the next call if there may be more."""
        self._is_queued = False
        if self._held is not None or self.is_done:
            return
        try:
            if self._is_bulk:
                count = self._splice()
                has_more = True
            else:
                scratch = self._buffers.scratch
                count = self._source.recv_into(scratch)
                has_more = self._is_bulk = count == SMALL_BYTES
                if count:
                    self._send(scratch[:count])
        except BlockingIOError:
            self._at_end = False
            return
        except OSError as error:
            self._failed(self._source, error.errno)
            return
        self.moved += count
        if not count:
            self._finish()
        elif (has_more or self._at_end) and self._held is None and not self._is_queued:
            self._is_queued = True
            self._again(self.run)

    def _finish(self) -> None:
        try:
            self._sink.shutdown(socket.SHUT_WR)
        except OSError as error:
            self._failed(self._sink, error.errno)
            return
        self.is_done = True
        self._ended()

    def _send(self, data: memoryview) -> None:
        try:
            sent = self._sink.send(data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            self._failed(self._sink, error.errno)
            return
        if sent < len(data):
            self._hold(memoryview(bytes(data[sent:])))

    def _splice(self) -> int:
        buffers = self._buffers
        size = BULK_BYTES if buffers.held_bytes < HELD_BYTES_MAX else SMALL_BYTES
        left = count = os.splice(self._source.fileno(), buffers.pipe_in, size, flags=os.SPLICE_F_NONBLOCK)
        self._is_bulk = count >= SMALL_BYTES
        try:
            if count:
                left -= os.splice(buffers.pipe_out, self._sink.fileno(), count, flags=os.SPLICE_F_NONBLOCK)
        except BlockingIOError:
            pass
        except OSError as error:
            os.read(buffers.pipe_out, left)  # or another connection would get these bytes
            self._failed(self._sink, error.errno)
            return count
        if left:
            self._hold(memoryview(os.read(buffers.pipe_out, left)))  # one read empties a pipe
            self._flush()  # a short splice does not prove that the socket is full, so no event may follow
        return count

    def _flush(self) -> None:
        if (held := self._held) is None:
            return
        try:
            sent = self._sink.send(held)
        except BlockingIOError:
            return
        except OSError as error:
            self._failed(self._sink, error.errno)
            return
        self._hold(held[sent:] or None)
        if self._held is None and not self._is_queued:
            self._is_queued = True
            self._again(self.run)

    def _hold(self, data: memoryview | None) -> None:
        self._buffers.held_bytes += len(data or b"") - len(self._held or b"")
        self._held = data
