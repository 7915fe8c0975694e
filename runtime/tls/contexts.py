"""TLS contexts for the connections between nodes.

Both sides use TLS 1.3 and present a certificate that chains to a trusted CA (a *trust anchor*). Host names are not
verified, because a peer is identified by the hash of its public key (`peer.py`). A context picks up the newest
certificate and CAs at each handshake, so it is created only once per process. This module does not know which peer is a
server, or what a peer may do.
"""

import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from rostra.runtime.tls.enrolment_ca import split_pem
from rostra.runtime.tls.group import GROUP

#: X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which Python has no name for.
_NO_CHECK_TIME = 0x200000


class Identity(Protocol):
    """The part of `NodeIdentity` that the contexts need."""

    key_path: Path
    cert_path: Path
    version: int
    anchors_pem: str
    join_token_cas_pem: str


def server_context(identity: Identity) -> Reloading:
    """Return a context for listeners: TLS 1.3, with a client certificate required."""
    return Reloading(ssl.PROTOCOL_TLS_SERVER, identity)


def client_context(identity: Identity) -> ssl.SSLContext:
    """Return a context for outbound mutual TLS 1.3. The caller must check `peer_key_hash` after the handshake.

    In TLS 1.3 a client learns only from its first read that the server refused its certificate.
    """
    return Reloading(ssl.PROTOCOL_TLS_CLIENT, identity)


class DelegatingContext(ssl.SSLContext):
    """An SSLContext that delegates each handshake to a replaceable inner context.

    The whole inner context is replaced on a change, because a trusted CA cannot be removed from an SSLContext.
    """

    _current: ssl.SSLContext

    def _newest(self) -> ssl.SSLContext:
        return self._current

    def wrap_bio(
        self,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        server_side: bool = False,
        server_hostname: str | bytes | None = None,
        session: ssl.SSLSession | None = None,
    ) -> ssl.SSLObject:
        return self._newest().wrap_bio(incoming, outgoing, server_side, server_hostname, session)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self._newest().wrap_socket(*args, **kwargs)


class Reloading(DelegatingContext):
    """An SSLContext that is rebuilt whenever the node's certificate or trusted CAs change (`identity.version`)."""

    _identity: Identity
    _version: int
    _make: Callable[[int, Identity], ssl.SSLContext]
    _making: threading.Lock  # so that an older context never replaces a newer one

    def __new__(
        cls, protocol: int, identity: Identity, make: Callable[[int, Identity], ssl.SSLContext] | None = None
    ) -> Reloading:
        self = super().__new__(cls, protocol)
        self._identity = identity
        self._make = make or _context
        self._making = threading.Lock()
        self._version = identity.version  # read first, because another thread may install a certificate meanwhile
        self._current = self._make(protocol, identity)
        return self

    def __init__(self, *_: object) -> None:
        pass

    def renew(self) -> None:
        """Rebuild the context now. Call this from a thread, so that the next handshake need not do it on the event
        loop.
        """
        with self._making:
            version = self._identity.version
            self._current = self._make(self.protocol, self._identity)
            self._version = version

    def _newest(self) -> ssl.SSLContext:
        if self._identity.version != self._version:
            self.renew()
        return self._current


def _context(protocol: int, identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME  # see `peer.peer_public_key`
    context.load_cert_chain(identity.cert_path, identity.key_path)
    context.load_verify_locations(cadata=identity.anchors_pem)
    if protocol == ssl.PROTOCOL_TLS_SERVER:  # clients need not trust them: they certify no servers
        for guest_pem in split_pem(identity.join_token_cas_pem):  # one at a time: each call blocks other threads
            context.load_verify_locations(cadata=guest_pem)
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # unused; tickets cost a message each and outlive a removed trust anchor
    elif GROUP:
        context.set_ecdh_curve(GROUP)
    return context
