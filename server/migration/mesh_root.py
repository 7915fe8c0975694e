"""Gives Consul and Rostra one mesh root, so that their sidecars accept each other.

`server/migration/__init__.py` defines the terms.
"""

import secrets

from cryptography import x509

from rostra.mesh.fields import Json
from rostra.server.ca import issue
from rostra.server.ca.mesh_ca import MeshCa
from rostra.server.ca.settings import read_config, settings_of
from rostra.server.migration.consul import Consul, Unavailable
from rostra.server.node.server_node import ServerNode
from rostra.server.state.mesh.authority import authority_of
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict

#: How long Rostra trusts Consul's previous root, while Consul reissues its leaf certificates.
PREVIOUS_ROOT_MS = 3_600_000
_VAULT_FAILS = (
    "cannot use Consul's root in Vault: {}. Give Rostra its own settings for Consul's RootPKIPath with"
    " `rostra connect ca set-config`, and then repeat this step"
)


async def consul_roots(consul: Consul) -> Json | None:
    """Return Consul's roots and trust domain, or None if it has no mesh."""
    reply = await consul.request("GET", "connect/ca/roots", accepts=(500,))
    if reply.status == 200:
        return dict(reply.json()) if reply.json()["Roots"] else None
    if "must be enabled" not in reply.text:
        raise Unavailable(f"cannot read Consul's mesh roots: {reply.text}")
    return None


async def shared_root(node: ServerNode, consul: Consul) -> str:
    """Return the ID of Rostra's active root if Consul has that root and the same trust domain, or else ""."""
    theirs = await consul_roots(consul)
    own = next((row for row in node.tables.roots.rows.values() if row.active), None)
    if theirs is None or own is None or own.trust_domain != theirs["TrustDomain"]:
        return ""
    return own.id if any(own.cert_pem.strip() in root["RootCert"] for root in theirs["Roots"]) else ""


def provider_of_rostra(node: ServerNode) -> str:
    return settings_of(authority_of(node.tables).config).provider


async def obstacles_to_sharing(node: ServerNode, consul: Consul, *, discards: bool) -> list[str]:
    if await consul_roots(consul) is None:
        return ["Consul has no service mesh: skip this step"]
    found = []
    config = await consul.get("connect/ca/configuration")
    theirs = config["Provider"]
    own = provider_of_rostra(node)
    if theirs not in ("consul", "vault") or own not in ("consul", theirs):
        found.append(
            f"the CA provider is {theirs} in Consul and {own} here: configure the same root and cluster_id in both"
            " yourself"
        )
    elif theirs != own:
        try:
            read_config(config)
        except BadRequest as error:
            found.append(_VAULT_FAILS.format(error.message))
    if len(await consul.get("catalog/datacenters")) > 1:
        found.append("Consul is federated, so a new root would change its other datacenters too")
    proxy = await node.read(lambda tables: next((row for row in tables.services.rows.values() if row.kind), None))
    if proxy is not None and not discards:
        found.append(
            f"Rostra's catalog has proxies, such as {proxy.id} on {proxy.node}. Calls between those that Rostra runs"
            " fail until they have new certificates: accept that with -force"
        )
    return found


async def share_root(node: ServerNode, consul: Consul, mesh_ca: MeshCa, caller: Caller) -> str:
    """Use Consul's root if Vault has it, or else give both clusters a new one. Return a note for the operator."""
    roots = await consul.get("connect/ca/roots")
    trust_domain = roots["TrustDomain"]
    active = next(one["RootCert"] for one in roots["Roots"] if one["Active"])
    theirs = await consul.get("connect/ca/configuration")
    if theirs["Provider"] == "vault":
        try:
            await mesh_ca.adopt_vault(trust_domain, theirs, active, caller)
        except BadRequest as error:
            raise Conflict(_VAULT_FAILS.format(error.message)) from None
        return (
            "Vault has signed Rostra's intermediate, and Consul is unchanged. Before you revoke Consul's credential"
            " for Vault, make sure that Rostra has its own: `rostra connect ca set-config`."
        )
    # Consul does not reveal the key of its own root. It cross-signs the new one.
    previous = issue.root_row([x509.load_pem_x509_certificate(active.encode())], trust_domain)
    root, key_pem = issue.create_root(trust_domain, node.wall_ms(), 1 + secrets.randbits(31))
    supplied = {"PrivateKey": key_pem, "RootCert": str(root["cert_pem"])}
    await mesh_ca.start_over(trust_domain, supplied, previous, node.wall_ms() + PREVIOUS_ROOT_MS)
    config = theirs["Config"] | {"PrivateKeyType": "ec", "PrivateKeyBits": 256}
    await consul.put("connect/ca/configuration", {"Provider": "consul", "Config": config | supplied})
    return "Consul now reissues its certificates. Rostra trusts its previous root for an hour."
