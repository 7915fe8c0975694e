"""`/v1/rostra/openapi.json`: the OpenAPI description, which `make docs` generates from the routes' declarations."""

import asyncio
from pathlib import Path

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import anybody
from rostra.agent.http.routing import JSON_TYPE, Request, Response

FILE = Path(__file__).with_name("openapi.json")
#: The description, once it has been requested. All responses share it, so slow clients use no further memory.
_loaded: list[bytes] = []


async def description(request: Request, agent: Agent) -> Response:
    """Returns the [OpenAPI description](openapi.md) of this API. It needs no token."""
    if not _loaded:
        _loaded[:] = [await asyncio.to_thread(FILE.read_bytes)]
    return Response(200, _loaded[0], {"Content-Type": JSON_TYPE})


ROUTES = (no_dc_route("GET", "/v1/rostra/openapi.json", description, anybody),)
