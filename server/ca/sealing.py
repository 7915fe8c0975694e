"""Private keys on their way into a snapshot, and back: only who has the cluster secret (`encrypt`) can read them.

A snapshot goes to many who may read its keys and values, but must not speak as every service of the mesh for ten years:
to the agent that saves it, to a backup server. A sealed key is base64 of a nonce and what AES-GCM made of it.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from rostra.runtime.tls.secret import Secret
from rostra.wire.errors import BadRequest

_HKDF_INFO = b"rostra snapshot v1"
_NONCE_BYTES = 12


def seal(secret: Secret, name: str, key_pem: str) -> str:
    """`name` is sealed with it: no key can take the place of another."""
    nonce = os.urandom(_NONCE_BYTES)
    return base64.b64encode(nonce + _cipher(secret).encrypt(nonce, key_pem.encode(), name.encode())).decode()


def unseal(secrets: Sequence[Secret], name: str, sealed: str) -> str:
    """The key, sealed with one of these secrets. Raises BadRequest."""
    try:
        data = base64.b64decode(sealed, validate=True)
    except ValueError:
        data = b""
    for secret in secrets:
        try:
            return _cipher(secret).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], name.encode()).decode()
        except (InvalidTag, ValueError):
            continue
    raise BadRequest(
        "the keys of the mesh's CA in this snapshot open only with the `encrypt` of the cluster that it is from:"
        ' start the servers with both, encrypt = "NEW,OLD", or leave the present CA as it is with -keep=ca'
    )


def _cipher(secret: Secret) -> AESGCM:
    return AESGCM(HKDF(hashes.SHA256(), 32, salt=None, info=_HKDF_INFO).derive(secret.value))
