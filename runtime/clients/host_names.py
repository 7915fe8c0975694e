"""A TLS client context that matches the server's name by the rules of Go's client.

OpenSSL's own matching refuses names that Go accepts: a name with a final dot, a label with `_` under a wildcard, and a
wildcard such as `*.internal`. So OpenSSL verifies the chain, and this module verifies the name before the handshake
returns. A caller must therefore complete the handshake with `do_handshake`, as asyncio and `wrap_socket` do.
"""

import socket
import ssl
from collections.abc import Mapping
from typing import Any

from rostra.wire.values.address import pack_address
from rostra.wire.values.text import some_of

_FAILED = "CERTIFICATE_VERIFY_FAILED"


class ClientContext(ssl.SSLContext):
    """Verifies the server's name if it verifies its certificate, unless the caller turns `checks_name` off."""

    checks_name = True

    def wrap_socket(self, sock: socket.socket, *args: Any, **options: Any) -> ssl.SSLSocket:
        return super().wrap_socket(sock, *args, **_with_plain_name(options))

    def wrap_bio(self, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO, *args: Any, **options: Any) -> ssl.SSLObject:
        return super().wrap_bio(incoming, outgoing, *args, **_with_plain_name(options))


class _Socket(ssl.SSLSocket):
    def do_handshake(self, block: bool = False) -> None:
        super().do_handshake(block)
        _verify_name(self)


class _Object(ssl.SSLObject):
    def do_handshake(self) -> None:
        super().do_handshake()
        _verify_name(self)


ClientContext.sslsocket_class = _Socket
ClientContext.sslobject_class = _Object


def matches(pattern: str, name: str) -> bool:
    """Return whether a certificate's DNS name covers `name`. A wildcard stands for exactly one label, the first."""
    first, dot, parent = name.lower().partition(".")
    return pattern.lower() in (name.lower(), f"*.{parent}" if first and dot else None)


def _with_plain_name(options: dict[str, Any]) -> dict[str, Any]:
    """Remove a name's final dot, which SNI must not have, and the brackets around an IPv6 address."""
    name = options.get("server_hostname")
    return options | {"server_hostname": name.removesuffix(".").strip("[]")} if name else options


def _verify_name(connection: ssl.SSLSocket | ssl.SSLObject) -> None:
    context = connection.context
    assert isinstance(context, ClientContext)
    if context.verify_mode == ssl.CERT_NONE or not context.checks_name:
        return
    name = connection.server_hostname or ""
    certificate: Mapping[str, Any] = connection.getpeercert() or {}
    alternatives = certificate.get("subjectAltName", ())
    hosts = [value for kind, value in alternatives if kind == "DNS"]
    addresses = [value.strip() for kind, value in alternatives if kind == "IP Address"]
    if not hosts and context.hostname_checks_common_name:  # Go no longer does this, but older servers rely on it
        hosts = [value for part in certificate.get("subject", ()) for kind, value in part if kind == "commonName"]
    if address := pack_address(name.partition("%")[0]):
        is_valid = address in map(pack_address, addresses)
    else:
        is_valid = bool(name) and any(matches(host, name) for host in hosts)
    if not is_valid:
        subject = "IP address" if address else "Hostname"
        valid_for = some_of([ascii(one[:253]) for one in (*hosts, *addresses)], 5) or "no name"
        reason = f"{subject} mismatch, certificate is not valid for {name!r}. It is valid for {valid_for}"
        error = ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, f"[SSL: {_FAILED}] certificate verify failed: {reason}")
        error.reason = _FAILED
        error.verify_message = reason
        raise error
