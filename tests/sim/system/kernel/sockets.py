"""TCP, UDP and Unix sockets in memory. No packet leaves the simulation.

An `Endpoint` is the kernel's side of a socket, and a `Socket` is the Python object with one of its descriptors. TCP
has flow control, retransmission with backoff, resets, and connections that stay half open after a power loss.
"""

import errno
import fcntl
import io
import itertools
import os
import select
import socket
import stat
import struct
import termios
from collections import deque
from collections.abc import Callable
from typing import Any, NoReturn

from tests.sim.system.kernel.network import network
from tests.sim.system.kernel.scheduler import Machine, Process, Thread, kernel
from tests.sim.system.kernel.threads import wait_until, wake_all

#: Simulated descriptors begin here, above all real ones.
FIRST_FD = 1_000_000
BUFFER_BYTES = 256 << 10
#: How much a sender transmits before it needs an acknowledgement.
CONGESTION_WINDOW_BYTES = 14 << 10
#: The time to transmit 16 KiB at 1 Gbit/s. Smaller packets take none, because their sizes vary with signatures.
BLOCK_S = 0.00013
FIRST_RETRANSMISSION_S = 0.2
RETRANSMISSION_MAX_S = 120.0
SYN_RETRANSMISSION_MAX_S = 64.0

#: By descriptor: its endpoint, and the process that has it.
descriptors: dict[int, tuple[Endpoint, Process]] = {}
_fds = itertools.count(FIRST_FD)
_ports = itertools.count()


def fail(code: int) -> NoReturn:
    raise OSError(code, os.strerror(code))


