"""`/v1/internal/ui/`: summaries of all nodes and services, as Consul's web UI requests them.

A response combines several queries, which may be read at different Raft indexes. The response's index is never newer
than the oldest of these reads, so a blocking query with that index misses no change. Blocking queries are re-evaluated
once a second, which is enough for a web UI.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, TypeVar

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.cluster.live import Live
from rostra.agent.cluster.row_set import RowSet
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.permissions import anybody, at_servers
from rostra.agent.http.reads import acl_filtered_header, compile_filter, consistency_headers, read_options
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json
from rostra.agent.views.api_json import (
    CHECK_FIELDS,
    INSTANCE_FIELDS,
    NODE_FIELDS,
    SERVICE_FIELDS,
    as_array,
    check_json,
    instance_json,
    intention_json,
    node_json,
    service_json,
)
from rostra.runtime.filter import Each, Fields
from rostra.server.state.catalog import Nodes, NodeServices, Services, mesh_destination
from rostra.server.state.gateway import GatewayServices
from rostra.server.state.health import Checks, NodeChecks
from rostra.server.state.intention import Intentions
from rostra.server.state.peer_catalog import PeerQuery
from rostra.server.state.protocols import Query
from rostra.server.state.rows import CheckRow, ServiceRow, read_row
from rostra.wire.errors import Denied
from rostra.wire.scheduler import get_scheduler

LOOK_EVERY_S = 1.0
#: Objects built per event loop step: about 0.3 ms.
_AT_ONCE = 50
EXTERNAL_SOURCE = "external-source"  # in a service's Meta: who registered it
_PARTS = frozenset(("ID", "Node", "Address", "TaggedAddresses", "Meta"))
_NODE_FIELDS = NODE_FIELDS | Fields(Services=Each(SERVICE_FIELDS), Checks=Each(CHECK_FIELDS))

Json = dict[str, object]
V = TypeVar("V")


class Lists(NamedTuple):
    """The results of several queries, and their consistency headers."""

    entries: list[RowSet[object]]
    headers: dict[str, str]


async def nodes(request: Request, agent: Agent) -> Response:
    """Lists the nodes with their services and checks, for a web UI."""
    is_meant = compile_filter(request, _NODE_FIELDS)
    found = await read_lists(request, agent, Nodes(), Services(), Checks())
    of_nodes, of_services, of_checks = (entry.rows for entry in found.entries)
    services, checks = await _on_nodes(of_services, _service), await _on_nodes(of_checks, _check)
    every = (_node(row, services[name], checks[name]) async for name, row in in_turns(of_nodes))
    shown = [dump_json(one) async for one in every if is_meant(one)]
    return Response(200, as_array(shown), found.headers)


async def node(request: Request, agent: Agent) -> Response:
    """Returns a node with its services and checks, for a web UI."""
    name = request.require("node", "Missing node name")
    found = await read_lists(request, agent, NodeServices(name), NodeChecks(name))
    of_node, of_checks = (entry.rows for entry in found.entries)
    row = of_node.get(("",))
    if row is None:
        return Response(404, b"", {name: value for name, value in found.headers.items() if name != "Content-Type"})
    services = [_service(row) for key, row in of_node.items() if key != ("",)]
    return Response(200, dump_json(_node(row, services, [_check(row) for row in of_checks.values()])), found.headers)


async def services(request: Request, agent: Agent) -> Response:
    """Lists a summary of each service: its nodes, and the number of checks with each status."""
    is_meant, is_filtered = compile_filter(request, INSTANCE_FIELDS), bool(request.query.get("filter"))
    found = await read_lists(request, agent, Services(), Checks(), Nodes())
    of_services, _, of_nodes = (entry.rows for entry in found.entries)
    checks = await checks_by_owner(found.entries[1])
    named: defaultdict[str, Summary] = defaultdict(Summary)
    async for _, row in in_turns(of_services):
        service = read_row(ServiceRow, row)
        # A node's failing checks apply to each instance on it.
        own = [*checks[service.node, ""], *checks[service.node, service.id]]
        if not is_filtered or (
            service.node in of_nodes and is_meant(instance_json((of_nodes[service.node], row, own)))
        ):
            named[service.name].add(service, [check.status for check in own])
    shown = [dump_json(summary.shown(name)) async for name, summary in in_turns(dict(sorted(named.items())))]
    return Response(200, as_array(shown), found.headers)


async def gateway_services(request: Request, agent: Agent) -> Response:
    """Lists a summary of each service that a gateway's configuration names. It is empty for a mesh gateway."""
    gateway = request.require("gateway", "Missing gateway name")
    try:
        found = await read_lists(request, agent, GatewayServices(gateway), Services(), Checks())
    except Denied:  # a gateway that the token may not read looks empty; the next read refuses an unknown token
        return Response(200, b"[]", (await read_lists(request, agent, Services())).headers)
    names = {one["Service"]["Name"] for row in found.entries[0].rows.values() for one in row}
    named, checks = {name.lower(): (name, Summary()) for name in names - {"*"}}, await checks_by_owner(found.entries[2])
    async for _, row in in_turns(found.entries[1].rows if names else {}):
        service = read_row(ServiceRow, row)
        if "*" in names and not service.kind and service.name != "consul":
            named.setdefault(service.name.lower(), (service.name, Summary()))
        if service.name.lower() in named:
            own = (*checks[service.node, ""], *checks[service.node, service.id])
            named[service.name.lower()][1].add(service, [check.status for check in own])
    shown = [dump_json(summary.shown(name)) async for _, (name, summary) in in_turns(dict(sorted(named.items())))]
    return Response(200, as_array(shown), found.headers)


