"""The recovery key, which decrypts the recovery data in a saved snapshot, and the format of its file.

Servers know only the public key, and encrypt to it with HPKE (RFC 9180). The file has one line:
`rostra-recovery1.CLUSTER_ID.KEY_ID.BASE64URL(X25519 private key)`. The cluster ID is used only in error messages. The
key ID is the start of the SHA-256 of the public key, so it also serves as a checksum.
"""

import base64
import hashlib
import re
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from rostra.wire.errors import BadRequest

PREFIX = "rostra-recovery1"
_LINE = re.compile(PREFIX + r"\.([0-9A-Za-z-]{1,64})\.([0-9A-Za-z]{16})\.([0-9A-Za-z_-]{43})")
_INFO = b"rostra recovery v1"


@dataclass(frozen=True, slots=True)
class RecoveryKey:
    cluster_id: str
    private_key: X25519PrivateKey = field(repr=False)

    @classmethod
    def generate(cls, cluster_id: str) -> RecoveryKey:
        return cls(cluster_id, X25519PrivateKey.generate())

    @classmethod
    def parse(cls, text: str) -> RecoveryKey:
        """Parse the line of a key file. Raises BadRequest, whose message never quotes the secret `text`."""
        if (found := _LINE.fullmatch(text.strip())) is None:
            raise BadRequest(f"not a recovery key, or a damaged one: expected one line that starts with {PREFIX}")
        key = cls(found[1], X25519PrivateKey.from_private_bytes(base64.urlsafe_b64decode(found[3] + "=")))
        if key.id != found[2]:
            raise BadRequest(
                "the recovery key is damaged: it does not match the key ID in its line; check it for a typo, or use"
                " another copy"
            )
        return key

    @property
    def public_key(self) -> bytes:
        return self.private_key.public_key().public_bytes_raw()

    @property
    def id(self) -> str:
        return key_id(self.public_key)

    def line(self) -> bytes:
        """Return the content of a key file, which is secret."""
        secret = base64.urlsafe_b64encode(self.private_key.private_bytes_raw()).decode().rstrip("=")
        return f"{PREFIX}.{self.cluster_id}.{self.id}.{secret}\n".encode()

    def decrypt(self, data: bytes) -> bytes:
        """Decrypt what `encrypt` produced for this key. Raises BadRequest."""
        try:
            return bytes(_suite().decrypt(data, self.private_key, info=_INFO))
        except InvalidTag, ValueError:
            raise BadRequest(f"recovery key {self.id} cannot decrypt the snapshot: it was modified") from None


def key_id(public_key: bytes) -> str:
    return hashlib.sha256(public_key).hexdigest()[:16]


def encrypt(public_key: bytes, data: bytes) -> bytes:
    """Encrypt to a recovery key. Raises BadRequest if `public_key` is not usable."""
    try:
        return bytes(_suite().encrypt(data, X25519PublicKey.from_public_bytes(public_key), info=_INFO))
    except ValueError, TypeError:
        raise BadRequest("the public key is not a valid X25519 key of 32 bytes") from None


def _suite() -> hpke.Suite:
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
