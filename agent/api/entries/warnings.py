"""Finds the likely mistakes in a valid configuration entry."""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from rostra.agent.api.entries.request_body import rows_of
from rostra.agent.api.site_warnings import Rows, federated_datacenters, site_warnings, unknown_peers
from rostra.agent.context import Agent
from rostra.agent.http.routing import Request
from rostra.agent.http.warnings import as_header
from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.connect_proxy.mesh_tls import tls_problems
from rostra.mesh import entries, gateways
from rostra.mesh.entries import INTENTIONS, key_of, title
from rostra.mesh.fields import (
    ERRORS_MAX,
    Json,
)
from rostra.mesh.kinds.gateways import filter_of_level_12
from rostra.mesh.kinds.routing import datacenters_of, peers_of, subsets_named
from rostra.mesh.lint import ONLY_TCP, remarks
from rostra.mesh.unapplied import (
    unapplied_for_tcp,
)
from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.engine.rows import MemberRow, read_row
from rostra.server.state.membership.cluster import Members
from rostra.server.state.mesh.config_entry import ChainEntries, ConfigEntries
from rostra.wire.errors import RostraError

#: Timeout for the reads that warnings need. The write has already succeeded by then.
_WARNINGS_S = 2.0


async def warnings_header(request: Request, agent: Agent, entry: Json) -> dict[str, str]:
    """Return the warnings header for a write of this entry."""
    return as_header(await warnings_of_writes(request, agent, [entry]))


async def warnings_of_writes(request: Request, agent: Agent, written: Sequence[Json]) -> list[str]:
    found: list[str] = []
    with suppress(TimeoutError, RostraError):
        async with asyncio.timeout(_WARNINGS_S):
            for entry in written:
                await next_slice()
                found += [f"{title(entry)}: {text}" for text in await warnings_of_entry(request, agent, entry)]
    return found[:ERRORS_MAX]


#: The versions whose agents lack `CORS`, `ClientNetworks`, `MaxRequestBytes` and `Compress`.
_BEFORE_ROUTE_FILTERS = "0.7."


async def warnings_of_entry(request: Request, agent: Agent, entry: Json) -> list[str]:
    """Return the warnings about an entry. All reads use the writer's token."""
    rows = rows_of(request)
    asks_http = "JWT" in entry or any("Permissions" in source for source in entry.get("Sources", ()))
    needs_http = asks_http or bool(unapplied_for_tcp(entry))
    legs = subsets_named(entry, agent.datacenter)
    known = entries_in(await rows(ChainEntries(entry["Name"])) if needs_http or legs else {})
    default_allow = await agent.intentions_default_allow()
    if asks_http and default_allow:
        with suppress(RostraError):  # the writer may lack the permission to read them
            known |= entries_in(await rows(ConfigEntries(INTENTIONS, "*")))
    names_sites = any("Peer" in source for source in entry.get("Sources", ()))
    federated = await federated_datacenters(rows) if names_sites else ()
    return [
        *map(str, remarks(entry, known.get, default_allow, federated)),
        *([ONLY_TCP] if asks_http and not agent.is_remote and not agent.proxies.has_envoy else ()),
        *await site_warnings(rows, datacenters_of(entry) - {agent.datacenter}, peers_of(entry)),
        *await unknown_peers(rows, entry),
        *await _older_agent_warnings(rows, entry),
        *_mesh_tls_warnings(entry),
        *await _gateway_warnings(rows, entry),
        *_expiry_warnings(entry),
        *await _empty_subset_warnings(rows, entry, legs, known.get),
    ]


async def _older_agent_warnings(rows: Rows, entry: Json) -> list[str]:
    """Return a warning if some agents are too old to apply the entry's filters."""
    if not filter_of_level_12(entry):
        return []
    members = [read_row(MemberRow, row) for row in (await rows(Members())).values()]
    older = sorted(
        one.name for one in members if one.status != "left" and one.version.startswith(_BEFORE_ROUTE_FILTERS)
    )
    if not older:
        return []
    return [
        "agents before 0.8.0 close what has ClientNetworks or MaxRequestBytes, and ignore CORS and Compress: "
        f"upgrade those that run the gateway; there are {len(older)}, such as {', '.join(older[:5])}"
    ]


def _mesh_tls_warnings(entry: Json) -> list[str]:
    problems = tls_problems(entry.get("TLS", {})) if entry["Kind"] == "mesh" else ()
    return [text.removeprefix("mesh: ") for text in problems]


async def _gateway_warnings(rows: Rows, entry: Json) -> list[str]:
    """Return the warnings about a route or a destination that no gateway serves yet."""
    found = []
    if entry["Kind"] in gateways.ROUTES:
        stored = entries_in(await rows(ConfigEntries(entry["Kind"], entry["Name"])))
        if waiting := gateways.waiting_status(stored.get(key_of(entry), {})):
            found.append(waiting)
    if "Destination" in entry:
        terminating = entries_in(await rows(ConfigEntries("terminating-gateway"))).values()
        listed = {one["Name"].lower() for gateway in terminating for one in gateway.get("Services", ())}
        if not listed & {"*", entry["Name"].lower()}:
            found.append("Destination: intentions apply to it only once a terminating gateway lists this service")
    return found


def _expiry_warnings(entry: Json) -> list[str]:
    is_past = "Until" in entry and datetime.fromisoformat(entry["Until"]) < datetime.now(UTC)
    return ["Until: that time is in the past"] if is_past else []


async def _empty_subset_warnings(
    rows: Rows, entry: Json, legs: Iterable[tuple[str, str]], find: entries.Find
) -> list[str]:
    """Return a warning for each subset that selects no instance.

    The subsets are those that the entry defines, and those that it routes to: each (service, subset) of `legs`.
    """
    found = []
    subsets = [(f"Subsets.{name}", entry["Name"], subset) for name, subset in entry.get("Subsets", {}).items()]
    for service, name in legs:
        resolver = find(("service-resolver", service.lower())) or {}
        if name in resolver.get("Subsets", ()) and "Redirect" not in resolver and key_of(resolver) != key_of(entry):
            subsets.append((f"the subset {name} of {service}", service, resolver["Subsets"][name]))
    instances = {service: await rows(ConnectInstances(service)) for service in {one[1] for one in subsets}}
    for label, service, subset in subsets:
        for row in instances[service].values():
            await next_slice()
            if Subset(subset.get("Filter", "")).selects(row):
                break
        else:
            found.append(
                f"{label}: it selects none of the {len(instances[service])} instances that are in the mesh now"
            )
    return found
