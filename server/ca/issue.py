"""Builds and signs certificates: the mesh's roots and leaves, the cluster CA and node certificates.

The caller supplies the time and the serial numbers, stores the keys and authorizes requests. The leader creates roots.
Every server signs leaves and node certificates, with random serial numbers. Mesh certificates have the same fields as
Consul's, which Envoy and other clients expect. `runtime/tls/contexts.py` creates the CSRs.
"""

import datetime
import functools
import hashlib
import re
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from rostra.acl import identity as spiffe
from rostra.runtime.clocks.trusted_clock import is_in_future
from rostra.runtime.tls.enrolment_ca import CA_USES, NODE_URI, key_usage, pem
from rostra.runtime.tls.name_constraints import violation
from rostra.server.state.engine.rows import RootRow
from rostra.wire.errors import BadRequest, Internal

ROOT_TTL_S = 87600 * 3600
LEAF_TTL_S = 72 * 3600
NODE_TTL_S = 8760 * 3600
#: Certificates are backdated to allow for clock skew.
SKEW_S = 60
CSR_BYTES_MAX = 16 << 10

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

_CURVES = {256: ec.SECP256R1(), 384: ec.SECP384R1(), 521: ec.SECP521R1()}
_COMMON_NAME_CHARS_MAX = 64  # RFC 5280, ub-common-name
#: Nodes choose their own names, and a name with dots could be somebody else's host.
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?")


class LeafCertificate(Struct, frozen=True):
    cert_pem: str
    serial_hex: str  # as Consul shows it: "08", "01:0a"
    valid_after_ms: int
    valid_before_ms: int
    uri: str


# -- the mesh CA -----------------------------------------------------------------------------------------------------


def create_key(key_type: str = "ec", bits: int = 256) -> str:
    """Generate a private key in PEM. An RSA key can take seconds."""
    return _key_pem(
        rsa.generate_private_key(65537, bits) if key_type == "rsa" else ec.generate_private_key(_CURVES[bits])
    )


def create_root(
    trust_domain: str, now_ms: int, serial: int, *, key_pem: str = "", ttl_s: int = ROOT_TTL_S
) -> tuple[dict[str, object], str]:
    """Create a mesh root. Return the fields of its RootRow, and its private key in PEM."""
    key_pem = key_pem or create_key()
    key = _load_key(key_pem)
    certificate = _issue(
        None,
        key,
        key.public_key(),
        subject=_authority_name("pri", key, trust_domain),
        serial=serial,
        valid=_validity(now_ms, ttl_s),
        usage=CA_USES,
        uri=spiffe.AuthorityIdentity(trust_domain).uri,
    )
    fields = root_row([certificate], trust_domain)._asdict()
    del fields["create_index"], fields["modify_index"]
    return fields, key_pem


def root_row(chain: Sequence[x509.Certificate], trust_domain: str) -> RootRow:
    """Build a RootRow from a chain that leads from the certificate that signs leaves up to the root."""
    *intermediates, root = chain
    public: Any = root.public_key()
    return RootRow(
        id=root.fingerprint(hashes.SHA1()).hex(":"),  # noqa: S303 -- a name that Consul gives roots, not a protection
        name="Consul CA Root Cert",
        serial=root.serial_number % (1 << 53),  # JSON's numbers are exact up to there
        signing_key_id=_identifier_of(chain[0]).digest.hex(":"),
        trust_domain=trust_domain,
        not_before_ms=_ms(root.not_valid_before_utc),
        not_after_ms=_ms(root.not_valid_after_utc),
        cert_pem=pem(root),
        intermediates_pem=tuple(map(pem, intermediates)),
        key_type="rsa" if isinstance(public, rsa.RSAPublicKey) else "ec",
        key_bits=public.key_size,
    )


def intermediate_request(key_pem: str, trust_domain: str) -> str:
    """Create a CSR in PEM for an intermediate with this key."""
    key = _load_key(key_pem)
    name = x509.UniformResourceIdentifier(spiffe.AuthorityIdentity(trust_domain).uri)
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(_authority_name("int", key, trust_domain))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(*CA_USES), critical=True)
        .add_extension(x509.SubjectAlternativeName([name]), critical=False)
    )
    return request.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def sign_intermediate(root_pem: str, root_key_pem: str, csr_pem: str, *, now_ms: int, ttl_s: int) -> str:
    """Sign the CSR of an intermediate. The certificate expires no later than the root."""
    root = x509.load_pem_x509_certificate(root_pem.encode())
    request = x509.load_pem_x509_csr(csr_pem.encode())
    begin, end = _validity(now_ms, ttl_s)
    certificate = _issue(
        root,
        _load_key(root_key_pem),
        request.public_key(),
        subject=request.subject,
        serial=x509.random_serial_number(),
        valid=(begin, min(end, root.not_valid_after_utc)),
        usage=CA_USES,
        path_length=0,
        uri=request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value[0].value,
    )
    return pem(certificate)