async def overview(request: Request, agent: Agent) -> Response:
    """Counts how many nodes, service instances and checks are passing, warning and critical. Instances are grouped by
    service, and checks by name.
    """
    found = await read_lists(request, agent, Nodes(), Services(), Checks())
    of_nodes, of_services, of_checks = (entry.rows for entry in found.entries)
    counts: dict[str, defaultdict[str, Counter[str]]] = {
        part: defaultdict(Counter) for part in ("Nodes", "Services", "Checks")
    }
    statuses: defaultdict[tuple[str, str], set[str]] = defaultdict(set)  # by node, and service id or ""
    async for _, row in in_turns(of_checks):
        check = read_row(CheckRow, row)
        statuses[check.node, check.service_id].add(check.status)
        counts["Checks"][check.name][check.status] += 1
    async for name, _ in in_turns(of_nodes):
        counts["Nodes"][""][_worst(statuses[name, ""])] += 1
    async for _, row in in_turns(of_services):
        service = read_row(ServiceRow, row)
        counts["Services"][service.name][_worst(statuses[service.node, ""] | statuses[service.node, service.id])] += 1
    shown = {part: [_tally(name, named[name]) for name in sorted(named)] for part, named in counts.items()}
    return Response(200, dump_json(shown), found.headers)


def _worst(statuses: set[str]) -> str:
    return next((status for status in ("critical", "warning") if status in statuses), "passing")


def _tally(name: str, counts: Counter[str]) -> Json:
    by_status = {status.capitalize(): counts[status] for status in ("passing", "warning", "critical")}
    return {**({"Name": name} if name else {}), "Total": counts.total(), **by_status}


async def gateway_intentions(request: Request, agent: Agent) -> Response:
    """Lists the intentions whose destination is a service behind a gateway, highest precedence first."""
    gateway = request.require("gateway", "Missing gateway name")
    found = await read_lists(request, agent, GatewayServices(gateway), Intentions())
    behind, intentions = (entry.rows for entry in found.entries)
    names = {one["Service"]["Name"].lower() for row in behind.values() for one in row}
    shown = [
        intention_json(row)
        async for (_, destination), row in in_turns(intentions)
        if names and ("*" in names or destination == "*" or destination.lower() in names)
    ]
    return Response(200, dump_json(sorted(shown, key=lambda one: -one["Precedence"])), found.headers)


async def metrics_proxy(request: Request, agent: Agent) -> Response:
    """Always 404, as in Consul without `ui_config.metrics_proxy`: Rostra's web UI needs no metrics server."""
    raise HttpError(404, "Metrics proxy is not enabled")


async def read_lists(request: Request, agent: Agent, *queries: Query[object], watch: bool = False) -> Lists:
    """Read the rows of all queries. With `?index=`, block until one of the results has changed since that index.

    If `watch` is true, the agent watches the queries, and a changed row ends the wait at once. Otherwise it polls them
    once a second. Unlike watching, polling also notices when a result's index advances although its rows stay the same.
    """
    versions: dict[Live[object], int] = {}
    options, results = read_options(request, agent), agent.results
    now = asyncio.get_running_loop().time
    until = now() + options.wait_s
    read = partial(results.fetch_with_barrier, mode=options.mode, token=request.token)
    while True:
        found = await asyncio.gather(*map(read, queries))
        index = max(entry.index for entry, _ in found)
        if not results.is_remote:
            # Cap the index at the oldest barrier: a change between two reads appears in only one of them.
            index = min(index, *(barrier.index for _, barrier in found))
        left_s = until - now()
        if index > options.index or left_s <= 0:
            break
        if not watch:
            await asyncio.sleep(min(LOOK_EVERY_S, left_s))
            continue
        if versions:
            await _any_change(versions, left_s)
        # The versions are noted before the next read, so a change is either in that read or ends the next wait.
        lives = [results.live(query, token=request.token) for query in queries]
        for live in lives:
            await live.ready(until - now())
        versions = {live: live.version for live in lives}
    if results.is_remote and len(queries) > 1:
        found = await asyncio.gather(*map(read, queries))  # a link has no barriers: these reads all reflect `index`
    oldest = max((barrier for _, barrier in found), key=lambda barrier: barrier.age_s or 0.0)
    headers = {"Content-Type": JSON_TYPE} | consistency_headers(options.mode, index, oldest)
    if request.query.get("peer") and not all(isinstance(query, PeerQuery) for query in queries):  # never local rows
        return Lists([RowSet() for _ in found], headers)
    return Lists(
        [entry for entry, _ in found], headers | acl_filtered_header(request, any(entry.hides for entry, _ in found))
    )


