"""Host facilities that can be made to fail: a wall clock, a log reader and a name server."""

import contextlib
import os
import select
import socket
import threading
from pathlib import Path

from dnslib import QTYPE, RR, A, DNSRecord

from tests.support.isolation import in_namespace
from tests.support.slow_sync import compiled

LOOPBACK = "127.0.0.1"
#: How soon a thread notices that it should end.
POLL_S = 0.2


def find_libfaketime() -> Path | None:
    return next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)


class WallClock:
    """The wall clock of the processes that are started with `env`. Their monotonic clocks stay correct."""

    def __init__(self, control: Path) -> None:
        self._control = control
        real_sleep = compiled(control.parent, Path(__file__).with_name("real_sleep.c"))
        self.env = {
            "LD_PRELOAD": f"{real_sleep}:{find_libfaketime()}",
            "FAKETIME_TIMESTAMP_FILE": str(control),
            "FAKETIME_CACHE_DURATION": "0",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "FAKETIME_FORCE_MONOTONIC_FIX": "0",
            "NO_FAKE_STAT": "1",
        }
        self.shift(0)

    def shift(self, offset_s: int) -> None:
        """Set the difference from the real time. It applies within a second."""
        new = self._control.with_suffix(".new")
        new.write_text(f"{offset_s:+d}\n")
        new.rename(self._control)


class LogPipe:
    """A pipe with a reader that copies it to a file, as a log shipper does."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()
        self._reader, self.writer = os.pipe()
        self._may_read = threading.Lock()
        threading.Thread(target=self._copy, daemon=True).start()

    def block(self) -> None:
        """Stop reading, and fill the pipe until it refuses a single byte."""
        self._may_read.acquire()
        # Opening the pipe again keeps O_NONBLOCK away from the agent's descriptor.
        filler = os.open(f"/proc/self/fd/{self.writer}", os.O_WRONLY | os.O_NONBLOCK)
        for size in (select.PIPE_BUF, 1):
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(filler, bytes(size))
        os.close(filler)

    def is_full(self) -> bool:
        _, writable, _ = select.select([], [self.writer], [], 0)
        return not writable

    def unblock(self) -> None:
        self._may_read.release()

    def close(self) -> None:
        os.close(self.writer)

    def _copy(self) -> None:
        with self.path.open("ab", buffering=0) as log:
            while True:
                select.select([self._reader], [], [])
                with self._may_read:
                    data = os.read(self._reader, 1 << 16)
                if not data:
                    break
                log.write(data.replace(b"\0", b""))
        os.close(self._reader)


class NameServer:
    """A DNS server on port 53 of a network namespace's loopback address. Every name resolves to that address."""

    def __init__(self, namespace: str) -> None:
        self.is_silent = False
        self.dropped = 0
        self._is_closed = False
        self._socket = in_namespace(namespace, lambda: socket.socket(type=socket.SOCK_DGRAM))
        self._socket.bind((LOOPBACK, 53))
        self._socket.settimeout(POLL_S)
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self._is_closed = True

    def _serve(self) -> None:
        with self._socket:
            while not self._is_closed:
                with contextlib.suppress(TimeoutError):
                    self._respond(*self._socket.recvfrom(4096))

    def _respond(self, query: bytes, client: tuple[str, int]) -> None:
        if self.is_silent:
            self.dropped += 1
            return
        response = DNSRecord.parse(query).reply()
        if response.q.qtype == QTYPE.A:
            response.add_answer(RR(response.q.qname, rdata=A(LOOPBACK)))
        self._socket.sendto(response.pack(), client)
