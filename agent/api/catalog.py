"""`/v1/catalog/`: reads of nodes and services, and external registration without an agent."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache, partial
from typing import Any

from rostra.agent.api import no_dc_route
from rostra.agent.api.central_config import answer_services
from rostra.agent.api.health import answer_with_signals, named_instance, nodes_with, selected_meta
from rostra.agent.checks import kinds
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import stored
from rostra.agent.definitions.location import locality_of, location_fields
from rostra.agent.definitions.proxy_limits import refuse_beyond_limits
from rostra.agent.definitions.schema import CHECK, LOCALITY, PROXY, SERVICE, api_name, fields
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.datacenter import ALL_DATACENTERS, DC_IGNORED, in_datacenter
from rostra.agent.http.errors import HttpError, write
from rostra.agent.http.large_json import encode_json
from rostra.agent.http.parameters import parameters, read_body, read_parameters
from rostra.agent.http.reading.all_datacenters import answer_all, refuse_with_all
from rostra.agent.http.reading.read_options import compile_filter
from rostra.agent.http.reading.reads import PlainRead
from rostra.agent.http.routing import Request, Response, Route, dump_json, json_response
from rostra.agent.views.api_json import (
    WHOLE_KEY,
    Json,
    Shape,
    as_array,
    as_object,
    catalog_service_json,
    member,
    node_json,
    service_json,
)
from rostra.agent.views.filter_fields import CATALOG_SERVICE_FIELDS, NODE_FIELDS, SERVICE_FIELDS
from rostra.agent.views.row_filters import Among, Matching, NodeWith, pairs, rules_for
from rostra.mesh.fields import Many, Table
from rostra.runtime import fast_json
from rostra.runtime.caches.sized_cache import sized_cache
from rostra.runtime.concurrency.slices import each_in_slices, in_slices, sorted_in_slices
from rostra.server.state.discovery.catalog import Deregister, Nodes, NodeServices, Register, ServiceNames, Services
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.rows import BESIDE_DEFINITION, ServiceRow, read_row
from rostra.server.state.mesh.gateway import GatewayServices
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.reasons import Reason
from rostra.wire.values.durations import format_duration


def _show_on_node(key: Key, row: Row) -> object:
    return node_json(row) if key == WHOLE_KEY else service_json(row)


def _dump_on_node(key: Key, shown: object) -> bytes:
    return dump_json(shown) if key == WHOLE_KEY else member(key[1], shown)


async def _join_node(parts: list[bytes]) -> bytes:
    if not parts:
        return b"null"
    return b'{"Node":' + parts[0] + b',"Services":' + await as_object(parts[1:]) + b"}"


async def _join_node_list(parts: list[bytes], nothing: bytes = b"null") -> bytes:
    if not parts:
        return b'{"Node":null,"Services":null}'
    return b'{"Node":' + parts[0] + b',"Services":' + (await as_array(parts[1:]) if parts[1:] else nothing) + b"}"


def _named_on_node(key: Key, row: Row, shown: object) -> Json:
    return {"Node": row[0], "ServiceID": key[1]}


_NODE = Shape(lambda key, row: node_json(row), fields=NODE_FIELDS, named=lambda key, row, shown: {"Node": key})
_NAME = Shape(lambda key, row: row[0], dump=member, join=as_object, named=lambda key, row, shown: {"Service": key})
_ON_NODE = Shape(_show_on_node, dump=_dump_on_node, join=_join_node, fields=SERVICE_FIELDS, named=_named_on_node)
_ON_NODE_LIST = Shape(_show_on_node, join=_join_node_list, fields=SERVICE_FIELDS, named=_named_on_node)
_INSTANCE = Shape(
    lambda key, row: catalog_service_json(row[0], row[1]),
    fields=CATALOG_SERVICE_FIELDS,
    named=lambda key, row, shown: named_instance(row),
)


async def _each_once(parts: list[bytes]) -> bytes:
    """Join lines of JSON into a sorted array without duplicates, or `null` if there are none.

    Duplicates occur when several routes of a gateway lead to the same service.
    """
    found = await sorted_in_slices({line async for part in each_in_slices(parts) for line in part.splitlines()})
    return await as_array(found) if found else b"null"


_BEHIND = Shape(lambda key, row: row, dump=lambda key, shown: b"\n".join(map(dump_json, shown)), join=_each_once).all


async def nodes(request: Request, agent: Agent) -> Response:
    """Lists the nodes."""
    metas = request.query.all("node-meta")
    view = _NODE.view(*metas, rules=(NodeWith(pairs(metas)),)) if metas else _NODE.all
    return await request.reads.answer(Nodes(selected_meta(request)), view)


async def services(request: Request, agent: Agent) -> Response:
    """Lists the names of all services, with the tags of their instances.

    `filter` selects instances by the fields of `/v1/catalog/service`.
    """
    if request.query.get("dc") == ALL_DATACENTERS:
        refuse_with_all(request, "filter", "node-meta", "explain")
        return await answer_all(request.reads, ServiceNames(), _NAME.all, _merge_names)
    if request.query.get("filter") or request.query.has("node-meta"):
        return await _filtered_services(request)
    return await answer_with_signals(request, ServiceNames(), _NAME.all)


async def _merge_names(bodies: Sequence[bytes]) -> bytes:
    """Merge the services of several datacenters, each with the tags that it has in any of them."""
    named = ((name, tuple(tags)) for body in bodies for name, tags in fast_json.loads(body).items())
    return await encode_json(await _tags_by_name(named))


async def _tags_by_name(instances: Iterable[Row]) -> dict[str, list[str]]:
    """Combine (service name, tags) pairs. Names and tags are sorted."""
    first: dict[str, tuple[str, ...]] = {}
    others: defaultdict[str, set[str]] = defaultdict(set)  # rare: the instances of a service mostly have equal tags
    async for some in in_slices(instances):
        for name, tags in some:
            if first.setdefault(name, tags) != tags:
                others[name].update(tags)
    async for name, more in each_in_slices(others.items()):
        first[name] += tuple(more)
    in_order = cache(lambda tags: sorted(set(tags)))
    return {name: in_order(first[name]) async for names in in_slices(await sorted_in_slices(first)) for name in names}


async def _selected_instances(request: Request) -> list[Row]:
    """Return (service name, tags) of each instance that `?filter` and `?node-meta` select."""
    is_meant = compile_filter(request, CATALOG_SERVICE_FIELDS)
    metas = request.query.all("node-meta")
    is_filtered = bool(request.query.get("filter"))
    instances = await request.reads.rows(Services(pairs(metas), only_tags=not is_filtered))
    if not instances.keys or len(instances.rows[instances.keys[0]]) == 2:  # the servers have selected them
        return list(instances.rows.values())
    whole_rows = aiter(instances)
    allowed = await nodes_with(request, metas)
    found: list[Row] = []
    async for (node, _), row in whole_rows:
        if node in allowed and (not is_filtered or is_meant(catalog_service_json(allowed[node], row))):
            instance = read_row(ServiceRow, row)
            found.append((instance.name, instance.tags))
    return found


async def _filtered_services(request: Request) -> Response:
    """Return the names and tags of the instances that `?filter` and `?node-meta` select."""
    found = await _tags_by_name(await _selected_instances(request))
    if not request.query.flag("explain"):
        return json_response(found)
    metas = request.query.all("node-meta")
    expression = request.query.get("filter")
    rule = Matching(frozenset(found), expression) if expression else Among(frozenset(found), tuple(metas))
    return await request.reads.answer(ServiceNames(), _NAME.view(rule, rules=(rule,)), handled="filter")


async def service(request: Request, agent: Agent) -> Response:
    """Lists the instances of a service with their nodes, regardless of health."""
    return await _answer_instances(ServiceInstances, request, agent)


async def connect(request: Request, agent: Agent) -> Response:
    """Lists the sidecars and native instances that accept mesh connections for a service, regardless of health."""
    return await _answer_instances(ConnectInstances, request, agent)


async def _answer_instances(
    of: type[ServiceInstances] | type[ConnectInstances], request: Request, agent: Agent
) -> Response:
    name = request.require("service", "Missing service name")
    query = request.query
    view = _instances(tuple(query.all("tag")), tuple(query.all("node-meta")))
    query_for = partial(of, node_meta=selected_meta(request))
    if query.get("dc") == ALL_DATACENTERS:
        return await answer_all(request.reads, query_for(name), view)
    if query.has("merge-central-config"):
        return await answer_services(request, query_for(name), view)
    return await request.reads.answer_plain(PlainRead(query_for, view), name)


@sized_cache(1 << 20)
def _instances(tags: tuple[str, ...], metas: tuple[str, ...]) -> Rendering:
    return _INSTANCE.view(tags, metas, rules=rules_for(tags=tags, metas=metas))


async def node(request: Request, agent: Agent) -> Response:
    """Returns a node and its services, by ID."""
    return await request.reads.answer(NodeServices(request.require("node", "Missing node name")), _ON_NODE.all)


async def node_services(request: Request, agent: Agent) -> Response:
    """Returns a node and its services, as a list."""
    view = _ON_NODE_LIST.all
    if request.query.get("filter"):  # if the filter leaves no service, Services is [] and not null
        view = _ON_NODE_LIST.view("filter", join=partial(_join_node_list, nothing=b"[]"))
    query = NodeServices(request.require("node", "Missing node name"))
    return await answer_services(request, query, view)


async def gateway_services(request: Request, agent: Agent) -> Response:
    """Lists the services behind a gateway. A wildcard is shown as `*`."""
    return await request.reads.answer(GatewayServices(request.require("gateway", "Missing gateway name")), _BEHIND)


async def datacenters(request: Request, agent: Agent) -> Response:
    """Lists the datacenters: first the agent's, then the linked ones by round-trip time, even if unreachable."""
    if not agent.datacenters.is_ready:
        await agent.datacenters.refresh()
    return json_response([agent.datacenter, *agent.datacenters.names()])


