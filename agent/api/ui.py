"""`/v1/internal/ui/`: summaries of all nodes and services, as Consul's web UI requests them."""

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any

from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.reading.read_options import compile_filter
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import check_json, instance_json, intention_json, node_json, service_json
from rostra.agent.views.filter_fields import CHECK_FIELDS, INSTANCE_FIELDS, NODE_FIELDS, SERVICE_FIELDS
from rostra.runtime.concurrency.slices import by_rank, each_in_slices, sorted_in_slices
from rostra.runtime.parsing.filter import Each, Fields
from rostra.server.state.discovery.catalog import Nodes, NodeServices, Services, mesh_destination
from rostra.server.state.discovery.health import Checks, NodeChecks, ServiceInstances
from rostra.server.state.engine.rows import CheckRow, ServiceRow, guarded_status, read_row
from rostra.server.state.mesh.gateway import GatewayServices
from rostra.server.state.mesh.intention import Intentions
from rostra.wire.errors import Denied

#: The services behind a gateway are read one by one up to this number. Beyond it, the whole catalog is read.
_NAMES_MAX = 64
EXTERNAL_SOURCE = "external-source"  # in a service's Meta: who registered it
_PARTS = frozenset(("ID", "Node", "Address", "TaggedAddresses", "Meta"))
_NODE_FIELDS = NODE_FIELDS | Fields(Services=Each(SERVICE_FIELDS), Checks=Each(CHECK_FIELDS))

Json = dict[str, object]


async def nodes(request: Request, agent: Agent) -> Response:
    """Lists the nodes with their services and checks, for a web UI."""
    is_meant = compile_filter(request, _NODE_FIELDS)
    of_nodes, of_services, of_checks = await request.reads.all(Nodes(), Services(), Checks())
    services = await _on_nodes(of_services)
    checks = await _on_nodes(of_checks)
    every = (await _node(row, services[name], checks[name]) async for name, row in of_nodes)
    return json_response(one async for one in every if is_meant(one))


async def node(request: Request, agent: Agent) -> Response:
    """Returns a node with its services and checks, for a web UI."""
    name = request.require("node", "Missing node name")
    of_node, of_checks = await request.reads.all(NodeServices(name), NodeChecks(name))
    if not of_node.rows:
        return Response(404)
    row, *services = of_node.rows.values()
    return json_response(await _node(row, services, of_checks.rows.values()))


async def services(request: Request, agent: Agent) -> Response:
    """Lists a summary of each service: its nodes, and the number of checks with each status."""
    is_meant = compile_filter(request, INSTANCE_FIELDS)
    is_filtered = bool(request.query.get("filter"))
    found = await request.reads.all(Services(), Checks(), Nodes())
    of_services = found[0]
    of_nodes = found[2].rows
    checks = await checks_by_owner(found[1])
    named: defaultdict[str, Summary] = defaultdict(Summary)
    async for _, row in of_services:
        service = read_row(ServiceRow, row)
        # A node's failing checks apply to each instance on it.
        own = [*checks[service.node, ""], *checks[service.node, service.id]]
        if not is_filtered or (
            service.node in of_nodes and is_meant(instance_json((of_nodes[service.node], row, own)))
        ):
            named[service.name].add(service, [check.status for check in own])
    return json_response(named[name].shown(name) for name in await sorted_in_slices(named))


async def gateway_services(request: Request, agent: Agent) -> Response:
    """Lists a summary of each service that a gateway's configuration names. It is empty for a mesh gateway."""
    gateway = request.require("gateway", "Missing gateway name")
    try:
        behind = await request.reads.rows(GatewayServices(gateway))
    except Denied:  # a gateway that the token may not read looks empty
        await request.reads.rows(ServiceInstances(""))  # an empty result, which only an unknown token is refused
        return json_response([])
    names = {one["Service"]["Name"] async for _, row in behind for one in row}
    named = {name.lower(): (name, Summary()) async for name in each_in_slices(names - {"*"})}
    async for service, statuses in _instances_among(request, names):
        if "*" in names and not service.kind and service.name != "consul":
            named.setdefault(service.name.lower(), (service.name, Summary()))
        if service.name.lower() in named:
            named[service.name.lower()][1].add(service, statuses)
    return json_response(summary.shown(name) for _, (name, summary) in await sorted_in_slices(named.items()))


async def _instances_among(request: Request, names: set[str]) -> AsyncIterator[tuple[ServiceRow, list[str]]]:
    """Yield at least the instances of these services, each with the real statuses of its and its node's checks."""
    if "*" in names or len(names) > _NAMES_MAX:
        instances, of_checks = await request.reads.all(Services(), Checks())
        checks = await checks_by_owner(of_checks)
        async for key, row in instances:
            yield read_row(ServiceRow, row), [check.status for check in (*checks[key[0], ""], *checks[key])]
        return
    for instances in await request.reads.all(*map(ServiceInstances, {name.lower() for name in names})):
        async for _, row in instances:
            own = (read_row(CheckRow, check) for check in row[2])
            yield read_row(ServiceRow, row[1]), [guarded_status(check.definition) or check.status for check in own]


