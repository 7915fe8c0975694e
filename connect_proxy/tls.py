"""The proxy's TLS without sockets: bytes in and bytes out, over `ssl.MemoryBIO`.

The TLS transports of asyncio and uvloop can neither half-close nor resume a session, so the proxy drives SSLObject
itself. Each direction ends with its own close_notify while the other continues, as in TCP. The caller must `feed` all
bytes that it reads and then `decrypt` all plaintext, because `finish` requires that no input is left buffered.

`TlsContexts` holds one leaf certificate and set of roots. When these change, a new `TlsContexts` is created, and open
connections keep the old one.

Another site's roots are valid only for its own trust domain. A server verifies callers with name-constrained anchors
(`runtime/tls/anchors.py`). A client knows whom it dials, and trusts only the roots of that identity's trust domain.
"""

import os
import ssl
from collections.abc import Iterable, Mapping, MutableMapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from rostra.acl.identity import is_ambiguous, trust_domain_of
from rostra.connect_proxy.snapshot import Leaf, Site, TlsSettings, port_name_in
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.process import syscalls
from rostra.runtime.tls.group import GROUP

#: Extra room that `decrypt` needs beyond the bytes just fed, because part of a record may already be buffered.
DECRYPT_SLACK_BYTES: Final = 64 << 10
_CERTIFICATES_KNOWN_MAX: Final = 1024
_SESSIONS_MAX: Final = 512
_HOSTS_KNOWN_MAX: Final = 4096
_TICKETS_AFTER_FULL_HANDSHAKE: Final = 4  # more than one: several proxies may live on one host
NO_COMMON_CHOICE: Final = "no_common_choice"
_MONTHS: Final = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")


class TlsError(Exception):
    """A TLS or certificate failure. `reason` is a short constant for counters, and str() has the details."""

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(detail or reason)
        self.reason = reason


class PeerCertificate(NamedTuple):
    """The fields that the proxy needs from a verified peer certificate."""

    uri: str  # "" unless there is exactly one URI SAN
    not_after_s: float
    serial: str
    port_name: str = ""  # the server name by which the peer asked for a named port, if it did