# -- writing -----------------------------------------------------------------------------------------------------------


#: The proxy fields, and below them the check definition fields, that Consul's catalog stores.
_DEFINITION = Table(
    CHECK.only(
        "http method body tcp grpc alias_node alias_service docker_container_id shell tls_skip_verify grpc_use_tls "
        "output_max_size script_args header ttl interval timeout deregister_critical_service_after "
        "tcp_use_tls udp os_service h2ping tls_server_name disable_redirects"
    ),
    fields(types.SWITCH, "h2ping_use_tls"),
    fields(types.TEXT, "session_name"),
    is_strict=False,
)
INDEXES = fields(types.UNREAD, "create_index modify_index")
#: Current clients send these with every node, service and check.
TENANCY = (*fields(types.PARTITION, "partition"), *fields(types.PEER, "peer_name"))
SERVICE_IN_CATALOG = Table(
    SERVICE.only("kind id service tags address meta port enable_tag_override tagged_addresses weights"),
    SERVICE.only("ports socket_path locality ai"),
    fields(types.UNREAD, "datacenter"),  # clients may send back what `/v1/agent/services` returned
    TENANCY,
    fields(PROXY, "proxy"),
    fields(Table(fields(types.SWITCH, "native"), is_strict=False), "connect"),
    INDEXES,
)
CHECK_IN_CATALOG = Table(
    fields(types.TEXT, "node check_id name status notes output service_id type interval timeout"),
    fields(types.WHOLE, "exposed_port"),
    TENANCY,
    fields(types.UNREAD, "service_name service_tags"),
    fields(_DEFINITION, "definition"),
    INDEXES,
)
_REGISTRATION = Table(
    fields(types.TEXT, "datacenter id node address"),
    fields(types.TEXT_MAP, "tagged_addresses node_meta"),
    fields(types.SWITCH, "skip_node_update"),
    fields(LOCALITY, "locality"),
    TENANCY,
    fields(types.UNREAD, "token"),
    fields(SERVICE_IN_CATALOG, "service"),
    fields(CHECK_IN_CATALOG, "check"),
    fields(Many(CHECK_IN_CATALOG), "checks"),
    INDEXES,
)
_DEREGISTRATION = Table(
    fields(types.TEXT, "datacenter node service_id check_id"), fields(types.UNREAD, "address token"), TENANCY
)


