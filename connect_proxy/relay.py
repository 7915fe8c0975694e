"""The I/O of one proxied connection, called a link.

A `Link` performs the actions that the connection's state machine (`session.py`) returns, and copies bytes between the
connection's two sockets. `up` is the direction from the application into the mesh (encrypted), and `down` is the
reverse. A chunk is read only after the previous chunk was sent. A slow receiver therefore makes the proxy buffer at
most one chunk per direction, and TCP flow control then slows the sender. If one socket fails, `last_bytes.py` delivers
what it has received before the other is reset.

All links share the proxy's scratch buffers, because the event loop has one thread. Decrypted data is sent on or
buffered in the link, and never left inside the `TlsChannel`, because `TlsChannel.finish` requires that.
"""

import errno
import os
import select
import socket
import ssl
import struct
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Final, Protocol

from rostra.connect_proxy import last_bytes, unix
from rostra.connect_proxy.gateway import liveness
from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.session import (
    Action,
    Close,
    ConnectionStats,
    Dial,
    Finish,
    Identify,
    Policy,
    ProxiedConnection,
    Relay,
    Side,
)
from rostra.connect_proxy.tls import NO_COMMON_CHOICE, TlsChannel, TlsContexts, TlsError
from rostra.wire.values.address import host_port

CHUNK_FIRST_BYTES: Final = 16 << 10
CHUNK_BYTES_MAX: Final = 256 << 10
#: The pause before dialing a Unix socket again whose accept queue is full.
_BUSY_PAUSE_S: Final = 0.02
_IN: Final = select.EPOLLIN
_OUT: Final = select.EPOLLOUT
_ERROR: Final = select.EPOLLERR
_GONE: Final = select.EPOLLHUP | select.EPOLLERR
_ENDS: Final = select.EPOLLRDHUP | _GONE
_READABLE: Final = _IN | _ENDS
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: close() sends RST
_KEEPALIVE: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 20),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
)


def family_of(host: str, path: str) -> socket.AddressFamily:
    if path:
        return socket.AF_UNIX
    if ":" in host:
        return socket.AF_INET6
    return socket.AF_INET


def tune(sock: socket.socket) -> None:
    """Disable Nagle, and enable keepalives that detect a dead peer in two minutes. Accepted sockets inherit both."""
    for level, option, value in _KEEPALIVE:
        sock.setsockopt(level, option, value)


class Owner(Protocol):
    """The interface through which a connection (`Link`) uses the proxy that owns it (`serve.Proxy`)."""

    loop: Loop
    scratch: memoryview
    plaintext: memoryview
    contexts: TlsContexts  # those of the newest snapshot
    wall_s: Callable[[], float]
    host_names: HostNames

    def addresses_of(self, target: Dial) -> tuple[str, ...]: ...

    def larger_chunk(self, size: int) -> int: ...

    def application_is_down(self, port_name: str) -> bool: ...

    def has_response(self, link: Link) -> None: ...

    def handshake_done(self, is_resumed: bool) -> None: ...

    def handshake_failed(self, link: Link, error: TlsError) -> None: ...

    def link_relays(self, link: Link) -> None: ...

    def link_closed(self, link: Link, reason: str) -> None: ...


