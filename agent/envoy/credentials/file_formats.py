"""Check that certificate, key, CA and JWKS files are complete. No error message quotes their content."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress

from rostra.acl.claims import signing_keys

PAIR, CA, JWKS = "pair", "ca", "jwks"
_BEGIN = "-----BEGIN"
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]{1,40})-----[A-Za-z0-9+/=\s]++-----END \1-----", re.ASCII)


def checked(kind: str, paths: Sequence[str], contents: Sequence[bytes]) -> tuple[str, ...]:
    """Return the text to send to Envoy for each file. Raises ValueError."""
    texts = [one.decode("utf-8-sig", errors="replace") for one in contents]
    if kind == JWKS:
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            listed = json.loads(texts[0])["keys"]
            if keys := signing_keys(listed):
                return (texts[0] if len(keys) == len(listed) else json.dumps({"keys": keys}),)
        raise ValueError(f"{paths[0]} is not a complete JSON Web Key Set with at least one signing key")
    certificates = _blocks(paths[0], texts[0], "CERTIFICATE", "CRL")
    if kind == CA:
        return (certificates,)
    key = _blocks(paths[1], texts[1], "PRIVATE KEY")
    if _is_mismatched(certificates, key):
        raise ValueError(f"the certificate {paths[0]} does not match the key {paths[1]}")
    return certificates, key


def expiry(chain: bytes) -> float:
    """Return when the first certificate expires, as a Unix time, or 0 if it cannot be parsed."""
    from cryptography import x509

    with suppress(ValueError, x509.InvalidVersion):
        return x509.load_pem_x509_certificate(chain).not_valid_after_utc.timestamp()
    return 0.0


def _blocks(path: str, text: str, *labels: str) -> str:
    """Return the PEM blocks whose label ends with one of `labels`."""
    rest = _BLOCK.sub("", text)
    last_line = rest.rpartition("\n")[2]
    if f"\n{_BEGIN}" in f"\n{rest}" or "\0" in rest or (last_line and _BEGIN.startswith(last_line)):
        raise ValueError(f"{path} is incomplete, encrypted or not in PEM format")
    if found := "".join(f"{one[0]}\n" for one in _BLOCK.finditer(text) if one[1].endswith(labels)):
        return found
    raise ValueError(f"{path} has no {labels[0].lower()} in PEM format")


def _is_mismatched(chain: str, key: str) -> bool:
    """Compare the public keys. Envoy judges what cannot be parsed here, because its parser is more tolerant."""
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    with suppress(ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
        private = load_pem_private_key(key.encode(), None, unsafe_skip_rsa_key_validation=True)  # it signs nothing
        return private.public_key() != x509.load_pem_x509_certificate(chain.encode()).public_key()
    return False
