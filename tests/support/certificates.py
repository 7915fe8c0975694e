"""Creates and verifies certificates without the `openssl` program."""

import shutil
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

needs_openssl = pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")


def write_self_signed(cert_path: Path, key_path: Path, common_name: str, dns_name: str, address: str) -> None:
    """Write a server certificate that is its own CA, and its RSA key."""
    key = rsa.generate_private_key(65537, 2048)
    name = x509.Name.from_rfc4514_string(f"CN={common_name}")
    now = datetime.now(UTC)
    validity = now - timedelta(minutes=1), now + timedelta(days=3)
    names = x509.SubjectAlternativeName([x509.DNSName(dns_name), x509.IPAddress(ip_address(address))])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), *validity)
        .add_extension(names, critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    cert_path.write_bytes(certificate.public_bytes(Encoding.PEM))
    key_path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def verify(ca_path: Path, cert_path: Path, key_path: Path | None = None) -> None:
    """Verify a chain strictly, as a server's and as a client's, by a TLS handshake in memory. Raises SSLError."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    sides = []
    for protocol, pipes in (
        (ssl.PROTOCOL_TLS_CLIENT, (to_client, to_server)),
        (ssl.PROTOCOL_TLS_SERVER, (to_server, to_client)),
    ):
        context = ssl.SSLContext(protocol)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(ca_path)
        context.load_cert_chain(cert_path, key_path)
        sides.append(context.wrap_bio(*pipes, server_side=protocol == ssl.PROTOCOL_TLS_SERVER))
    for side in sides * 2:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    for side in sides:
        side.do_handshake()
