"""`/v1/internal/mesh-check`: what `rostra mesh check` and the web UI need to know about calls across sites."""

import asyncio
from collections.abc import Callable

from rostra.acl.authorizer import Authorizer
from rostra.agent.context import Agent
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.snapshots.site_paths import gateway_counts, linked_sites, upstream_path
from rostra.agent.proxies.snapshots.upstreams import is_query, upstreams_of, with_defaults
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.registration.proxy_choice import service_of, settings_of
from rostra.agent.views.row_filters import mesh_rule
from rostra.mesh.chain import Options
from rostra.mesh.fields import Json
from rostra.mesh.flows import NAME_CHARS_MAX
from rostra.server.state.engine.rows import ServiceRow
from rostra.server.state.mesh.ca import Roots
from rostra.wire.errors import BadRequest, NotFound, Timeout

TIMEOUT_S = 10.0


async def mesh_check(request: Request, agent: Agent) -> Response:
    """Returns the linked sites and their mesh gateways. With `proxy` and `destination`, it also returns
    the targets of that upstream in failover order. A link's reason needs `operator:read`, or `service:write` on the
    proxy's service.
    """
    can = request.can
    proxy_id = request.query.get("proxy")
    proxy = agent.envoys.proxy(proxy_id)
    if proxy_id and proxy is None:
        raise NotFound(f"no sidecar or gateway {proxy_id[:NAME_CHARS_MAX]} is registered with this agent")
    if proxy_id and not 0 < len(request.query.get("destination")) <= NAME_CHARS_MAX:
        raise BadRequest(f"name the upstream with ?destination=, in at most {NAME_CHARS_MAX} characters")

    def compute(watched: WatchSet) -> Json:
        found: Json = {"Sites": linked_sites(watched), "Gateways": gateway_counts(watched, "")}
        domain = watched.rows(Roots()).get("", ("",))[0]
        if proxy is None or not domain:
            return found
        here = Options(agent.datacenter, domain, agent.datacenter)
        upstream = _upstream(request, proxy, watched)
        return found | upstream_path(watched, upstream, here, service_of(proxy), mesh_rule(agent.config.consul_api))

    found = await _gathered(agent, request.token, compute)
    if not (can.operator_read() or (proxy is not None and can.service_write(service_of(proxy)))):
        found["Sites"] = {name: site | {"Reason": ""} for name, site in found["Sites"].items()}
    return json_response(found | {"FilteredByACLs": not (can.service_read_all("") and can.node_read_all(""))})


def _upstream(request: Request, proxy: ServiceRow, watched: WatchSet) -> Json:
    """Return the upstream that the request names. Gateways and transparent proxies have upstreams without a block."""
    name, site, kind = (request.query.get(word) for word in ("destination", "site", "kind"))
    settings = with_defaults(settings_of(proxy), watched)
    for one in upstreams_of(settings):
        its_site = one.get("destination_peer") or one.get("datacenter") or ""
        if (one["destination_name"], its_site, is_query(one)) == (name, site, kind == "prepared_query"):
            return one
    gateway = (proxy.proxy or {}).get("mesh_gateway") or settings.get("mesh_gateway")
    return {"destination_name": name, "mesh_gateway": gateway}


async def _gathered(agent: Agent, token: str, compute: Callable[[WatchSet], Json]) -> Json:
    """Return the result of `compute` once all queries that it reads have results. Raises RostraError."""
    changed = asyncio.Event()
    watched = WatchSet(agent.results, changed.set, token=token)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while (found := watched.gather(lambda: compute(watched))) is None:
                await changed.wait()
                await asyncio.sleep(0)  # a large result is converted in parts
                changed.clear()
            return found
    except TimeoutError:
        raise Timeout(f"the servers did not respond within {TIMEOUT_S:g} s: run `rostra doctor`") from None
    finally:
        watched.close()


def _reads_proxy(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Require `service:read` on the proxy's service, or else on `destination`, or `operator:read`."""
    if not (proxy_id := request.query.get("proxy")):
        return can.operator_read() or can.service_read(request.query.get("destination"))
    proxy = agent.envoys.proxy(proxy_id)
    return can.service_read(service_of(proxy)) if proxy is not None else can.node_read(agent.node_name)


_QUERY = parameters("proxy destination site kind")
ROUTES = (Route("GET", "/v1/internal/mesh-check", mesh_check, _reads_proxy, query=_QUERY, forwards=False),)