async def _any_change(versions: Mapping[Live[object], int], timeout_s: float) -> None:
    """Wait until any of the watches has changed, or for `timeout_s` seconds at most.

    `versions` maps each watch to the version that the caller last saw. If a watch fails, its error is raised.
    """
    waits = [asyncio.ensure_future(live.wait_change(version, timeout_s)) for live, version in versions.items()]
    try:
        done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)


async def in_turns(found: Mapping[Any, V]) -> AsyncGenerator[tuple[Any, V], None]:
    """Yield the items, letting other tasks run after each batch."""
    for n, item in enumerate(found.items()):
        if not n % _AT_ONCE:
            await get_scheduler().wait_turn()
        yield item


async def checks_by_owner(found: RowSet[object]) -> defaultdict[tuple[str, str], list[CheckRow]]:
    """Group checks by their node and service ID, which is "" for a check of the node itself."""
    checks: defaultdict[tuple[str, str], list[CheckRow]] = defaultdict(list)
    async for _, row in in_turns(found.rows):
        check = read_row(CheckRow, row)
        checks[check.node, check.service_id].append(check)
    return checks


async def _on_nodes(rows: Mapping[Key, Row], show: Callable[[Row], Json]) -> Mapping[str, list[Json]]:
    found: defaultdict[str, list[Json]] = defaultdict(list)
    async for key, row in in_turns(rows):
        found[key[0]].append(show(row))
    return found


# -- JSON: unlike elsewhere, an empty list of tags is null -------------------------------------------------------------


def _node(row: Row, services: list[Json], checks: list[Json]) -> Json:
    shown = {name: value for name, value in node_json(row).items() if name in _PARTS}
    return {**shown, "Services": services, "Checks": checks}


def _service(row: Row) -> Json:
    shown = service_json(row)
    return {**shown, "Tags": shown["Tags"] or None}


def _check(row: Row) -> Json:
    shown = check_json(row)
    return {**shown, "ServiceTags": shown["ServiceTags"] or None}


class Summary:
    """The combined nodes and health of all instances of one service."""

    __slots__ = ("checks", "destinations", "kind", "nodes", "sources", "tags")

    def __init__(self) -> None:
        self.kind = ""
        self.nodes: list[str] = []
        self.checks: Counter[str] = Counter()
        self.tags: set[str] = set()
        self.sources: set[str] = set()
        self.destinations: set[str] = set()

    def add(self, row: ServiceRow, statuses: list[str]) -> None:
        self.kind = row.kind
        self.nodes.append(row.node)
        self.checks.update(statuses)
        self.tags.update(row.tags)
        self.sources.add(row.meta.get(EXTERNAL_SOURCE, ""))
        self.destinations.add(mesh_destination(row) if row.kind else "")

    def shown(self, name: str) -> Json:
        destinations = _sorted(self.destinations)
        return {
            **({"Kind": self.kind} if self.kind else {}),
            "Name": name,
            "Tags": _sorted(self.tags),
            "Nodes": self.nodes,
            "InstanceCount": len(self.nodes),
            **({"ProxyFor": destinations} if destinations else {}),
            "ChecksPassing": self.checks["passing"],
            "ChecksWarning": self.checks["warning"],
            "ChecksCritical": self.checks["critical"],
            "ExternalSources": _sorted(self.sources),
            "GatewayConfig": {},
        }


def _sorted(names: set[str]) -> list[str] | None:
    return sorted(names - {""}) or None


ROUTES = (
    Route("GET", "/v1/internal/ui/nodes", nodes, at_servers, query=read_parameters("filter ns peer")),
    Route("GET", "/v1/internal/ui/node/{node}", node, at_servers, query=read_parameters("ns peer")),
    Route("GET", "/v1/internal/ui/services", services, at_servers, query=read_parameters("filter ns peer")),
    Route("GET", "/v1/internal/ui/catalog-overview", overview, at_servers, query=read_parameters()),
    Route(
        "GET",
        "/v1/internal/ui/gateway-intentions/{gateway}",
        gateway_intentions,
        at_servers,
        query=read_parameters("ns"),
    ),
    Route("GET", "/v1/internal/ui/metrics-proxy/{name}", metrics_proxy, anybody, query=parameters()),
    Route(
        "GET",
        "/v1/internal/ui/gateway-services-nodes/{gateway}",
        gateway_services,
        at_servers,
        query=read_parameters("ns"),
    ),
)
