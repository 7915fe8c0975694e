"""`/v1/query`: stores and executes prepared queries. `agent/views/prepared_query.py` selects the instances.

Queries are executed on the agent, using the same cached instances as other reads of the service. Instances are shuffled
unless the query or the caller asks for `near`. If the query selects no instance, the agent reads the datacenters of
its `Failover` in turn, and returns the first that has one.

Agents never receive a query's `Token`, so every query runs with its caller's token. With ACLs, a new one is refused.
"""

import ipaddress
import random
import re
from itertools import zip_longest
from typing import Any, NamedTuple

from rostra.agent.api.copied import is_copy, new_id
from rostra.agent.cluster.caching.row_set import Rendering, RowSet
from rostra.agent.cluster.interface import Barrier, Key, Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.fields import drop_empty_unknown, given
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers, row_by_row
from rostra.agent.http.errors import HttpError, as_status_500, write
from rostra.agent.http.parameters import checked_uuid, parameters, read_body, read_parameters
from rostra.agent.http.reading.read_headers import CONSISTENCY, acl_filtered_header, consistency_headers
from rostra.agent.http.reading.read_options import ReadOptions
from rostra.agent.http.reading.site_read import SiteRead, condition_headers, read_site
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json, json_response
from rostra.agent.views.api_json import Shape, as_array, guard_header, instance_json
from rostra.agent.views.large_data import computed
from rostra.agent.views.link_problem import link_problem
from rostra.agent.views.near import CLIENTS_NODE, OWN_NODE, apart, nearest_first, nearness, pieces_in
from rostra.agent.views.prepared_query import check, chooser, definitions_in, failover_order
from rostra.agent.views.tag_holds import query_selection, view_for
from rostra.dns.name import PEER
from rostra.mesh.fields import Many, Table
from rostra.runtime.concurrency.slices import by_rank
from rostra.runtime.parsing.flags import BOOLEANS
from rostra.server.state.access.acl import HIDDEN
from rostra.server.state.discovery.catalog import Nodes
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.discovery.prepared_query import DeleteQuery, Queries, QueriesToRun, QueryRow, SetQuery
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import NodeRow, read_row

_NOT_FOUND = "Query not found"
_NAME = NodeRow._fields.index("name")
_ADDRESS = NodeRow._fields.index("address")

_TARGET = Table(fields(types.TEXT, "datacenter peer"), fields(types.PARTITION, "partition"))
_FAILOVER = Table(
    fields(types.WHOLE, "nearest_n"), fields(types.TEXTS, "datacenters"), fields(Many(_TARGET), "targets")
)
_SERVICE = Table(
    fields(types.TEXT, "service near"),
    fields(types.SWITCH, "only_passing connect"),
    fields(types.TEXTS, "ignore_check_ids tags"),
    fields(types.TEXT_MAP, "node_meta service_meta"),
    fields(types.UNREAD, "failover"),
)
_TEMPLATE = Table(fields(types.TEXT, "type regexp"), fields(types.SWITCH, "remove_empty_tags"))
_QUERY = Table(
    fields(types.TEXT, "id name session token"),
    fields(_TEMPLATE, "template"),
    fields(Table(fields(types.TEXT, "ttl")), "dns"),
    fields(types.UNREAD, "service create_index modify_index"),
)


# -- definitions -------------------------------------------------------------------------------------------------------


async def every(request: Request, agent: Agent) -> Response:
    """Lists the prepared queries."""
    return await request.reads.answer(Queries(), _QUERIES.all)


async def one(request: Request, agent: Agent) -> Response:
    """Reads a prepared query."""
    query_id = _id(request, "")
    return await request.reads.answer(Queries(only=query_id), _QUERIES.all, missing=_NOT_FOUND)


async def create(request: Request, agent: Agent) -> Response:
    """Creates a prepared query."""
    body = read_body(request, _QUERY, by=_given)
    if body.get("id"):
        raise HttpError(500, "ID must be empty when creating a new prepared query")
    command = SetQuery(new_id(request), _checked(body))
    if _has_ineffective_token(request, agent, command):
        raise _token_refusal(command)
    return json_response({"ID": await write(agent.servers, command, request.caller)})


