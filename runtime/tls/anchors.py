"""Turn the mesh roots of other sites into trust anchors that are valid for one trust domain only.

An anchor is a copy of a root, with the same subject and key, to which an X.509 name constraint is added. The TLS
library then refuses a chain that ends at the anchor if any URI in it has another trust domain. That check is part of
the handshake, so a refused client gets no session that it could resume, and the anchors of all sites can share one
store with the local roots.

No verifier checks the signature of a trust anchor. Anchors are signed with a constant key, so that equal roots give
equal bytes.

The built-in proxy could not check trust domains after the handshake, because a resumed TLS session has no chain.
Without anchors, Envoy's SPIFFE validator would check only a certificate's first URI.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from rostra.runtime.tls.enrolment_ca import public_key_der

_CACHED_MAX = 2048
_UNREADABLE = (ValueError, TypeError, UnsupportedAlgorithm, x509.DuplicateExtension, x509.InvalidVersion)
_LIMITS = (x509.BasicConstraints, x509.KeyUsage, x509.ExtendedKeyUsage)
_KEY_ID_HASHES = ("sha1", "sha256", "sha384", "sha512")
_KEY_ID_BYTES_MIN = 20


class _Issuer(NamedTuple):
    pem: str
    subject: str  # normalized at least as much as OpenSSL does when it compares names
    key: bytes
    key_id: bytes  # empty if it has none
    expires_s: float
    is_self_signed: bool
    #: The key identifier is a hash of the key, so it was not copied from an issuer with another key.
    has_hashed_id: bool
    trust_domain: str = ""  # of the site that has announced it; "" for this site
    is_root: bool = False


@lru_cache(_CACHED_MAX)
def anchor(root_pem: str, trust_domains: tuple[str, ...], *, keeps_limits: bool = True) -> str:
    """Return an anchor that may sign only identities of `trust_domains`, or "" if the root cannot be read.

    Without trust domains, the anchor has no constraint. Without `keeps_limits`, it has no key usage or path length.
    """
    try:
        root = x509.load_pem_x509_certificate(root_pem.encode())
        valid = root.not_valid_before_utc, root.not_valid_after_utc
        builder = x509.CertificateBuilder(root.subject, root.subject, root.public_key(), root.serial_number, *valid)
        for extension in root.extensions:
            if isinstance(extension.value, x509.SubjectKeyIdentifier):
                builder = builder.add_extension(extension.value, critical=False)
            elif keeps_limits and isinstance(extension.value, _LIMITS):
                builder = builder.add_extension(extension.value, extension.critical)
        if not keeps_limits:
            builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        if trust_domains:
            permitted = [x509.UniformResourceIdentifier(name) for name in trust_domains]
            builder = builder.add_extension(x509.NameConstraints(permitted, None), critical=True)
        signed = builder.sign(ed25519.Ed25519PrivateKey.from_private_bytes(bytes(32)), None)
    except (*_UNREADABLE, x509.UnsupportedGeneralNameType):
        return ""
    return signed.public_bytes(serialization.Encoding.PEM).decode()


def pooled_anchors(
    local: Iterable[str], remote: Mapping[str, Sequence[str]], intermediates: Mapping[str, Sequence[str]] | None = None
) -> tuple[str, ...]:
    """Return the anchors to load into one store with the local roots.

    `local` has the local roots and intermediates. `remote` and `intermediates` have those of each other trust domain.

    OpenSSL picks an issuer by its subject and key identifier, prefers an anchor to a caller's intermediate, and tries
    no second one. So that no site can break the handshakes of others, a root that could be picked in place of another
    site's issuer is left out if it has another key, and is valid for both sites if it has the same key.

    This cannot protect an external CA that omits key identifiers or does not derive them from its key, or an
    intermediate that its site does not announce. An imitation of those refuses the site's callers, but gains no
    identity.
    """
    issuers = [one for pem in local if (one := _read(pem))]
    for announced, is_root in ((remote, True), (intermediates or {}, False)):
        for domain, pems in announced.items():
            issuers += [one._replace(trust_domain=domain, is_root=is_root) for pem in pems if (one := _read(pem))]
    by_subject = defaultdict[str, list[_Issuer]](list)
    for one in issuers:
        by_subject[one.subject].append(one)
    by_key = defaultdict[tuple[str, bytes], list[_Issuer]](list)
    for one in issuers:
        if not one.trust_domain or one.has_hashed_id or not _hides_any(one, by_subject[one.subject]):
            by_key[one.subject, one.key].append(one)
    return tuple(dict.fromkeys(pem for copies in by_key.values() for pem in _anchors_of_key(copies) if pem))


def _hides_any(issuer: _Issuer, same_subject: Iterable[_Issuer]) -> bool:
    """Return whether OpenSSL could pick `issuer` in place of another site's issuer that has another key."""
    rivals = (one for one in same_subject if one.trust_domain != issuer.trust_domain and one.key != issuer.key)
    return any(not issuer.key_id or one.key_id in (b"", issuer.key_id) for one in rivals)


