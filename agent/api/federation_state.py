"""Consul's federation states, which Rostra does not have, so every list is empty.

The lists still support blocking queries. Otherwise a client that watches one would get an immediate response each time
and poll continuously.
"""

from __future__ import annotations

from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.permissions import anybody, at_servers
from rostra.agent.http.reads import answer
from rostra.agent.http.routing import Request, Response, Route
from rostra.agent.views.api_json import Shape, as_object
from rostra.server.state.ca import Roots

#: The index comes from the CA's roots, which are public and rarely change. None of their rows is shown.
_NOTHING = Shape(lambda key, row: None)
_EMPTY_LIST = _NOTHING.view("list", keep=lambda key, row: False)
_EMPTY_MAP = _NOTHING.view("map", keep=lambda key, row: False, join=as_object)


async def empty_list(request: Request, agent: Agent) -> Response:
    """Always `[]`: there are no federation states."""
    return await answer(request, agent, Roots(), _EMPTY_LIST)


async def empty_map(request: Request, agent: Agent) -> Response:
    """Always `{}`: there are no federation states."""
    return await answer(request, agent, Roots(), _EMPTY_MAP)


async def federation_state(request: Request, agent: Agent) -> Response:
    """Always 404: there are no federation states."""
    raise HttpError(404, "Federation states are not supported. See /v1/links")


ROUTES = (
    Route("GET", "/v1/internal/federation-states", empty_list, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/federation-states/mesh-gateways", empty_map, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/federation-state/{name}", federation_state, anybody, query=parameters()),
)
