"""A node's proof that it holds a certificate of the operator's own CA, which `verify_incoming_rpc` asks for.

The proof is the certificate chain, and its key's signature of the node's key hash. TLS shows that the sender has that
node key, so no other node can replay the proof. The functions here read files or verify signatures, and so block.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

from rostra.runtime.parsing.pem import read_pem

HELLO_FIELD = "ca_proof"
CHAIN_MAX = 5
_FOR_CLIENTS = {ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE}


def proof_fields(cert_file: str, key_file: str, key_hash: str) -> dict[str, object]:
    """Return the field of a hello with this node's proof, or no field if the files are missing or unusable.

    Most clusters ask for no proof. A server that does says what is missing.
    """
    with suppress(OSError, ValueError, TypeError, UnsupportedAlgorithm):
        chain = x509.load_pem_x509_certificates(read_pem(cert_file).encode())[:CHAIN_MAX]
        key = serialization.load_pem_private_key(read_pem(key_file).encode(), None)
        if isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey):
            signature = key.sign(_statement(key_hash), *_scheme(key.public_key()))
            return {HELLO_FIELD: (signature, *(one.public_bytes(serialization.Encoding.DER) for one in chain))}
    return {}


def proof_problem(proof: object, key_hash: str, cas_pem: str, now: datetime) -> str:
    """Return why `proof` does not show that the node has a client certificate of one of these CAs, or ""."""
    if not isinstance(proof, list | tuple) or not 2 <= len(proof) <= 1 + CHAIN_MAX:
        return "it presents no certificate"
    try:
        chain = [x509.load_der_x509_certificate(one) for one in proof[1:]]
        key = chain[0].public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey | rsa.RSAPublicKey | ed25519.Ed25519PublicKey):
            return "its certificate has neither an EC, an RSA nor an Ed25519 key"
        key.verify(proof[0], _statement(key_hash), *_scheme(key))
        return _chain_problem(chain, x509.load_pem_x509_certificates(cas_pem.encode()), now)
    except InvalidSignature:
        return "its key is not that of its certificate"
    except ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion, x509.DuplicateExtension:
        return "its certificate cannot be read"


def _chain_problem(chain: Sequence[x509.Certificate], cas: Sequence[x509.Certificate], now: datetime) -> str:
    """Follow the chain up to a CA. The verifier of `cryptography` refuses X.509 version 1, which Consul takes."""
    for position, certificate in enumerate(chain):
        extensions = {type(one.value): one.value for one in certificate.extensions}
        if not _is_valid(certificate, now):
            return f"the certificate of {certificate.subject.rfc4514_string()!r} has expired, or is not valid yet"
        if not _FOR_CLIENTS.intersection(extensions.get(x509.ExtendedKeyUsage, _FOR_CLIENTS)):
            return "its certificate is not for TLS clients"
        if position:
            is_ca = x509.BasicConstraints in extensions and extensions[x509.BasicConstraints].ca
            if not is_ca or not _has_issued(certificate, chain[position - 1]):
                break
        if any(_is_valid(ca, now) and _has_issued(ca, certificate) for ca in cas):
            return ""
    return "its certificate is from another CA"


def _is_valid(certificate: x509.Certificate, now: datetime) -> bool:
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    with suppress(ValueError, TypeError, InvalidSignature):
        certificate.verify_directly_issued_by(issuer)
        return True
    return False


def _scheme(key: object) -> tuple[Any, ...]:
    """Return the further arguments of `sign` and `verify` for this kind of public key."""
    if isinstance(key, rsa.RSAPublicKey):
        return padding.PKCS1v15(), hashes.SHA256()
    return (ec.ECDSA(hashes.SHA256()),) if isinstance(key, ec.EllipticCurvePublicKey) else ()


def _statement(key_hash: str) -> bytes:
    return f"rostra: the holder of this certificate enrols this node key, 1\0{key_hash}".encode()
