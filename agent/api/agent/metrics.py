"""`/v1/agent/metrics`: the metrics of this agent and, as `server.…`, of the server process on its host."""

import asyncio
import re
from collections.abc import AsyncGenerator

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_read
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import JSON_TYPE, Request, Response, dump_json, json_response
from rostra.agent.telemetry.certificates import certificates_of
from rostra.agent.telemetry.gauges import as_json, as_prometheus
from rostra.agent.telemetry.proxy_metrics import CONTENT_TYPE, text_of

#: The length of Consul's metrics interval.
STREAM_EVERY_S = 10.0
_MEDIA_RANGES_MAX = 32
_NOT_ACCEPTABLE = re.compile(r"q=0(\.0*)?")


async def metrics(request: Request, agent: Agent) -> Response:
    """Returns the metrics of this agent, and of the server on its host."""
    if request.query.get("format") == "prometheus" or accepts_prometheus(request.headers.get("Accept", "")):
        text = await as_prometheus(agent)
        return Response(200, text.encode(), {"Content-Type": CONTENT_TYPE})
    return json_response(await as_json(agent))


async def proxies(request: Request, agent: Agent) -> Response:
    """Returns the metrics of all proxies on this host in Prometheus format, with Envoy's metric names. An Envoy that
    was started by hand is left out.

    Beyond Consul: Consul needs an unauthenticated port for each proxy.
    """
    text = await text_of(agent.envoys, agent.local.services) if agent.envoys else b""
    return Response(200, text, {"Content-Type": CONTENT_TYPE})


async def certificates(request: Request, agent: Agent) -> Response:
    """Lists when the certificates of this host and of the mesh CA expire, the most urgent first."""
    return json_response(await certificates_of(agent))


async def stream(request: Request, agent: Agent) -> Response:
    """Streams this agent's metrics as JSON: one line immediately, and then one every ten seconds."""
    return Response(headers={"Content-Type": JSON_TYPE}, pieces=_lines(agent))


def accepts_prometheus(accept: str) -> bool:
    """Tell whether an Accept header names one of Prometheus's text formats.

    `text/plain` without a version is not one: many HTTP clients send it by default, and expect JSON.
    """
    for media_range in accept.lower().split(",", _MEDIA_RANGES_MAX)[:_MEDIA_RANGES_MAX]:
        media_type, *options = "".join(media_range.split()).split(";")
        if any(_NOT_ACCEPTABLE.fullmatch(option) for option in options):
            continue
        has_version = any(option.startswith("version=") for option in options)
        if media_type == "application/openmetrics-text" or (media_type == "text/plain" and has_version):
            return True
    return False


async def _lines(agent: Agent) -> AsyncGenerator[bytes]:
    while True:
        yield dump_json(await as_json(agent)) + b"\n"
        await asyncio.sleep(STREAM_EVERY_S)


ROUTES = (
    no_dc_route("GET", "/v1/agent/metrics", metrics, agent_read, query=parameters("format")),
    no_dc_route("GET", "/v1/agent/metrics/certificates", certificates, agent_read),
    no_dc_route("GET", "/v1/agent/metrics/proxies", proxies, agent_read),
    no_dc_route("GET", "/v1/agent/metrics/stream", stream, agent_read, streams="answer"),
)
