"""A server's proof to a joining node that it is a server, although the node's join token does not list it.

Clients have certificates from the cluster CA too, but only servers hold the CA's key. The proof is that key's signature
of both TLS keys of the connection, so no other node can replay it.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def prove_server(ca_key_pem: str, server_key_hash: str, node_key_hash: str) -> bytes:
    """Return a server's proof for one joining node."""
    key = serialization.load_pem_private_key(ca_key_pem.encode(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key.sign(_statement(server_key_hash, node_key_hash), ec.ECDSA(hashes.SHA256()))


def is_server_proof(proof: object, ca_pem: str, server_key_hash: str, node_key_hash: str) -> bool:
    """Return whether the key of the CA in `ca_pem` made `proof` for this server and node."""
    key = x509.load_pem_x509_certificate(ca_pem.encode()).public_key()
    if not isinstance(proof, bytes) or not isinstance(key, ec.EllipticCurvePublicKey):
        return False
    try:
        key.verify(proof, _statement(server_key_hash, node_key_hash), ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def _statement(server_key_hash: str, node_key_hash: str) -> bytes:
    return f"rostra: this server admitted this node, 1\0{server_key_hash}\0{node_key_hash}".encode()
