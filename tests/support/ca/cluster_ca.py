"""The progress of a cluster CA rotation, and node certificates with a chosen issuer and lifetime."""

import time

from rostra.runtime.tls.identity import NodeIdentity
from rostra.server.ca.issue import sign_node
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY
from rostra.server.wiring.server import Server
from rostra.wire.feature_level import LEVEL
from tests.support.cluster.clients import leader
from tests.support.servers import Cluster
from tests.support.waiting import eventually

DAY_S = 86_400


async def has_begun(cluster: Cluster) -> None:
    await eventually(lambda: leader(cluster).node.level.in_force == LEVEL)
    await eventually(lambda: all(server.host.identity.is_enrolled for server in cluster.servers.values()))


def is_done(server: Server) -> bool:
    row = server.node.store.tables.cluster_ca.get("")
    return row is not None and not (row.next_pem or row.former_pem)


def issue_node_certificate(
    server: Server, identity: NodeIdentity, *, ended_s_ago: float = 0.0, ca: tuple[str, str] | None = None
) -> str:
    """A certificate for that node, by the cluster CA or by `ca`; with `ended_s_ago` it lasted a day until then."""
    store = server.node.store
    cert_pem, key_pem = ca or (store.tables.cluster.rows[""].ca_cert_pem, str(store.secret(CLUSTER_CA_KEY)))
    begin_s = time.time() - ended_s_ago - DAY_S if ended_s_ago else time.time()
    about = {"node_id": identity.node_id, "name": identity.node_name, "role": "client"}
    return sign_node(cert_pem, key_pem, identity.public_key, **about, now_ms=int(begin_s * 1000), serial=7, ttl_s=DAY_S)