def cross_sign(root_pem: str, root_key_pem: str, other_pem: str) -> str:
    """Return the root certificate `other_pem`, cross-signed by the root `root_pem`."""
    root, other = (x509.load_pem_x509_certificate(text.encode()) for text in (root_pem, other_pem))
    certificate = _issue(
        root,
        _load_key(root_key_pem),
        other.public_key(),
        subject=other.subject,
        serial=x509.random_serial_number(),
        valid=(other.not_valid_before_utc, other.not_valid_after_utc),
        usage=CA_USES,
        identifier=_identifier_of(other),
    )
    return pem(certificate)


def backdate_root(root_pem: str, key_pem: str, now_ms: int) -> str:
    """Return a copy of a root that is valid from now on.

    The copy has the same name, key and expiry, so either one verifies all certificates of the other. It therefore does
    no harm if the root was right and the clock is wrong.
    """
    root = x509.load_pem_x509_certificate(root_pem.encode())
    begin, _ = _validity(now_ms, 0)
    serial = x509.random_serial_number()
    builder = x509.CertificateBuilder(root.subject, root.subject, root.public_key(), serial)
    builder = builder.not_valid_before(begin).not_valid_after(root.not_valid_after_utc)
    for extension in root.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return pem(builder.sign(_load_key(key_pem), hashes.SHA256()))


def should_backdate(root_pem: str, now_ms: int) -> bool:
    """Return whether a root is not valid yet, unless it is so far ahead that the clock was more probably reset."""
    begins_ms, ends_ms = life_of(root_pem)
    return is_in_future(begins_ms, now_ms) and begins_ms - now_ms < (ends_ms - begins_ms) / 2


@functools.lru_cache(maxsize=32)
def life_of(cert_pem: str) -> tuple[int, int]:
    """Return a certificate's validity period, in milliseconds since 1970."""
    certificate = x509.load_pem_x509_certificate(cert_pem.encode())
    return _ms(certificate.not_valid_before_utc), _ms(certificate.not_valid_after_utc)


def is_made_here(root: RootRow) -> bool:
    """Return True if the servers generated this root, and False if it came from an operator or an external provider."""
    return ".rostra.ca." in x509.load_pem_x509_certificate(root.cert_pem.encode()).subject.rfc4514_string()


def may_sign_intermediates(cert_pem: str) -> bool:
    """Return False for a CA with the path length 0, which may sign only leaves."""
    extensions = x509.load_pem_x509_certificate(cert_pem.encode()).extensions
    return not any(isinstance(one.value, x509.BasicConstraints) and one.value.path_length == 0 for one in extensions)


def signer_of(root: RootRow) -> str:
    """Return the certificate that signs leaves under this root."""
    return root.intermediates_pem[0] if root.intermediates_pem else root.cert_pem


def sign_leaf(
    root: RootRow,
    signer_key_pem: str,
    csr_pem: str,
    *,
    uri: str,
    now_ms: int,
    serial: int,
    ttl_s: int = LEAF_TTL_S,
    hosts: Sequence[str] = (),
    addresses: Sequence[str] = (),
) -> LeafCertificate:
    """Sign a leaf certificate for the key in `csr_pem` and the single identity `uri`.

    Only the key is taken from the CSR. Raises BadRequest unless the CSR is valid and names exactly that identity.
    Hosts and addresses that the chain's name constraints forbid are left out, or peers would reject the whole leaf.
    """
    try:
        identity = spiffe.parse(uri)
    except spiffe.BadIdentity as e:
        raise BadRequest(f"certificate request for {uri!r}: {e}") from None
    if isinstance(identity, spiffe.AuthorityIdentity) or identity.trust_domain != root.trust_domain:
        raise BadRequest(f"certificate request: {uri} is not a service or agent of {root.trust_domain}")
    public = _checked_request(csr_pem, uri)
    begin, end = _validity(now_ms, ttl_s)
    chain = (*root.intermediates_pem, root.cert_pem)
    end = min(end, *(_at(life_of(one)[1]) for one in chain))
    if _at(now_ms) >= end:
        raise Internal(
            f"the active root {root.id} or its intermediate expired at {end:%Y-%m-%dT%H:%M:%SZ}: if this lasts a"
            " minute, follow the advice of `rostra connect ca status`"
        )
    names: list[x509.GeneralName] = [x509.DNSName(one) for one in hosts if not violation(one, chain)]
    names += [x509.IPAddress(ip_address(one)) for one in addresses if not violation(one, chain, is_address=True)]
    common_name = _common_name(identity, root.trust_domain)
    if violation(common_name, chain):  # OpenSSL takes a common name with dots for a DNS name
        common_name = common_name.replace(".", " ")
    certificate = _issue(
        x509.load_pem_x509_certificate(signer_of(root).encode()),
        _load_key(signer_key_pem),
        public,
        subject=_name(common_name),
        serial=serial,
        valid=(begin, end),
        usage=("digital_signature", "key_encipherment", "data_encipherment", "key_agreement"),
        uri=uri,
        names=names,
    )
    return LeafCertificate(pem(certificate), serial_hex(serial), _ms(begin), _ms(end), uri)


