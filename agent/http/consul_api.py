"""Implements the setting `consul_api`, which chooses between Consul 1.8's and 1.22's responses where the two differ.

Handlers and servers always respond as 1.8 does. `respond` runs a handler and checks whether its result is one of the
cases in `DIFFERENCES`. Each such case is counted and, if the setting is "1.22", the response is replaced. The table in
docs/reference/consul-api.md is generated from `DIFFERENCES`.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.acl.intention_marks import split_source, without_namespace
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError, UnknownSecret
from rostra.agent.http.routing import Request, Response, Route, dump_json
from rostra.runtime import fast_json
from rostra.runtime.consul_version import ANNOUNCED, CURRENT, LEGACY
from rostra.wire.errors import Denied, NotFound, RostraError
from rostra.wire.reasons import Reason
from rostra.wire.values.durations import parse_duration

Json = dict[str, Any]
#: What a handler returned or raised.
Outcome = Response | HttpError | RostraError
Handle = Callable[[Request, Route, Agent], Awaitable[Response]]

_NOT_FOUND = "ACL not found"
#: How long a read waits to learn the caller's permissions. The servers have filtered its result in any case.
_PERMISSIONS_S = 0.5


class Difference(NamedTuple):
    """One case in which Consul 1.8 and 1.22 respond differently.

    `request` and `legacy` describe the request and the 1.8 response, for the docs. `status` and `text` are the 1.22
    response. In `text`, {id} is the ID in the path and {kind} is the kind of ACL object. A request to one of `routes`
    matches if `precondition` is true before its handler runs, and `applies` is true of the handler's result. With
    `permits`, a successful request matches if that function is false of the caller's permissions.
    """

    name: str
    request: str
    legacy: str
    status: int
    text: str
    routes: tuple[str, ...] = ()
    applies: Callable[[Request, Outcome], bool] | None = None
    precondition: Callable[[Request, Agent], bool] | None = None
    permits: Callable[[Authorizer, Request], bool] | None = None


def _unknown_service(request: Request, agent: Agent) -> bool:
    return request.params["id"] != "" and request.params["id"] not in agent.local.services


def _unknown_check(request: Request, agent: Agent) -> bool:
    return request.params["id"] != "" and request.params["id"] not in agent.local.checks


def _is_valid_request(request: Request, outcome: Outcome) -> bool:
    """Return whether the handler's result may be replaced by Consul 1.22's 404 for an unknown service or check ID.

    This includes a 403, because Consul reports an unknown ID before it checks permissions.
    """
    return outcome.status in (403, 500) if isinstance(outcome, HttpError) else isinstance(outcome, Response | NotFound)


def _unknown_object(request: Request, outcome: Outcome) -> bool:
    """Return whether the handler's result says that the requested ACL object does not exist.

    An unknown token of the caller is a different case: the handler raises `Denied`, this function returns False, and
    the response remains a 403.
    """
    return isinstance(outcome, HttpError) and (outcome.status, outcome.message) in ((403, _NOT_FOUND), (404, ""))


def _unknown_secret(request: Request, outcome: Outcome) -> bool:
    return isinstance(outcome, Denied) and outcome.reason is Reason.UNKNOWN_TOKEN


def _no_known_secret(request: Request, outcome: Outcome) -> bool:
    is_missing = isinstance(outcome, HttpError) and outcome.status == 403 and not request.own_token
    return is_missing or _unknown_secret(request, outcome)


def _is_alive(request: Request, outcome: Outcome) -> bool:
    return isinstance(outcome, RostraError) and outcome.reason is Reason.NODE_IS_ALIVE


def _nothing_deleted(request: Request, outcome: Outcome) -> bool:
    return isinstance(outcome, Response) and outcome.found_nothing


def _reads_service(can: Authorizer, request: Request) -> bool:
    return can.service_read(request.params["service"])


def _reads_named_intentions(can: Authorizer, request: Request) -> bool:
    return all(can.intention_read(split_source(without_namespace(name))[1]) for name in request.query.all("name"))


_NO_SERVICE = 'Unknown service ID "{id}". Ensure that the service ID is passed, not the service name.'
_NO_CHECK = 'Unknown check ID "{id}". Ensure that the check ID is passed, not the check name.'
_NO_TOKEN = f"token does not exist: {_NOT_FOUND}"

# fmt: off
_MESH_HEALTH = Difference(
    "mesh-health-denied", "`health/connect/NAME` or `health/ingress/NAME` without `service:read` on it", "200 `[]`",
    403, DENIED, ("GET /v1/health/connect/{service}", "GET /v1/health/ingress/{service}"), permits=_reads_service)
_CHAIN = Difference(
    "chain-ids", "the IDs in a discovery chain", "`web.default.dc1`",
    200, "web.default.default.dc1", ("GET /v1/discovery-chain/{service}", "POST /v1/discovery-chain/{service}"))
_ROUTE_TIMEOUTS = Difference(
    "route-timeouts", "the durations in the `TimeoutFilter` of an http-route", '`"5s"`',
    200, "5000000000", ("GET /v1/config/{entry}",),
    precondition=lambda request, _: request.params["entry"].partition("/")[0] == "http-route")
_FORCE_LEAVE = Difference(
    "force-leave-alive", "`force-leave` of a live node, which stays a member", "409",
    200, "X-Rostra-Warning: nothing was changed", ("PUT /v1/agent/force-leave/{node}",), _is_alive)

DIFFERENCES = (
    Difference("deregister-service", "deregistering an unknown service", "200",
        404, _NO_SERVICE, ("PUT /v1/agent/service/deregister/{id}",), _is_valid_request, _unknown_service),
    Difference("service-maintenance", "maintenance of an unknown service", "404 `No service registered with ID \"ID\"`",
        404, _NO_SERVICE, ("PUT /v1/agent/service/maintenance/{id}",), _is_valid_request, _unknown_service),
    Difference("update-check", "`pass`, `warn`, `fail` or `update` of an unknown check",
        "500 `CheckID \"ID\" does not have associated TTL`",
        404, _NO_CHECK, tuple(f"PUT /v1/agent/check/{verb}/{{id}}" for verb in ("pass", "warn", "fail", "update")),
        _is_valid_request, _unknown_check),
    Difference("deregister-check", "deregistering an unknown check", "200",
        404, _NO_CHECK, ("PUT /v1/agent/check/deregister/{id}",), _is_valid_request, _unknown_check),
    Difference("read-policy", "reading an unknown policy", f"403 `{_NOT_FOUND}`",
        404, f"Requested policy does not exist: {_NOT_FOUND}",
        ("GET /v1/acl/policy/{id}", "GET /v1/acl/policy/name/{name}"), _unknown_object),
    Difference("read-role", "reading an unknown role", "404 without a body",
        404, f"Requested role does not exist: {_NOT_FOUND}",
        ("GET /v1/acl/role/{id}", "GET /v1/acl/role/name/{name}"), _unknown_object),
    Difference("read-token", "reading an unknown token", f"403 `{_NOT_FOUND}`",
        403, _NO_TOKEN, ("GET /v1/acl/token/{id}",), _unknown_object),
    Difference("read-own-token", "`acl/token/self` with an unknown secret", f"403 `{_NOT_FOUND}`",
        403, _NO_TOKEN, ("GET /v1/acl/token/self",), _unknown_secret),
    Difference("delete-acl-object", "deleting an unknown token, policy, role, auth method or binding rule",
        "200 `true`", 404, "Cannot find {kind} to delete",
        (*(f"DELETE /v1/acl/{kind}/{{id}}" for kind in ("token", "policy", "role", "binding-rule")),
         "DELETE /v1/acl/auth-method/{name}"), _nothing_deleted),
    Difference("logout", "`acl/logout` without a known token", "403",
        401, "Supplied token does not exist", ("POST /v1/acl/logout",), _no_known_secret),
    _MESH_HEALTH,
    Difference("match-denied", "`connect/intentions/match` by source or for several names, without the permission to"
        " read the intentions of each name", "200 with the readable intentions",
        403, DENIED, ("GET /v1/connect/intentions/match",), permits=_reads_named_intentions),
    Difference("read-ca-config", "reading `connect/ca/configuration` with only `operator:read`", "200",
        403, DENIED, ("GET /v1/connect/ca/configuration",), permits=lambda can, _: can.operator_write()),
    _CHAIN,
    _ROUTE_TIMEOUTS,
    _FORCE_LEAVE,
)
# fmt: on

_BY_ROUTE = {route: difference for difference in DIFFERENCES for route in difference.routes}
#: The routes that can show the service `consul`, and the end of its metadata as the leader writes it.
_SHOW_SERVERS = frozenset(
    (
        *("/v1/catalog/service/{service}", "/v1/health/service/{service}"),
        *("/v1/catalog/node/{node}", "/v1/catalog/node-services/{node}"),
    )
)
_SERVER_META = {api: b'"serf_protocol_min":"1","version":"%s"' % ANNOUNCED[api].encode() for api in ANNOUNCED}
#: The routes that show checks of the catalog, and the end of a check that has no interval (see `check_json`).
_SHOW_CHECKS = frozenset(
    (
        *(f"/v1/health/{name}/{{service}}" for name in ("service", "connect", "ingress", "checks")),
        *("/v1/health/node/{node}", "/v1/health/state/{state}", "/v1/query/{query}/execute"),
    )
)
_WITHOUT_INTERVAL = b'"ExposedPort":0,"Definition":'
_WITH_MORE_FIELDS = _SHOW_SERVERS | _SHOW_CHECKS
#: Finds the blocks without decoding a long list of routes. Text in a JSON string cannot match: its quotes are escaped.
_TIMEOUT_FILTER = re.compile(rb'("TimeoutFilter":)(\{[^}]+\})')


async def respond(request: Request, route: Route, agent: Agent, handle: Handle) -> Response:
    """Run the request handler `handle`, and return its response or raise its error.

    Handlers respond as Consul 1.8 does. If the setting `consul_api` is "1.22" and that version would respond
    differently, its response is used instead.
    """
    difference = _BY_ROUTE.get(f"{route.method} {route.path}")
    if difference and (difference.precondition is None or difference.precondition(request, agent)):
        return await _respond_with(difference, request, route, agent, handle)
    response = await handle(request, route, agent)
    if route.method == "GET":
        response.body = with_current_fields(response.body, route, agent)
    return response


def with_current_fields(body: bytes, route: Route, agent: Agent) -> bytes:
    """With "1.22", give the service `consul` the announced version, and each check an `Interval` and a `Timeout`."""
    path = route.path
    if path not in _WITH_MORE_FIELDS or agent.config.consul_api != CURRENT:
        return body
    if path in _SHOW_SERVERS and _SERVER_META[LEGACY] in body:
        body = body.replace(_SERVER_META[LEGACY], _SERVER_META[CURRENT])
    return _with_intervals(body) if path in _SHOW_CHECKS else body


@lru_cache(4)  # blocking queries that wake together share one body, and must share its copy too
def _with_intervals(body: bytes) -> bytes:
    return body.replace(_WITHOUT_INTERVAL, b'"Interval":"","Timeout":"",' + _WITHOUT_INTERVAL)


async def _respond_with(
    difference: Difference, request: Request, route: Route, agent: Agent, handle: Handle
) -> Response:
    def is_replaced() -> bool:
        client = request.headers.get("User-Agent", "")
        agent.api_differences.count(difference.name, f"{route.method} {route.path}", client)
        return agent.config.consul_api == CURRENT

    is_blocking = agent.config.consul_api == CURRENT and request.query.has("index")
    if is_blocking and await _lacks_permission(difference, request, agent) and is_replaced():
        raise _error(difference, request, route, None)  # without waiting for a change first
    try:
        response = await handle(request, route, agent)
    except (HttpError, RostraError) as error:
        if difference.applies and difference.applies(request, error) and is_replaced():
            if difference is _FORCE_LEAVE:
                text = f"nothing was changed, because {error.message}"
                return Response(headers={"X-Rostra-Warning": text.encode("ascii", "backslashreplace").decode()})
            raise _error(difference, request, route, error) from None
        raise
    if difference is _CHAIN:
        if response.status == 200 and is_replaced():
            response.body = dump_json(_with_partitions(fast_json.loads(response.body)))
    elif difference is _ROUTE_TIMEOUTS:
        if response.status == 200 and _TIMEOUT_FILTER.search(response.body) and is_replaced():
            response.body = _TIMEOUT_FILTER.sub(_in_nanoseconds, response.body)
            response.fast_path = None
    elif await _applies(difference, request, agent, response):
        response.fast_path = None
        if is_replaced():
            raise _error(difference, request, route, response)
    response.body = with_current_fields(response.body, route, agent)
    return response


async def _applies(difference: Difference, request: Request, agent: Agent, response: Response) -> bool:
    if difference is _MESH_HEALTH and response.body != b"[]":
        return False
    if difference.permits is not None:
        return await _lacks_permission(difference, request, agent)
    return difference.applies is not None and difference.applies(request, response)


def _error(difference: Difference, request: Request, route: Route, outcome: Outcome | None) -> HttpError:
    text = difference.text.format(id=request.params.get("id", ""), kind=route.path.split("/")[3].replace("-", " "))
    return (UnknownSecret if isinstance(outcome, Denied) else HttpError)(difference.status, text)


async def _lacks_permission(difference: Difference, request: Request, agent: Agent) -> bool:
    """Return whether the caller lacks a permission that only Consul 1.22 requires.

    Return False if the caller's permissions cannot be determined, because resolving its token fails or times out.
    """
    if agent.authorize is not None and difference.permits is not None:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(_PERMISSIONS_S):
                return not difference.permits((await agent.authorize(request.caller)).can, request)
    return False


def _in_nanoseconds(found: re.Match[bytes]) -> bytes:
    return found[1] + dump_json({name: parse_duration(text) for name, text in fast_json.loads(found[2]).items()})


def _rename_references(node: Json, nodes: dict[str, str], targets: dict[str, str]) -> None:
    for step in (*node.get("Routes", ()), *node.get("Splits", ())):
        step |= {key: nodes[step[key]] for key in ("NextNode", "MirrorNode") if key in step}
    if resolver := node.get("Resolver"):
        resolver["Target"] = targets[resolver["Target"]]
        if failover := resolver.get("Failover", {}).get("Targets"):
            resolver["Failover"]["Targets"] = [targets[one] for one in failover]


def _with_partitions(answer: Json) -> Json:
    """Add the default partition to a discovery chain, to its targets, and to every ID in it."""
    chain = answer["Chain"]
    targets = {}
    for old, target in chain["Targets"].items():
        site = f"external.{target['Peer']}" if "Peer" in target else target["Datacenter"]
        targets[old] = f"{old.removesuffix(site)}default.{site}"
        target |= {"ID": targets[old], "Partition": "default"}

    nodes = {old: f"{old}.default" for old in chain["Nodes"]}
    nodes |= {f"resolver:{old}": f"resolver:{new}" for old, new in targets.items()}
    for old, node in chain["Nodes"].items():
        node["Name"] = nodes[old].partition(":")[2]
        _rename_references(node, nodes, targets)
    chain |= {
        "Partition": "default",
        "StartNode": nodes[chain["StartNode"]],
        "Nodes": {nodes[old]: node for old, node in chain["Nodes"].items()},
        "Targets": {target["ID"]: target for target in chain["Targets"].values()},
    }
    if "Explanation" in answer:
        answer["Explanation"] = {nodes.get(old, old): reasons for old, reasons in answer["Explanation"].items()}
    return answer
