"""Requests leaf certificates from in-process servers."""

from typing import Any

from rostra.runtime.tls.csr import create_csr
from tests.support.servers import Cluster
from tests.support.waiting import eventually


async def leaf(cluster: Cluster, at: str) -> Any:
    await cluster.leading()
    tables = await eventually(lambda: cluster.servers[at].node.tables.roots.rows and cluster.servers[at].node.tables)
    _, csr_pem = create_csr(f"spiffe://{tables.ca.rows[''].trust_domain}/ns/default/dc/dc1/svc/web")
    return await cluster.call("connect.sign", {"service": "web", "csr_pem": csr_pem}, at=at)