async def update(request: Request, agent: Agent) -> Response:
    """Replaces a prepared query."""
    query_id = _id(request, "Prepared Query lookup failed: ")
    body = read_body(request, _QUERY, empty=True, by=_given)
    command = SetQuery(query_id, _checked(body), exists=True)
    if _has_ineffective_token(request, agent, command) and command.query["token"] != HIDDEN:
        stored = (await request.reads.rows(Queries(only=query_id))).rows.get(query_id)
        if stored is not None and not read_row(QueryRow, stored).token:  # else a tool repeats its stored definition
            raise _token_refusal(command)
    await write(agent.servers, command, request.caller)
    return Response()


async def delete(request: Request, agent: Agent) -> Response:
    """Deletes a prepared query."""
    await write(agent.servers, DeleteQuery(_id(request, "Prepared Query lookup failed: ")), request.caller)
    return Response()


def _id(request: Request, during: str) -> str:
    return checked_uuid(request.params["query"], f"{during}failed prepared query lookup")


def _has_ineffective_token(request: Request, agent: Agent, command: SetQuery) -> bool:
    return "token" in command.query and agent.authorize is not None and not is_copy(request)


def _token_refusal(command: SetQuery) -> HttpError:
    service = str(command.query["service"])
    rule = 'service_prefix ""' if "${" in service else f"service {dump_json(service).decode()}"
    return HttpError(
        400,
        "Invalid prepared query: Token would have no effect, because a query runs with its caller's token. Remove it,"
        f' and give the callers and the DNS token these rules: {rule} {{ policy = "read" }}'
        ' node_prefix "" { policy = "read" }',
    )


def _given(table: Table, raw: object, *, unread: list[str]) -> dict[str, object]:
    """Decode a prepared query's request body, returning only the fields that are present in it.

    Unlike the default body decoder, this preserves the difference between null and [].
    """
    body = given(table, raw, unread=unread)
    unread += drop_empty_unknown(_SERVICE, body.get("service"))
    service = given(_SERVICE, body.get("service") or {}, "Service.", unread=unread)
    unread += drop_empty_unknown(_FAILOVER, service.get("failover"))
    failover = given(_FAILOVER, service.get("failover") or {}, "Service.Failover.", unread=unread)
    return body | {"service": service | {"failover": failover}}


def _checked(body: dict[str, Any]) -> dict[str, object]:
    """Validate a prepared query's request body, and convert it to the fields of a stored query (`QueryRow`).

    Fields that have their default value are omitted. Raises HttpError if the query is invalid.
    """
    service = body["service"]
    template = body.get("template") or {}
    failover = service.pop("failover")
    found = {name: body.get(name) for name in ("name", "session", "token")} | service
    found |= {
        "template": template.get("type"),
        "regexp": template.get("regexp"),
        "remove_empty_tags": template.get("remove_empty_tags"),
        "nearest_datacenters": failover.get("nearest_n"),
        "datacenters": failover.get("datacenters"),
        "dns_ttl": (body.get("dns") or {}).get("ttl"),
    }
    if targets := failover.get("targets"):
        if failover.get("nearest_n") or failover.get("datacenters"):
            raise HttpError(500, "Invalid prepared query: Targets cannot be populated with NearestN or Datacenters")
        found |= {"has_targets": True, "datacenters": tuple(target.get("datacenter") or "" for target in targets)}
        if any(target.get("peer") and target.get("datacenter") for target in targets):
            raise HttpError(500, "Invalid prepared query: a target cannot have both Peer and Datacenter")
        if any(target.get("peer") for target in targets):
            found["peers"] = tuple(target.get("peer") or "" for target in targets)
    found = {name: value for name, value in found.items() if value is not None}
    found["session"] = found.get("session", "").lower()
    with as_status_500():
        check(QueryRow("", **found))
    return {name: value for name, value in found.items() if value != QueryRow._field_defaults[name]}


def _failover_json(q: QueryRow) -> dict[str, object]:
    if not q.has_targets:
        return {"NearestN": q.nearest_datacenters, "Datacenters": q.datacenters}
    targets = [
        {"Peer": peer, "Datacenter": name} for name, peer in zip_longest(q.datacenters or (), q.peers, fillvalue="")
    ]
    return {"NearestN": 0, "Datacenters": None, "Targets": targets}