class TlsContexts:
    """The server and client contexts for one leaf and set of roots, with their cache of resumable TLS sessions."""

    __slots__ = (
        "_certificates",
        "_clients",
        "_leaf",
        "_offers_one_group",
        "_outgoing",
        "_port_names",
        "_roots",
        "_server",
        "_sessions",
        "_site_roots",
        "_tickets_due",
        "serial_number",
    )

    def __init__(
        self,
        leaf: Leaf,
        roots: tuple[str, ...],
        sites: tuple[Site, ...] = (),
        anchors: tuple[str, ...] = (),
        incoming: TlsSettings | None = None,
        outgoing: TlsSettings | None = None,
    ) -> None:
        """Build the contexts. Raises TlsError if OpenSSL rejects them."""
        self.serial_number = leaf.serial_number
        self._certificates: LimitedMap[bytes, PeerCertificate] = LimitedMap(_CERTIFICATES_KNOWN_MAX)
        self._sessions: LimitedMap[tuple[str, str, int], ssl.SSLSession] = LimitedMap(_SESSIONS_MAX)
        self._server = tls_context(ssl.PROTOCOL_TLS_SERVER, leaf, roots)
        trust_also(self._server, anchors)
        restrict(self._server, incoming)
        self._outgoing = outgoing
        self._port_names: WeakKeyDictionary[object, str] = WeakKeyDictionary()  # by SSLObject
        self._tickets_due: LimitedMap[str, int] = LimitedMap(_HOSTS_KNOWN_MAX)  # by client host
        self._leaf = leaf
        self._roots = roots
        self._offers_one_group = bool(GROUP)
        self._site_roots = {site.trust_domain: site.roots for site in sites}
        self._clients: dict[str, ssl.SSLContext] = {}  # by the trust domain of another site, or ""
        self._client("")

    def _client(self, identity: str) -> ssl.SSLContext:
        """Return the context for dialing `identity`. It is created when it is first needed."""
        domain = trust_domain_of(identity) if self._site_roots else ""
        domain = domain if domain in self._site_roots else ""
        context = self._clients.get(domain)
        if context is None:
            context = self._clients[domain] = tls_context(
                ssl.PROTOCOL_TLS_CLIENT, self._leaf, () if domain else self._roots
            )
            trust_also(context, self._site_roots.get(domain, ()))
            if GROUP and self._offers_one_group:
                context.set_ecdh_curve(GROUP)
            restrict(context, self._outgoing)
        return context

    def offer_more(self, refused: TlsChannel) -> bool:
        """Offer all key exchange groups from now on, because a peer has rejected a handshake.

        `refused` is the channel of that handshake. Return whether it offered fewer groups, in which case a retry may
        succeed.
        """
        if self._offers_one_group:
            self._offers_one_group = False
            self._clients.clear()
            self._sessions.clear()  # each belongs to its context
        return not any(map(refused.is_of, self._clients.values()))

    def require_sni(self, is_required: bool, *, has_ports: bool = False) -> None:
        """Set whether peers must send SNI. With `has_ports`, SNI is always read, as it may select a named port."""
        read = partial(_read_server_name, is_required, self._port_names)
        self._server.sni_callback = read if is_required or has_ports else None

    def accept(self, host: str) -> TlsChannel:
        """Return a server channel for a peer from `host`, which must present a certificate."""
        # A ticket costs both sides 0.16 ms together, and this proxy reuses tickets, so a host gets new ones only around
        # full handshakes. The setting applies to channels created from now on.
        self._server.num_tickets = 1 if self._tickets_due.get(host, 1) else 0
        return TlsChannel(self._server, server_side=True)

    def accepted(self, host: str, is_resumed: bool) -> None:
        """Record whether a handshake from `host` was resumed.

        A host is issued session tickets only in a full handshake and the few handshakes that follow it.
        """
        due = self._tickets_due
        if not is_resumed:
            due[host] = _TICKETS_AFTER_FULL_HANDSHAKE
        elif due.get(host):
            due[host] -= 1

    def connect(self, server_name: str, identity: str, host: str, port: int) -> TlsChannel:
        """Return a client channel. It resumes the last TLS session with that identity and address, if any."""
        session = self._sessions.get((identity, host, port))
        return TlsChannel(self._client(identity), server_side=False, server_name=server_name, session=session)

    def remember(self, channel: TlsChannel, identity: str, host: str, port: int) -> bool:
        """Cache the channel's TLS session for resumption. Return False if the peer has not sent a ticket yet."""
        session = channel.ticket()
        if session is None:
            return False
        if not channel.is_of(self._client(identity)):
            return True
        self._sessions[identity, host, port] = session
        return True

    def forget(self, identity: str, host: str, port: int) -> None:
        """Drop the cached TLS session, so that the next handshake with that peer is a full one."""
        self._sessions.pop((identity, host, port), None)

    def peer_certificate(self, channel: TlsChannel, now_s: float) -> PeerCertificate:
        """Return the peer's verified certificate. Raises TlsError if it is missing or has expired at `now_s`.

        OpenSSL verifies the chain only in full handshakes, and a resumed session reuses the certificate of its first
        handshake, so the expiry is checked here every time. The chain needs no second check: new roots create new
        contexts, which cannot resume old sessions.
        """
        der = channel.certificate_der()
        if der is None:
            raise TlsError("no_certificate", "the peer presented no certificate")
        known = self._certificates.get(der)
        if known is None:
            known = parse_certificate(channel.certificate_dict())
            if is_ambiguous(known.uri, self._site_roots):
                raise TlsError("certificate_untrusted", "the certificate's URI names two trust domains")
            self._certificates[der] = known
        if known.not_after_s < now_s:
            raise TlsError("certificate_expired", f"the certificate of {known.uri} has expired")
        port_name = self.port_name(channel)
        return known._replace(port_name=port_name) if port_name else known

    def port_name(self, channel: TlsChannel) -> str:
        """Return the server name by which the peer's ClientHello has asked for a named port, or ""."""
        return (channel.value_in(self._port_names) or "") if self._port_names else ""


