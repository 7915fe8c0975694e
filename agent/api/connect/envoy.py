"""Routes for the status of this host's proxies, their xDS resources, and Envoy's counters."""

import asyncio
import json
from pathlib import Path

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import PROXIES
from rostra.agent.http.admission.permissions import agent_write, holds_key_of_proxy, row_by_row
from rostra.agent.http.parameters import parameters
from rostra.agent.http.reading.read_headers import acl_filtered_header, anonymous
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.proxies.envoy.admin import ask_admin
from rostra.agent.proxies.envoy.ads_ports import load_ads
from rostra.agent.proxies.envoy.monitoring.health import status_of, upstreams_status
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.telemetry import delivery
from rostra.mesh.fields import Json
from rostra.mesh.rollout import BOUNDS_MS, CAUSES
from rostra.wire.errors import BadRequest, NotFound
from rostra.wire.methods.mesh import CANARY_STATS

_LEVELS = ("info", "warning", "error", "critical", "off", "debug", "trace")


async def proxies(request: Request, agent: Agent) -> Response:
    """Lists this host's sidecars and gateways, the process that serves each, and any configuration that Envoy rejected.
    `Upstreams` has each upstream's listener and number of endpoints, or is null while the proxy awaits an update.
    It needs no token on the socket in the agent's data directory. With `?draining`, it also lists the deregistered
    proxies that still drain, with `DrainsUntil`.

    Beyond Consul: Consul has no equivalent.
    """
    services = agent.local.with_draining if request.query.flag("draining") else agent.local.services
    rows = [one.row for _, one in sorted(services.items()) if one.row.kind in PROXIES]
    readable = [row for row in rows if request.can.service_read(service_of(row))]
    shown = [status_of(agent.envoys, row) | {"Upstreams": upstreams_status(agent.envoys, row)} for row in readable]
    failure = delivery.failure("traces")
    for one in shown:
        one |= {"TracesProblem": {"Reason": f"spans {failure.problem}", "Fix": failure.remedy}} if failure else {}
        one |= {"Traces": seen} if (seen := agent.telemetry.propagation(str(one["ID"]))) else {}
    return json_response(
        shown, headers=acl_filtered_header(request, len(shown) < len(rows)) | anonymous(request, agent)
    )


async def resources(request: Request, agent: Agent) -> Response:
    """Returns the listeners, routes, clusters and endpoints that a proxy's Envoy receives, without private keys."""
    proxy_id = _proxy_id(request, agent)
    return json_response(await (await load_ads()).resources_of(agent.envoys, proxy_id))


async def clusters(request: Request, agent: Agent) -> Response:
    """Lists a proxy's upstream endpoints as its Envoy sees them, with their ejection state and counters."""
    proxy_id = _proxy_id(request, agent)
    directory = _directory(agent, proxy_id)
    feed = agent.envoys.feed_of(proxy_id)
    fed = feed.proxies[proxy_id] if feed else None
    names = {name: name.removeprefix(fed.scope) for _, name in fed.compiled.resources} if fed and fed.compiled else {}
    page = await ask_admin(directory, "clusters", format="json")
    return json_response(await asyncio.to_thread(_clusters_in, page, names))


async def log_level(request: Request, agent: Agent) -> Response:
    """Sets the log level of a proxy's Envoy until it restarts. It applies to all proxies that share this Envoy."""
    directory = _directory(agent, _proxy_id(request, agent))
    level = request.query.get("loglevel")
    if level not in _LEVELS:
        raise BadRequest(f"{level[:32]!r} is not an Envoy log level; use one of {', '.join(_LEVELS)}")
    await ask_admin(directory, "logging", "POST", level=level)
    return Response()


async def traffic(request: Request, agent: Agent) -> Response:
    """Returns request counts for each subset of a service that has a splitter, as running totals per calling Envoy.

    In `Counts`, `Requests` excludes denied requests, and `Forbidden` counts the 403s of callers that may connect.
    `Callers` has the denials and the causes of failures, by calling service.

    Beyond Consul: Consul has no such metrics.
    """
    service = request.require("service", "Missing service name")
    totals = list[Json]()
    callers = list[Json]()
    rows = await agent.servers.call(CANARY_STATS, {"service": service}, caller=request.caller)
    forbidden = {(node, subset, envoy): counts[0] for node, subset, envoy, counts in rows if len(counts) == 1}
    for node, subset, process, counts in rows:
        envoy, _, source = process.partition("/")
        row: Json = {"Node": node, "Envoy": envoy, "Subset": subset}
        if len(counts) == 2 + len(BOUNDS_MS):
            row["Forbidden"] = forbidden.get((node, subset, process), 0)
            totals.append(row | {"Requests": counts[0], "Failures": counts[1], "Within": counts[2:]})
        elif len(counts) == 2 + len(CAUSES):
            row["Source"] = source if request.can.service_read(source) else "(hidden by ACLs)"
            callers.append(row | {"Denied": counts[0], "Failures": counts[1], "Causes": dict(zip(CAUSES, counts[2:]))})
    return json_response({"BoundsMs": BOUNDS_MS, "Counts": totals, "Callers": callers})


def _proxy_id(request: Request, agent: Agent) -> str:
    proxy_id = request.require("id", "Missing proxy ID")
    if proxy_id not in agent.local.services or agent.local.services[proxy_id].row.kind not in PROXIES:
        raise NotFound(f"no sidecar or gateway {proxy_id} is registered with this agent")
    return proxy_id


def _directory(agent: Agent, proxy_id: str) -> Path:
    if not (name := agent.envoys.name_of(proxy_id)):
        raise NotFound(f"this agent runs no Envoy for {proxy_id}; `rostra proxy status` shows which proxy serves it")
    return agent.envoys.directory / name


def _clusters_in(page: bytes, names: dict[str, str]) -> list[Json]:
    def shown(host: Json) -> Json:
        at = host["address"].get("socket_address", {})
        counts = {one["name"]: one.get("value", 0) for one in host["stats"]}
        found = {"Address": at.get("address", ""), "Port": at.get("port_value", 0), "Priority": host.get("priority", 0)}
        found["Ejected"] = host["health_status"].get("failed_outlier_check", False)
        return found | {"Requests": int(counts["rq_total"]), "Failures": int(counts["rq_error"])}

    those = {names[one["name"]]: one for one in json.loads(page)["cluster_statuses"] if one["name"] in names}
    return [{"Name": name, "Endpoints": [*map(shown, those[name].get("host_statuses", ()))]} for name in sorted(those)]


_ENVOY = "/v1/agent/connect/envoy"
ROUTES = (
    no_dc_route(
        "GET", "/v1/agent/connect/proxies", proxies, row_by_row, query=parameters("draining"), trusts_owner=True
    ),
    no_dc_route("GET", _ENVOY + "/config/{id}", resources, holds_key_of_proxy),
    no_dc_route("GET", _ENVOY + "/clusters/{id}", clusters, holds_key_of_proxy),
    no_dc_route("PUT", _ENVOY + "/log-level/{id}", log_level, agent_write, query=parameters("loglevel")),
    Route("GET", "/v1/connect/traffic/{service}", traffic, row_by_row, query=parameters(), forwards=False),
)
