"""Issues node certificates from the cluster CA, and records which CA certificates (trust anchors) each node trusts.

A certificate is issued for the key that the node presented in the TLS handshake, and for the name that the member list
has for that key. The request cannot choose the key or the name.
"""

import secrets

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.tls.node_role import CLIENT_ONLY
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY, NodeReports
from rostra.server.state.membership.cluster_ca import trust_of
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError
from rostra.wire.methods import NoArguments
from rostra.wire.methods.ca import NODE_CERTIFICATE, NODE_REPORT_ANCHORS, AnchorReport, NodeCertificate
from rostra.wire.values.address import is_address

#: Signing costs about 1 ms; more than this many waiting means that somebody asks in a loop.
SIGNING_MAX = 256
#: A node that asks again for a certificate within this time gets the same one.
CERTIFICATE_AGAIN_S = 60.0
CERTIFICATES_KEPT = 4096
ANCHORS_MAX = 8


def bound_member(node: ServerNode, peer: Peer) -> MemberRow:
    """Return the member with the peer's name, node ID and TLS-verified key. Raises Denied if there is none."""
    if peer.local or not peer.public_key:
        raise Denied("only for nodes that present a certificate: a server's agent uses its server's certificate")
    member = node.store.tables.members.get(peer.name)
    if member is None or member.key_hash != peer.key_hash or member.node_id != peer.node_id:
        raise Denied(f"node {peer.name} is not bound to the key and node id that it presents; it must enrol again")
    return member


class NodeCertificates:
    """Handlers that issue node certificates and record trust anchors."""

    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._signing = 0
        #: Recently issued certificates: their subject and trust -> (time of issue, response).
        self._certificates: LimitedMap[tuple[object, ...], tuple[float, NodeCertificate]] = LimitedMap(
            CERTIFICATES_KEPT
        )
        self.table = method_table(
            handle(NODE_CERTIFICATE, self.node_certificate, by_node_key),
            handle(NODE_REPORT_ANCHORS, self.node_report, by_node_key),
        )

    async def node_certificate(self, peer: Peer, args: NoArguments, caller: Caller | None) -> NodeCertificate:
        await self._node.barrier("default")
        member = bound_member(self._node, peer)
        proved = peer.address if peer.address == member.address else ""  # an advertised address alone is no proof
        return await self.certificate_for(member, peer.public_key, proved)

    async def certificate_for(self, member: MemberRow, public_key: bytes, address: str) -> NodeCertificate:
        """Issue a certificate for a member whose key and address are verified. Raises NoLeader if there is no
        CA yet.
        """
        from rostra.server.ca.issue import NODE_TTL_S, sign_node

        store = self._node.store
        cluster = store.tables.cluster.get("")
        key_pem = store.secret(CLUSTER_CA_KEY)
        if cluster is None or not cluster.ca_cert_pem or not key_pem:
            raise NoLeader("the cluster CA is not ready yet: the first leader creates it")
        address = address if is_address(address) else ""
        trust = trust_of(store.tables)
        role = CLIENT_ONLY if member.role == "client" else member.role
        wanted = (member.key_hash, member.name, member.node_id, role, address, trust)
        clock = self._node.trusted_clock.read()
        now_s = clock.now_ms / 1000
        made = self._certificates.get(wanted)
        # The cache uses the wall clock, like the certificate, so one issued before a clock jump is not reused.
        if made is not None and 0 <= now_s - made[0] < CERTIFICATE_AGAIN_S:
            return made[1]
        if self._signing >= SIGNING_MAX:
            raise RostraError("too many certificate requests at once; try again")
        self._signing += 1
        try:
            certificate = await in_essential_thread(
                sign_node,
                cluster.ca_cert_pem,
                key_pem,
                public_key,
                node_id=member.node_id,
                name=member.name,
                role=role,
                now_ms=clock.now_ms,
                # If the clock was wrongly set back, the node must not be locked out once it is corrected.
                ttl_s=NODE_TTL_S + (clock.latest_ms - clock.now_ms) // 1000,
                serial=secrets.randbits(120) | 1,
                address=address,
            )
        finally:
            self._signing -= 1
        answer: NodeCertificate = {
            "cert_pem": certificate,
            "anchors_pem": "".join(trust.anchors),
            "trusts_secret": trust.trusts_secret,
        }
        self._certificates[wanted] = (now_s, answer)
        kept = self._certificates
        too_old = now_s - CERTIFICATE_AGAIN_S
        while kept and next(iter(kept.values()))[0] < too_old:
            kept.popitem(last=False)
        return answer

    async def node_report(self, peer: Peer, args: AnchorReport, caller: Caller | None) -> bool:
        anchors = args["anchors"]
        issuer = args.get("issuer", "")
        if type(anchors) is not tuple or len(anchors) > ANCHORS_MAX:
            raise BadRequest(f"anchors are a list of at most {ANCHORS_MAX}")
        for anchor in (*anchors, *([issuer] if issuer else ())):
            if type(anchor) is not str or len(anchor) != 64 or not set(anchor) <= set("0123456789abcdef"):
                raise BadRequest("an anchor is named by its SHA-256 in hexadecimal")
        await self._node.barrier("default")
        return await self.report(bound_member(self._node, peer), anchors, issuer)

    async def report(self, member: MemberRow, anchors: tuple[str, ...], issuer: str) -> bool:
        """Record in the Raft log which CAs a node trusts and which CA issued its certificate. Return False if nothing
        changed.
        """
        issuers = (issuer,) if issuer else ()
        if member.anchors == anchors and (not issuers or member.issuer == issuer):
            return False
        reports = NodeReports(reports=((member.name, member.version, anchors),), issuers=issuers)
        await self._node.own_write(reports, hold_s=5)
        return True
