"""Relay the messages of Envoy's hot restart, so that only the supervisor decides when a process drains or exits.

Left alone, a new Envoy closes its predecessor's admin API and ends all earlier processes as soon as it starts. It also
ends its predecessor when it is stopped itself. So each process gets its own `--socket-path`, and the relay passes on
only the requests for listening sockets.

A datagram is a length of 8 bytes and a `HotRestartMessage` of Envoy's `hot_restart.proto`. Envoy keeps that format,
and the layout of its shared memory, for as long as `envoy --hot-restart-version` stays the same.
"""

import asyncio
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from rostra.agent.proxies.envoy.admin import short_path
from rostra.agent.proxies.xds.program import user_ids
from rostra.connect_proxy import unix

HOT_RESTART_VERSION = 11
_DATAGRAM_BYTES_MAX = 4096


def _message(direction: int, kind: int, body: bytes = b"") -> bytes:
    """Encode a short request (`direction` 1) or reply (2). `kind` is its field number."""
    for number in (kind, direction):
        body = bytes([number << 3 | 2, len(body)]) + body
    return struct.pack("!Q", len(body)) + body


_SHUTDOWN_ADMIN = _message(1, 2)
_DRAIN_LISTENERS = _message(1, 4)
_TERMINATE = _message(1, 5)


class Relay:
    """The hot restart sockets of one Envoy process, whose `--socket-path` is `prefix`."""

    def __init__(self, prefix: Path, base_id: int, epoch: int) -> None:
        self._prefix = prefix
        self._base_id = base_id
        self._epoch = epoch
        self._predecessor: Relay | None = None
        self._successor: Relay | None = None
        #: Whether the process has asked its predecessor to drain, which it does once it accepts connections.
        self.is_accepting = False
        #: Whether it has asked its predecessor to exit. It sends no request after that.
        self.is_detached = False

    @contextmanager
    def serving(self, predecessor: Relay | None) -> Iterator[None]:
        """Stand in for the predecessor and the successors of this process. Raises OSError."""
        self._predecessor = predecessor
        if predecessor:
            predecessor._successor = self
            _clear_initializing(self._base_id)
        with _receiving(self._path("parent", -1), self._on_request), _receiving(self._path("child", 1), self._on_reply):
            yield

    def drain(self) -> None:
        """Tell the process to close its listeners, and to ask its HTTP clients to reconnect. Raises OSError."""
        _send(self._path("parent"), _DRAIN_LISTENERS, [])

    def _on_request(self, data: bytes, _descriptors: list[int]) -> None:
        if data == _SHUTDOWN_ADMIN:
            # The fields are the start time, and that `enable_reuse_port` defaults to true.
            _send(self._path("child"), _message(2, 2, b"\x08" + _varint(int(time.time())) + b"\x10\x01"), [])
        elif data == _DRAIN_LISTENERS:
            self.is_accepting = True
        elif data == _TERMINATE:
            self.is_detached = True
            self._predecessor = None
        elif self._predecessor:
            _send(self._predecessor._path("parent"), data, [])

    def _on_reply(self, data: bytes, descriptors: list[int]) -> None:
        if self._successor:
            _send(self._successor._path("child"), data, descriptors)

    def _path(self, role: str, offset: int = 0) -> Path:
        return Path(f"{self._prefix}_{role}_{self._base_id}{(self._epoch + offset) % 3}")


def shared_memory(base_id: int) -> Path:
    return Path(f"/dev/shm/envoy_shared_memory_{base_id}0")  # noqa: S108


def give_to_envoy(path: Path) -> None:
    """Make Envoy's user the owner of a file. Raises OSError."""
    if os.geteuid() == 0:
        os.chown(path, *user_ids(), follow_symlinks=False)


def _clear_initializing(base_id: int) -> None:
    """Clear the flag that a process leaves behind if it dies while it starts. The flag makes all later ones exit."""
    with open(os.open(shared_memory(base_id), os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK), "r+b", 0) as memory:
        size = os.fstat(memory.fileno()).st_size
        if memory.read(16) == struct.pack("QQ", size, HOT_RESTART_VERSION):
            os.pwrite(memory.fileno(), bytes(8), size - 8)


@contextmanager
def _receiving(path: Path, handle: Callable[[bytes, list[int]], None]) -> Iterator[None]:
    def receive() -> None:
        with suppress(OSError), ExitStack() as received:  # a successor that gets no reply counts as hung
            data, descriptors, _, _ = socket.recv_fds(sock, _DATAGRAM_BYTES_MAX, 1)
            for descriptor in descriptors:
                received.callback(os.close, descriptor)
            handle(data, descriptors)

    loop = asyncio.get_running_loop()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        with short_path(path) as short:
            sock.bind(short)
        give_to_envoy(path)
        loop.add_reader(sock.fileno(), receive)
        try:
            yield
        finally:
            loop.remove_reader(sock.fileno())


def _send(path: Path, data: bytes, descriptors: list[int]) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        if error := unix.connect(sock, str(path)):  # follows no link, because the directory belongs to Envoy
            raise OSError(error, os.strerror(error))
        socket.send_fds(sock, [data], descriptors)


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
