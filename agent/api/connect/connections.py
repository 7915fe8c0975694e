"""`/v1/connect/connections`: the open connections of the mesh, by service. See docs/guides/intentions.md."""

import asyncio
from collections.abc import Callable, Iterable

from rostra.acl.authorizer import DENIED
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import row_by_row
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.read_headers import acl_filtered_header
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json, not_forwarded
from rostra.agent.proxies.supervision.connections import COLUMNS, Host, ask_proxies, local_proxies, read_host
from rostra.agent.registration.proxy_choice import service_of
from rostra.connect_proxy.snapshot import NAME_CHARS_MAX
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods.mesh import CONNECTIONS_GATHER, ConnectionsQuery

GATHER_S = 30.0
_May = Callable[[str], bool]
_Hosts = Iterable[tuple[str, Host | None]]


async def read(request: Request, agent: Agent) -> Response:
    """Lists the open connections of the sidecars and gateways on all hosts, or on one `host`.

    Beyond Consul: Consul has no equivalent.
    """
    return await _ask(request, agent, request.can.service_read, ends=False)


async def end(request: Request, agent: Agent) -> Response:
    """Closes the open connections that match `source`, `destination` or both. Only proxies of services on
    which the caller has `service:write` close their connections.
    """
    if not request.query.get("source") and not request.query.get("destination"):
        raise BadRequest(
            "specify the connections to close with ?source=, ?destination= or both; * matches every service"
        )
    return await _ask(request, agent, request.can.service_write, ends=True)


async def _ask(request: Request, agent: Agent, may: _May, *, ends: bool) -> Response:
    source, destination, node = names = [request.query.get(name) for name in ("source", "destination", "host")]
    if max(map(len, names)) > NAME_CHARS_MAX:
        raise BadRequest(f"a name has at most {NAME_CHARS_MAX} characters")
    if not request.query.flag("local"):
        hosts, hides = await _of_all_hosts(request, agent, source, destination, node, ends)
    elif node:
        raise BadRequest("local selects this host: give either local or a node name, not both")
    else:
        hosts, hides = await _of_this_host(request, agent, source, destination, ends, may)
    headers = {"Content-Type": JSON_TYPE} | (acl_filtered_header(request, hides) or {})
    return Response(200, await asyncio.to_thread(_body, hosts, hides), headers)


async def _of_all_hosts(
    request: Request, agent: Agent, source: str, destination: str, node: str, ends: bool
) -> tuple[_Hosts, bool]:
    args: ConnectionsQuery = {"source": source, "destination": destination, "node": node, "ends": ends}
    told = await agent.servers.call(CONNECTIONS_GATHER, args, caller=request.caller, timeout_s=GATHER_S, once=ends)
    return ((name, read_host(about, rows)) for name, about, rows, *_ in told["hosts"]), told["hides"]


async def _of_this_host(
    request: Request, agent: Agent, source: str, destination: str, ends: bool, may: _May
) -> tuple[_Hosts, bool]:
    can = request.can
    name = agent.node_name
    allowed = [may(service_of(row)) for row in local_proxies(agent)]
    if ends and allowed and not any(allowed):
        raise Denied(f"{DENIED}: this needs service:write on a service that has a proxy on this host")
    host = await ask_proxies(agent, source, destination, ends, may)
    return [(name if can.node_read(name) else "…", host)], not all(allowed)


def _body(hosts: _Hosts, hides: bool) -> bytes:
    """Encode the response. Runs in a worker thread, row by row, because the JSON encoder holds the GIL."""
    count = 0
    listed = 0
    rows = list[bytes]()
    silent = []
    of_envoy = []
    for name, host in sorted(hosts, key=lambda one: one[0]):
        silent += [{"Node": name, "Proxy": proxy_id} for proxy_id in (host.silent if host else ("",))]
        if host is not None:
            of_envoy += [{"Node": name, "Proxy": proxy_id} for proxy_id in host.of_envoy]
            rows += [dump_json({"Node": name, **dict(zip(COLUMNS, row))}) for row in host.rows]
            count = count + host.open
            listed = listed + sum(row[5] for row in host.rows)
    about = {"Open": count, "Truncated": listed < count, "Silent": silent, "OfEnvoy": of_envoy, "FilteredByACLs": hides}
    return b'%s,"Connections":[%s]}' % (dump_json(about)[:-1], b",".join(rows))


_QUERY = parameters("source destination host local")
ROUTES = not_forwarded(
    Route("GET", "/v1/connect/connections", read, row_by_row, query=_QUERY, root="local"),
    Route("DELETE", "/v1/connect/connections", end, row_by_row, query=_QUERY, root="local"),
)