class Endpoint:
    def __init__(self, machine: Machine, family: int, kind: int, pid: int) -> None:
        self.machine = machine
        self.family = family
        self.kind = kind
        self.pid = pid
        self.name: Any = "" if family == socket.AF_UNIX else ("0.0.0.0", 0)
        self.peer_name: Any = None
        self.peer: Endpoint | None = None
        self.references = 0
        self.error = 0
        self.is_listening = False
        self.is_broken = False  # by a reset or a failed connect
        self.is_vanished = False  # its machine has lost power, so nothing was sent to its peer
        self.has_received_end = False
        self.is_ending = False
        self.received = bytearray()
        self.unsent = bytearray()
        self.datagrams: deque[tuple[bytes, Any]] = deque()
        self.backlog: deque[Endpoint] = deque()
        self.passed_fds: list[int] = []
        self.waiters: list[Thread] = []
        self.watchers: dict[int, Any] = {}  # by descriptor, the selector that watches it
        self.last_sent_at = 0.0
        self._key: object = None
        self._is_transmitting = False
        self._unacknowledged_bytes = 0

    def is_readable(self) -> bool:
        return bool(self.received or self.backlog or self.datagrams or self.has_received_end or self.is_broken)

    def is_writable(self) -> bool:
        if self.kind != socket.SOCK_STREAM or self.is_broken:
            return True
        return self.peer is not None and len(self.unsent) < BUFFER_BYTES

    def changed(self) -> None:
        for fd, selector in self.watchers.items():
            selector.notice(fd)
        wake_all(self.waiters)

    def bind(self, name: Any) -> None:
        if self.family == socket.AF_UNIX:
            self._key = self.name = os.fspath(name)
            os.mknod(name, stat.S_IFSOCK | 0o600)
        else:
            address, port = name[:2]
            if network.find(self.machine, address) is not self.machine:
                fail(errno.EADDRNOTAVAIL)
            self.name = address, port or 32768 + next(_ports) % 28000
            self._key = self.kind, *self.name
            if self._key in self.machine.bound:
                self._key = None
                fail(errno.EADDRINUSE)
        self.machine.bound[self._key] = self

    def connect(self, name: Any) -> int:
        """Begin to connect, and return the error number."""
        if self.family == socket.AF_UNIX:
            self.peer_name = os.fspath(name)
            if self.kind == socket.SOCK_STREAM:
                self._reach(self.machine.bound.get(self.peer_name))
            return self.error
        target = network.find(self.machine, name[0])
        if target is None or not (target is self.machine or self.machine.has_address):
            return errno.ENETUNREACH
        self._choose_source(name[0])
        self.peer_name = name[:2]
        if self.kind != socket.SOCK_STREAM:
            return 0
        kernel.after(2 * network.delay_s(self.machine, target), self._send_syn, target, 1.0)
        return errno.EINPROGRESS

    def write(self, data: bytes) -> int:
        if self.is_broken or self.is_ending:
            fail(self.take_error() or errno.EPIPE)
        if self.peer is None:
            fail(errno.ENOTCONN)
        accepted = data[: BUFFER_BYTES - len(self.unsent)]
        self.unsent += accepted
        self.last_sent_at = kernel.now
        self._start_transmission()
        return len(accepted)

    def read(self, size: int, *, is_peek: bool) -> bytes:
        if not self.received and self.error:
            fail(self.take_error())
        data = bytes(self.received[:size])
        if not is_peek:
            del self.received[:size]
            if self.peer is not None and self.peer.unsent:
                self.peer._start_transmission()
        return data

    def send_datagram(self, data: bytes, name: Any) -> None:
        target = network.find(self.machine, name[0])
        if target is None:
            fail(errno.ENETUNREACH)
        self._choose_source(name[0])
        if network.delivers(self.machine, target):
            kernel.after(network.delay_s(self.machine, target), self._deliver_datagram, data, target, name)

    def end_writing(self) -> None:
        if self.peer is not None and not self.is_ending:
            self.is_ending = True
            self._start_transmission()

    def unbind(self) -> None:
        if self.machine.bound.get(self._key) is self:
            del self.machine.bound[self._key]
        while self.backlog:
            self.backlog.popleft()._reset()

    def release(self) -> None:
        self.references -= 1
        if self.references:
            return
        self.is_vanished = not self.machine.is_on
        self.unbind()
        if self.received:
            self._reset()
        else:
            self.end_writing()

    def take_error(self) -> int:
        error = self.error
        self.error = 0
        return error

    def _choose_source(self, destination: str) -> None:
        address = "127.0.0.1" if destination.startswith("127.") else self.machine.address
        if self._key is None:
            self.bind((address, 0))
        elif self.name[0] == "0.0.0.0" and self.kind == socket.SOCK_STREAM:
            self.name = address, self.name[1]

    def _listener_at(self, target: Machine, name: Any) -> Endpoint | None:
        return target.bound.get((self.kind, *name[:2])) or target.bound.get((self.kind, "0.0.0.0", name[1]))

    def _send_syn(self, target: Machine, again_s: float) -> None:
        if not self.references:
            return
        if network.delivers(self.machine, target) and network.delivers(target, self.machine):
            self._reach(self._listener_at(target, self.peer_name))
        elif again_s > SYN_RETRANSMISSION_MAX_S:
            self.break_with(errno.ETIMEDOUT)
        else:
            kernel.after(again_s, self._send_syn, target, 2 * again_s)

    def _reach(self, listener: Endpoint | None) -> None:
        if listener is None or not listener.is_listening:
            self.break_with(errno.ECONNREFUSED)
            return
        accepted = Endpoint(listener.machine, self.family, self.kind, listener.pid)
        accepted.references = 1  # that of the backlog
        accepted.name = self.peer_name
        accepted.peer_name = self.name
        accepted.peer = self
        self.peer = accepted
        listener.backlog.append(accepted)
        listener.changed()
        self.changed()

    def _deliver_datagram(self, data: bytes, target: Machine, name: Any) -> None:
        receiver = self._listener_at(target, name)
        if receiver is not None and len(receiver.datagrams) < 256:
            receiver.datagrams.append((data, self.name))
            receiver.changed()

    def _start_transmission(self) -> None:
        if self._is_transmitting:
            return
        self._is_transmitting = True
        delay_s = network.delay_s(self.machine, self.peer.machine) + (len(self.unsent) >> 14) * BLOCK_S
        kernel.after(delay_s, self._transmit, FIRST_RETRANSMISSION_S)

    def _transmit(self, again_s: float) -> None:
        peer = self.peer
        if self.is_vanished or self.is_broken:
            return
        is_acknowledged = network.reaches(peer.machine, self.machine)
        self._unacknowledged_bytes = 0 if is_acknowledged else self._unacknowledged_bytes + len(self.unsent)
        if self._unacknowledged_bytes > CONGESTION_WINDOW_BYTES or not network.delivers(self.machine, peer.machine):
            kernel.after(again_s, self._transmit, min(2 * again_s, RETRANSMISSION_MAX_S))
            return
        self._is_transmitting = False
        kernel.digest.update(struct.pack("d", kernel.now))
        if not peer.references or peer.is_broken:
            if is_acknowledged and (self.unsent or peer.is_vanished):
                self.break_with(errno.ECONNRESET)
            return
        room = BUFFER_BYTES - len(peer.received)
        was_full = len(self.unsent) >= BUFFER_BYTES
        peer.received += self.unsent[:room]
        del self.unsent[:room]
        peer.has_received_end = self.is_ending and not self.unsent
        peer.changed()
        if was_full:
            self.changed()

    def _reset(self) -> None:
        self.references = 0
        self.is_broken = True
        peer = self.peer
        if peer is not None and network.delivers(self.machine, peer.machine):
            kernel.after(network.delay_s(self.machine, peer.machine), peer.break_with, errno.ECONNRESET)

    def break_with(self, error: int) -> None:
        if not self.is_broken:
            self.is_broken = True
            self.error = error
            self.changed()


