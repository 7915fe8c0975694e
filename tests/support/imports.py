"""Registering, exporting and reading services at the sites of `Sites`, without agents."""

import asyncio
from typing import Any

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.federation.link import EXPORTS
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.wiring.server import Server
from tests.support.sites import Sites


def ask(server: Server, query: Any) -> dict[Any, Any]:
    return dict(server.node.store.evaluate(query).rows())


async def register(server: Server, name: str, *, node: str = "n1", status: str = "passing", **fields: Any) -> None:
    """Register an instance with one check. `fields` are those of `ServiceRow`."""
    service = {"id": name, "name": name, "port": 80, **fields}
    check = {"id": f"{service['id']}-alive", "service_id": service["id"], "status": status, "output": "secret"}
    await server.node.own_write(Register(node, "10.0.0.1", service=service, checks=(check,)))


async def register_proxy(server: Server, name: str, **fields: Any) -> None:
    proxy = {"destination_service_name": name, "local_service_port": 80, "config": {"key": "secret"}}
    await register(server, f"{name}-sidecar-proxy", kind="connect-proxy", proxy=proxy, port=21000, **fields)


async def export(server: Server, peer: str, *names: str) -> None:
    services = [{"Name": name, "Consumers": [{"Peer": peer}]} for name in names]
    await write_entries(server, {"Kind": "exported-services", "Name": "default", "Services": services})


async def write_entries(server: Server, *entries: dict[str, Any]) -> None:
    await server.node.own_write(ChangeEntries(entries))


async def peer(sites: Sites, a: str, b: str) -> None:
    """Make two sites peers, each of which names the other by its datacenter."""
    pairs = ((a, b), (b, a))
    await asyncio.gather(*(sites.introduce(*pair, grants=(EXPORTS,), peer_datacenter=pair[1]) for pair in pairs))
    await sites.connected(a, b)
