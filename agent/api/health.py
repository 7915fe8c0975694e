"""`/v1/health/`: service instances with their checks, and checks by node, service or state.

The agent applies filters such as `?passing` itself, to the query results that it has cached. The servers select by
check status and `?node-meta`. The agent applies those too, because a peer's imports send all rows.
"""

from collections.abc import Callable
from functools import partial

from rostra.agent.api.central_config import answer_services
from rostra.agent.checks.check import aggregate
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.datacenter import ALL_DATACENTERS
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.reading.all_datacenters import answer_all
from rostra.agent.http.reading.reads import PlainRead
from rostra.agent.http.routing import Request, Response, Route, dump_json
from rostra.agent.views.api_json import Json, Shape, check_json, guard_header, instance_json
from rostra.agent.views.filter_fields import CHECK_FIELDS, INSTANCE_FIELDS
from rostra.agent.views.row_filters import Among, InMesh, InState, NodeWith, guarded, mesh_rule, pairs, rules_for
from rostra.agent.views.tag_holds import tag_selection, view_for
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.server.state.discovery.catalog import Nodes
from rostra.server.state.discovery.health import Checks, ConnectInstances, NodeChecks, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.conventions.mesh_rule import MeshRule
from rostra.wire.conventions.serving import MESH_SELECTIONS, USABLE
from rostra.wire.errors import BadRequest

_SERVICE_ID = CheckRow._fields.index("service_id")
_NAME = NodeRow._fields.index("name")
_ADDRESS = NodeRow._fields.index("address")
_MODIFY_INDEX = ServiceRow._fields.index("modify_index")
_ID = ServiceRow._fields.index("id")


def named_instance(row: Row) -> Json:
    """Return the fields that identify an instance in `?explain`."""
    node, service, checks = row
    status = aggregate([read_row(CheckRow, check) for check in checks])
    named = {"Node": node[_NAME], "ServiceID": service[_ID], "Status": status}
    return {**named, "Guarded": True} if guarded(checks) else named


def _named_check(key: Key, row: Row, shown: Json) -> Json:
    return {name: shown[name] for name in ("Node", "ServiceID", "CheckID", "Status")}


_CHECK = Shape(lambda key, row: check_json(row), fields=CHECK_FIELDS, named=_named_check)
_INSTANCE = Shape(
    lambda key, row: instance_json(row), fields=INSTANCE_FIELDS, named=lambda key, row, shown: named_instance(row)
)
#: The checks of each instance. An instance without checks is omitted.
_CHECKS = Shape(
    lambda key, row: [check_json(check) for check in row[2] if check[_SERVICE_ID]],
    dump=lambda key, shown: dump_json(shown)[1:-1],
    fields=CHECK_FIELDS,
    named=_named_check,
)
#: Changes when an instance that has a check changes or moves.
_VERSIONS = Shape(
    lambda key, row: [(row[0][_ADDRESS], row[1][_MODIFY_INDEX]) for check in row[2] if check[_SERVICE_ID]],
    dump=lambda key, shown: dump_json(shown)[1:-1],
).all


async def service(request: Request, agent: Agent) -> Response:
    """Lists the instances of a service, each with its node and the checks of both."""
    return await _answer_instances(partial(ServiceInstances, node_meta=selected_meta(request)), request, agent)


async def connect(request: Request, agent: Agent) -> Response:
    """Lists the sidecars and native instances that accept mesh connections for a service, with their checks."""
    rule = None
    if request.query.has("mesh"):
        if request.query.get("mesh") not in MESH_SELECTIONS:
            raise BadRequest(f"Invalid value for ?mesh: use {' or '.join(MESH_SELECTIONS)}")
        rule = mesh_rule(agent.config.consul_api)._replace(accepts_warning=request.query.get("mesh") == USABLE)
    return await _answer_instances(partial(ConnectInstances, node_meta=selected_meta(request)), request, agent, rule)


async def _answer_instances(
    of: Callable[[str], Query[object]], request: Request, agent: Agent, rule: MeshRule | None = None
) -> Response:
    name = request.require("service", "Missing service name")
    query = request.query
    tags = tuple(query.all("tag"))
    view = _instances(query.flag("passing"), tags, tuple(query.all("node-meta")), query.get("filter"), rule)
    if query.get("dc") == ALL_DATACENTERS:
        response = await answer_all(request.reads, of(name), view)
    elif query.has("merge-central-config"):
        response = await answer_services(request, of(name), view)
    else:
        return await request.reads.answer_plain(PlainRead(of, view, headers_for=guard_header), name)
    response.headers |= guard_header(response.body)
    return response


