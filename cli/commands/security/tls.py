"""`rostra tls`: creates a CA and certificates for HTTPS, with Consul's file names.

Traffic between nodes does not need these certificates. `seal` encrypts a secret for one node and `unseal` decrypts it
on that node, so that whoever delivers the secret cannot read it.
"""

import os
import re
from typing import TYPE_CHECKING, Any

from rostra.cli.command import Call, Command, Flag
from rostra.cli.errors import Failed, UsageError, failing_on_os_error
from rostra.cli.output import say
from rostra.runtime.parsing.inputs import STDIN, InputError, read_bytes, read_text
from rostra.runtime.parsing.pem import read_pem

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes

_CA = "{}-agent-ca.pem"
_CA_KEY = "{}-agent-ca-key.pem"
_SEALED = b"rostra tls seal v1"
_SEALED_BYTES_MAX = 64 << 10
_DAYS_MAX = 1_000_000
_NO_CA = " (create a CA with: rostra tls ca create)"


def _create_ca(call: Call) -> None:
    from cryptography import x509

    from rostra.runtime.tls.enrolment_ca import key_usage

    domain = call["domain"]
    files = _CA.format(domain), _CA_KEY.format(domain)
    for file in files:
        if os.path.exists(file):
            raise Failed(f"{file} already exists.")
    if len(call["common-name"].encode()) > 64:
        raise UsageError("-common-name must have at most 64 bytes")
    serial = x509.random_serial_number()
    name = _name(call["common-name"] or f"Agent CA {serial}")
    key, builder = _new_certificate(call["days"], name, serial)
    builder = builder.issuer_name(name).add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    builder = builder.add_extension(key_usage("key_cert_sign", "crl_sign"), critical=True)
    if call["cluster-id"]:
        if not re.fullmatch(r"[A-Za-z0-9_.-]{1,255}", trust_domain := f"{call['cluster-id']}.{domain}"):
            raise UsageError("-cluster-id and -domain may have 255 letters, digits, dots, - and _ together")
        uri = x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")
        builder = builder.add_extension(x509.SubjectAlternativeName([uri]), critical=False)
    if call["name-constraint"]:
        allowed = [x509.DNSName(one) for one in ("localhost", domain, *call["additional-name-constraint"])]
        builder = builder.add_extension(x509.NameConstraints(allowed, None), critical=True)
    _write(files, key, _signed(builder, key))


def _create_cert(call: Call) -> None:
    import ipaddress

    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key
    from cryptography.x509.oid import ExtendedKeyUsageOID

    from rostra.runtime.tls.enrolment_ca import key_usage

    kinds = [kind for kind in ("server", "client", "cli") if call[kind]]
    if len(kinds) != 1:
        raise Failed("Please provide either -server, -client, or -cli")
    (kind,) = kinds
    domain = call["domain"]
    dc = call["dc"]
    ca_file = call["ca"] or _CA.format(domain)
    key_file = call["key"] or _CA_KEY.format(domain)
    try:
        ca = x509.load_pem_x509_certificate(_pem(ca_file, _NO_CA))
        ca_key: Any = load_pem_private_key(_pem(key_file, _NO_CA), None)
    except ValueError, TypeError:
        raise Failed(f"{ca_file} and {key_file} must be a certificate and its key as PEM, without a password") from None
    if ca.public_key() != ca_key.public_key():
        raise Failed(f"{key_file} is not the key of {ca_file}")
    name = f"{kind}.{dc}.{domain}"
    key, builder = _new_certificate(call["days"], _name(name), x509.random_serial_number())
    names = [name, *([f"{call['node']}.{name}"] if call["node"] and kind == "server" else [])]
    names += [*call["additional-dnsname"], *([] if kind == "cli" else ["localhost"])]
    addresses = [*call["additional-ipaddress"], *([] if kind == "cli" else ["127.0.0.1"])]
    try:
        also = [*map(x509.DNSName, names), *(x509.IPAddress(ipaddress.ip_address(one)) for one in addresses)]
    except ValueError as e:
        raise Failed(str(e)) from None
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH] if kind == "cli" else []
    uses = uses or [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = builder.issuer_name(ca.subject).add_extension(x509.SubjectAlternativeName(also), critical=False)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(key_usage("digital_signature", "key_encipherment"), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage(uses), critical=False)
    say(f"==> Using {ca_file} and {key_file}")
    number = next(n for n in range(10_000) if not os.path.exists(f"{dc}-{kind}-{domain}-{n}.pem"))
    file = f"{dc}-{kind}-{domain}-{number}"
    _write((f"{file}.pem", f"{file}-key.pem"), key, _signed(builder, ca_key))


def _new_certificate(
    days: int, name: x509.Name, serial: int
) -> tuple[EllipticCurvePrivateKey, x509.CertificateBuilder]:
    """Generate a key, and return it with a certificate builder that has the fields common to all certificates."""
    from datetime import UTC, datetime, timedelta

    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

    if days > _DAYS_MAX:
        raise UsageError(f"-days must be at most {_DAYS_MAX}")
    key = ec.generate_private_key(ec.SECP256R1())
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder().subject_name(name).public_key(key.public_key()).serial_number(serial)
    # Backdate the certificate to allow for clock skew.
    builder = builder.not_valid_before(now - timedelta(minutes=5)).not_valid_after(now + timedelta(days=days))
    about = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return key, builder.add_extension(about, critical=False)


def _signed(builder: x509.CertificateBuilder, by: CertificateIssuerPrivateKeyTypes) -> bytes:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.serialization import Encoding

    about = x509.AuthorityKeyIdentifier.from_issuer_public_key(by.public_key())
    return builder.add_extension(about, critical=False).sign(by, hashes.SHA256()).public_bytes(Encoding.PEM)


def _name(common: str) -> x509.Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common[:64])])