@dataclass(slots=True, eq=False)
class Link:
    """One proxied connection, with its socket to the application and its socket to the peer proxy.

    A listener creates the link, and the event loop calls it when a socket is ready. The connection's state machine
    decides when the link is closed.
    """

    _proxy: Owner
    policy: Policy
    _contexts: TlsContexts
    stats: ConnectionStats
    session: ProxiedConnection = field(init=False)
    _plain: socket.socket | None = None
    _secure: socket.socket | None = None
    _tls: TlsChannel | None = None
    _dialled: Side | None = None  # the side whose connect() is in progress
    _dialled_at: Dial | None = None
    _untried: tuple[str, ...] = ()  # further addresses of the dialed host name
    _busy_until: float = 0.0  # when to give up on a Unix socket whose accept queue is full
    _last_bytes: last_bytes.LastBytes | None = None
    _host: str = ""
    has_spoken: bool = False  # the other end sent at least one byte
    _is_handshaking: bool = False
    _step_queued: bool = False
    _up_queued: bool = False
    _down_queued: bool = False
    _plain_in: bool = False  # may be readable: an edge came, and no EAGAIN since
    _secure_in: bool = False
    _plain_at_end: bool = False  # EOF or an error follows the data: read until it shows
    _secure_at_end: bool = False
    _plain_ended: bool = False
    _secure_ended: bool = False
    _to_plain: memoryview | None = None
    _to_secure: memoryview | None = None
    _finishing_plain: bool = False
    _finishing_secure: bool = False
    _up_chunk: int = CHUNK_FIRST_BYTES
    _down_chunk: int = CHUNK_FIRST_BYTES
    _wants_ticket: bool = False
    bytes_up: int = 0
    bytes_down: int = 0
    marked_bytes: int = 0
    deadline_s: float = 0.0
    is_relaying: bool = False
    has_relayed: bool = False
    accepted_at: float = 0.0
    told_up: int = 0  # bytes already reported to the flow log
    told_down: int = 0

    def __post_init__(self) -> None:
        self.session = ProxiedConnection(self.policy)
        self.accepted_at = self._proxy.loop.now

    def accept_secure(self, sock: socket.socket, host: str, handshake_timeout_s: float) -> None:
        """Start an inbound connection, which another proxy has made to the public listener."""
        self._secure = sock
        self._host = host
        self._tls = self._contexts.accept(host)
        self._is_handshaking = True
        self._proxy.loop.expect(self, handshake_timeout_s)
        self._proxy.loop.add(sock.fileno(), self._on_secure)
        self._perform(self.session.accepted())

    def accept_plain(self, sock: socket.socket) -> None:
        """Take an outbound connection, which the application has made to an upstream's listener. Then call `dial`."""
        self._plain = sock
        self._proxy.loop.add(sock.fileno(), self._on_plain)

    def dial(self) -> None:
        """Start connecting an outbound connection to its upstream."""
        self._perform(self.session.accepted())

    @property
    def grown_bytes(self) -> int:
        """Return by how many bytes this connection's read sizes have grown, summed over both directions.

        All connections share a budget for such growth (see `Proxy.larger_chunk`). These bytes return to the budget when
        the connection closes.
        """
        return self._up_chunk + self._down_chunk - 2 * CHUNK_FIRST_BYTES

    @property
    def buffered_bytes(self) -> tuple[int, int]:
        """Return the bytes waiting to be sent to the mesh, and to the application."""
        return len(self._to_secure or b""), len(self._to_plain or b"")

    def close(self, reason: str) -> None:
        """Abort the connection now. Both sides see it as broken."""
        self._perform(self.session.broken(reason))

    def abandon(self) -> None:
        """Make the proxy forget this connection, as a last resort when `close` has failed."""
        self._proxy.link_closed(self, "internal")

    @property
    def peer(self) -> str:
        """Return the host of the peer proxy."""
        return self._host or (self._dialled_at.host if self._dialled_at else "")

    @property
    def dialled(self) -> str:
        """Return the address that was dialed last, or ""."""
        return self._dialled_at.path or host_port(*self._dialled_at[:2]) if self._dialled_at else ""

    def close_if_dead(self) -> None:
        """Abort the connection if the other end has stopped acknowledging data, as after a loss of power."""
        if self._secure is not None and liveness.is_dead(self._secure):
            self.close("peer_reset")

    def expired(self) -> None:
        """Handle a handshake or connect timeout. The loop calls this."""
        if self._is_handshaking:
            self._handshake_failed(TlsError("timeout", "the handshake took too long"))
        elif self._dialled_at is None:  # it has waited for its turn to dial
            self.close("timeout")
        elif self._proxy.loop.now < self._busy_until:
            self._connect(self._dialled_at, (self._dialled_at.host,))
        else:
            self._connect_failed("timeout")

    # -- events of the sockets ----------------------------------------------------------------------------------------

    def _on_plain(self, mask: int) -> None:
        if mask & _READABLE:
            self._plain_in = True
            if mask & _ENDS:
                self._plain_at_end = True
                if mask & _ERROR and self.is_relaying and not (self._plain_ended and self._finishing_plain):
                    self._plain_failed()
            if self.is_relaying and self._to_secure is None and not self._up_queued:
                self._pump_up()
        if mask & _OUT and self._to_plain is not None:
            self._flush_plain()
        if not self.has_relayed:
            if self._dialled is Side.PLAIN:
                self._dial_answered(self._plain, mask)
            elif mask & _GONE and self._plain is not None and not last_bytes.has_input(self._plain):
                self._perform(self.session.broken("application_reset"))

    def _on_secure(self, mask: int) -> None:
        if mask & _READABLE:
            self._secure_in = True
            if mask & _ENDS:
                self._secure_at_end = True
                if mask & _ERROR and self.is_relaying:
                    self._secure_failed()
            if self.is_relaying and self._to_plain is None and not self._down_queued:
                self._pump_down()
        if mask & _OUT and self._to_secure is not None:
            self._flush_secure()
        if not self.has_relayed:
            if self._dialled is Side.SECURE:
                self._dial_answered(self._secure, mask)
            elif self._is_handshaking:
                self._step_soon()
            elif mask & _GONE and self._secure is not None:
                self._secure_failed()

    # -- the bytes ----------------------------------------------------------------------------------------------------

    def _pump_up(self) -> None:
        """Relay one chunk from the application to the mesh."""
        self._up_queued = False
        if self._to_secure is not None or not self.is_relaying or self._plain_ended:
            return
        proxy = self._proxy
        size = self._up_chunk
        try:
            count = self._plain.recv_into(proxy.scratch, size)  # type: ignore[union-attr]
        except BlockingIOError:
            self._plain_in = self._plain_at_end = False
            return
        except OSError as error:
            self._plain_failed(error.errno)
            return
        if not count:
            self._plain_in = False
            self._plain_ended = True
            self._perform(self.session.ended(Side.PLAIN))
            return
        self.bytes_up += count
        try:
            data = self._tls.encrypt(proxy.scratch[:count])  # type: ignore[union-attr]
            sent = self._secure.send(data)  # type: ignore[union-attr]
        except BlockingIOError:
            sent = 0
        except OSError, TlsError:
            self._secure_failed()
            return
        if sent < len(data):
            self._to_secure = memoryview(data)[sent:]
        elif count == size:
            self._up_chunk = proxy.larger_chunk(size)
            self._again_up()
        elif self._plain_at_end:
            self._again_up()
        else:
            self._plain_in = False

    def _pump_down(self) -> None:
        """Relay one chunk from the mesh to the application."""
        self._down_queued = False
        if self._to_plain is not None or not self.is_relaying or self._secure_ended:
            return
        proxy = self._proxy
        size = self._down_chunk
        try:
            count = self._secure.recv_into(proxy.scratch, size)  # type: ignore[union-attr]
        except BlockingIOError:
            self._secure_in = self._secure_at_end = False
            return
        except OSError:
            self._secure_failed()
            return
        if not count:
            self._secure_failed("truncated")
            return
        self._tls.feed(proxy.scratch[:count])  # type: ignore[union-attr]
        if not self._pass_down() or self._to_plain is not None:
            return
        if count == size:
            self._down_chunk = proxy.larger_chunk(size)
            self._again_down()
        elif self._secure_at_end:
            self._again_down()
        else:
            self._secure_in = False

    def _pass_down(self) -> bool:
        """Decrypt all input from the peer, and send it to the application.

        Return False if the connection broke, or if the peer has finished sending. TLS replies (key updates, tickets)
        are delayed until we next send data, as RFC 8446 allows.
        """
        tls = self._tls
        plaintext = self._proxy.plaintext
        try:
            count = tls.decrypt(plaintext)  # type: ignore[union-attr]
        except TlsError as error:
            self._send_best_effort(tls.output())  # type: ignore[union-attr]
            self._perform(self.session.broken(error.reason))
            return False
        if count:
            self.bytes_down += count
            try:
                sent = self._plain.send(plaintext[:count])  # type: ignore[union-attr]
            except BlockingIOError:
                sent = 0
            except OSError as error:
                self._plain_failed(error.errno)
                return False
            if sent < count:
                self._to_plain = memoryview(bytes(plaintext[sent:count]))
        if self._wants_ticket:
            self._remember_session()
        if tls.is_input_ended:  # type: ignore[union-attr]
            self._secure_ended = True
            self._perform(self.session.ended(Side.SECURE))
            return False
        return True

    def _again_up(self) -> None:
        self._up_queued = True
        self._proxy.loop.again(self._pump_up)

    def _again_down(self) -> None:
        self._down_queued = True
        self._proxy.loop.again(self._pump_down)

    def _flush_plain(self) -> None:
        pending = self._to_plain
        if pending is None or self._plain is None:
            return
        try:
            sent = self._plain.send(pending)
        except BlockingIOError:
            return
        except OSError as error:
            self._plain_failed(error.errno)
            return
        if sent < len(pending):
            self._to_plain = pending[sent:]
            return
        self._to_plain = None
        if self._finishing_plain:
            self._end_plain()
        elif self._secure_in and not self._down_queued:
            self._again_down()

    def _flush_secure(self) -> None:
        pending = self._to_secure
        if pending is None or self._secure is None:
            return
        try:
            sent = self._secure.send(pending)
        except BlockingIOError:
            return
        except OSError:
            self._secure_failed()
            return
        if sent < len(pending):
            self._to_secure = pending[sent:]
            return
        self._to_secure = None
        if self._finishing_secure:
            self._perform(self.session.flushed(Side.SECURE))
        elif self.is_relaying and self._plain_in and not self._up_queued:
            self._again_up()

    def _send_secure(self, data: bytes) -> None:
        if not data or self._secure is None:
            return
        pending = self._to_secure
        self._to_secure = memoryview(bytes(pending) + data if pending is not None else data)
        if pending is None:
            self._flush_secure()

    def _send_best_effort(self, data: bytes) -> None:
        """Send a final TLS alert, but only if the socket has room and no data is waiting."""
        if data and self._secure is not None and self._to_secure is None:
            try:
                self._secure.send(data)
            except OSError:
                pass

    # -- a failed socket ----------------------------------------------------------------------------------------------

    def _plain_failed(self, code: int | None = None) -> None:
        """Deliver the application's last bytes, and abort. `code` is the errno of a failed call, if there was one."""
        if self._plain is None or self._secure is None or self._tls is None:
            return
        pending = bytes(self._to_secure or b"") + self._tls.output()
        has_finished = last_bytes.had_finished(self._plain, code)
        chunks = self._rest_of_plain(self._plain, self._tls, pending, has_finished)
        self._deliver(self._plain, self._secure, chunks, "application_reset")

    def _rest_of_plain(self, sock: socket.socket, tls: TlsChannel, pending: bytes, has_ended: bool) -> Iterator[bytes]:
        if pending:
            yield pending
        if self._plain_ended:
            return
        with suppress(ssl.SSLError):
            for data in last_bytes.unread(sock):
                self.bytes_up += len(data)
                yield tls.encrypt(data)
            if has_ended:
                yield tls.finish()

    def _secure_failed(self, reason: str = "peer_reset") -> None:
        """Deliver the peer's last bytes, and abort. If the application is still being dialed, wait for that."""
        if self._is_handshaking:
            self._handshake_failed(TlsError("reset", "the connection was reset during the handshake"))
        elif self._secure is None or self._tls is None:
            return
        elif self.is_relaying and self._plain is not None:
            chunks = self._rest_of_secure(self._secure, self._tls, bytes(self._to_plain or b""))
            self._deliver(self._secure, self._plain, chunks, reason)
        elif not (self._tls.has_input or last_bytes.has_input(self._secure)):
            self.close(reason)

    def _rest_of_secure(self, sock: socket.socket, tls: TlsChannel, pending: bytes) -> Iterator[bytes]:
        if pending:
            yield pending
        plaintext = self._proxy.plaintext
        with suppress(TlsError):
            for data in () if self._secure_ended else chain([b""], last_bytes.unread(sock)):
                tls.feed(data)
                if count := tls.decrypt(plaintext):
                    self.bytes_down += count
                    yield bytes(plaintext[:count])
        if tls.is_input_ended:
            yield b""

    def _deliver(self, failed: socket.socket, sink: socket.socket, chunks: Iterator[bytes], reason: str) -> None:
        loop = self._proxy.loop
        loop.remove(failed.fileno())
        self.is_relaying = False
        self._to_plain = self._to_secure = None
        done = partial(self.close, reason)
        self._last_bytes = last_bytes.LastBytes(loop, sink, chunks, done, is_proxy=sink is self._secure)
        if self.policy.dials_first:
            self.policy.closed()  # a client that reconnects at once must not exceed `MaxConnections`

    # -- the handshake ------------------------------------------------------------------------------------------------

    def _step_soon(self) -> None:
        if self._secure_in and self._is_handshaking and not self._step_queued:
            self._step_queued = True
            self._proxy.loop.later_slow(self._handshake_step)

    def continue_handshake(self) -> None:
        """Send what the handshake has produced so far."""
        if self._tls is not None:
            self._send_secure(self._tls.output())
            self._step_soon()

    def refuse(self, reason: str) -> None:
        """Close an inbound connection without a handshake response, so that the caller tries another instance."""
        self._drop_secure()
        self.close(reason)

    def _handshake_step(self) -> None:
        self._step_queued = False
        if not self._is_handshaking or self._secure is None or self._tls is None:
            return
        scratch = self._proxy.scratch
        try:
            count = self._secure.recv_into(scratch, CHUNK_FIRST_BYTES)
        except BlockingIOError:
            self._secure_in = False
            return
        except OSError:
            self._handshake_failed(TlsError("reset", "the connection was reset during the handshake"))
            return
        if not count:
            self._handshake_failed(TlsError("hung_up", "the peer closed the connection during the handshake"))
            return
        is_abandoned = self._secure_at_end and not (self.has_spoken or self.policy.dials_first)
        self.has_spoken = True
        if is_abandoned and self._proxy.loop.slow_steps:  # another instance was faster, and other handshakes wait
            self._handshake_failed(TlsError("hung_up", "the peer closed the connection during the handshake"))
            return
        self._tls.feed(scratch[:count])
        try:
            is_done = self._tls.handshake()
            if is_done:
                certificate = self._contexts.peer_certificate(self._tls, self._proxy.wall_s())
        except TlsError as error:
            self._handshake_failed(error)
            return
        if count < CHUNK_FIRST_BYTES and not self._secure_at_end:
            self._secure_in = False
        if not is_done:
            is_responding = not self.policy.dials_first and self._tls.has_output
            if is_responding and self._proxy.application_is_down(self._contexts.port_name(self._tls)):
                self.refuse("refused")
            elif is_responding:
                self._proxy.has_response(self)
            else:
                self.continue_handshake()
            return
        self._is_handshaking = False
        self._proxy.loop.relieve(self)
        self._proxy.handshake_done(self._tls.is_resumed)
        if self.policy.dials_first:
            self._wants_ticket = not self._tls.is_resumed
        else:
            self._contexts.accepted(self._host, self._tls.is_resumed)
            if self._tls.version != "TLSv1.3":
                self._send_secure(self._tls.output())  # 1.3: only tickets, they can travel with the first data
        self._perform(self.session.identified(certificate))

    def _handshake_failed(self, error: TlsError) -> None:
        if self._tls is not None:
            self._send_best_effort(self._tls.output())
        self._is_handshaking = False
        at = self._dialled_at
        if at is not None:
            self._contexts.forget(at.identity, at.host, at.port)
            if error.reason == NO_COMMON_CHOICE and self._tls is not None and self._contexts.offer_more(self._tls):
                self._perform(self.session.offer_refused(at))
                return
        self._proxy.handshake_failed(self, error)
        self._perform(self.session.unidentified(error.reason))

    def _remember_session(self) -> None:
        """Save the TLS session for resumption. The ticket arrives with or before the peer's first data."""
        at = self._dialled_at
        if self._tls is not None and at is not None:
            self._wants_ticket = not self._contexts.remember(self._tls, at.identity, at.host, at.port)

    # -- actions of the session ---------------------------------------------------------------------------------------

    def _perform(self, actions: tuple[Action, ...]) -> None:
        for action in actions:
            if isinstance(action, Finish):
                self._finish(action.side)
            elif isinstance(action, Relay):
                self._relay()
            elif isinstance(action, Dial):
                self._dial(action)
            elif isinstance(action, Identify):
                self._identify()
            else:
                self._close(action)

    def _dial(self, target: Dial) -> None:
        if addresses := self._proxy.addresses_of(target):
            self._connect(target, addresses)
        else:
            self._perform(self.session.dial_failed("no_address"))

    def _connect_failed(self, reason: str) -> None:
        """Try the next address of the host name. The dial has failed only when none is left."""
        at = self._dialled_at
        assert at is not None
        self._proxy.host_names.failed(at.host, at.port)
        if self._untried:
            self._connect(at, self._untried)
        else:
            self._perform(self.session.dial_failed(reason))

    def _connect(self, target: Dial, addresses: tuple[str, ...]) -> None:
        side = Side.SECURE if self.policy.dials_first else Side.PLAIN
        if side is Side.SECURE:
            self._drop_secure()
        else:
            self._drop_plain()
        self._dialled_at = target = target._replace(host=addresses[0])
        self._untried = addresses[1:]
        try:
            sock = socket.socket(family_of(target.host, target.path), socket.SOCK_STREAM)
        except OSError as error:
            self._connect_failed(_errno_name(error.errno))
            return
        if side is Side.PLAIN:
            self._plain = sock
        else:
            self._secure = sock
        try:
            sock.setblocking(False)
            if target.path:
                code = unix.connect(sock, target.path)
            else:
                (liveness.keep_alive if side is Side.SECURE else tune)(sock)
                code = sock.connect_ex((target.host, target.port))
        except OSError, ValueError, OverflowError:
            code = errno.EADDRNOTAVAIL
        if code == errno.EAGAIN and target.path:  # a blocking `connect` would wait for room in the accept queue
            self._drop_plain()
            self._busy_until = self._busy_until or self._proxy.loop.now + target.timeout_s
            self._proxy.loop.expect(self, _BUSY_PAUSE_S)
            return
        if code not in (0, errno.EINPROGRESS):
            self._connect_failed(_errno_name(code))
            return
        self._dialled = side
        handler = self._on_plain if side is Side.PLAIN else self._on_secure
        self._proxy.loop.add(sock.fileno(), handler)
        if code == 0:
            self._dialled = None
            self._perform(self.session.connected())
        else:
            self._proxy.loop.expect(self, target.timeout_s)

    def _dial_answered(self, sock: socket.socket | None, mask: int) -> None:
        if sock is None:
            return
        code = _connect_error(sock) if mask & _ERROR else 0
        self._dialled = None
        self._proxy.loop.relieve(self)
        if code:
            self._connect_failed(_errno_name(code))
        else:
            self._perform(self.session.connected())

    def _identify(self) -> None:
        at = self._dialled_at
        assert at is not None
        self._contexts = self._proxy.contexts  # a redial after a rotation uses the new leaf
        self._tls = self._contexts.connect(at.server_name, at.identity, at.host, at.port)
        self._is_handshaking = True
        self._proxy.loop.expect(self, at.timeout_s)
        try:
            self._tls.handshake()
        except TlsError as error:
            self._handshake_failed(error)
            return
        self._send_secure(self._tls.output())
        self._step_soon()

    def _relay(self) -> None:
        self.is_relaying = self.has_relayed = True
        self._proxy.link_relays(self)
        self._proxy.loop.relieve(self)
        tls = self._tls
        assert tls is not None
        if self.policy.dials_first:
            self._pump_up()  # what the application has sent meanwhile goes out together with our Finished
            if self.is_relaying and tls.has_output:
                self._send_secure(tls.output())
        elif self._plain_in:  # the application has already sent data or EOF
            self._again_up()
        if self.is_relaying and tls.has_input and not self._pass_down():
            return
        if self.is_relaying and self._secure_in and self._to_plain is None:
            self._again_down()

    def _finish(self, side: Side) -> None:
        if side is Side.SECURE:
            self._finishing_secure = True
            self._send_secure(self._tls.finish())  # type: ignore[union-attr]
            return
        self._finishing_plain = True
        if self._to_plain is None:
            self._end_plain()

    def _end_plain(self) -> None:
        try:
            self._plain.shutdown(socket.SHUT_WR)  # type: ignore[union-attr]
        except OSError as error:
            self._plain_failed(error.errno)
            return
        self._perform(self.session.flushed(Side.PLAIN))

    def _drop_plain(self) -> None:
        if self._plain is not None:
            self._proxy.loop.remove(self._plain.fileno())
            self._plain.close()
        self._plain = None
        self._plain_in = self._plain_at_end = False

    def _drop_secure(self) -> None:
        sock = self._secure
        if sock is not None:
            self._proxy.loop.remove(sock.fileno())
            sock.close()
        self._secure = self._tls = self._to_secure = None
        self._secure_in = self._secure_at_end = False

    def _close(self, action: Close) -> None:
        loop = self._proxy.loop
        was_relaying = self.has_relayed
        if self._last_bytes is not None:
            self._last_bytes.stop()
            self._last_bytes = None
        self.is_relaying = self._is_handshaking = False
        loop.relieve(self)
        if not was_relaying and self.session.certificate is None and self._tls is not None:
            self._send_best_effort(self._tls.finish())  # refused: send close_notify
        for sock in (self._plain, self._secure):
            if sock is None:
                continue
            loop.forget(sock.fileno())
            if action.abort and (was_relaying or sock is self._plain or self.session.certificate is not None):
                try:
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
                except OSError:
                    pass
            sock.close()
        self._plain = self._secure = self._tls = self._to_plain = self._to_secure = None
        self._proxy.link_closed(self, action.reason)


def _connect_error(sock: socket.socket) -> int:
    """Return the errno of a failed `connect`, or 0 if the other end has accepted, and has sent or closed since."""
    try:
        sock.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return error.errno or errno.EIO
    return 0


def _errno_name(code: int | None) -> str:
    """Return a short label for counters: `refused`, `timeout`, `unreachable`, `reset`, or the errno's name."""
    names: dict[int | None, str] = {
        errno.ECONNREFUSED: "refused",
        errno.ETIMEDOUT: "timeout",
        errno.EHOSTUNREACH: "unreachable",
        errno.ENETUNREACH: "unreachable",
        errno.ECONNRESET: "reset",
    }
    return names.get(code) or errno.errorcode.get(code or 0, os.strerror(code or 0)).lower()