def _anchors_of_key(copies: Sequence[_Issuer]) -> list[str]:
    """Return the anchors for the certificates that have one subject and key. Any site can make such a certificate."""
    domains = tuple(sorted({one.trust_domain for one in copies}))
    if "" in domains or not any(one.is_root for one in copies):
        return []
    if authentic := [one for one in copies if one.is_self_signed]:
        return [anchor(max(authentic, key=lambda one: one.expires_s).pem, domains)]
    # OpenSSL skips a copy that has expired, but not one whose limits forbid the chain.
    is_undisputed = len(domains) == 1 or len({one.pem for one in copies}) == 1
    return [anchor(one.pem, domains, keeps_limits=is_undisputed) for one in copies]


def is_self_issued(root_pem: str) -> bool:
    """Return whether a certificate names itself as its issuer. Raises ValueError if it cannot be read."""
    root = x509.load_pem_x509_certificate(root_pem.encode())
    return root.issuer == root.subject


@lru_cache(_CACHED_MAX)
def _read(pem: str) -> _Issuer | None:
    try:
        root = x509.load_pem_x509_certificate(pem.encode())
        key = public_key_der(root)
        subject = "".join(
            sorted(f"{one.oid.dotted_string}={''.join(str(one.value).split())}".lower() for one in root.subject)
        )
        key_ids = (one.value.digest for one in root.extensions if isinstance(one.value, x509.SubjectKeyIdentifier))
        key_id = next(key_ids, b"")
        expires_s = root.not_valid_after_utc.timestamp()
        return _Issuer(pem, subject, key, key_id, expires_s, _is_self_signed(root), _is_hash_of_key(key_id, root))
    except (*_UNREADABLE, x509.UnsupportedGeneralNameType):
        return None


def _is_self_signed(root: x509.Certificate) -> bool:
    try:
        root.verify_directly_issued_by(root)
    except (*_UNREADABLE, InvalidSignature):
        return False
    return True


def _is_hash_of_key(key_id: bytes, root: x509.Certificate) -> bool:
    """Return whether `key_id` is a hash, whole or truncated, of the bare key or of its SubjectPublicKeyInfo."""
    key = root.public_key()
    forms = [public_key_der(root)]
    if isinstance(key, rsa.RSAPublicKey):
        forms.append(key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.PKCS1))
    elif isinstance(key, ec.EllipticCurvePublicKey):
        forms.append(key.public_bytes(serialization.Encoding.X962, serialization.PublicFormat.UncompressedPoint))
    digests = (hashlib.new(name, form).digest() for name in _KEY_ID_HASHES for form in forms)
    return len(key_id) >= _KEY_ID_BYTES_MIN and any(digest.startswith(key_id) for digest in digests)
