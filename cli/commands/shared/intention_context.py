"""Reads from a cluster what decides a call besides its intention."""

from rostra.acl.intention import ANY, Origin
from rostra.cli.api import Client, path
from rostra.cli.errors import Failed
from rostra.mesh.entries import GLOBAL, INTENTIONS

DECIDING_KINDS = (INTENTIONS, "service-defaults", GLOBAL[0])


def federated_origins(client: Client) -> dict[str, Origin]:
    """Return the other datacenters of the federation, as `Policy` takes them. The agent lists its own first."""
    return {name: Origin(name) for name in client.get(path("catalog", "datacenters"))[1:]}


def default_allows(client: Client) -> bool:
    answer = client.request("GET", path("config", INTENTIONS, ANY))
    if "X-Rostra-Default-Intention" not in answer.headers:
        raise Failed(f"{client.address} does not report its default intention policy: {answer.text[:200]}")
    return answer.headers["X-Rostra-Default-Intention"] == "allow"
