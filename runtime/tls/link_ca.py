"""The certificates and TLS contexts of links between datacenters.

Each site has a *link CA*, which is unrelated to its cluster CA and whose key only servers have. A server issues itself
a certificate from it, for a key that exists only in memory. The other site *pins* that CA. A context trusts one pinned
CA and nothing else, so a handshake proves which site the peer belongs to.

A new link CA is certified by its predecessor, and servers present the whole *lineage*, newest first. A site that still
pins an earlier CA therefore accepts the new one. The certificates do not expire, because an expiry would break a link
that was down for long, and every server can issue itself a new certificate anyway.
"""

import hashlib
import ssl
from collections.abc import Sequence

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.tls.enrolment_ca import pem, private_key_pem, sign_without_expiry
from rostra.wire.conventions.link_routing import LINK_SUFFIX

CA_CHARS_MAX = 1024
_LABEL_CHARS = 32


def create_link_ca(previous: tuple[str, str] | None = None) -> tuple[str, str]:
    """Create a link CA, certified by the `previous` one if there is one. Both are (certificate, key) in PEM."""
    return _issue(previous, is_ca=True)


def issue_link_certificate(lineage: Sequence[str], ca_key_pem: str) -> str:
    """Return a new key, its certificate from the newest CA of `lineage`, and the lineage, as one PEM text."""
    certificate_pem, key_pem = _issue((lineage[0], ca_key_pem), is_ca=False)
    return "".join((key_pem, certificate_pem, *lineage))


def _issue(issuer: tuple[str, str] | None, *, is_ca: bool) -> tuple[str, str]:
    key = Ed25519PrivateKey.generate()
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    title = f"Rostra link {'CA' if is_ca else 'server'} {identifier.digest.hex()[:16]}"
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, title)])
    signer = key if issuer is None else serialization.load_pem_private_key(issuer[1].encode(), None)
    assert isinstance(signer, Ed25519PrivateKey)
    issuer_name = subject if issuer is None else x509.load_pem_x509_certificate(issuer[0].encode()).subject
    constraints = x509.BasicConstraints(ca=is_ca, path_length=None)
    serial = x509.random_serial_number()
    certificate = sign_without_expiry(subject, key.public_key(), constraints, [identifier], serial, issuer_name, signer)
    return pem(certificate), private_key_pem(key)


def is_link_ca(text: str) -> bool:
    """Return whether `text` is exactly one PEM certificate of a CA with an Ed25519 key."""
    try:
        certificate = x509.load_pem_x509_certificate(text.encode("ascii"))
        is_ca = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        return is_ca and isinstance(certificate.public_key(), Ed25519PublicKey) and pem(certificate) == text
    except Exception:  # the library raises several unrelated types for bad input
        return False


def link_context(credentials_pem: str, pinned: Sequence[str], *, is_server: bool) -> ssl.SSLContext:
    """Return a TLS 1.3 context that presents `credentials_pem`, and requires a certificate of a CA in `pinned`.

    A server context without pinned CAs asks for no certificate. Use it only to tell an unknown site why it is refused.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_COMPRESSION
    if is_server:
        context.num_tickets = 0
    with in_memory(credentials_pem) as path:
        context.load_cert_chain(path)
    if pinned:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # only the first CA of a lineage is self-signed
        context.load_verify_locations(cadata="".join(pinned))
    return context


def server_name(datacenter: str, cluster_id: str) -> str:
    """Return the TLS server name (SNI) that a site sends when it dials, so that the other site can select its CA."""
    return hashlib.sha256(f"{datacenter} {cluster_id}".encode()).hexdigest()[:_LABEL_CHARS] + LINK_SUFFIX


def server_name_in(client_hello: bytes) -> str:
    """Return the server name of a link that occurs in a TLS ClientHello, or "".

    The name only selects a context, and the handshake then authenticates the peer, so a search suffices. The SNI
    callback of the `ssl` module runs too late to change whether a client certificate is required.
    """
    at = client_hello.find(LINK_SUFFIX.encode(), _LABEL_CHARS)
    return client_hello[at - _LABEL_CHARS : at].decode("latin-1") + LINK_SUFFIX if at >= 0 else ""