def _pem(name: str, hint: str = "") -> bytes:
    try:
        return read_pem(name).encode()
    except InputError as e:
        raise Failed(f"{e}{hint}") from None


def _write(files: tuple[str, str], key: EllipticCurvePrivateKey, certificate: bytes) -> None:
    """Write a certificate and its key to new files. Only this user may read the key."""
    from rostra.runtime.tls.enrolment_ca import private_key_pem

    for path, data, mode in ((files[1], private_key_pem(key).encode(), 0o600), (files[0], certificate, 0o644)):
        with failing_on_os_error(path), open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(data)
    for path in files:
        say(f"==> Saved {path}")


def _seal(call: Call) -> None:
    from cryptography import x509

    if not call.args:
        raise UsageError("give the FILE to encrypt")
    secret = read_bytes(call.args[0], _SEALED_BYTES_MAX)
    try:
        key = x509.load_pem_x509_certificate(_pem(call["for"])).public_key()
        say(_suite().encrypt(secret, key, info=_SEALED).hex())
    except ValueError, TypeError:
        raise Failed("-for is not a node certificate: give tls/issued.pem from the node's data directory") from None


def _unseal(call: Call) -> None:
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    from rostra.cli.streams import output_file

    if not call.args or not call["key"]:
        raise UsageError("give -key and the FILE to write")
    sealed = read_text(STDIN)
    try:
        key = load_pem_private_key(_pem(call["key"]), None)
        secret = _suite().decrypt(bytes.fromhex(sealed), key, info=_SEALED)
        with output_file(call.args[0]) as file:
            file.write(secret)
    except ValueError, TypeError, InvalidTag:
        raise Failed(f"{call['key']} cannot decrypt the input: it was sealed for another node, or is damaged") from None
    except OSError as e:
        raise Failed(f"{call.args[0]}: {e.strerror}") from None


def _suite() -> Any:
    """Return the HPKE (RFC 9180) suite for the nodes' P-256 keys."""
    from cryptography.hazmat.primitives import hpke

    return hpke.Suite(hpke.KEM.P256, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


_DOMAIN = Flag("domain", "Domain of the cluster. Default: consul.", default="consul")

COMMANDS = {
    "ca create": Command(
        "tls ca create [options]",
        "Create a CA for HTTPS",
        _create_ca,
        (
            _DOMAIN,
            Flag("days", "Validity in days.", "whole", 1825),
            Flag("common-name", 'Common name of the CA. Default: "Agent CA" and its serial number.', default=""),
            Flag("cluster-id", "Add the URI spiffe://ID.DOMAIN to the certificate."),
            Flag(
                "name-constraint",
                "Restrict the DNS names that the CA may sign for to localhost and -domain. IP addresses are not"
                " restricted.",
                "switch",
            ),
            Flag(
                "additional-name-constraint", "With -name-constraint, another domain that the CA may sign for.", "texts"
            ),
        ),
        text="Writes the certificate and key to the current directory. Keep the key secret: anyone who has it"
        " can impersonate any agent's HTTPS API.",
        example="rostra tls ca create",
    ),
    "cert create": Command(
        "tls cert create [options]",
        "Create an HTTPS certificate for an agent or an API client",
        _create_cert,
        (
            _DOMAIN,
            Flag("server", "Create a certificate for a server's agent.", "switch"),
            Flag("client", "Create a certificate for a client agent.", "switch"),
            Flag("cli", "Create a client certificate for the CLI or another API client.", "switch"),
            Flag("dc", "Datacenter, which is part of the certificate's name.", default="dc1"),
            Flag("node", "With -server, add the DNS name NODE.server.DC.DOMAIN."),
            Flag("days", "Validity in days.", "whole", 365),
            Flag("additional-dnsname", "Additional DNS name for the certificate.", "texts"),
            Flag("additional-ipaddress", "Additional IP address for the certificate.", "texts"),
            Flag("ca", "Certificate of the CA. Default: DOMAIN-agent-ca.pem."),
            Flag("key", "Key of the CA. Default: DOMAIN-agent-ca-key.pem."),
        ),
        example="rostra tls cert create -server -additional-dnsname=rostra.example.com",
    ),
    "seal": Command(
        "tls seal [options] FILE",
        "Encrypt a small file so that only one node can read it, and print the result",
        _seal,
        (Flag("for", "Certificate of that node (its tls/issued.pem). Default: stdin.", default="-"),),
        max_args=1,
        example="rostra tls seal -for=issued.pem secret.txt > secret.sealed",
    ),
    "unseal": Command(
        "tls unseal -key=KEY FILE",
        "Decrypt the output of 'tls seal' from stdin, and write it to a file",
        _unseal,
        (Flag("key", "Private key of this node (its tls/node.key). Required."),),
        max_args=1,
        example="rostra tls unseal -key=/var/lib/rostra/tls/node.key secret.txt < secret.sealed",
    ),
}
