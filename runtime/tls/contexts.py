"""TLS contexts for nodes and HTTPS listeners, limits on concurrent handshakes, and access to the peer's certificate.

Between nodes, both sides use TLS 1.3 and present a certificate that chains to a trusted CA (a *trust anchor*). Host
names are not verified, because a peer is identified by the hash of its public key. A context picks up the newest
certificate and CAs at each handshake, so it is created only once per process. `Handshakes` keeps untrusted clients from
locking out others by stalling or flooding handshakes. This module does not know which peer is a server, or what a peer
may do.
"""

import asyncio
import contextlib
import hashlib
import os
import resource
import socket
import ssl
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from rostra.runtime.clients.key_pairs import load_key_pair
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.network.accept import until_readable
from rostra.runtime.network.names import failed_lookup
from rostra.runtime.parsing.pem import CERTIFICATE, files_below, read_pem
from rostra.runtime.tls.enrolment_ca import JOIN_NAME, LAPSED_S, NODE_URI, split_pem
from rostra.runtime.tls.group import GROUP
from rostra.runtime.tls.transport import Buffers, TlsLayer
from rostra.wire.conventions.link_routing import PROXY_HEADER_BYTES_MAX, parse_proxy_header
from rostra.wire.transport.scheduler import get_scheduler

#: Each handshake costs the loop a millisecond, so few run at once (1,700 agents that reconnect: 13 ms pauses, not 597).
HANDSHAKES_AT_ONCE = 16
HANDSHAKE_S = 3.0
#: Most handshakes are faster. A stalled one continues but frees its slot, so 800 a second can start.
PLACE_S = 0.02
#: Maximum time that a handshake yields to established connections: it may be a returning server, or a probe.
GIVE_WAY_S = 0.1
#: The same for an agent at a server. While connected agents wait this long, the server admits eight more a second.
AGENTS_GIVE_WAY_S = 2.0
#: Limit on stalled handshakes, which cost 50 KiB each. Above it, one of the oldest is evicted.
STALLED_MAX = 256
#: Limit on unauthenticated connections. Above it, one of the oldest is evicted.
PENDING_MAX = 4096
#: The connection to evict is chosen among this many of the oldest.
_OLDEST = 64
RECORD_BYTES_MAX = (16 << 10) + 256
#: X509_V_FLAG_NO_CHECK_TIME of OpenSSL, which Python has no name for.
_NO_CHECK_TIME = 0x200000
_ENCODING_DER = 2  # of `_ssl.Certificate.public_bytes`
#: The TLS 1.2 suites that both Consul knows and Python allows by default, by IANA name.
_CIPHER_SUITES = {
    f"TLS_ECDHE_{key}_WITH_{iana}": f"ECDHE-{key}-{openssl}"
    for key in ("ECDSA", "RSA")
    for iana, openssl in (
        ("AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
        ("AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
        ("AES_128_CBC_SHA256", "AES128-SHA256"),
        ("CHACHA20_POLY1305", "CHACHA20-POLY1305"),
        ("CHACHA20_POLY1305_SHA256", "CHACHA20-POLY1305"),
    )
}

_WHY_NOT = (
    "a new node needs a join token, and so does one that missed a rotation of the cluster CA. With a shared secret,"
    " is `encrypt` the same on both nodes?"
)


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


class _Handing(ssl.SSLContext):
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


class Reloading(_Handing):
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


def min_tls_version(wanted: str) -> ssl.TLSVersion:
    """Parse `tls_min_version`, in Consul's current or older spelling. The result is never below TLS 1.2."""
    return ssl.TLSVersion.TLSv1_3 if wanted in ("TLSv1_3", "tls13") else ssl.TLSVersion.TLSv1_2


def cipher_suites(names: str) -> dict[str, str]:
    """Map each IANA name in a comma-separated list to OpenSSL's name, or to "" if the suite is unknown or weak."""
    return {name: _CIPHER_SUITES.get(name, "") for name in map(str.strip, names.split(",")) if name}


class HttpsFiles(NamedTuple):
    """The TLS settings of a listener for clients.

    If `verify` is set, clients must present a certificate that a CA in the file `ca` has issued. If `ca` is empty, the
    CAs come from the directory `ca_path`. `ciphers` is a comma-separated list of IANA cipher suite names, which can
    only narrow what Python allows.
    """

    cert: str
    key: str
    ca: str = ""
    verify: bool = False
    ca_path: str = ""
    ciphers: str = ""

    def context(self, now: datetime | None, oldest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2) -> ssl.SSLContext:
        """Build the context. Raises ValueError if a file is unusable, or the certificate has expired by `now`."""
        if expired := self.expiry(now):
            raise ValueError(expired)
        _read_pem(self.key)
        context = self.without_certificate(oldest, self.anchors())
        load_key_pair(context, self.cert, self.key)
        return context

    def expiry(self, now: datetime | None) -> str:
        """Return an error message if the certificate has expired by `now`, else "". Raises ValueError if it is
        unreadable.
        """
        from cryptography import x509

        pem = _read_pem(self.cert)
        try:
            ends = x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc
        except ValueError:
            raise ValueError(f"{self.cert}: it has no certificate as PEM, DER or PKCS #7") from None
        is_over = now is not None and ends < now
        return f"{self.cert}: the certificate has expired on {ends:%Y-%m-%d %H:%M} UTC" if is_over else ""

    def ca_files(self) -> list[str]:
        """List the files with the CAs of clients. Raises ValueError for a `ca_path` that is unreadable or empty."""
        if self.ca or not (self.ca_path and self.verify):
            return [self.ca] if self.ca else []
        files = files_below(self.ca_path)
        if not files:
            raise ValueError(f"{self.ca_path}: it has no CA certificates")
        return files

    def anchors(self) -> str:
        """Return the CA certificates that verify clients, as PEM. Raises ValueError, naming the file, if one is
        unusable.
        """
        found = []
        for path in self.ca_files():
            text = "\n".join(CERTIFICATE.findall(_read_pem(path)))
            try:
                ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_verify_locations(cadata=text)
            except ssl.SSLError, ValueError:
                raise ValueError(f"{path}: it has no certificates as PEM, DER or PKCS #7") from None
            found.append(text)
        return "\n".join(found)

    def without_certificate(self, oldest: ssl.TLSVersion, anchors_pem: str) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = oldest
        if suites := cipher_suites(self.ciphers):
            if usable := ":".join(filter(None, suites.values())):
                context.set_ciphers(f"@SECLEVEL=2:{usable}")
            else:
                context.minimum_version = ssl.TLSVersion.TLSv1_3
        if anchors_pem:
            context.load_verify_locations(cadata=anchors_pem)
        if self.ca or self.ca_path:
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in Go, a listed intermediate is an anchor
        if self.verify:
            context.verify_mode = ssl.CERT_REQUIRED
        return context


def _read_pem(path: str) -> str:
    """Read a PEM file. Raises ValueError if it is unreadable or world-writable."""
    try:
        mode = os.stat(path).st_mode
    except OSError as e:
        raise ValueError(f"{path}: {e.strerror}") from None
    if not stat.S_ISREG(mode):
        raise ValueError(f"{path}: it is not a regular file")
    if mode & 0o002:
        raise ValueError(f"{path}: other users of this host can change it")
    return read_pem(path)


def own_https_context(
    identity: Identity, *, verify: bool, oldest: ssl.TLSVersion, files: HttpsFiles | None = None
) -> ssl.SSLContext:
    """Return an HTTPS context that presents the node's own certificate, for clients that trust the cluster CA.

    If `verify` is set, clients must present a certificate too. It must be issued by a CA that `files` names, or by the
    cluster CA if `files` names no CA. Raises ValueError if a file is unusable.
    """
    settings = (files or HttpsFiles("", ""))._replace(verify=verify)
    anchors_pem = settings.anchors() if verify else ""

    def make(protocol: int, identity: Identity) -> ssl.SSLContext:
        context = settings.without_certificate(oldest, anchors_pem or identity.anchors_pem)
        context.load_cert_chain(identity.cert_path, identity.key_path)
        return context

    return Reloading(ssl.PROTOCOL_TLS_SERVER, identity, make)


class HttpsContext(_Handing):
    """The TLS context of an HTTPS listener. After a configuration reload, `follow` switches it to new settings."""

    def __new__(cls, first: ssl.SSLContext) -> HttpsContext:
        self = super().__new__(cls, ssl.PROTOCOL_TLS_SERVER)
        self._current = first
        return self

    def __init__(self, first: ssl.SSLContext) -> None:
        pass

    def follow(self, newer: ssl.SSLContext) -> None:
        self._current = newer


def _context(protocol: int, identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= _NO_CHECK_TIME  # see `peer_public_key`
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


# -- handshakes ------------------------------------------------------------------------------------------------------


class NotTls(OSError):
    """The first bytes are not the beginning of TLS."""


class ClosedWithoutData(ConnectionResetError):
    """The peer connected and closed without sending data, as health checks and latency probes do."""


class Pace(NamedTuple):
    """A listener's limits on concurrent TLS handshakes.

    `at_once` is the number of handshake slots. A handshake holds its slot for at most `place_s` seconds. If `gives_way`
    is set, established connections are served before a handshake starts. The handshake waits for them for at most
    `give_way_s` seconds, by default `GIVE_WAY_S`.
    """

    at_once: int
    place_s: float
    gives_way: bool
    give_way_s: float | None = None


#: Node handshakes yield. Otherwise agents whose pings wait behind them would reconnect, and add more handshakes.
OF_NODES = Pace(HANDSHAKES_AT_ONCE, PLACE_S, gives_way=True)
#: Each slot waits in the same queue as the requests of connected agents. So the longer that queue is, the fewer agents
#: a server admits, and each brings its watches only when the server has opened those of the agents before it.
OF_AGENTS = OF_NODES._replace(give_way_s=AGENTS_GIVE_WAY_S)


class Handshakes:
    """Runs the TLS handshakes of accepted connections, with a timeout and a limit on how many run at once.

    A handshake takes one of the few slots only when the peer's first TLS record has fully arrived, and holds the slot
    only briefly. So a silent or stalled peer costs only a file descriptor, for at most `HANDSHAKE_S` seconds. The wait
    for a slot has a separate timeout of the same length.
    """

    def __init__(
        self,
        context: Callable[[], ssl.SSLContext],
        *,
        pace: Pace = OF_NODES,
        pending_max: int = PENDING_MAX,
        timeout_s: float = HANDSHAKE_S,
        closing_s: float | None = None,
    ) -> None:
        self._context = context
        self._pace = pace
        self._timeout_s = timeout_s
        self._closing_s = closing_s
        self._places = asyncio.Semaphore(pace.at_once)
        self._buffers = Buffers()
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)  # files and members need descriptors too
        most = pending_max if soft == resource.RLIM_INFINITY else max(64, soft // 4)
        self._strangers_max = min(pending_max, most)
        self._pending: dict[socket.socket, asyncio.Timeout] = {}
        self._dawdling: dict[socket.socket, asyncio.Timeout] = {}
        self._groups: dict[socket.socket, asyncio.Lock] = {}

    @property
    def pending(self) -> int:
        return len(self._pending)

    def evict_one(self) -> bool:
        """Evict one of the oldest unauthenticated connections. Return False if there is none."""
        if not self._pending:
            return False
        self._end_oldest(self._pending)
        return True

    def _end_oldest(self, limits: dict[socket.socket, asyncio.Timeout]) -> None:
        """Evict one of the pending connections in `limits`, by making its timeout expire now.

        Only the oldest few connections are candidates. The group (such as a host) with the most candidates loses its
        oldest connection. A new handshake is thus never evicted just because other connections of its group have
        stalled.
        """
        old = {one: self._groups.get(one) for one in islice(limits, _OLDEST)}
        largest = Counter(old.values()).most_common(1)[0][0]
        oldest = next(one for one, group in old.items() if group is largest)
        with contextlib.suppress(RuntimeError):  # it has already timed out
            limits.pop(oldest).reschedule(asyncio.get_running_loop().time())

    async def handshake(
        self,
        accepted: socket.socket,
        protocol: Callable[[], asyncio.Protocol],
        group: asyncio.Lock | None = None,
        *,
        select: Callable[[bytes], ssl.SSLContext | None] = lambda client_hello: None,
        forwarded: Callable[[str], None] | None = None,
    ) -> None:
        """Complete the TLS handshake on an accepted socket, and then attach a new `protocol()` to the connection.

        On OSError, SSLError or TimeoutError, close the socket and raise. Connections that share a `group` lock, such as
        those from one host, queue for a handshake slot one at a time, so a large group cannot starve the others. If too
        many connections are pending, a connection of the largest group is evicted.

        `select` gets the peer's first TLS record, and may return a context to use instead of the listener's. With
        `forwarded`, a PROXY header may precede that record, and `forwarded` gets the source address that it claims.
        """
        loop = asyncio.get_running_loop()
        if len(self._pending) >= self._strangers_max:
            self.evict_one()
        try:
            async with asyncio.timeout(self._timeout_s) as limit:
                self._pending[accepted] = limit
                if group is not None:
                    self._groups[accepted] = group
                context = select(await _client_hello(accepted, forwarded))
                left_s = (limit.when() or 0.0) - loop.time()
                async with group or contextlib.nullcontext():
                    await self._places.acquire()
                with contextlib.ExitStack() as place:  # closed once, by the timer or at the end
                    place.callback(self._places.release)
                    if self._pace.gives_way:
                        # In a long queue, each handshake gets its slot just before its timeout, so none would survive
                        # this wait, which has its own limit.
                        if accepted in self._pending:
                            limit.reschedule(None)
                        await yield_to_established(self._pace.give_way_s)
                    if accepted in self._pending:  # time in the queue does not count toward the timeout
                        limit.reschedule(loop.time() + left_s)
                    place.callback(loop.call_later(self._pace.place_s, place.close).cancel)
                    self._dawdling[accepted] = limit
                    if len(self._dawdling) > STALLED_MAX:
                        self._end_oldest(self._dawdling)
                    await self._shake(accepted, protocol, context or self._context())
        except BaseException:
            accepted.close()
            raise
        finally:
            self._pending.pop(accepted, None)
            self._dawdling.pop(accepted, None)
            self._groups.pop(accepted, None)

    async def _shake(
        self, accepted: socket.socket, protocol: Callable[[], asyncio.Protocol], context: ssl.SSLContext
    ) -> None:
        loop = asyncio.get_running_loop()
        shaken: asyncio.Future[None] = loop.create_future()
        layer = TlsLayer(context, self._buffers, protocol, shaken, self._closing_s)
        try:
            await loop.connect_accepted_socket(lambda: layer, accepted)
            await shaken
        except BaseException:
            if not shaken.cancel() and not shaken.cancelled():
                shaken.exception()  # mark the exception as retrieved
            layer.abort()
            raise
        finally:
            del shaken  # it holds its exception, whose traceback holds this frame


async def yield_to_established(within_s: float | None = None) -> None:
    """Wait until established connections with queued input have been served, but for at most `within_s` seconds.

    The default is `GIVE_WAY_S`.
    """
    await wait_at_most(within_s or GIVE_WAY_S, get_scheduler().yield_to_waiting())


async def begins_with_proxy_header(accepted: socket.socket) -> bool:
    """Wait for the peer's first byte, and return whether it is that of a PROXY header. Raises TimeoutError, OSError."""
    accepted.setblocking(False)
    async with asyncio.timeout(HANDSHAKE_S):
        await until_readable(accepted)
    try:
        return accepted.recv(1, socket.MSG_PEEK) == b"P"
    except ConnectionResetError:
        raise ClosedWithoutData("closed before sending any data") from None


async def _client_hello(accepted: socket.socket, forwarded: Callable[[str], None] | None) -> bytes:
    """Return the first TLS record. With `forwarded`, first consume a PROXY header, which must arrive in one piece."""
    try:
        return await _first_record(accepted)
    except NotTls:
        if forwarded is None:
            raise
        header = parse_proxy_header(accepted.recv(PROXY_HEADER_BYTES_MAX, socket.MSG_PEEK))
        if header is None:
            raise
    accepted.recv(header[1])
    forwarded(header[0])
    return await _first_record(accepted)


async def _first_record(accepted: socket.socket) -> bytes:
    """Return the first TLS record without taking it from the kernel. Raises NotTls for anything else."""
    accepted.setblocking(False)
    wanted = 5
    for _ in range(25):
        # Have the kernel wake us only when that many bytes have arrived.
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, wanted)
        await until_readable(accepted)
        try:
            head = accepted.recv(wanted, socket.MSG_PEEK)
        except BlockingIOError:
            continue
        except ConnectionResetError as e:
            raise e if wanted > 5 else ClosedWithoutData("closed before sending any data") from None
        if head[:1] not in (b"", b"\x16") or head[1:2] not in (b"", b"\x03"):
            raise NotTls("the data received is not TLS")
        if len(head) >= 5:
            length = 5 + int.from_bytes(head[3:5], "big")
            if length > RECORD_BYTES_MAX:
                raise NotTls("the data received is not TLS")
            if len(head) >= length:
                accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
                return head
            if wanted < length:
                wanted = length
                continue
        elif not head:
            raise ClosedWithoutData("closed before sending any data")
        # Woken with too few bytes: the peer has closed its side, or the kernel ignores SO_RCVLOWAT.
        await asyncio.sleep(0.02)
    raise ConnectionResetError("closed during the TLS ClientHello")


# -- the peer --------------------------------------------------------------------------------------------------------


def peer_key_hash(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> str:
    """Return the hex SHA-256 of the peer's SubjectPublicKeyInfo. Raises ValueError without a certificate."""
    return hashlib.sha256(peer_public_key(ssl_object)).hexdigest()


def peer_public_key(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> bytes:
    """Return the peer's SubjectPublicKeyInfo as DER. The handshake has proved that the peer holds the private key.

    Raises ValueError if there is no certificate, or if it expired more than `LAPSED_S` seconds ago. This grace period
    replaces OpenSSL's own check of the validity period, so that a node which was down or has a wrong clock can rejoin.
    """
    der = ssl_object.getpeercert(True) if ssl_object is not None else None
    if ssl_object is None or not der:
        raise ValueError("the peer showed no certificate")
    ends = str((ssl_object.getpeercert() or {}).get("notAfter", ""))
    if ends and (late_s := time.time() - ssl.cert_time_to_seconds(ends)) > LAPSED_S:
        raise ValueError(
            f"the peer's certificate expired {late_s / 86_400:.0f} days ago ({ends}): it must join again, or a clock is"
            " wrong"
        )
    return public_key_of(der)


def peer_node(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> tuple[str, str]:
    """Return (node ID, node name) from the peer's certificate. Raises ValueError if it is not a node certificate.

    Any holder of the cluster secret can issue itself a certificate with any ID and name. So check both against the
    peer's key hash before trusting them.
    """
    found: dict[str, Any] = (ssl_object.getpeercert() if ssl_object is not None else None) or {}
    ids = [v[len(NODE_URI) :] for k, v in found.get("subjectAltName", ()) if k == "URI" and v.startswith(NODE_URI)]
    names = [v for part in found.get("subject", ()) for k, v in part if k == "commonName"]
    if len(ids) != 1 or len(names) != 1:
        raise ValueError("the peer's certificate is not a node's")
    return ids[0], names[0]


def peer_join_token(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> str:
    """Return the ID of the join token whose CA issued the peer's certificate, or "" for any other CA.

    The ID is read from the root of the chain that OpenSSL verified. The issuer name in the peer's certificate is
    unreliable, because OpenSSL ignores case and spaces when it matches that name.
    """
    chain = _verified_chain(ssl_object)
    if not chain:
        return ""
    names = [value for part in chain[-1].get_info()["subject"] for key, value in part if key == "commonName"]
    return names[0].removeprefix(JOIN_NAME) if len(names) == 1 and names[0].startswith(JOIN_NAME) else ""


def peer_issuer_key(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> bytes:
    """Return the public key (DER) of the CA that issued the peer's verified certificate."""
    return public_key_of(_verified_chain(ssl_object)[:2][-1].public_bytes(_ENCODING_DER))


def peer_ca_key(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> bytes:
    """Return the public key (DER) of the cross-signed CA that issued the peer's certificate.

    Such a CA is trusted only indirectly: the enrolment CA, which is derived from the cluster secret, has signed it.
    Return b"" if this node trusts the issuing CA directly, or if the peer has no verified certificate.
    """
    chain = _verified_chain(ssl_object)
    return public_key_of(chain[1].public_bytes(_ENCODING_DER)) if chain and len(chain) > 2 else b""


def _verified_chain(ssl_object: ssl.SSLObject | ssl.SSLSocket | None) -> Any:
    return ssl_object._sslobj.get_verified_chain() if ssl_object is not None else None  # type: ignore[union-attr]


def explain(error: BaseException) -> str:
    """Explain a failed handshake or connection to an operator."""
    if lookup := failed_lookup(error):
        return str(lookup)
    text = str(error)
    reason = (getattr(error, "reason", None) or text).upper().replace(" ", "_")
    if "CERTIFICATE_HAS_EXPIRED" in text.upper().replace(" ", "_"):
        return "the peer's certificate has expired (or this machine's clock is wrong)"
    if "NOT_YET_VALID" in text.upper().replace(" ", "_"):
        return "the peer's certificate is not valid yet: compare the clocks of both machines"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate is not of this cluster: {_WHY_NOT}"
    if "ALERT_CERTIFICATE_EXPIRED" in reason:
        return "the peer says that our certificate has expired (or its clock is wrong)"
    if "ALERT_UNKNOWN_CA" in reason or "ALERT_BAD_CERTIFICATE" in reason or "ALERT_DECRYPT_ERROR" in reason:
        return f"the peer does not trust our certificate: {_WHY_NOT}"
    if "CERTIFICATE_REQUIRED" in reason or "PEER_DID_NOT_RETURN_A_CERTIFICATE" in reason:
        return "no client certificate was presented: the peer is not a cluster node"
    if isinstance(error, ssl.SSLError):
        return f"TLS: {error.reason or text}"
    if isinstance(error, NotTls):
        return "not TLS: another program, or a scan"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused: nothing listens there"
    if isinstance(error, ConnectionResetError | BrokenPipeError) and (not text or error.errno):
        # A peer that does not trust our certificate usually just disconnects, as do port scans and TCP checks.
        return (
            "the peer closed the connection during the TLS handshake: a scan or a TCP check, it timed out, or it does"
            " not trust our certificate (is `encrypt` the same on both nodes?)"
        )
    if isinstance(error, OSError) and error.strerror:
        return error.strerror[:1].lower() + error.strerror[1:]
    return text or type(error).__name__


def public_key_of(certificate_der: bytes) -> bytes:
    """Extract the SubjectPublicKeyInfo, the seventh element of the TBSCertificate (RFC 5280 §4.1)."""
    try:
        at, _ = _enter(certificate_der, 0)  # Certificate
        at, end = _enter(certificate_der, at)  # TBSCertificate
        if certificate_der[at] == 0xA0:  # version, absent in v1
            at = _skip(certificate_der, at)
        for _ in range(5):  # serial number, signature, issuer, validity, subject
            at = _skip(certificate_der, at)
        after = _skip(certificate_der, at)
    except IndexError:
        raise ValueError("not a certificate") from None
    if certificate_der[at] != 0x30 or after > end:
        raise ValueError("not a certificate")
    return certificate_der[at:after]


def _enter(der: bytes, at: int) -> tuple[int, int]:
    """Return the start and end offsets of the content of the DER element that begins at this offset."""
    length = der[at + 1]
    if length < 0x80:
        start = at + 2
    else:
        count = length & 0x7F
        if not 1 <= count <= 4:
            raise ValueError("not a certificate")
        start = at + 2 + count
        length = int.from_bytes(der[at + 2 : start], "big")
    if start + length > len(der):
        raise ValueError("not a certificate")
    return start, start + length


def _skip(der: bytes, at: int) -> int:
    return _enter(der, at)[1]


# -- requests for leaf certificates ----------------------------------------------------------------------------------


def create_csr(uri: str) -> tuple[str, str]:
    """Create a P-256 key and a certificate signing request for the SPIFFE ID `uri`. Return (key PEM, CSR PEM).

    The key is in the `EC PRIVATE KEY` form, which clients of Consul's API expect.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    key_pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    return key_pem.decode(), csr.public_bytes(serialization.Encoding.PEM).decode()
