"""Certificates of a company's CA, with any key, names and extensions."""

import datetime
import functools
import ipaddress
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from rostra.wire.values.address import is_address

_KEYS = {
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "P-521": lambda: ec.generate_private_key(ec.SECP521R1()),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
    "RSA-1024": functools.cache(lambda: rsa.generate_private_key(65537, 1024)),
    "RSA-2048": functools.cache(lambda: rsa.generate_private_key(65537, 2048)),
}
KEY_TYPES = tuple(_KEYS)


@dataclass
class Issued:
    certificate: x509.Certificate
    key: object

    @property
    def pem(self):
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def der(self):
        return self.certificate.public_bytes(Encoding.DER)

    @property
    def key_pem(self):
        return self.key_as(Encoding.PEM).decode()

    def key_as(self, encoding):
        return self.key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def authority(name, issuer=None, *extensions, path_length=None, **options):
    return issue(name, issuer, x509.BasicConstraints(True, path_length), *extensions, **options)


def leaf(issuer, *names, extensions=(), common_name="leaf", **options):
    alternatives = [x509.SubjectAlternativeName(map(general_name, names))] if names else []
    return issue(common_name, issuer, *alternatives, *extensions, **options)


def issue(name, issuer, *extensions, key_type="P-256", days=900, public_key=None):
    """With `public_key`, as from a signing request, the result's private key is not that of the certificate."""
    key = _KEYS[key_type]()
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        public_key or key.public_key(),
        x509.random_serial_number(),
        now - datetime.timedelta(days=2),
        now + datetime.timedelta(days=days),
    )
    for extension in extensions:
        builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints | x509.NameConstraints))
    signer = issuer.key if issuer else key
    is_edwards = isinstance(signer, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return Issued(builder.sign(signer, None if is_edwards else hashes.SHA256()), key)


def general_name(name):
    if "/" in name:
        return x509.IPAddress(ipaddress.ip_network(name))
    return x509.IPAddress(ipaddress.ip_address(name)) if is_address(name) else x509.DNSName(name)


def constraints(permitted=(), excluded=()):
    return x509.NameConstraints([*map(general_name, permitted)] or None, [*map(general_name, excluded)] or None)


def deliveries(*chain):
    """Return one file with these certificates in each form that has room for them."""
    certificates = [one.certificate for one in chain]
    armoured = pkcs7.serialize_certificates(certificates, Encoding.PEM)
    forms = {
        "PEM": "".join(one.pem for one in chain).encode(),
        "PEM in UTF-16": "".join(one.pem for one in chain).replace("\n", "\r\n").encode("utf-16"),
        "PKCS #7": pkcs7.serialize_certificates(certificates, Encoding.DER),
        "PKCS #7 as PEM": armoured,
        "PKCS #7 of Microsoft": armoured.replace(b"PKCS7", b"CERTIFICATE"),
    }
    return forms | ({"DER": chain[0].der} if len(chain) == 1 else {})
