"""A JWT that does not expire, and the key that verifies it, for generated logins."""

import base64

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

_KEY = ec.derive_private_key(7, ec.SECP256R1())


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _token() -> str:
    signed = ".".join(map(_encoded, (b'{"alg":"ES256"}', b'{"sub":"web","nbf":1,"exp":4000000000}')))
    numbers = utils.decode_dss_signature(_KEY.sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
    return f"{signed}.{_encoded(b''.join(number.to_bytes(32, 'big') for number in numbers))}"


PUBLIC_KEY_PEM = (
    _KEY.public_key().public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()
)
TOKEN = _token()
