"""The enrolment CA, which certifies a new node until the cluster CA has issued it a certificate.

Every holder of the cluster secret (`encrypt`) derives the same CA: HKDF(secret) yields its Ed25519 key.
`server/ca/sealing.py` derives a different key from the same secret, with another HKDF label. `cryptography` is imported
inside the functions that need it, to keep `rostra keygen` fast.
"""

import base64
import datetime
import hashlib
import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec, ed25519
    from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes

    from rostra.runtime.tls.secret import Secret


NODE_URI = "rostra://node/"
#: Grace period in which a node is still admitted with an expired certificate, so that it can renew it.
LAPSED_S = 30 * 86_400

#: The key usages of RFC 5280 §4.2.1.3, and those of a CA.
_KEY_USES = (
    *("digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement"),
    *("key_cert_sign", "crl_sign", "encipher_only", "decipher_only"),
)
CA_USES = ("digital_signature", "key_cert_sign", "crl_sign")

_HKDF_INFO = b"rostra enrolment CA v1"
_JOIN_INFO = b"rostra join token v1"
_LINK_INFO = b"rostra link token v1"
LINK_TOKEN_ID = "link-"  # noqa: S105
#: The name of a join token's CA is this prefix and the token's ID.
JOIN_NAME = "Rostra join token "
# Every holder of the secret can issue these certificates for itself, so dates protect nothing. A machine whose clock is
# wrong at boot must be able to enrol. RFC 5280 §4.1.2.5: the latter date means "no well-defined expiration date".
_BEGINNING = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_END_OF_TIME = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)

if TYPE_CHECKING:
    Authority = tuple[x509.Certificate, ed25519.Ed25519PrivateKey]


def enrolment_authority(secret: Secret) -> Authority:
    """Derive the enrolment CA's certificate and key from the cluster secret.

    Every holder of the secret gets an identical certificate, because Ed25519 signatures are deterministic.
    """
    return _authority(secret.value, _HKDF_INFO, "Rostra enrolment CA {:.8}", path_length=1)


def join_authority(secret: bytes) -> Authority:
    """Derive a CA from a join token's secret.

    The CA cannot issue intermediates, so the issuer of a node's certificate always identifies the token.
    """
    return _authority(secret, _JOIN_INFO, JOIN_NAME + "{:.16}", path_length=0)


def link_token_authority(secret: bytes) -> Authority:
    """Derive a CA from a link token's secret.

    It is named like the CA of a join token, so that a listener never takes its certificates for those of nodes. Its ID
    begins with `LINK_TOKEN_ID`, which the ID of a join token cannot.
    """
    return _authority(secret, _LINK_INFO, JOIN_NAME + LINK_TOKEN_ID + "{:.16}", path_length=0)


def _authority(secret: bytes, info: bytes, title: str, *, path_length: int) -> Authority:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ed25519
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    seed = HKDF(hashes.SHA256(), 32, salt=None, info=info).derive(secret)
    key = ed25519.Ed25519PrivateKey.from_private_bytes(seed)
    public = key.public_key()
    identifier = x509.SubjectKeyIdentifier.from_public_key(public)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, title.format(identifier.digest.hex()))])
    constraints = x509.BasicConstraints(ca=True, path_length=path_length)
    return sign_without_expiry(name, public, constraints, [identifier], 1, name, key), key


def issue_enrolment(
    authority: Authority, key: ec.EllipticCurvePrivateKey, node_id: str, node_name: str
) -> x509.Certificate:
    """Issue this node's own enrolment certificate. The same input gives the same certificate."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    public = key.public_key()
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, node_name)])
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE_URI + node_id)])
    purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    extensions = [purposes, names, x509.SubjectKeyIdentifier.from_public_key(public)]
    constraints = x509.BasicConstraints(ca=False, path_length=None)
    serial = _serial(key_hash_of(key), node_id, node_name)
    ca, signer = authority
    return sign_without_expiry(subject, public, constraints, extensions, serial, ca.subject, signer)


def cross_certify(authority: Authority, anchor_pem: str) -> x509.Certificate:
    """Cross-sign the CA in `anchor_pem`: return a certificate for its name and key, issued by `authority`."""
    from cryptography import x509

    anchor = x509.load_pem_x509_certificate(anchor_pem.encode())
    identifier = anchor.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    constraints = x509.BasicConstraints(ca=True, path_length=0)
    serial = _serial("cross", anchor_pem)
    ca, signer = authority
    return sign_without_expiry(
        anchor.subject, anchor.public_key(), constraints, [identifier], serial, ca.subject, signer
    )


def sign_without_expiry(
    subject: x509.Name,
    public: CertificatePublicKeyTypes,
    constraints: x509.BasicConstraints,
    extensions: list[x509.ExtensionType],
    serial: int,
    issuer: x509.Name,
    signer: ed25519.Ed25519PrivateKey,
) -> x509.Certificate:
    """Issue a certificate that is valid at any time. `extensions` are added as non-critical."""
    from cryptography import x509

    usage = key_usage(*CA_USES) if constraints.ca else key_usage("digital_signature")
    builder = x509.CertificateBuilder(issuer, subject, public, serial, _BEGINNING, _END_OF_TIME)
    builder = builder.add_extension(constraints, critical=True).add_extension(usage, critical=True)
    for extension in (*extensions, x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, None)


def key_usage(*granted: str) -> x509.KeyUsage:
    """Return a KeyUsage extension that allows only these uses."""
    from cryptography import x509

    return x509.KeyUsage(**{use: use in granted for use in _KEY_USES})


def _serial(*parts: str) -> int:
    return int.from_bytes(hashlib.sha256("\0".join(parts).encode()).digest()[:16], "big") | 1


_PEM_BLOCK = re.compile(r"-----BEGIN CERTIFICATE-----\n.*?\n-----END CERTIFICATE-----\n?", re.DOTALL)


def pem(certificate: x509.Certificate) -> str:
    from cryptography.hazmat.primitives import serialization

    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def private_key_pem(key: ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey) -> str:
    """Return a private key as unencrypted PKCS #8."""
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def expired_certificate(common_name: str, *, has_dns_name: bool = False) -> tuple[str, str]:
    """Return a self-signed certificate that nobody trusts, and its key, as PEM. It may have its name as a DNS name."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)])
    long_ago = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), long_ago, long_ago)
    if has_dns_name:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(common_name)]), critical=False)
    return pem(builder.sign(key, hashes.SHA256())), private_key_pem(key)


def split_pem(text: str) -> list[str]:
    """Split `text` into one PEM string per certificate."""
    return [block.rstrip("\n") + "\n" for block in _PEM_BLOCK.findall(text)]


def pem_to_der(text: str) -> list[bytes]:
    """Return the certificates in `text` as DER."""
    return [base64.b64decode("".join(block.splitlines()[1:-1])) for block in split_pem(text)]


def key_hash_of(holder: ec.EllipticCurvePrivateKey | x509.Certificate) -> str:
    """Return the hex SHA-256 of the public key, by which servers identify a node."""
    return hashlib.sha256(public_key_der(holder)).hexdigest()


def public_key_der(holder: ec.EllipticCurvePrivateKey | x509.Certificate) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return holder.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
