"""The join token: one line with everything that a new node needs to join a cluster.

    rostra1.BASE64URL(msgpack [secret, certificate of the cluster CA as DER, [[host:port, key] of a server, …]])

The issuing server and the new node each derive the same CA from the secret (`enrolment_ca.py`). Servers store only that
CA's certificate, and the node never sends the secret. The node trusts only the cluster CA. `key` is a prefix of the
hash of a server's public key; a server that is not listed must prove itself (`server_proof.py`).
"""

import base64
import binascii
import ssl
from dataclasses import dataclass, field

from rostra.wire.errors import BadRequest
from rostra.wire.transport.frames import pack, unpack_first

PREFIX = "rostra1."
SECRET_BYTES = 32
KEY_BYTES = 16
CHARS_MAX = 4096
SERVERS_MAX = 7


@dataclass(frozen=True, slots=True)
class JoinToken:
    """A parsed join token.

    `ca_pem` is the cluster CA's certificate. `servers` has a pair for each server: its RPC "host:port", and a hex
    prefix of the hash of its public key.
    """

    secret: bytes = field(repr=False)
    ca_pem: str = field(repr=False)
    servers: tuple[tuple[str, str], ...]

    def __str__(self) -> str:
        servers = [[address, bytes.fromhex(key[: 2 * KEY_BYTES])] for address, key in self.servers]
        packed = pack([self.secret, ssl.PEM_cert_to_DER_cert(self.ca_pem), servers])
        return PREFIX + base64.urlsafe_b64encode(packed).decode().rstrip("=")


def parse_join_token(text: str) -> JoinToken:
    """Parse a join token. Raises BadRequest, whose message never quotes the secret `text`."""
    text = "".join(text.split())  # a terminal may have broken the line
    body = text.removeprefix(PREFIX)
    if text.startswith("rostra-link"):
        raise BadRequest("this is a link token, which links datacenters; use `rostra join-token create` for a node")
    if body == text or len(text) > CHARS_MAX:
        raise BadRequest(f"not a join token: join tokens begin with {PREFIX} and come from `rostra join-token create`")
    try:
        secret, ca_der, servers = unpack_first(base64.b64decode(body + "=" * (-len(body) % 4), b"-_", validate=True))
        if not (isinstance(secret, bytes) and len(secret) == SECRET_BYTES and isinstance(ca_der, bytes)):
            raise ValueError
        known = tuple((address, key.hex()) for address, key in servers)
        if not 0 < len(known) <= SERVERS_MAX or not all(
            ":" in address and len(key) == 2 * KEY_BYTES for address, key in known
        ):
            raise ValueError
        return JoinToken(secret, ssl.DER_cert_to_PEM_cert(ca_der), known)
    except binascii.Error, TypeError, ValueError, AttributeError:
        raise BadRequest("the join token is damaged: copy the whole line, or create a new token") from None