def is_key_of(key_pem: str, cert_pem: str) -> bool:
    """Return whether the private key matches the certificate."""
    try:
        certificate = x509.load_pem_x509_certificate(cert_pem.encode())
        return _load_key(key_pem).public_key() == certificate.public_key()
    except Exception:  # bad ASN.1, a password, another kind of key: a dozen types
        return False


def serial_hex(serial: int) -> str:
    """Format a serial number as Consul does: hexadecimal bytes separated by colons."""
    return serial.to_bytes((serial.bit_length() + 7) // 8 or 1, "big").hex(":")


def _checked_request(csr_pem: str, uri: str) -> ec.EllipticCurvePublicKey:
    """Validate a CSR for `uri`, and return its public key. Raises BadRequest."""
    if len(csr_pem) > CSR_BYTES_MAX:
        raise BadRequest("certificate request: too long")
    try:
        request = x509.load_pem_x509_csr(csr_pem.encode())
        signed = request.is_signature_valid
        public = request.public_key()
        names = list(request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        raise BadRequest(f"certificate request: names no identity, expected {uri}") from None
    except Exception as e:  # bad ASN.1, unknown curves and algorithms: a dozen types
        raise BadRequest(f"certificate request: cannot be read: {type(e).__name__}") from None
    if not signed:
        raise BadRequest("certificate request: not signed by its own key")
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise BadRequest("certificate request: the key must be on P-256")
    if names != [x509.UniformResourceIdentifier(uri)]:
        raise BadRequest(f"certificate request: must name {uri} and nothing else")
    return public


def _common_name(identity: spiffe.Identity, trust_domain: str) -> str:
    """Return the common name in Consul's format, truncated to fit. It is only for display: peers check the URI."""
    match identity:
        case spiffe.ServiceIdentity(service=label, namespace=namespace):
            kind = f"svc.{namespace}"
        case spiffe.AgentIdentity(node=label):
            kind = "agnt"
        case _:
            raise AssertionError(identity)
    label = re.sub(r"[^a-z0-9-]", "", label.lower())
    rest = f".{kind}.{trust_domain[:8]}.{_suffix(trust_domain)}"
    return (label[: max(1, _COMMON_NAME_CHARS_MAX - len(rest))] + rest)[:_COMMON_NAME_CHARS_MAX]


def _authority_name(role: str, key: PrivateKey, trust_domain: str) -> x509.Name:
    mark = _key_identifier(key.public_key()).digest.hex()[:8]
    return _name(f"{role}-{mark}.rostra.ca.{trust_domain[:8]}.{_suffix(trust_domain)}")


def _suffix(trust_domain: str) -> str:
    return trust_domain.rpartition(".")[2][:16]


# -- the cluster CA --------------------------------------------------------------------------------------------------


def create_cluster_ca(now_ms: int, serial: int = 1) -> tuple[str, str]:
    """Create a CA for node certificates. Return its certificate and its private key in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = _issue(
        None,
        key,
        key.public_key(),
        subject=_name(f"Rostra cluster CA {_key_identifier(key.public_key()).digest.hex()[:8]}"),
        serial=serial,
        valid=_validity(now_ms, ROOT_TTL_S),
        usage=CA_USES,
        path_length=0,
    )
    return pem(certificate), _key_pem(key)


def sign_node(
    ca_cert_pem: str,
    ca_key_pem: str,
    public_key_der: bytes,
    *,
    node_id: str,
    name: str,
    role: str,
    now_ms: int,
    serial: int,
    ttl_s: int = NODE_TTL_S,
    address: str = "",
) -> str:
    """Sign a node certificate for the key that the node presented in TLS, and return it in PEM.

    The certificate is also valid for HTTPS, under the node's name and its verified `address`, if any. `role` grants
    nothing, because the member list determines what a node may do. See `runtime/tls/node_role.py` for its use.

    The certificate expires no later than the CA, unless the CA has expired already. Nodes do not check the CA's dates,
    and they need certificates to elect the leader that replaces it.
    """
    try:
        public = serialization.load_der_public_key(public_key_der)
    except Exception:
        raise BadRequest(f"node {name}: its public key cannot be read") from None
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise BadRequest(f"node {name}: its key must be on P-256")
    issuer = x509.load_pem_x509_certificate(ca_cert_pem.encode())
    begin, end = _validity(now_ms, ttl_s)
    if _at(now_ms) < issuer.not_valid_after_utc:
        end = min(end, issuer.not_valid_after_utc)
    subject = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME, name), x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, role)]
    )
    certificate = _issue(
        issuer,
        _load_key(ca_key_pem),
        public,
        subject=subject,
        serial=serial,
        valid=(begin, end),
        usage=("digital_signature",),
        uri=NODE_URI + node_id,
        names=_https_names(name, address),
    )
    return pem(certificate)


def _https_names(name: str, address: str) -> list[x509.GeneralName]:
    own = [x509.IPAddress(ip_address(one)) for one in ("127.0.0.1", "::1", address) if one]
    return [x509.DNSName("localhost"), *([x509.DNSName(name)] if _HOST.fullmatch(name) else []), *own]


# -- parts of certificates -------------------------------------------------------------------------------------------


def _issue(
    issuer: x509.Certificate | None,
    issuer_key: PrivateKey,
    public: CertificatePublicKeyTypes,
    *,
    subject: x509.Name,
    serial: int,
    valid: tuple[datetime.datetime, datetime.datetime],
    usage: Iterable[str],
    path_length: int | None = None,
    uri: str = "",
    names: Sequence[x509.GeneralName] = (),
    identifier: x509.SubjectKeyIdentifier | None = None,
) -> x509.Certificate:
    """Build and sign a certificate. It is self-signed if `issuer` is None."""
    is_ca = usage == CA_USES
    own = identifier or _key_identifier(public)
    authority = own if issuer is None else _identifier_of(issuer)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject if issuer is None else issuer.subject)
        .public_key(public)
        .serial_number(serial)
        .not_valid_before(valid[0])
        .not_valid_after(valid[1])
        .add_extension(key_usage(*usage), critical=True)
    )
    if not is_ca:
        purposes = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH])
        builder = builder.add_extension(purposes, critical=False)
    builder = (
        builder.add_extension(x509.BasicConstraints(ca=is_ca, path_length=path_length), critical=True)
        .add_extension(own, critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(authority), critical=False)
    )
    if uri:
        alternatives = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri), *names])
        builder = builder.add_extension(alternatives, critical=False)
    return builder.sign(issuer_key, hashes.SHA256())


def _identifier_of(certificate: x509.Certificate) -> x509.SubjectKeyIdentifier:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return _key_identifier(certificate.public_key())


def _key_identifier(public: CertificatePublicKeyTypes) -> x509.SubjectKeyIdentifier:
    """Return the SHA-256 of the whole SubjectPublicKeyInfo, which is Consul's SigningKeyID."""
    der = public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    return x509.SubjectKeyIdentifier(hashlib.sha256(der).digest())


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:_COMMON_NAME_CHARS_MAX])])


def _validity(now_ms: int, ttl_s: int) -> tuple[datetime.datetime, datetime.datetime]:
    """Return a validity period in whole seconds, the resolution of X.509."""
    now = _at(now_ms // 1000 * 1000)
    return now - datetime.timedelta(seconds=SKEW_S), now + datetime.timedelta(seconds=ttl_s)


def _at(ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(ms / 1000, datetime.UTC)


def _ms(moment: datetime.datetime) -> int:
    return round(moment.timestamp() * 1000)


def _key_pem(key: PrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    ).decode()


@functools.lru_cache(maxsize=8)  # OpenSSL checks an RSA key for a tenth of a second and more
def _load_key(pem: str) -> PrivateKey:
    key = serialization.load_pem_private_key(pem.encode(), None)
    if not isinstance(key, PrivateKey):
        raise Internal("a CA's key is neither EC nor RSA")
    return key
