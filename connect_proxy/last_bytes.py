"""Deliver the bytes that a failed socket has received, before the other socket of its connection is reset.

A program often ends with a reset by accident, because it closes with unread input. Its peer on a direct connection can
still read all that has arrived. A proxy holds such bytes in three places: the failed socket's receive queue, its own
buffer, and the other socket's send queue, which a reset would discard.
"""

import errno
import fcntl
import select
import socket
import struct
import termios
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from rostra.connect_proxy.loop import Loop

#: Delivery ends if the receiver takes nothing for this long. Directly, a reset loses all that exceeds its buffer.
STALLED_S: Final = 30.0
#: A reset follows the last data to another proxy no sooner than this. Envoy drops unread data if it first meets the
#: reset in a write, or before it has connected to its application.
GRACE_MS: Final = 250
#: tcpi_last_data_sent of `struct tcp_info` (linux/tcp.h).
_LAST_DATA_SENT: Final = struct.Struct("=44xI")
#: No event reports that the send queue is empty, so it is polled at these intervals.
_POLL_S: Final = (0.002, 0.01, 0.03, 0.1)
_READ_BYTES: Final = 64 << 10
_DISCARDED_READS_MAX: Final = 16


def has_input(sock: socket.socket) -> bool:
    """Return whether a socket has unread bytes, which a reset does not discard."""
    with suppress(OSError):
        return bool(sock.recv(1, socket.MSG_PEEK))
    return False


def unread(sock: socket.socket) -> Iterator[bytes]:
    """Yield what is left in the receive queue of a failed socket."""
    with suppress(OSError):
        while data := sock.recv(_READ_BYTES):
            yield data


def had_finished(sock: socket.socket, code: int | None) -> bool:
    """Return whether the peer of a failed socket had ended its data in order. `code` is the errno of the failed call.

    Reading cannot tell, because it returns EOF once the error has been reported.
    """
    return (sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or code) == errno.EPIPE


class LastBytes:
    """Sends `chunks` to `sink`, and calls `done` once they are acknowledged or cannot be delivered.

    It takes over the events of `sink`. An empty chunk stands for a half-close, and must be the last. The caller then
    resets `sink`, or calls `stop` to do so earlier. `is_proxy` tells what is at the other end of `sink`.
    """

    def __init__(
        self, loop: Loop, sink: socket.socket, chunks: Iterator[bytes], done: Callable[[], None], *, is_proxy: bool
    ) -> None:
        self.deadline_s = 0.0
        self._loop = loop
        self._sink = sink
        self._chunks: Iterator[bytes] | None = chunks
        self._done = done
        self._unsent = memoryview(b"")
        self._sent_bytes = 0
        self._acknowledged_bytes = 0
        self._progress_at = loop.now
        self._is_proxy = is_proxy
        self._polls = 0
        self._is_stopped = False
        loop.remove(sink.fileno())
        loop.add(sink.fileno(), self._on_event)
        loop.again(self.expired)

    def stop(self) -> None:
        self._is_stopped = True
        self._chunks = None
        self._loop.relieve(self)

    def expired(self) -> None:
        """Look at the progress. The loop calls this."""
        self._send()
        if self._is_stopped:
            return
        self._discard_input()
        now = self._loop.now
        queued_bytes = self._queued_bytes()
        if self._sent_bytes - queued_bytes > self._acknowledged_bytes:
            self._acknowledged_bytes = self._sent_bytes - queued_bytes
            self._progress_at = now
        is_delivered = self._chunks is None and not queued_bytes and not self._needs_grace()
        if is_delivered or now > self._progress_at + STALLED_S:
            self._finish()
            return
        self._loop.expect(self, _POLL_S[min(self._polls, len(_POLL_S) - 1)])
        self._polls += 1

    def _on_event(self, mask: int) -> None:
        if mask & select.EPOLLERR:
            self._finish()
        else:
            self._send()

    def _send(self) -> None:
        try:
            while self._chunks is not None:
                if self._unsent:
                    sent = self._sink.send(self._unsent)
                    self._sent_bytes += sent
                    self._unsent = self._unsent[sent:]
                elif chunk := next(self._chunks, None):
                    self._unsent = memoryview(chunk)
                else:
                    self._chunks = None
                    if chunk is not None:
                        self._sink.shutdown(socket.SHUT_WR)
        except BlockingIOError:
            pass
        except OSError:
            self._finish()

    def _discard_input(self) -> None:
        """Keep a receiver going that reads only after it has written."""
        with suppress(OSError):
            for _ in range(_DISCARDED_READS_MAX):
                if not self._sink.recv(_READ_BYTES):
                    return

    def _needs_grace(self) -> bool:
        if not self._is_proxy:
            return False
        info = self._sink.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_SENT.size)
        return bool(_LAST_DATA_SENT.unpack(info)[0] < GRACE_MS)

    def _queued_bytes(self) -> int:
        if self._sink.family == socket.AF_UNIX:  # it sends straight into the receiver's queue
            return 0
        return int(struct.unpack("i", fcntl.ioctl(self._sink, termios.TIOCOUTQ, bytes(4)))[0])

    def _finish(self) -> None:
        if not self._is_stopped:
            self.stop()
            self._done()