async def register(request: Request, agent: Agent) -> Response:
    """Registers a node, and optionally a service and checks, directly in the catalog. No agent maintains them.
    `Datacenter` in the body chooses the datacenter, not `?dc=`.

    Beyond Consul: it rejects invalid values that would break clients, and a node keeps its ID if the request has none.
    """
    body = read_body(request, _REGISTRATION)
    agent = await _agent_of(request, agent, body["datacenter"])
    node_name = _node_of(body)
    service = body["service"]
    if not body["address"] and not body["skip_node_update"]:
        raise HttpError(500, "Must provide address if SkipNodeUpdate is not set")
    checks = [check for check in (body["check"], *(body["checks"] or ())) if check is not None]
    for check in checks:
        if check["node"] not in ("", node_name):
            raise HttpError(500, f'check node "{check["node"]}" does not match node "{node_name}"')
    command = Register(
        node=node_name,
        address=body["address"],
        node_id=body["id"],
        datacenter=agent.datacenter,
        tagged_addresses=body["tagged_addresses"],
        node_meta=body["node_meta"],
        locality=locality_of(body["locality"]),
        skip_node_update=body["skip_node_update"],
        service=service_map(service) if service else None,
        checks=tuple(map(check_map, checks)),
    )
    try:
        await write(agent.servers, command, request.caller)
    except Conflict as e:
        if e.reason is not Reason.NODE_NAME_RESERVED:
            raise
        renaming = f'Error while renaming Node ID: "{command.node_id}" ({command.address})'
        raise HttpError(500, f"failed inserting node: {renaming}: {e.message}") from None
    return json_response(True)


async def deregister(request: Request, agent: Agent) -> Response:
    """Deregisters a check, a service, or a node with all its services and checks. `Datacenter` in the body chooses
    the datacenter, not `?dc=`.
    """
    body = read_body(request, _DEREGISTRATION)
    agent = await _agent_of(request, agent, body["datacenter"])
    command = Deregister(_node_of(body), body["service_id"] or None, body["check_id"] or None)
    await write(agent.servers, command, request.caller)
    return json_response(True)


