"""Generate TCP conversations, and play both sides of one over any path."""

import fcntl
import select
import socket
import struct
import termios
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from itertools import product
from random import Random
from typing import NamedTuple

from tests.support.processes import eventually

CLIENT = "client"
SERVER = "server"
#: How the first side ends. With input unread, the kernel turns a close into a reset.
ENDINGS = ("close", "half-close", "close with unread input", "reset")
#: What the other side does about the last message: it reads at once, reads after a pause, or writes first.
REACTIONS = ("reads", "reads late", "writes first")
#: Around the sizes of a TLS record, of the proxies' buffers and of the kernel's.
_SIZES = (0, 1, 100, 16_383, 16_385, 70_000, 300_000, 1_500_000, 5_000_000)
#: This much fits into the buffer of a receiver that does not read.
_UNREAD_BYTES_MAX = 16_385
_HANG_S = 40.0
_DATA = Random(0).randbytes(max(_SIZES) + 1000)


class Turn(NamedTuple):
    sender: str
    size: int
    pause_s: float = 0.0


class Conversation(NamedTuple):
    """Complete turns, and then the last message of the side that ends the connection."""

    turns: tuple[Turn, ...]
    last: Turn
    ending: str
    reaction: str
    #: The size of the reply to a half-close.
    reply_size: int = 0
    has_full_backlog: bool = False

    @property
    def aborts(self) -> bool:
        return self.ending in ("close with unread input", "reset")


class Heard(NamedTuple):
    """The data that one side has received. `end` is "eof" or "reset", or "" if it has not read that far."""

    data: bytes
    end: str = ""

    def __repr__(self) -> str:
        return f"<{len(self.data)} bytes, {self.end or 'no end'}>"


def generate(seed: int) -> list[Conversation]:
    """Return a conversation for each combination of ending, side and reaction. Two of them meet a full backlog."""
    random = Random(seed)
    found = []
    for ending, side, reaction, is_short in product(ENDINGS, (CLIENT, SERVER), REACTIONS, (True, False)):
        turns = tuple(
            Turn(random.choice((CLIENT, SERVER)), random.choice(_SIZES[1:-2]), random.choice((0, 0, 0.02)))
            for _ in range(0 if is_short else random.randint(1, 3))
        )
        sizes = [size for size in _SIZES if size <= _UNREAD_BYTES_MAX or reaction != "writes first"]
        if side == CLIENT and is_short and ending != "half-close":
            sizes.remove(0)  # a proxy does not dial for a client that has left without sending anything
        last = Turn(side, random.choice(sizes), random.choice((0, 0, 0.02)))
        found.append(Conversation(turns, last, ending, reaction, random.choice(_SIZES[:-1])))
    is_pending = [one for one in found if not one.turns and one.last.sender == CLIENT and one.aborts]
    for one in (random.choice(found), random.choice(is_pending)):
        found.append(one._replace(has_full_backlog=True))
    return found


def play(
    conversation: Conversation, listener: socket.socket, connect: Callable[[], socket.socket], is_direct: bool = False
) -> dict[str, Heard]:
    """Return what each side hears. The client calls `connect`, and the server accepts at `listener`.

    The backlog of `listener` must be 0, so that one waiting connection fills it. With `is_direct`, the server ignores
    other peers, such as a proxy that repeats the connection of the previous conversation.
    """
    has_ended = threading.Event()
    client_addresses = []

    def connect_and_note_address() -> socket.socket:
        sock = connect()
        client_addresses.append(sock.getsockname())
        return sock

    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        if conversation.has_full_backlog:
            stack.enter_context(socket.socket(listener.family)).connect(listener.getsockname())
        connecting = pool.submit(connect_and_note_address)
        client = pool.submit(lambda: _Side(CLIENT, connecting.result(), conversation, has_ended).play())
        listener.settimeout(_HANG_S)
        if conversation.has_full_backlog:
            time.sleep(0.2)  # the server is busy
            listener.accept()[0].close()
        accepted, peer = listener.accept()
        wait([connecting], _HANG_S)  # an earlier reset would make `connect` itself fail
        while is_direct and peer not in client_addresses:
            accepted.close()
            accepted, peer = listener.accept()
        server = _Side(SERVER, accepted, conversation, has_ended).play()
        while not wait([client], 0.05).done:
            if select.select([listener], [], [], 0)[0]:  # a proxy has taken the connection for refused, and tries again
                listener.accept()[0].close()
        return {CLIENT: client.result(), SERVER: server}


class _Side:
    def __init__(self, name: str, sock: socket.socket, conversation: Conversation, has_ended: threading.Event) -> None:
        self._name = name
        self._sock = sock
        self._conversation = conversation
        self._has_ended = has_ended
        self._received = bytearray()
        self._end = ""
        sock.settimeout(_HANG_S)
        if sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def play(self) -> Heard:
        with self._sock:
            for number, turn in enumerate(self._conversation.turns):
                if turn.sender == self._name:
                    self._send(turn.size, number, turn.pause_s)
                else:
                    self._receive(turn.size)
            if self._conversation.last.sender == self._name:
                try:
                    self._end_connection()
                finally:
                    self._has_ended.set()
            else:
                self._react()
        return Heard(bytes(self._received), self._end)

    def _end_connection(self) -> None:
        ending = self._conversation.ending
        if ending == "close with unread input":
            assert select.select([self._sock], [], [], _HANG_S)[0]
        self._send(self._conversation.last.size, 7, self._conversation.last.pause_s)
        if ending == "half-close":
            self._sock.shutdown(socket.SHUT_WR)
            self._has_ended.set()
            self._receive()
        elif self._conversation.aborts and self._sock.family != socket.AF_UNIX:
            # A reset discards what is unsent, so without this wait, even a direct connection would have no one result.
            eventually("the last message is acknowledged", self._is_acknowledged, _HANG_S, 0.001)
            if ending == "reset":
                self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self._sock.close()

    def _react(self) -> None:
        conversation = self._conversation
        if conversation.ending == "close with unread input":
            self._send(1, 8)
        if conversation.reaction == "reads late":
            time.sleep(0.1)  # the reader is slow
        elif conversation.reaction == "writes first":
            self._has_ended.wait(_HANG_S)
            self._send(1, 9)
        self._receive()
        if conversation.ending == "half-close":
            self._send(conversation.reply_size, 10)
        elif conversation.reaction == "writes first":
            self._end = ""  # the write may have taken the error

    def _send(self, size: int, offset: int, pause_s: float = 0.0) -> None:
        time.sleep(pause_s)
        with suppress(ConnectionError):
            if size:
                self._sock.sendall(memoryview(_DATA)[offset : offset + size])

    def _receive(self, size: int | None = None) -> None:
        """Read `size` bytes, or until the end."""
        wanted = len(self._received) + (2 * len(_DATA) if size is None else size)
        try:
            while not self._end and len(self._received) < wanted:
                data = self._sock.recv(min(wanted - len(self._received), 1 << 20))
                self._received += data
                self._end = "" if data else "eof"
        except ConnectionError:
            self._end = "reset"

    def _is_acknowledged(self) -> bool:
        poller = select.poll()
        poller.register(self._sock, select.POLLERR)
        return bool(poller.poll(0)) or fcntl.ioctl(self._sock, termios.TIOCOUTQ, bytes(4)) == bytes(4)
