"""Warnings for a write that names a site which is not linked, or a service which a peer does not export.

Such a write is accepted, because the link or the export may follow.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping

from rostra.agent.cluster.interface import Key, Row
from rostra.mesh.fields import Json
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.imported import IMPORTED, ImportedService, ImportedServices
from rostra.server.state.federation.link import ACCEPTED, LinkRow, Links

Rows = Callable[[Query[object]], Awaitable[Mapping[Key, Row]]]


async def site_warnings(rows: Rows, datacenters: Collection[str], at_peers: Collection[tuple[str, str]]) -> list[str]:
    """Return the warnings about these other datacenters, and about each (peer, service) of `at_peers`."""
    links = await _links(rows) if datacenters or at_peers else []
    federated = {link.name for link in links if link.is_datacenter}
    peers = {link.name for link in links if link.is_peer and link.state in ACCEPTED}
    found = [_unknown(name, "a federated datacenter") for name in sorted(datacenters) if name not in federated]
    for peer, service in sorted(at_peers):
        if peer not in peers:
            found.append(_unknown(peer, "a peer"))
            continue
        states = (read_row(ImportedService, row) for row in (await rows(ImportedServices(peer, service))).values())
        found += [one.reason for one in states if one.state != IMPORTED]
    return list(dict.fromkeys(found))


async def unknown_peers(rows: Rows, entry: Json) -> list[str]:
    """Return a warning for each `Peer` of an export, an intention or an upstream override that names no link."""
    holders = [consumer for service in entry.get("Services", ()) for consumer in service.get("Consumers", ())]
    holders += [*entry.get("Sources", ()), *entry.get("UpstreamConfig", {}).get("Overrides", ())]
    named = {one["Peer"] for one in holders if "Peer" in one}
    linked = {link.name for link in await _links(rows)} if named else set()
    return [
        f'Peer "{name}" matches nobody until a site of that name is linked: see `rostra link list`'
        for name in sorted(named - linked)
    ]


async def federated_datacenters(rows: Rows) -> set[str]:
    return {link.name for link in await _links(rows) if link.is_datacenter}


async def _links(rows: Rows) -> list[LinkRow]:
    return [read_row(LinkRow, row) for row in (await rows(Links())).values()]


def _unknown(site: str, kind: str) -> str:
    return f"no connection can be made to {site} until it is linked as {kind}: see `rostra link list`"