class TlsChannel:
    """One TLS connection without I/O. Call `feed`, then `handshake` or `decrypt`, and send what `output` returns."""

    __slots__ = ("_incoming", "_object", "_outgoing", "_read", "_write", "is_input_ended")

    def __init__(
        self,
        context: ssl.SSLContext,
        *,
        server_side: bool,
        server_name: str = "",
        session: ssl.SSLSession | None = None,
    ) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        #: bytes, not str: the ssl module would run str through the IDNA codec, which is slow and large
        name: Any = server_name.encode() if server_name and not server_side else None
        self._object = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=name, session=session
        )
        self._read = self._object.read
        self._write = self._object.write
        self.is_input_ended = False  # the peer's close_notify has come

    def is_of(self, context: ssl.SSLContext) -> bool:
        return self._object.context is context

    def value_in(self, by_object: Mapping[object, str]) -> str | None:
        """Return this channel's entry in `by_object`, a map keyed by SSLObject that a TLS callback has filled."""
        return by_object.get(self._object)

    def feed(self, data: memoryview | bytes) -> None:
        """Add ciphertext received from the peer."""
        self._incoming.write(data)

    def output(self) -> bytes:
        """Return the ciphertext to send now, which may be empty."""
        return self._outgoing.read()

    @property
    def has_input(self) -> bool:
        """Return whether fed data is still unread, such as data that arrived with the end of the handshake."""
        return self._incoming.pending > 0

    @property
    def has_output(self) -> bool:
        return self._outgoing.pending > 0

    def handshake(self) -> bool:
        """Continue the handshake and return whether it is complete. After a TlsError, `output` holds the alert."""
        try:
            self._object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise _tls_error(error) from None
        return True

    def encrypt(self, data: memoryview | bytes) -> bytes:
        """Encrypt `data` and return all pending output."""
        written = self._write(data)
        while written < len(data):
            written += self._write(data[written:])
        return self._outgoing.read()

    def decrypt(self, into: memoryview) -> int:
        """Decrypt all available data into the given buffer, and return the number of plaintext bytes.

        The buffer must be `DECRYPT_SLACK_BYTES` bytes larger than the data passed to `feed`. `is_input_ended` is set
        when the peer's close_notify arrives.
        """
        read = self._read
        incoming = self._incoming
        filled = 0
        room = len(into)
        try:
            while filled < room:
                got = read(room - filled, into[filled:])
                if not got:
                    self.is_input_ended = True
                    break
                filled += int(got)
                # A read returns one whole record and, as read-ahead is off, leaves the rest in the BIO: no need for
                # the exception that an empty BIO would raise.
                if not incoming.pending:
                    break
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.is_input_ended = True
        except ssl.SSLError as error:
            raise _tls_error(error) from None
        return filled

    def finish(self) -> bytes:
        """Half-close: return all pending output and our close_notify. Reading continues. Call this only once."""
        try:
            # SSL_shutdown, which Python calls a second time to wait for the peer's answer; with nothing fed and not
            # read this second call only says that it wants to read.
            self._object.unwrap()
        except ssl.SSLError, OSError:
            pass
        return self._outgoing.read()

    def ticket(self) -> ssl.SSLSession | None:
        """Return the TLS session if it can be resumed. The peer's ticket arrives with or before its first data."""
        session = self._object.session
        return session if session is not None and session.has_ticket else None

    @property
    def is_resumed(self) -> bool:
        return bool(self._object.session_reused)

    @property
    def version(self) -> str:
        return self._object.version() or ""

    def certificate_der(self) -> bytes | None:
        return self._object.getpeercert(True)

    def certificate_dict(self) -> dict[str, Any]:
        return self._object.getpeercert() or {}