async def overview(request: Request, agent: Agent) -> Response:
    """Counts how many nodes, service instances and checks are passing, warning and critical. Instances are grouped by
    service, and checks by name.
    """
    of_nodes, of_services, of_checks = await request.reads.all(Nodes(), Services(), Checks())
    counts: dict[str, defaultdict[str, Counter[str]]] = {
        part: defaultdict(Counter) for part in ("Nodes", "Services", "Checks")
    }
    statuses: defaultdict[tuple[str, str], set[str]] = defaultdict(set)  # by node, and service id or ""
    async for _, row in of_checks:
        check = read_row(CheckRow, row)
        statuses[check.node, check.service_id].add(check.status)
        counts["Checks"][check.name][check.status] += 1
    async for name, _ in of_nodes:
        counts["Nodes"][""][_worst(statuses[name, ""])] += 1
    async for _, row in of_services:
        service = read_row(ServiceRow, row)
        counts["Services"][service.name][_worst(statuses[service.node, ""] | statuses[service.node, service.id])] += 1
    shown = {
        part: [_tally(name, named[name]) async for name in each_in_slices(await sorted_in_slices(named))]
        for part, named in counts.items()
    }
    return json_response(shown)


def _worst(statuses: set[str]) -> str:
    return next((status for status in ("critical", "warning") if status in statuses), "passing")


def _tally(name: str, counts: Counter[str]) -> Json:
    by_status = {status.capitalize(): counts[status] for status in ("passing", "warning", "critical")}
    return {**({"Name": name} if name else {}), "Total": counts.total(), **by_status}


async def gateway_intentions(request: Request, agent: Agent) -> Response:
    """Lists the intentions whose destination is a service behind a gateway, highest precedence first."""
    gateway = request.require("gateway", "Missing gateway name")
    behind, intentions = await request.reads.all(GatewayServices(gateway), Intentions())
    names = {one["Service"]["Name"].lower() async for _, row in behind for one in row}
    shown = [
        intention_json(row)
        async for (_, destination), row in intentions
        if names and ("*" in names or destination == "*" or destination.lower() in names)
    ]
    return json_response(await by_rank((-one["Precedence"], one) for one in shown))


async def metrics_proxy(request: Request, agent: Agent) -> Response:
    """Always 404, as in Consul without `ui_config.metrics_proxy`: Rostra's web UI needs no metrics server."""
    raise HttpError(404, "Metrics proxy is not enabled")


async def checks_by_owner(found: RowSet[Any]) -> defaultdict[tuple[str, str], list[CheckRow]]:
    """Group checks by their node and service ID, which is "" for a check of the node itself."""
    checks: defaultdict[tuple[str, str], list[CheckRow]] = defaultdict(list)
    async for _, row in found:
        check = read_row(CheckRow, row)
        checks[check.node, check.service_id].append(check)
    return checks


async def _on_nodes(rows: RowSet[Any]) -> Mapping[str, list[Row]]:
    found: defaultdict[str, list[Row]] = defaultdict(list)
    async for key, row in rows:
        found[key[0]].append(row)
    return found


# -- JSON: unlike elsewhere, an empty list of tags is null -------------------------------------------------------------


async def _node(row: Row, services: Iterable[Row], checks: Iterable[Row]) -> Json:
    shown = {name: value for name, value in node_json(row).items() if name in _PARTS}
    shown["Services"] = [_service(one) async for one in each_in_slices(services)]
    shown["Checks"] = [_check(one) async for one in each_in_slices(checks)]
    return shown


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
    Route("GET", "/v1/internal/ui/nodes", nodes, at_servers, query=read_parameters("filter ns peer"), repeatable=True),
    Route("GET", "/v1/internal/ui/node/{node}", node, at_servers, query=read_parameters("ns peer"), repeatable=True),
    Route(
        "GET",
        "/v1/internal/ui/services",
        services,
        at_servers,
        query=read_parameters("filter ns peer"),
        repeatable=True,
    ),
    Route("GET", "/v1/internal/ui/catalog-overview", overview, at_servers, query=read_parameters(), repeatable=True),
    Route(
        "GET",
        "/v1/internal/ui/gateway-intentions/{gateway}",
        gateway_intentions,
        at_servers,
        query=read_parameters("ns"),
        repeatable=True,
    ),
    Route("GET", "/v1/internal/ui/metrics-proxy/{name}", metrics_proxy, anybody, query=parameters()),
    Route(
        "GET",
        "/v1/internal/ui/gateway-services-nodes/{gateway}",
        gateway_services,
        at_servers,
        query=read_parameters("ns"),
        repeatable=True,
    ),
)
