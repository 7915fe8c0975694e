"""The link token: one line with everything that another datacenter needs to establish a link with this one.

    rostra-link1.BASE64URL(msgpack [secret, issuer, cluster ID, invited datacenter, expiry, addresses, keys] + checksum)

As with a join token, both sides derive a CA from the secret, and the issuer stores only that CA's certificate. The
establishing server proves that it has the token with a certificate of that CA. It recognizes the issuer's servers by
`keys`, which are prefixes of the hashes of their public keys, so a rotation of the cluster CA leaves a token valid.
"""

import base64
import binascii
import hashlib
import re
import ssl
from dataclasses import dataclass, field

from rostra.runtime.parsing.inputs import in_memory
from rostra.runtime.tls.enrolment_ca import JOIN_NAME, issue_enrolment, link_token_authority, pem
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import PREFIX as JOIN_PREFIX
from rostra.wire.errors import BadRequest
from rostra.wire.transport.frames import pack, unpack_first

PREFIX = "rostra-link1."
SECRET_BYTES = 32
KEY_BYTES = 16
CHECKSUM_BYTES = 4
CHARS_MAX = 8192
ADDRESSES_MAX = 8
KEYS_MAX = 16


@dataclass(frozen=True, slots=True)
class LinkToken:
    """A parsed link token. `issuer` is the datacenter that created it, and `invited` the only one that may use it."""

    secret: bytes = field(repr=False)
    issuer: str
    cluster_id: str
    invited: str
    expires_ms: int
    addresses: tuple[tuple[str, int], ...]
    keys: tuple[str, ...]

    def encode(self) -> str:
        keys = [bytes.fromhex(key[: 2 * KEY_BYTES]) for key in self.keys]
        packed = pack([self.secret, self.issuer, self.cluster_id, self.invited, self.expires_ms, self.addresses, keys])
        return PREFIX + base64.urlsafe_b64encode(packed + _checksum(packed)).decode().rstrip("=")


def parse_link_token(text: str) -> LinkToken:
    """Parse a link token. Raises BadRequest, whose message never quotes the secret `text`."""
    text = "".join(text.split())  # a terminal may have broken the line
    body = text.removeprefix(PREFIX)
    if text.startswith(JOIN_PREFIX):
        raise BadRequest("this is a join token, which admits a node; a link token comes from `rostra link create`")
    if body == text and re.match(r"rostra-link\d+\.", text):
        raise BadRequest("the link token was created by a newer version of Rostra: upgrade this datacenter")
    if body == text or len(text) > CHARS_MAX:
        raise BadRequest(f"not a link token: link tokens begin with {PREFIX} and come from `rostra link create`")
    try:
        raw = base64.b64decode(body + "=" * (-len(body) % 4), b"-_", validate=True)
        packed = raw[:-CHECKSUM_BYTES]
        if raw[-CHECKSUM_BYTES:] != _checksum(packed):
            raise ValueError
        secret, issuer, cluster_id, invited, expires_ms, places, keys = unpack_first(packed)
        addresses = tuple((host, port) for host, port in places)
        texts = (issuer, cluster_id, invited, *(host for host, _ in addresses))
        if not (
            isinstance(secret, bytes)
            and len(secret) == SECRET_BYTES
            and type(expires_ms) is int
            and all(isinstance(one, str) and 0 < len(one) <= 253 and one.isprintable() for one in texts)
            and 0 < len(addresses) <= ADDRESSES_MAX
            and all(type(port) is int and 0 < port < 65536 for _, port in addresses)
            and 0 < len(keys) <= KEYS_MAX
            and all(len(key) == KEY_BYTES for key in keys)
        ):
            raise ValueError
        return LinkToken(secret, issuer, cluster_id, invited, expires_ms, addresses, tuple(key.hex() for key in keys))
    except binascii.Error, TypeError, ValueError, AttributeError:
        raise BadRequest("the link token is damaged: copy the whole line, or create a new token") from None


def token_ca(secret: bytes) -> tuple[str, str]:
    """Return the ID of the token with this secret, and the certificate of its CA as PEM."""
    certificate, _ = link_token_authority(secret)
    return certificate.subject.rfc4514_string().removeprefix(f"CN={JOIN_NAME}"), pem(certificate)


def token_context(token: LinkToken, identity: NodeIdentity) -> ssl.SSLContext:
    """Return a client context that proves possession of `token`. Blocks, and raises OSError.

    The context verifies no CA. The caller must compare the server's key with `token.keys` before it sends anything.
    """
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = serialization.load_pem_private_key(identity.key_path.read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    certificate = issue_enrolment(link_token_authority(token.secret), key, identity.node_id, identity.node_name)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with in_memory(pem(certificate)) as path:
        context.load_cert_chain(path, identity.key_path)
    return context


def _checksum(packed: bytes) -> bytes:
    return hashlib.sha256(packed).digest()[:CHECKSUM_BYTES]