def tls_context(protocol: int, leaf: Leaf, roots: tuple[str, ...]) -> ssl.SSLContext:
    """Return a context that presents `leaf` and requires a certificate signed by `roots`. Raises TlsError."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False  # peers are known by their SPIFFE URI, which the caller compares
    context.verify_mode = ssl.CERT_REQUIRED
    # Every listed certificate is a trust anchor, self-signed or not, as it is for peers written in Go.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    try:
        if roots:
            context.load_verify_locations(cadata="\n".join(roots))
    except (ssl.SSLError, ValueError) as error:
        raise TlsError("bad_roots", f"the roots cannot be loaded: {error}") from None
    _load_leaf(context, leaf)
    return context


def restrict(context: ssl.SSLContext, settings: TlsSettings | None) -> None:
    """Apply the TLS settings of the mesh to a context. Raises TlsError."""
    settings = settings or TlsSettings()
    context.minimum_version = ssl.TLSVersion[settings.min_version]
    context.maximum_version = ssl.TLSVersion[settings.max_version]
    try:
        if settings.ciphers:
            context.set_ciphers(":".join(settings.ciphers))
        if settings.curve:
            context.set_ecdh_curve(settings.curve)
    except (ssl.SSLError, ValueError) as error:
        raise TlsError("bad_settings", f"this host's OpenSSL rejects the TLS settings of the mesh: {error}") from None


def trust_also(context: ssl.SSLContext, certificates: Iterable[str]) -> None:
    """Add another site's roots or anchors. One that OpenSSL rejects is skipped, so that it affects only that site."""
    for pem in certificates:
        with suppress(ssl.SSLError, ValueError, TypeError):
            context.load_verify_locations(cadata=pem)


def _load_leaf(context: ssl.SSLContext, leaf: Leaf) -> None:
    """Load the leaf through a memfd: the ssl module reads keys only from files, and this one must stay off disk."""
    fd = syscalls.memfd_create("leaf")
    try:
        os.write(fd, f"{leaf.cert_pem.strip()}\n{leaf.key_pem.strip()}\n".encode())
        # The password: an encrypted key must fail, not ask at the terminal.
        context.load_cert_chain(f"/proc/self/fd/{fd}", password="")
    except (ssl.SSLError, ValueError, OSError) as error:
        raise TlsError("bad_leaf", f"the leaf certificate or its key cannot be loaded: {error}") from None
    finally:
        os.close(fd)


def _read_server_name(
    is_required: bool, port_names: MutableMapping[object, str], channel: object, name: str | None, context: object
) -> int | None:
    if name and (port_name := port_name_in(name)):
        port_names[channel] = port_name
    return None if name or not is_required else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME


def _tls_error(error: ssl.SSLError) -> TlsError:
    if isinstance(error, ssl.SSLCertVerificationError):
        detail = error.verify_message
        return TlsError("certificate_expired" if "expired" in detail else "certificate_untrusted", detail)
    if isinstance(error, ssl.SSLEOFError):
        return TlsError("truncated", "the connection ended without close_notify")
    code = (error.reason or "").lower()
    if "did_not_return_a_certificate" in code:
        return TlsError("no_certificate", "the peer presented no certificate")
    if code == "callback_failed":
        return TlsError("no_sni", "the peer named no server, and require_sni is set")
    if code.endswith("alert_handshake_failure"):
        return TlsError(NO_COMMON_CHOICE, "the peer takes none of our groups, ciphers or signatures")
    if "alert" in code:
        return TlsError("refused_by_peer", code.replace("_", " "))
    return TlsError("protocol", code.replace("_", " ") or str(error))


def parse_certificate(decoded: dict[str, Any]) -> PeerCertificate:
    """Extract the needed fields from the dict that `getpeercert` returns."""
    uris = [value for kind, value in decoded.get("subjectAltName", ()) if kind == "URI"]
    return PeerCertificate(
        uri=uris[0] if len(uris) == 1 else "",
        not_after_s=_seconds(str(decoded.get("notAfter", ""))),
        serial=str(decoded.get("serialNumber", "")),
    )


def _seconds(text: str) -> float:
    """Parse `Nov 22 18:03:31 2026 GMT` to Unix time, or return 0 (expired). `strptime` would import locale code."""
    try:
        month, day, clock, year, zone = text.split()
        if zone != "GMT":
            return 0.0
        hours, minutes, seconds = (int(part) for part in clock.split(":"))
        return datetime(int(year), _MONTHS.index(month) + 1, int(day), hours, minutes, seconds, tzinfo=UTC).timestamp()
    except ValueError:
        return 0.0