async def ingress(request: Request, agent: Agent) -> Response:
    """Lists the instances of the ingress gateways and API gateways that route to a service."""
    return await _answer_instances(partial(GatewayInstances, is_ingress=True), request, agent)


async def node(request: Request, agent: Agent) -> Response:
    """Lists the checks of a node and of its services."""
    return await answer_with_signals(request, NodeChecks(request.require("node", "Missing node name")), _CHECK.all)


async def checks(request: Request, agent: Agent) -> Response:
    """Lists the checks of all instances of a service."""
    name = request.require("service", "Missing service name")
    metas = request.query.all("node-meta")
    selection = tag_selection((), request.query.get("filter"), by_metadata=bool(metas))
    view = view_for(selection, _CHECKS, *metas, rules=rules_for(metas=metas))
    reads = request.reads
    response = await reads.answer(ServiceInstances(name, selected_meta(request)), view)
    if _waits_for_signals(request):
        versions, index = await reads.results[-1].rows.render(_VERSIONS)
        reads.content = reads.content, versions.body if index == reads.index else reads.index
    return response


async def state(request: Request, agent: Agent) -> Response:
    """Lists the checks with a status: `passing`, `warning`, `critical` or `any`."""
    wanted = request.require("state", "Missing check state")
    rules: list[Among | InState] = []
    metas = request.query.all("node-meta")
    names = list(await nodes_with(request, metas)) if metas else []
    if metas:
        rules.append(Among(frozenset(names), tuple(metas)))
    if wanted != "any":
        rules.append(InState(wanted))
    status = "" if wanted == "any" or request.query.flag("explain") else wanted
    view = _CHECK.view(wanted, dump_json(names), *metas, rules=tuple(rules))
    return await answer_with_signals(request, Checks(status, selected_meta(request)), view)


async def answer_with_signals(request: Request, query: Query[object], view: Rendering) -> Response:
    """Respond with a list whose blocking queries also return for a signal: see `server/state/engine/signals.py`."""
    reads = request.reads
    response = await reads.answer(query, view)
    if _waits_for_signals(request):
        reads.content = reads.content, reads.index
    return response


def _waits_for_signals(request: Request) -> bool:
    """Return True for a blocking query, unless it narrows the list, because a signal may be about any row."""
    query = request.query
    return bool(request.reads.options.index) and not any(map(query.get, ("filter", "node-meta", "peer")))


def selected_meta(request: Request) -> tuple[Pair, ...]:
    """Return the node metadata by which the servers select. `?explain` needs the other rows too."""
    metas = request.query.all("node-meta")
    return pairs(sorted(set(metas))) if metas and not request.query.flag("explain") else ()


async def nodes_with(request: Request, metas: list[str]) -> dict[Key, Row]:
    """Read the nodes that have every `name:value` in their Meta."""
    wanted = NodeWith(pairs(metas))
    found = await request.reads.rows(Nodes(wanted.metas))
    return {name: row async for name, row in found if not wanted.against(name, row)}


@sized_cache(1 << 20)
def _instances(
    passing: bool, tags: tuple[str, ...], metas: tuple[str, ...], expression: str, rule: MeshRule | None
) -> Rendering:
    rules = rules_for(passing=passing and rule is None, tags=tags, metas=metas)
    if rule is not None:
        rules = (InMesh(rule), *rules)
    selection = tag_selection(tags, expression, by_metadata=bool(metas))
    return view_for(selection, _INSTANCE, passing if rule is None else rule, tags, metas, rules=rules)


_OF_INSTANCES = read_parameters("cached explain filter near passing tag node-meta ns peer merge-central-config")
_OF_CHECKS = read_parameters("explain filter near node-meta ns peer")
ROUTES = (
    Route(
        "GET",
        "/v1/health/service/{service}",
        service,
        at_servers,
        query=_OF_INSTANCES,
        all_datacenters=True,
        shares_responses=True,
        repeatable=True,
    ),
    Route(
        "GET",
        "/v1/health/connect/{service}",
        connect,
        at_servers,
        query=_OF_INSTANCES - {"tag"} | {"mesh"},
        all_datacenters=True,
        repeatable=True,
    ),
    Route(
        "GET", "/v1/health/ingress/{service}", ingress, at_servers, query=_OF_INSTANCES - {"explain"}, repeatable=True
    ),
    Route("GET", "/v1/health/node/{node}", node, at_servers, query=read_parameters("explain filter ns peer")),
    Route("GET", "/v1/health/checks/{service}", checks, at_servers, query=_OF_CHECKS),
    Route("GET", "/v1/health/state/{state}", state, at_servers, query=_OF_CHECKS, repeatable=True),
)
