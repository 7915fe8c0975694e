"""One end of a control connection: the TLS handshake, the messages and the heartbeats."""

import os
import socket
import time
from contextlib import suppress
from typing import Final, Protocol

from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.tls import DECRYPT_SLACK_BYTES, PeerCertificate, TlsChannel, TlsContexts, TlsError
from rostra.connect_proxy.tunnel.protocol import CONNECT_S, HEARTBEAT, HEARTBEAT_S, SILENT_S, TICKET_BYTES

_MESSAGE_BYTES: Final = 1 + TICKET_BYTES
_READ_BYTES: Final = 4 << 10
_UNSENT_BYTES_MAX: Final = 256 << 10
_PLAINTEXT: Final = memoryview(bytearray(_READ_BYTES + DECRYPT_SLACK_BYTES))


class ControlOwner(Protocol):
    """The receiver of a control connection's events."""

    def identified(self, control: Control, certificate: PeerCertificate) -> None:
        """The handshake is complete. Close the connection unless the certificate is that of an expected gateway."""

    def received(self, control: Control, kind: bytes, ticket: bytes) -> None: ...

    def closed(self, control: Control, reason: str) -> None: ...


class Control:
    """A control connection on a socket that is connected or still connecting. Call `start` once."""

    def __init__(
        self, loop: Loop, sock: socket.socket, contexts: TlsContexts, tls: TlsChannel, owner: ControlOwner
    ) -> None:
        self._loop = loop
        self._sock = sock
        self._contexts = contexts
        self._tls = tls
        self._owner = owner
        self._unsent = self._unparsed = b""
        self._is_read_queued = False
        self.certificate: PeerCertificate | None = None
        self.is_closed = False
        self.heard_at = loop.now
        self.deadline_s = 0.0

    def start(self, received: bytes = b"") -> None:
        """Begin the handshake. `received` has the bytes that were already read from the socket."""
        self._loop.add(self._sock.fileno(), self._on_event)
        self._loop.expect(self, CONNECT_S)
        self._tls.feed(received)
        self._queue_read()

    def send(self, kind: bytes, tickets: tuple[bytes, ...] = (bytes(TICKET_BYTES),)) -> None:
        """Send one message for each ticket. A failure closes the connection later, never during this call."""
        if not self.is_closed:
            with suppress(OSError):  # a TLS error: the peer stops getting heartbeats, and closes the connection
                self._write(self._tls.encrypt(b"".join(kind + ticket for ticket in tickets)))

    def close(self, reason: str) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._loop.relieve(self)
            self._loop.forget(self._sock.fileno())
            self._sock.close()
            self._owner.closed(self, reason)

    def expired(self) -> None:
        """Handle the timeout of the handshake, and afterwards each interval between heartbeats."""
        if self.certificate is None:
            self.close(f"no TLS handshake within {CONNECT_S:g} s")
        elif self._loop.now - self.heard_at > SILENT_S:
            self.close(f"no heartbeat for {SILENT_S:g} s")
        elif len(self._unsent) > _UNSENT_BYTES_MAX:
            self.close("the other gateway does not read")
        elif self.certificate.not_after_s < time.time():
            self.close("the other gateway's certificate has expired")
        else:
            self.send(HEARTBEAT)
            self._loop.expect(self, HEARTBEAT_S)

    def _on_event(self, _mask: int) -> None:
        self._queue_read()

    def _queue_read(self) -> None:
        if not self._is_read_queued:
            self._is_read_queued = True
            (self._loop.again if self.certificate else self._loop.later_slow)(self._read)

    def _read(self) -> None:
        self._is_read_queued = False
        if self.is_closed:
            return
        try:
            with suppress(BlockingIOError):
                if not (data := self._sock.recv(_READ_BYTES)):
                    raise ConnectionResetError("the other gateway closed the connection")
                self._tls.feed(data)
                self._queue_read()
            self._advance()
        except TlsError as error:
            self._write(self._tls.output())
            self.close(f"TLS failed: {error}")
        except OSError as error:
            self.close(os.strerror(error.errno).lower() if error.errno else str(error))

    def _advance(self) -> None:
        is_secure = self.certificate is not None or self._tls.handshake()
        self._write(self._tls.output())
        if is_secure and self.certificate is None:
            self.certificate = self._contexts.peer_certificate(self._tls, time.time())
            self.heard_at = self._loop.now
            self._loop.expect(self, HEARTBEAT_S)
            self._owner.identified(self, self.certificate)
        if not is_secure or self.is_closed or not self._tls.has_input:
            return
        data = self._unparsed + _PLAINTEXT[: self._tls.decrypt(_PLAINTEXT)]
        end = len(data) - len(data) % _MESSAGE_BYTES
        self._unparsed = data[end:]
        for at in range(0, end, _MESSAGE_BYTES):
            if not self.is_closed:
                self.heard_at = self._loop.now
                self._owner.received(self, data[at : at + 1], data[at + 1 : at + _MESSAGE_BYTES])
        if self._tls.is_input_ended:
            self.close("the other gateway closed the connection")

    def _write(self, data: bytes) -> None:
        self._unsent += data
        if self._unsent:
            try:
                self._unsent = self._unsent[self._sock.send(self._unsent) :]
            except BlockingIOError:
                pass
            except OSError as error:  # `send` has consumed the socket's error, so a read would not report it
                reason = os.strerror(error.errno or 0).lower()
                self._loop.again(lambda: self.close(reason))
