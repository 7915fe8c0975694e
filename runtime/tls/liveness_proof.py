"""A node's proof of liveness: its signature over its name and a fresh nonce from the leader.

In an indirect probe, other agents relay the nonce to the node and the proof back. They cannot forge a proof, so they
need not be trusted.
"""

import hashlib
from pathlib import Path

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

NONCE_BYTES = 16
#: The size of a public key of P-256.
_KEY_BYTES = 91
#: A key and a signature, which has 72 bytes at most.
PROOF_BYTES_MAX = 91 + 72
#: Timeout of a probe, equal to that of the failure check that it is part of.
PROBE_S = 2.5


class Prover:
    """Signs liveness proofs. Raises OSError or ValueError if the node key cannot be read."""

    def __init__(self, key_path: Path, name: str) -> None:
        key = serialization.load_pem_private_key(key_path.read_bytes(), None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError(f"{key_path}: not a node key")
        self._key = key
        self._name = name
        form = serialization.PublicFormat.SubjectPublicKeyInfo
        self._public = key.public_key().public_bytes(serialization.Encoding.DER, form)

    def prove(self, nonce: bytes) -> bytes:
        return self._public + self._key.sign(_signed(self._name, nonce), ec.ECDSA(hashes.SHA256()))


def is_proof(proof: object, name: str, key_hash: str, nonce: bytes) -> bool:
    """Return whether `proof` is a signature of `nonce` by the node with this name and key."""
    if type(proof) is not bytes or hashlib.sha256(proof[:_KEY_BYTES]).hexdigest() != key_hash:
        return False
    try:
        key = serialization.load_der_public_key(proof[:_KEY_BYTES])
        if not isinstance(key, ec.EllipticCurvePublicKey):
            return False
        key.verify(proof[_KEY_BYTES:], _signed(name, nonce), ec.ECDSA(hashes.SHA256()))
    except InvalidSignature, UnsupportedAlgorithm, ValueError:
        return False
    return True


def _signed(name: str, nonce: bytes) -> bytes:
    """Return the bytes to sign. The prefix keeps the signature from being valid for a TLS handshake or the
    audit log.
    """
    return b"rostra: this node lives\0" + name.encode() + b"\0" + nonce
