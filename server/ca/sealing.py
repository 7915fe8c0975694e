"""Encrypts private keys in saved snapshots, so that only holders of the cluster secret (`encrypt`) can read them.

A snapshot passes through agents and backup servers, which may read its data but must not be able to impersonate
services. A sealed key is the base64 of a nonce followed by the AES-GCM ciphertext.
"""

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
    """Encrypt a private key with `secret`. The encryption also authenticates `name`, so that stored keys cannot be
    swapped.
    """
    nonce = os.urandom(_NONCE_BYTES)
    return base64.b64encode(nonce + _cipher(secret).encrypt(nonce, key_pem.encode(), name.encode())).decode()


def unseal(secrets: Sequence[Secret], name: str, sealed: str) -> str:
    """Decrypt a key that was sealed with one of these secrets. Raises BadRequest."""
    try:
        data = base64.b64decode(sealed, validate=True)
    except ValueError:
        data = b""
    for secret in secrets:
        try:
            return _cipher(secret).decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], name.encode()).decode()
        except InvalidTag, ValueError:
            continue
    raise BadRequest(
        "the keys of the mesh's CA in this snapshot open only with the `encrypt` of the cluster that it is from:"
        ' start the servers with both, encrypt = "NEW,OLD", or leave the present CA as it is with -keep=ca'
    )


def _cipher(secret: Secret) -> AESGCM:
    return AESGCM(HKDF(hashes.SHA256(), 32, salt=None, info=_HKDF_INFO).derive(secret.value))
