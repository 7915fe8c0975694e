"""Lets a server prove that it belongs to the cluster, to a peer whose Raft configuration is too old to list it.

A server that was down while the others were replaced knows none of the current servers. Their node certificates prove
an identity, but not that the node is a server. However, only current and past servers hold the cluster CA's private
key, which is in the Raft log.

So a server sends an *introduction*: its Raft configuration and an HMAC made with the CA key. The HMAC covers the
sender's TLS key, so no other node can replay the introduction. A receiver that has no leader then accepts the sender's
Raft messages (`RaftLog.introduce`). The sender's vote is not counted, because only the Raft log decides membership. The
functions are pure; `roster.py` and `rediscovery.py` call them.
"""

import hmac
from collections.abc import Mapping

from rostra.server.members.bootstrap_file import Membership, dump_membership, parse_membership

_PURPOSE = "rostra: this key is a server's, 1"


def introduce(membership: Membership, key_hash: str, ca_key_pem: str) -> dict[str, object]:
    """Return the fields `membership` and `proof`, which a server adds to its "bootstrap.join" request.

    The proof is an HMAC made with the CA key. It shows that the owner of `key_hash` is a server of this cluster.
    """
    return {"membership": dump_membership(membership), "proof": _proof(membership.cluster_id, key_hash, ca_key_pem)}


def introduced(
    message: Mapping[str, object], key_hash: str, *, me: str, cluster_id: str, ca_key_pem: str
) -> Membership | None:
    """Verify that the sender of `message` is a server of this cluster, and return the member list that it sent.

    `key_hash` is the sender's TLS-verified key hash, and `me` is this server's key hash. Return None if the proof is
    invalid, or if the list does not include both servers. Raises BadRequest for a malformed list.
    """
    proof = message.get("proof")
    if not isinstance(proof, str) or not hmac.compare_digest(
        proof.encode(), _proof(cluster_id, key_hash, ca_key_pem).encode()
    ):
        return None
    membership = parse_membership(message.get("membership"))
    is_ours = membership.cluster_id == cluster_id and membership.has_key(me) and membership.has_key(key_hash)
    return membership if is_ours else None


def _proof(cluster_id: str, key_hash: str, ca_key_pem: str) -> str:
    return hmac.new(ca_key_pem.encode(), f"{_PURPOSE}\0{cluster_id}\0{key_hash}".encode(), "sha256").hexdigest()
