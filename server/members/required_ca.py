"""With `verify_incoming_rpc`, the shared secret alone admits no node and no link: each also needs a certificate.

A join token, a certificate from the cluster CA or a key that is already enrolled needs no such proof.
"""

import asyncio
from collections.abc import Callable, Sequence
from datetime import UTC, datetime

from rostra.runtime.tls.ca_proof import HELLO_FIELD, proof_problem
from rostra.runtime.tls.https import HttpsFiles
from rostra.runtime.tls.peer import peer_issuer_key
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.state.membership.cluster_ca import has_key
from rostra.wire.errors import Denied
from rostra.wire.transport.connection import FrameConnection


class RequiredCa:
    """The files of the CAs are read for each new node, so a change needs no restart."""

    def __init__(self, node: ServerNode, ca_file: str, ca_path: str, cluster_cas: Callable[[], Sequence[str]]) -> None:
        self._node = node
        self._files = HttpsFiles("", "", ca_file, True, ca_path)
        self._cluster_cas = cluster_cas

    async def check(self, connection: FrameConnection, peer: Peer, hello: dict[str, object]) -> None:
        """Raise Denied if only the shared secret vouches for the peer."""
        if peer.local or peer.join_token or has_key(self._cluster_cas(), peer_issuer_key(connection.ssl_object)):
            return
        member = self._node.store.tables.members.get(peer.name)
        if member is not None and member.key_hash == peer.key_hash:
            return
        if problem := await asyncio.to_thread(self._problem, hello.get(HELLO_FIELD), peer.key_hash):
            raise Denied(
                f"server {self._node.name} has verify_incoming_rpc, so {peer.name} needs a certificate of its CA"
                f" besides `encrypt`, but {problem}: set cert_file and key_file on Rostra 0.8.0 or later, or use a"
                " join token"
            )

    def _problem(self, proof: object, key_hash: str) -> str:
        try:
            cas_pem = self._files.anchors()
        except ValueError as error:
            return f"the server cannot read its CAs ({error})"
        return proof_problem(proof, key_hash, cas_pem, datetime.now(UTC))
