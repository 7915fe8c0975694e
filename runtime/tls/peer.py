"""Reads the identity of a TLS connection's peer from its verified certificates."""

import hashlib
import ssl
import time
from typing import Any

from rostra.runtime.tls.enrolment_ca import JOIN_NAME, LAPSED_S, NODE_URI

_ENCODING_DER = 2  # of `_ssl.Certificate.public_bytes`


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