async def _agent_of(request: Request, agent: Agent, name: str) -> Agent:
    """Return the agent of the datacenter that a body names. As in Consul, `?dc=` has no effect on these routes."""
    if name == request.query.get("dc") and DC_IGNORED in request.ignored:
        request.ignored.remove(DC_IGNORED)
    return await in_datacenter(agent, name)


def _node_of(body: Mapping[str, object]) -> str:
    if not body["node"]:
        raise HttpError(500, "Must provide node")
    return str(body["node"])


def service_map(given: dict[str, Any]) -> dict[str, object]:
    """Convert a catalog registration's Service to fields of ServiceRow. Raises HttpError, BadRequest.

    Empty fields are omitted to keep the Raft log entry small: every server has to decode, validate and store each
    field.
    """
    if given["address"] in ("0.0.0.0", "::", "[::]"):
        raise HttpError(500, "Invalid service address")
    same = ("address", "tags", "meta", "tagged_addresses", "enable_tag_override", "kind")
    row = {name: given[name] for name in same if given[name]} | location_fields(given)
    row["id"] = given["id"] or given["service"]
    row["name"] = given["service"]
    if (weights := given["weights"]) and weights["passing"] >= 1:
        row["weight_passing"] = weights["passing"]
        row["weight_warning"] = weights["warning"]
    if given["proxy"] is not None:
        if given["proxy"]["mode"] not in ("", "direct", "transparent"):
            raise BadRequest('Request decode failed: Proxy.Mode must be "direct" or "transparent"')
        row["proxy"] = stored(given["proxy"], PROXY)
    if given["connect"] and given["connect"]["native"]:
        row["native"] = True
    if given["kind"]:
        refuse_beyond_limits(ServiceRow(node="", **row))
    return row


def check_map(given: dict[str, Any]) -> dict[str, object]:
    """Convert a catalog registration's Check to fields of CheckRow."""
    row = {name: given[name] for name in ("name", "notes", "output", "service_id", "type") if given[name]}
    row["id"] = given["check_id"] or given["name"]
    row["status"] = given["status"] or "critical"
    if given["definition"]:
        definition = {name: value for name, value in given["definition"].items() if value}
        row["type"] = given["type"] or kinds.shown_as({**definition, "args": definition.get("script_args")})
        row["definition"] = {
            api_name(name): format_duration(value) if name in _SHOWN_AS_TEXT else value
            for name, value in definition.items()
        }
    if not 0 <= given["exposed_port"] <= 65535:
        raise BadRequest(f"Invalid ExposedPort: {given['exposed_port']} is not between 0 and 65535")
    for name in ("exposed_port", "interval", "timeout"):
        if given[name]:
            row.setdefault("definition", {})[BESIDE_DEFINITION[api_name(name)]] = given[name]
    return row


_SHOWN_AS_TEXT = frozenset(("interval", "timeout", "deregister_critical_service_after"))


_OF_INSTANCES = read_parameters("cached explain filter near tag node-meta ns peer merge-central-config")
_OF_NAMES = read_parameters("cached explain filter node-meta ns peer")
_OF_NODE = read_parameters("explain filter ns peer")
ROUTES = (
    Route("GET", "/v1/catalog/nodes", nodes, at_servers, query=read_parameters("explain filter near node-meta peer")),
    Route("GET", "/v1/catalog/services", services, at_servers, query=_OF_NAMES, all_datacenters=True, repeatable=True),
    Route(
        "GET",
        "/v1/catalog/service/{service}",
        service,
        at_servers,
        query=_OF_INSTANCES,
        all_datacenters=True,
        shares_responses=True,
        repeatable=True,
    ),
    Route(
        "GET",
        "/v1/catalog/connect/{service}",
        connect,
        at_servers,
        query=_OF_INSTANCES - {"tag"},
        all_datacenters=True,
        repeatable=True,
    ),
    Route("GET", "/v1/catalog/node/{node}", node, at_servers, query=_OF_NODE),
    Route(
        "GET",
        "/v1/catalog/node-services/{node}",
        node_services,
        at_servers,
        query=_OF_NODE | {"merge-central-config"},
        repeatable=True,
    ),
    Route("GET", "/v1/catalog/gateway-services/{gateway}", gateway_services, at_servers, query=read_parameters("ns")),
    no_dc_route("GET", "/v1/catalog/datacenters", datacenters, anybody),
    no_dc_route("PUT", "/v1/catalog/register", register, at_servers, query=parameters("ns")),
    no_dc_route("PUT", "/v1/catalog/deregister", deregister, at_servers, query=parameters("ns")),
)