def _query_json(q: QueryRow) -> dict[str, object]:
    return {
        "ID": q.id,
        "Name": q.name,
        "Session": q.session,
        "Token": q.token,
        "Template": {"Type": q.template, "Regexp": q.regexp, "RemoveEmptyTags": q.remove_empty_tags},
        "Service": {
            "Service": q.service,
            "Failover": _failover_json(q),
            "OnlyPassing": q.only_passing,
            "IgnoreCheckIDs": q.ignore_check_ids,
            "Near": q.near,
            "Tags": q.tags,
            "NodeMeta": q.node_meta,
            "ServiceMeta": q.service_meta,
            "Connect": q.connect,
        },
        "DNS": {"TTL": q.dns_ttl},
        "CreateIndex": q.create_index,
        "ModifyIndex": q.modify_index,
    }


_QUERIES = Shape(lambda key, row: _query_json(read_row(QueryRow, row)))


# -- execution ---------------------------------------------------------------------------------------------------------


class _Selected(NamedTuple):
    """The instances that a query selects in one datacenter, rendered with `apart`."""

    read: SiteRead
    body: bytes


async def execute(request: Request, agent: Agent) -> Response:
    """Runs the prepared query with this ID or name, and returns the instances that it selects."""
    reads = request.reads
    options = reads.options
    limit = _limit(request)
    is_connect = _connect(request)
    query = await _find(request, await reads.rows(QueriesToRun(), may_cache=True))
    of = ConnectInstances if query.connect or is_connect else ServiceInstances
    instances = of(query.service)
    await reads.rows(instances, may_cache=True)
    result = reads.results[-1]
    barrier = result.barrier
    if not agent.is_remote:
        result.age_s = 0.0  # local instances come first even while the agent has no server
    chooses = chooser(query)

    def keep(key: Key, row: Row) -> bool:
        return chooses(row)

    filters = (query.only_passing, query.tags, query.ignore_check_ids, query.node_meta, query.service_meta)
    selection = query_selection(query.tags, by_metadata=bool(query.node_meta or query.service_meta))
    view = view_for(selection, _INSTANCES, repr(filters), keep=keep)
    own = SiteRead(agent.datacenter, reads.source, result, link_problem(agent.datacenters, agent.datacenter))
    tried = [await _select(own, instances, view)]
    if not (tried[0].body and own.is_current):
        tried += await _fail_over(request, agent, query, instances, view)
    read, selected = _best(tried)
    pieces = await by_rank((random.random(), one) for one in await pieces_in(selected))  # noqa: S311 - spreads load
    near = await _near(request, agent, request.query.get("near") or query.near) if read is own else ""
    order = await nearness(agent.results, near, own=agent.node_name, token=request.token) if near else None
    chosen = await nearest_first(pieces, order)
    head = {"Service": query.service if request.can.service_read(query.service) else ""}
    tail = {"DNS": {"TTL": query.dns_ttl}, "Datacenter": read.datacenter, "Failovers": len(tried) - 1}
    if read.datacenter.endswith(PEER):
        tail |= {"Datacenter": "", "PeerName": read.datacenter.removesuffix(PEER)}
    tail |= _about(options, barrier)
    body = dump_json(head)[:-1] + b',"Nodes":' + await as_array(chosen[: limit or None]) + b"," + dump_json(tail)[1:]
    headers = {
        "Content-Type": JSON_TYPE,
        **consistency_headers(options.mode, 1, barrier),
        **guard_header(selected),
        **acl_filtered_header(request, read.result is not None and read.result.rows.hides),
        **condition_headers([one.read for one in tried]),
    }
    if options.cached:
        headers["X-Cache"] = "HIT" if result.is_from_watch else "MISS"
    return Response(200, body, headers)


async def _fail_over(
    request: Request, agent: Agent, query: QueryRow, instances: Query[object], view: Rendering
) -> list[_Selected]:
    """Read the datacenters of the query's `Failover` in turn, until one has current instances. Return each result.

    Distances are those from this node's datacenter, even if the query is another datacenter's.
    """
    home = agent.home
    others = [name for name in (home.datacenter, *home.datacenters.names()) if name != agent.datacenter]
    tried: list[_Selected] = []
    for name in failover_order(query, others, () if agent.is_remote else home.datacenters.peers()):
        read = await read_site(request.reads, name, instances)
        tried.append(await _select(read, instances, view))
        if tried[-1].body and read.is_current:
            break
    return tried


