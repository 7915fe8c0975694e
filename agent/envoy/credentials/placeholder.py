"""A certificate that no client trusts, to stand in for a rejected one.

Envoy keeps a certificate that it has rejected. It then cannot build the TLS context of a filter chain that lists it,
and refuses the connections for all other certificates too.
"""

from __future__ import annotations

from datetime import UTC, datetime
from functools import cache

from rostra.agent.xds import tls
from rostra.mesh.fields import Json

_NAME = "rejected-certificate.invalid"


@cache
def placeholder_certificate() -> Json:
    """Return the body of a secret with a self-signed certificate that has expired."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, _NAME)])
    expired = datetime(2000, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), expired, expired)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(_NAME)]), critical=False)
    chain = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return tls.certificate("inline_string", chain.decode(), private.decode())