def open_descriptor(endpoint: Endpoint, process: Process) -> int:
    fd = next(_fds)
    descriptors[fd] = endpoint, process
    endpoint.references += 1
    return fd


def close_descriptor(fd: int) -> None:
    endpoint = endpoint_of(fd)
    del descriptors[fd]
    endpoint.watchers.pop(fd, None)
    endpoint.release()


def endpoint_of(fd: int) -> Endpoint:
    if fd not in descriptors:
        fail(errno.EBADF)
    return descriptors[fd][0]


def descriptors_of(process: Process) -> list[int]:
    return [fd for fd, (_, owner) in descriptors.items() if owner is process]


def close_all(process: Process) -> None:
    for fd in descriptors_of(process):
        close_descriptor(fd)


class Socket:
    """Replaces `socket.socket`."""

    _fd = -1

    def __init__(
        self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0, fileno: int | None = None
    ) -> None:
        if family == socket.AF_INET6:
            fail(errno.EAFNOSUPPORT)
        process = kernel.process
        if fileno is None:
            fileno = open_descriptor(Endpoint(process.machine, family, type & 0xF, process.pid), process)
        self.endpoint = endpoint_of(fileno)
        self._fd = fileno
        self._timeout_s: float | None = None
        self.family = socket.AddressFamily(self.endpoint.family)
        self.type = socket.SocketKind(self.endpoint.kind)
        self.proto = proto

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        if (fd := self.detach()) in descriptors:
            close_descriptor(fd)

    __del__ = close

    def detach(self) -> int:
        fd = self._fd
        self._fd = -1
        return fd

    def dup(self) -> Socket:
        return Socket(fileno=open_descriptor(self._open(), kernel.process))

    def fileno(self) -> int:
        return self._fd

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def setblocking(self, is_blocking: bool) -> None:
        self._timeout_s = None if is_blocking else 0.0

    def setsockopt(self, *_: object) -> None:
        self._open()

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        endpoint = self._open()
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            return endpoint.take_error()
        if (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return struct.pack("3i", endpoint.peer.pid, os.geteuid(), os.getegid())
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO) and endpoint.peer is not None:
            round_trip_us = round(2e6 * network.delay_s(endpoint.machine, endpoint.peer.machine))
            return struct.pack("68xI", round_trip_us).ljust(size, b"\0")
        return bytes(size) if size else 0

    def getsockname(self) -> Any:
        return self._open().name

    def getpeername(self) -> Any:
        endpoint = self._open()
        if endpoint.is_broken or (endpoint.peer is None and endpoint.kind == socket.SOCK_STREAM):
            fail(errno.ENOTCONN)
        return endpoint.peer_name if endpoint.peer_name is not None else fail(errno.ENOTCONN)

    def bind(self, name: Any) -> None:
        self._open().bind(name)

    def listen(self, _backlog: int = 0) -> None:
        self._open().is_listening = True

    def accept(self) -> tuple[Socket, Any]:
        listener = self._wait(self.endpoint.is_readable)
        accepted = listener.backlog.popleft()
        accepted.references -= 1
        return Socket(fileno=open_descriptor(accepted, kernel.process)), accepted.peer_name

    def connect_ex(self, name: Any) -> int:
        endpoint = self._open()
        error = endpoint.connect(name)
        if error == errno.EINPROGRESS and self._timeout_s != 0:
            return self._wait(endpoint.is_writable).take_error()
        return error

    def connect(self, name: Any) -> None:
        if error := self.connect_ex(name):
            fail(error)

    def shutdown(self, how: int) -> None:
        endpoint = self._open()
        if endpoint.is_listening:
            endpoint.unbind()
        elif endpoint.is_broken:
            fail(errno.ENOTCONN)
        elif how != socket.SHUT_RD:
            endpoint.end_writing()

    def send(self, data: bytes, _flags: int = 0) -> int:
        endpoint = self._open()
        if endpoint.kind == socket.SOCK_STREAM:
            return self._wait(endpoint.is_writable).write(data)
        if endpoint.family == socket.AF_NETLINK:
            endpoint.datagrams.append((_address_dump(endpoint.machine), None))
        elif endpoint.family == socket.AF_UNIX:
            kernel.process.on_notify(bytes(data).decode(), [])
        else:
            endpoint.send_datagram(bytes(data), endpoint.peer_name)
        return len(data)

    def sendall(self, data: bytes) -> None:
        while data:
            data = data[self.send(data) :]

    def sendmsg(self, buffers: list[bytes]) -> int:
        return self.send(b"".join(buffers))

    def sendto(self, data: bytes, name: Any) -> int:
        self._open().send_datagram(bytes(data), name)
        return len(data)

    def recv(self, size: int, flags: int = 0) -> bytes:
        endpoint = self._wait(self.endpoint.is_readable, flags)
        if endpoint.kind != socket.SOCK_STREAM:
            return endpoint.datagrams.popleft()[0]
        return endpoint.read(size, is_peek=bool(flags & _MSG_PEEK))

    def recv_into(self, buffer: Any, size: int = 0) -> int:
        data = self.recv(size or len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def recvfrom(self, _size: int) -> tuple[bytes, Any]:
        return self._wait(self.endpoint.is_readable).datagrams.popleft()

    def makefile(self, mode: str = "rb") -> Any:
        """Return a reader with a descriptor of its own, as `http.client` needs it."""
        own = self.dup()
        own.settimeout(self._timeout_s)

        class Reader(io.RawIOBase):
            readinto = staticmethod(own.recv_into)

            def readable(self) -> bool:
                return True

        return io.BufferedReader(Reader())

    def _open(self) -> Endpoint:
        if self._fd < 0:
            fail(errno.EBADF)
        return self.endpoint

    def _wait(self, is_ready: Callable[[], bool], flags: int = 0) -> Endpoint:
        endpoint = self._open()
        if not is_ready():
            if self._timeout_s == 0 or flags & _MSG_DONTWAIT:
                raise BlockingIOError(errno.EAGAIN, "Resource temporarily unavailable")
            if not wait_until(endpoint.waiters, is_ready, self._timeout_s):
                raise TimeoutError("timed out")
        return endpoint


_MSG_PEEK = int(socket.MSG_PEEK)
_MSG_DONTWAIT = int(socket.MSG_DONTWAIT)


def socketpair(*_: object) -> tuple[Socket, Socket]:
    one = Socket(socket.AF_UNIX)
    other = Socket(socket.AF_UNIX)
    one.endpoint.peer = other.endpoint
    other.endpoint.peer = one.endpoint
    one.endpoint.peer_name = other.endpoint.peer_name = ""
    return one, other


def send_fds(sock: Socket, buffers: list[bytes], fds: list[int]) -> int:
    """Pass sockets to systemd, or real descriptors to the peer."""
    data = b"".join(buffers)
    if sock.type == socket.SOCK_DGRAM:
        kernel.process.on_notify(data.decode(), [endpoint_of(fd) for fd in fds])
        return len(data)
    sock.endpoint.peer.passed_fds += map(os.dup, fds)
    return sock.send(data)


def recv_fds(sock: Socket, size: int, _count: int) -> tuple[bytes, list[int], int, None]:
    return sock.recv(size), sock.endpoint.passed_fds, 0, None


def getaddrinfo(host: str, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0) -> list[Any]:
    address = "127.0.0.1" if host == "localhost" else host
    if not address.replace(".", "").isdecimal():
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [(socket.AF_INET, type or socket.SOCK_STREAM, proto, "", (address, int(port or 0)))]


def ioctl(sock: Any, request: int, argument: bytes) -> bytes:
    """Return the length of a socket's queue, or for any other request that the machine's one interface is up."""
    endpoint = endpoint_of(sock.fileno())
    if request in (termios.TIOCOUTQ, termios.FIONREAD):
        return struct.pack("i", len(endpoint.unsent if request == termios.TIOCOUTQ else endpoint.received))
    return struct.pack("16xH", 1).ljust(len(argument), b"\0")


class Poll:
    """Replaces `select.poll`, for callers that ask whether connections are broken."""

    def __init__(self) -> None:
        self._fds: list[int] = []

    def register(self, fd: int, _events: int) -> None:
        self._fds.append(fd)

    def poll(self, _timeout_ms: int) -> list[tuple[int, int]]:
        return [(fd, select.POLLHUP) for fd in self._fds if endpoint_of(fd).is_broken]


def _address_dump(machine: Machine) -> bytes:
    """Return rtnetlink's response to RTM_GETADDR: an RTM_NEWADDR with IFA_LOCAL for the address, and NLMSG_DONE."""
    done = struct.pack("=IHHII", 16, 3, 0, 1, 0)
    if not machine.has_address:
        return done
    message = struct.pack("=BBBBIHH4s", socket.AF_INET, 24, 0, 0, 2, 8, 2, socket.inet_aton(machine.address))
    return struct.pack("=IHHII", 16 + len(message), 20, 0, 1, 0) + message + done


def install() -> None:
    socket.socket = Socket
    socket.socketpair = socketpair
    socket.send_fds = send_fds
    socket.recv_fds = recv_fds
    socket.getaddrinfo = getaddrinfo
    socket.gethostname = lambda: kernel.process.machine.name
    socket.if_nameindex = lambda: [(2, "eth0")]
    select.poll = Poll
    fcntl.ioctl = ioctl
    real_close = os.close
    real_dup = os.dup
    real_fstat = os.fstat
    os.close = lambda fd: real_close(fd) if fd < FIRST_FD else close_descriptor(fd)
    os.dup = lambda fd: real_dup(fd) if fd < FIRST_FD else open_descriptor(endpoint_of(fd), kernel.process)
    os.fstat = lambda fd: real_fstat(fd) if fd < FIRST_FD else os.stat_result((0, id(endpoint_of(fd)), *[0] * 8))
