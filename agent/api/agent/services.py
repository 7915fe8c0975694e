"""`/v1/agent/service` and `/v1/agent/check`: local registrations, their health, and maintenance mode.

HTTP statuses and error messages match Consul 1.8, even where they are odd: deregistering an unknown ID succeeds, and
updating a check that has no TTL is a 500. A write responds once the change has been synced to the catalog. If the sync
times out, the response has a header that gives the reason. A blocking query on one service waits until the service's
content hash differs from `?hash=`.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from urllib.parse import quote

from rostra.acl.authorizer import DENIED
from rostra.agent.api import no_dc_route
from rostra.agent.api.site_warnings import site_warnings
from rostra.agent.checks.check import CRITICAL, MAINTENANCE, PASSING, WARNING, aggregate
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.definition import SIDECAR_SUFFIX, ScriptsDisabled, parse_service
from rostra.agent.definitions.proxy_kinds import PROXIES, SIDECAR
from rostra.agent.definitions.proxy_support import unapplied_in_registration
from rostra.agent.definitions.schema import CHECK, SERVICE, fields
from rostra.agent.definitions.types import DecodeError
from rostra.agent.http.admission import permissions
from rostra.agent.http.errors import SYNC_ERROR_HEADER, SYNCED_HEADER, HttpError
from rostra.agent.http.parameters import add_warning, definition_in, parameters, read_body
from rostra.agent.http.reading.read_headers import acl_filtered_header, anonymous
from rostra.agent.http.reading.read_options import blocking_wait_s, compile_filter
from rostra.agent.http.routing import JSON_TYPE, Handler, Request, Response, dump_json, json_response
from rostra.agent.http.warnings import as_header
from rostra.agent.proxies.envoy.monitoring.health import upstreams_status
from rostra.agent.proxies.snapshots.upstreams import upstreams_of, with_defaults
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.registration import following
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import settings_of, wants_supervision
from rostra.agent.registration.registered import LocalService
from rostra.agent.registration.service_token import ServiceToken
from rostra.agent.views.api_json import Json, check_json, location_json, proxy_json, tagged_json
from rostra.agent.views.filter_fields import CHECK_FIELDS, SERVICE_FIELDS
from rostra.mesh.fields import Table
from rostra.mesh.proxy_config import warnings
from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import each_in_slices, joined
from rostra.runtime.consul_version import CURRENT
from rostra.runtime.parsing.filter import Fields
from rostra.runtime.parsing.flags import BOOLEANS
from rostra.server.state.engine.normalize import STATUSES
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.wire.errors import BadRequest, Denied, NotFound, RostraError
from rostra.wire.values.dns_names import service_name_warnings

SYNC_ERROR_CHARS_MAX = 300
TOKEN_HEADER = "X-Rostra-Token"  # noqa: S105
NODE_HEADER = "X-Rostra-Node"
#: Timeout for the reads that warnings need. The service is already registered by then.
_WARNINGS_S = 2.0
_START_POLL_S = 0.05
_NOT_STARTED = (
    "%s has not started yet. Without servers, it needs offline_start.mesh, and a token and upstreams with which this"
    " host has run the service before: see `rostra proxy status`"
)
_ALSO_IN_A_FILE = (
    "service %s was loaded from a configuration file. If it is still there, remove it from that file: otherwise the"
    " next reload or restart replaces this registration, and the service loses its new token"
)
#: If the servers do not respond within this time, a proxy is shown without its central defaults.
_DEFAULTS_S = 1.0
_WITH_PROXY = frozenset(("connect-proxy", "mesh-gateway", "ingress-gateway", "terminating-gateway", "api-gateway"))
_HEALTH_STATUS = {PASSING: 200, WARNING: 429, CRITICAL: 503, MAINTENANCE: 503}


# -- registration -------------------------------------------------------------------------------------------------


async def register_service(request: Request, agent: Agent) -> Response:
    """Registers a service with this agent, which runs its checks. The body is a service definition.

    Beyond Consul: it responds once the service is in the catalog. If that sync fails, `X-Rostra-Synced` is `false` and
    `X-Rostra-Sync-Error` gives the reason. With `?create-token`, `X-Rostra-Token` has `created` or `kept`, and the
    token's AccessorID. `X-Rostra-Node` has the node's name, if the caller has `node:read`.
    """
    definition = _service_in(request, agent)
    headers = {}
    found = list[str]()
    replace = request.query.flag("replace-existing-checks")
    register = partial(agent.local.register_service, definition, replace_existing_checks=replace, can=request.can)
    if request.query.flag("create-token"):
        async with agent.creating_token:
            await _changed(agent.local.preview_service(definition, can=request.can))  # no token for a bad definition
            token = _token_for(request, agent, definition)
            if (before := agent.local.services.get(token.service_id)) is not None and before.from_file:
                found.append(_ALSO_IN_A_FILE % token.service_id)
            kept = await token.present_secret(agent.local, agent.servers)
            service_id = await _changed(register(token=kept or await token.create(agent.servers, request.caller)))
        headers[TOKEN_HEADER] = f"{'kept' if kept else 'created'} {token.accessor}"
    else:
        service_id = await _changed(register(token=request.own_token))
    those = list(filter(None, map(agent.local.services.get, (service_id, service_id + SIDECAR_SUFFIX))))
    proxies = [one.row.proxy for one in those if one.row.proxy]
    found += [text for one in those[:1] for text in service_name_warnings(one.row.name)]
    found += [text for proxy in proxies for text in warnings(proxy)]
    found += [str(field) for one in those for field in unapplied_in_registration(one.row)]
    found += following.differences(agent.local.inventory, service_id)
    response = await settled(agent, service_id)
    await _listeners_settled(agent, service_id)
    for one in those if agent.local.contact.is_cut_off else ():
        found += agent.local.port_warnings(one.row) or await _start_warnings(agent, one)
    if proxies:
        found += await _site_warnings(request, agent, [one for proxy in proxies for one in upstreams_of(proxy)])
    if request.can.node_read(agent.node_name):
        headers[NODE_HEADER] = quote(agent.node_name)
    response.headers = {**response.headers, **as_header(found), **headers}
    return response


async def _start_warnings(agent: Agent, service: LocalService) -> list[str]:
    """Wait briefly for a sidecar to get its configuration without servers. Return a warning if it gets none."""
    if service.row.kind != SIDECAR or not wants_supervision(service):
        return []
    for _ in range(round(_WARNINGS_S / _START_POLL_S)):
        if upstreams_status(agent.envoys, service.row) is not None:
            return []
        await asyncio.sleep(_START_POLL_S)
    return [_NOT_STARTED % service.row.id]


async def _site_warnings(request: Request, agent: Agent, upstreams: list[Json]) -> list[str]:
    """Return the warnings about upstreams at other sites, or none if the servers do not respond soon."""

    async def rows(query: Query[object]) -> Mapping[Key, Row]:
        return (await agent.results.fetch(query, token=request.token)).rows

    datacenters = {one.get("datacenter") or agent.datacenter for one in upstreams} - {agent.datacenter}
    at_peers = {(one["destination_peer"], one["destination_name"]) for one in upstreams if one.get("destination_peer")}
    with suppress(TimeoutError, RostraError):
        async with asyncio.timeout(_WARNINGS_S):
            return await site_warnings(rows, datacenters, at_peers)
    return []


async def preview_service(request: Request, agent: Agent) -> Response:
    """Reports what this registration would change, or why it would be refused. It changes nothing.

    Beyond Consul: Consul has no equivalent.
    """
    definition = _service_in(request, agent)
    replace = request.query.flag("replace-existing-checks")
    preview = partial(agent.local.preview_service, definition, replace_existing_checks=replace, can=request.can)
    changes = await _changed(preview(token=request.own_token))
    if not request.query.flag("create-token"):
        return json_response({"Changes": changes})
    kept = await _token_for(request, agent, definition).present_secret(agent.local, agent.servers)
    return json_response({"Changes": await _changed(preview(token=kept)), "CreatesToken": not kept})


def _token_for(request: Request, agent: Agent, definition: Json) -> ServiceToken:
    """Return the description of the ACL token that `?create-token` creates for this service definition.

    Raises BadRequest if ACLs are disabled, and Denied if the caller lacks `acl:write`.
    """
    if agent.authorize is None:
        raise BadRequest("ACLs are disabled, so the service needs no token: omit -create-token")
    if not request.can.acl_write():
        raise Denied(f"{DENIED}: Missing acl:write, which creating the service's token needs")
    return ServiceToken.of(parse_service(definition, node=agent.local.node), agent.local)


def _service_in(request: Request, agent: Agent) -> Json:
    """Return the service definition in the request body. Its `Datacenter` field is removed if it names this
    datacenter.
    """
    body = definition_in(request, SERVICE)
    if body.get("Datacenter") == agent.datacenter:
        del body["Datacenter"]
    return body


async def deregister_service(request: Request, agent: Agent) -> Response:
    """Deregisters a service and its checks from this agent.

    Beyond Consul: its proxy [drains](proxies.md#deregistration), and the response waits until it accepts no new calls.
    """
    service_id = request.params["id"]
    if not service_id:
        raise HttpError(500, "ServiceID missing")
    with suppress(NotFound):
        await agent.local.deregister_service(service_id)
    await _listeners_settled(agent, service_id)
    return await settled(agent, service_id)


async def _listeners_settled(agent: Agent, service_id: str) -> None:
    if wait := agent.local.drains.settled:
        await wait({service_id, service_id + SIDECAR_SUFFIX})


async def register_check(request: Request, agent: Agent) -> Response:
    """Registers a check with this agent, for the node or for one of its services."""
    service_id = await _changed(
        agent.local.register_check(definition_in(request, CHECK), token=request.own_token, can=request.can)
    )
    return await settled(agent, service_id)


async def deregister_check(request: Request, agent: Agent) -> Response:
    """Deregisters a check from this agent."""
    check_id = request.params["id"]
    if not check_id:
        raise HttpError(500, "CheckID missing")
    service_id = _service_of(agent, check_id)
    with suppress(NotFound):
        await agent.local.deregister_check(check_id)
    return await settled(agent, service_id)


async def report_check(status: str, request: Request, agent: Agent) -> Response:
    """Sets the status of a TTL check and resets its TTL."""
    return await _set_ttl(agent, request.params["id"], status, request.query.get("note"))


_UPDATE = Table(fields(types.TEXT, "status output"))


async def update_check(request: Request, agent: Agent) -> Response:
    """Sets the `Status` and `Output` of a TTL check and resets its TTL."""
    body = read_body(request, _UPDATE)
    status = body["status"]
    if status not in STATUSES:
        raise BadRequest(f"Invalid check status: '{status}'")
    return await _set_ttl(agent, request.params["id"], status, body["output"])


async def _set_ttl(agent: Agent, check_id: str, status: str, output: str) -> Response:
    try:
        await agent.local.set_ttl_status(check_id, status, output)
    except NotFound as error:
        raise HttpError(500, error.message) from None
    return await settled(agent, _service_of(agent, check_id))


async def service_maintenance(request: Request, agent: Agent) -> Response:
    """Enables or disables maintenance mode, which removes the service from `?passing` queries and DNS."""
    service_id = request.require("id", "Missing service ID")
    enable = _enable(request)
    await agent.local.service_maintenance(service_id, enable, request.query.get("reason"), token=request.own_token)
    return await settled(agent, service_id)


async def node_maintenance(request: Request, agent: Agent) -> Response:
    """Enables or disables maintenance mode, which removes the node's services from `?passing` queries and DNS."""
    await agent.local.node_maintenance(_enable(request), request.query.get("reason"), token=request.own_token)
    return await settled(agent, "")


def _enable(request: Request) -> bool:
    if not request.query.has("enable"):
        raise BadRequest("Missing value for enable")
    value = request.query.get("enable")
    if value not in BOOLEANS:
        raise BadRequest(f'Invalid value for enable: "{value}"')
    return BOOLEANS[value]


async def _changed[T](change: Awaitable[T]) -> T:
    try:
        return await change
    except DecodeError as error:
        raise BadRequest(f"Request decode failed: {error.message}") from None
    except (ScriptsDisabled, NotFound) as error:
        raise HttpError(500, error.message) from None


async def settled(agent: Agent, service_id: str) -> Response:
    """Wait until the service's local change is synced to the catalog, and respond 200.

    If the sync fails or times out, the status is still 200 and headers give the reason. Anti-entropy keeps retrying.
    `X-Rostra-Warning` says if the agent has changes that it could not store.
    """
    sync = agent.sync
    why = await sync.settled(service_id, service_id + SIDECAR_SUFFIX) if sync is not None else ""
    if not why and sync is not None and sync.withholds_failure(service_id):
        why = "a check failed while the servers were away; that is published when it fails again"
    response = Response()
    if why:
        line = "".join(c for c in " ".join(why.split()) if c.isprintable())
        response.headers = {SYNCED_HEADER: "false", SYNC_ERROR_HEADER: line[:SYNC_ERROR_CHARS_MAX]}
    if error := agent.local.storage_error:
        add_warning(
            response, f"changes are in effect but not stored yet ({error}), so a restart of the agent may lose them"
        )
    return response


def _service_of(agent: Agent, check_id: str) -> str:
    check = agent.local.checks.get(check_id)
    return check.row.service_id if check is not None else ""


# -- reads -------------------------------------------------------------------------------------------------------------


async def services(request: Request, agent: Agent) -> Response:
    """Lists this agent's services by ID."""
    local = agent.local
    rows = [local.services[i].row for i in sorted(local.services)]

    def show(row: ServiceRow) -> Json | None:
        return service_json(row, agent.datacenter) if request.can.service_read(row.name) else None

    return await _by_id(request, agent, rows, show, SERVICE_FIELDS)


async def _by_id[R: (ServiceRow, CheckRow)](
    request: Request, agent: Agent, rows: Iterable[R], show: Callable[[R], Json | None], known: Fields
) -> Response:
    """Respond with the rows that match `?filter=`, by ID. `show` returns None for a row that ACLs hide."""
    is_meant = compile_filter(request, known) if request.query else None
    members = []
    hides = False
    async for row in each_in_slices(rows):
        shown = show(row)
        if shown is None:
            hides = True
        elif is_meant is None or is_meant(shown):
            members.append(fast_json.dumps({row.id: shown})[1:-1])
    headers = {"Content-Type": JSON_TYPE} | acl_filtered_header(request, hides) | anonymous(request, agent)
    return Response(200, await joined(members, b",", b"{", b"}"), headers)


async def service(request: Request, agent: Agent) -> Response:
    """Reads a local service. A proxy is shown with its proxy-defaults and service-defaults merged in. With `?hash=`,
    the request waits for a change.
    """
    changed = asyncio.Event()
    registered = agent.local.services.get(request.params["id"])
    is_own_token = (
        registered is not None and registered.row.kind and agent.proxies.token_of(registered) == request.token
    )
    watched = WatchSet(agent.proxies.results if is_own_token else agent.results, changed.set, token=request.token)

    def now() -> tuple[Json, bool]:
        """Return the service's current JSON, and whether that JSON is complete.

        A proxy's JSON is incomplete if its proxy-defaults and service-defaults are not yet available to merge in.
        """
        found = agent.local.services.get(request.params["id"])
        if found is None:
            raise NotFound(f"unknown service ID: {request.params['id']}")
        if not request.can.service_read(found.row.name):
            raise Denied(DENIED)
        row = found.row
        is_whole = True
        if row.kind in PROXIES:
            with suppress(RostraError):
                proxy = watched.gather(partial(with_defaults, settings_of(row), watched))
                if proxy is not None and row.kind != SIDECAR:
                    proxy = (row.proxy or {}) | ({"config": proxy["config"]} if proxy["config"] else {})
                row = row._replace(proxy=proxy or row.proxy)
                is_whole = proxy is not None
        shown = service_json(row, agent.datacenter)
        return {**shown, "ContentHash": hashlib.blake2b(dump_json(shown), digest_size=8).hexdigest()}, is_whole

    known = request.query.get("hash")
    loop = asyncio.get_running_loop()
    deadline = loop.time() + (blocking_wait_s(request, agent) if known else 0)
    remove = agent.local.on_change(changed.set, service_id=request.params["id"])
    try:
        shown, is_whole = now()
        with suppress(TimeoutError):
            while (is_known := shown["ContentHash"] == known) or not is_whole:
                async with asyncio.timeout(deadline - loop.time() if is_known else _DEFAULTS_S):
                    await changed.wait()
                changed.clear()
                shown, is_whole = now()
    finally:
        remove()
        watched.close()
    return json_response(shown, headers={"X-Consul-ContentHash": shown["ContentHash"]})


async def checks(request: Request, agent: Agent) -> Response:
    """Lists this agent's checks by ID."""
    local = agent.local
    now = asyncio.get_running_loop().time()
    found = [local.checks[i] for i in sorted(local.checks)]
    can = request.can  # as in Consul, service:read also shows the service's checks
    is_current = agent.config.consul_api == CURRENT
    absent = {"Interval": "", "Timeout": ""} if is_current else {}

    def show(row: CheckRow) -> Json | None:
        is_visible = can.service_read(row.service_name) if row.service_name else can.node_read(row.node)
        return absent | check_json(row) | {"ExposedPort": local.exposed_checks.port_of(row.id)} if is_visible else None

    rows = (check.with_interval(check.shown(now)) if is_current else check.shown(now) for check in found)
    return await _by_id(request, agent, rows, show, CHECK_FIELDS)


async def health_by_id(request: Request, agent: Agent) -> Response:
    """Returns the health of a local service, with the status 200 (passing), 429 (warning), 503 or 404."""
    local = agent.local
    service_id = request.params["id"]
    if not service_id:
        raise HttpError(500, "Bad request: Missing serviceID")
    found = local.services.get(service_id)
    if found is None or not request.can.service_read(found.row.name):
        reason = f"ServiceId {service_id} not found"
        empty = {"AggregatedStatus": CRITICAL, "Service": None, "Checks": None}
        shown_as = reason if _wants_text(request) else empty  # as in Consul, even the text is JSON-encoded
        return json_response(shown_as, status=404, headers={"X-Consul-Reason": reason})
    shown = _health_json(local, service_id)
    return _health_response(request, shown["AggregatedStatus"], shown)


async def health_by_name(request: Request, agent: Agent) -> Response:
    """Returns the health of all local services with this name. The worst health sets the HTTP status."""
    local = agent.local
    name = request.params["name"]
    if not name:
        raise HttpError(500, "Bad request: Missing service Name")
    named = sorted(i for i, service in local.services.items() if service.row.name == name)
    shown = [_health_json(local, i) for i in named] if request.can.service_read(name) else []
    if not shown:
        reason = f"ServiceName {name} Not Found"
        if _wants_text(request):
            return Response(404, reason.encode(), {"Content-Type": "text/plain", "X-Consul-Reason": reason})
        return json_response([], status=404, headers={"X-Consul-Reason": reason})
    order = (PASSING, WARNING, CRITICAL, MAINTENANCE)
    return _health_response(request, max((s["AggregatedStatus"] for s in shown), key=order.index), shown)


def _health_json(local: LocalAgent, service_id: str) -> Json:
    rows = sorted((c.row for owner in ("", service_id) for c in local.checks_of(owner)), key=lambda row: row.id)
    return {
        "AggregatedStatus": aggregate(rows),
        "Service": service_json(local.services[service_id].row),
        "Checks": [{**check_json(row), **_OF_HEALTH, "ServiceTags": row.service_tags or None} for row in rows],
    }


#: Added to each check in a service health response: Consul shows an empty definition there.
_OF_HEALTH: Json = {
    "Type": "",
    "Definition": {
        **dict.fromkeys(("Interval", "Timeout", "DeregisterCriticalServiceAfter"), "0s"),
        "HTTP": "",
        "Header": None,
        **dict.fromkeys(("Method", "Body"), ""),
        "TLSSkipVerify": False,
        "TCP": "",
    },
}


def _health_response(request: Request, status: str, shown: object) -> Response:
    code = _HEALTH_STATUS[status]
    headers = {"X-Consul-Reason": status}
    if _wants_text(request):
        return Response(code, status.encode(), {"Content-Type": "text/plain", **headers})
    return json_response(shown, status=code, headers=headers)


def _wants_text(request: Request) -> bool:
    return request.query.get("format") == "text"


def service_json(row: ServiceRow, datacenter: str = "") -> Json:
    """Return a local service's JSON: without indexes, and with `Proxy` only for proxies."""
    out: Json = {"Kind": row.kind} if row.kind else {}
    out |= {
        "ID": row.id,
        "Service": row.name,
        "Tags": row.tags,
        "Meta": row.meta,
        "Port": row.port,
        **location_json(row),
        "Address": row.address,
    }
    if row.tagged_addresses:
        out["TaggedAddresses"] = tagged_json(row.tagged_addresses)
    out |= {
        "Weights": {"Passing": row.weight_passing, "Warning": row.weight_warning},
        "EnableTagOverride": row.enable_tag_override,
    }
    if row.kind in _WITH_PROXY:
        out["Proxy"] = proxy_json(row.proxy)
        for upstream in out["Proxy"].get("Upstreams") or ():
            for name in ("Datacenter", "Config"):
                if not upstream.get(name):
                    upstream.pop(name, None)
    if row.native:
        out["Connect"] = {"Native": True}
    return out | ({"Datacenter": datacenter} if datacenter else {})


#: path → method, handler, additional parameters, and permission check.
_TABLE: Mapping[str, tuple[str, Handler, str, permissions.May]] = {
    "services": ("GET", services, "filter ns", permissions.local_list),
    "service/{id}": ("GET", service, "hash wait ns", permissions.row_by_row),
    "checks": ("GET", checks, "filter ns", permissions.local_list),
    "health/service/id/{id}": ("GET", health_by_id, "format ns", permissions.row_by_row),
    "health/service/name/{name}": ("GET", health_by_name, "format ns", permissions.row_by_row),
    "service/register": ("PUT", register_service, "create-token replace-existing-checks ns", permissions.once_read),
    "service/register/preview": (
        "PUT",
        preview_service,
        "create-token replace-existing-checks ns",
        permissions.once_read,
    ),
    "service/deregister/{id}": ("PUT", deregister_service, "ns", permissions.writes_service),
    "service/maintenance/{id}": ("PUT", service_maintenance, "enable reason ns", permissions.writes_service),
    "maintenance": ("PUT", node_maintenance, "enable reason", permissions.node_write),
    "check/register": ("PUT", register_check, "ns", permissions.once_read),
    "check/deregister/{id}": ("PUT", deregister_check, "ns", permissions.writes_check),
    "check/pass/{id}": ("PUT", partial(report_check, PASSING), "note ns", permissions.writes_check),
    "check/warn/{id}": ("PUT", partial(report_check, WARNING), "note ns", permissions.writes_check),
    "check/fail/{id}": ("PUT", partial(report_check, CRITICAL), "note ns", permissions.writes_check),
    "check/update/{id}": ("PUT", update_check, "ns", permissions.writes_check),
}

ROUTES = tuple(
    no_dc_route(
        method,
        f"/v1/agent/{path}",
        handler,
        may,
        query=parameters(names),
        root="always" if handler in (services, checks, service_maintenance, node_maintenance) else "",
    )
    for path, (method, handler, names, may) in _TABLE.items()
)
