"""Faults of in-process servers, such as isolation and invalid certificates, and the conditions that report them."""

from dataclasses import replace
from typing import Any

from cryptography import x509

from rostra.runtime.observability import conditions
from rostra.server.ca import issue, rotation
from rostra.server.ca.providers import BuiltIn
from rostra.server.state.mesh.authority import authority_of
from rostra.server.wiring.server import Server
from tests.support.waiting import eventually


def isolate(server: Server) -> None:
    """Cut `server` off from the other servers, and from nobody else."""

    async def refuse(*_: Any) -> Any:
        raise ConnectionRefusedError

    assert server.node.raft is not None
    server.node.raft._links._dial = refuse
    server.endpoint._accept_raft = lambda _, connection: connection.abort("isolated")
    for link in server.node.raft._links.links.values():
        if link.connection is not None:
            link.connection.abort("isolated")


def condition(part):
    return next((one for one in conditions.current() if one.part == part), None)


async def store_chain(server, *, root_ahead_s=0, ahead_s=0, has_wrong_key=False):
    """Store a chain without testing it, and return its root."""
    await eventually(lambda: server.node.tables.roots.rows)
    ca = authority_of(server.node.tables)
    domain = ca.active.trust_domain
    now_ms = server.node.wall_ms()
    fields, root_key = issue.create_root(domain, now_ms + root_ahead_s * 1000, 1)
    provider = BuiltIn(fields["cert_pem"], root_key)
    key = issue.create_key()
    chain = provider.sign(issue.intermediate_request(key, domain), now_ms + ahead_s * 1000, 365 * 86_400)
    root = issue.root_row(x509.load_pem_x509_certificates(chain.encode()), domain)
    secrets = await server.parts.mesh_ca._sealed(root, provider, root_key if has_wrong_key else key)
    await server.node.own_write(rotation.with_root(replace(ca, roots={}, secrets={}), root, secrets).command("test"))
    return root