async def _select(read: SiteRead, instances: Query[object], view: Rendering) -> _Selected:
    if read.source is None or read.result is None:
        return _Selected(read, b"")
    view = read.source.label(view)
    rendered, _ = await read.result.rows.render(apart(read.source.translate(instances, view, view)))
    return _Selected(read, rendered.body)


def _best(tried: list[_Selected]) -> _Selected:
    """Return the first current instances, else the first last known ones, else the last datacenter that responded."""
    if found := [one for one in tried if one.body]:
        return min(found, key=lambda one: not one.read.is_current)
    return [one for one in tried if one.read.result is not None][-1]


async def explain(request: Request, agent: Agent) -> Response:
    """Returns the prepared query that matches a name, with its template rendered. `connect`, `limit` and `near` have no
    effect.
    """
    options = request.reads.options
    _limit(request)  # as in Consul, an invalid one is an error
    definitions = await request.reads.rows(Queries(), may_cache=True)
    barrier = request.reads.barrier
    shown = {"Query": _query_json(await _find(request, definitions)), **_about(options, barrier)}
    return json_response(shown, headers=consistency_headers(options.mode, 1, barrier))


def _instance_json(row: Row) -> dict[str, object]:
    """Return an instance as `health/service` does, but with null for empty lists, as in Consul."""
    shown = instance_json(row)
    shown["Service"]["Tags"] = shown["Service"]["Tags"] or None
    for check_json in shown["Checks"]:
        check_json["ServiceTags"] = check_json["ServiceTags"] or None
    return shown | {"Checks": shown["Checks"] or None}


_INSTANCES = Shape(lambda key, row: _instance_json(row))


async def _find(request: Request, definitions: RowSet[Any]) -> QueryRow:
    with as_status_500():
        query = await computed(lambda: definitions_in(definitions).find(request.params["query"]))
    if query is None:
        raise HttpError(404, _NOT_FOUND)
    return query


def _about(options: ReadOptions, barrier: Barrier) -> dict[str, object]:
    return {
        "Index": 0,
        "LastContact": barrier.last_contact_ms,
        "KnownLeader": barrier.known_leader,
        "ConsistencyLevel": CONSISTENCY[options.mode],
    }


def _limit(request: Request) -> int:
    """Return `?limit`, or 0 for no limit."""
    text = request.query.get("limit")
    if not text:
        return 0
    if not re.fullmatch(r"[+-]?[0-9]+", text):
        raise HttpError(500, f'Bad limit: strconv.Atoi: parsing "{text}": invalid syntax')
    if len(text) > 19:
        raise HttpError(500, f'Bad limit: strconv.Atoi: parsing "{text}": value out of range')
    return max(0, int(text))


def _connect(request: Request) -> bool:
    text = request.query.get("connect")
    if text and text not in BOOLEANS:
        raise HttpError(500, f"Error parsing 'connect' value: strconv.ParseBool: parsing \"{text}\": invalid syntax")
    return BOOLEANS[text] if text else False


async def _near(request: Request, agent: Agent, near: str) -> str:
    """Return the node from which `near` measures distances.

    `_ip` means the node with the client's address. For a client on loopback, that is the agent's own node.
    """
    if near != CLIENTS_NODE:
        return near
    asked_from = request.headers.get("X-Forwarded-For", "").partition(",")[0].strip()
    for text in (asked_from, request.remote):
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            continue
        if address.is_loopback:
            return OWN_NODE
        nodes = await request.reads.rows(Nodes(address=str(address)), mode="stale")
        return next((row[_NAME] for row in nodes.rows.values() if row[_ADDRESS] == str(address)), "")
    return OWN_NODE  # a client on a Unix socket


_RUN = parameters("stale consistent cached limit near connect")
ROUTES = (
    Route("GET", "/v1/query", every, at_servers, query=read_parameters()),
    Route("POST", "/v1/query", create, at_servers, query=parameters()),
    Route("GET", "/v1/query/{query}", one, at_servers, query=read_parameters()),
    Route("PUT", "/v1/query/{query}", update, at_servers, query=parameters()),
    Route("DELETE", "/v1/query/{query}", delete, at_servers, query=parameters()),
    Route("GET", "/v1/query/{query}/execute", execute, row_by_row, query=_RUN),
    Route("GET", "/v1/query/{query}/explain", explain, at_servers, query=_RUN),
)
