"""Routes of cluster peering and of federation through mesh gateways. Rostra has neither, so every list is empty.

The lists still support blocking queries. Otherwise a client that watches one, such as consul-template, would get an
immediate response each time and poll continuously.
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
    """Always `[]`: there are no peers and no mesh gateways."""
    return await answer(request, agent, Roots(), _EMPTY_LIST)


async def empty_map(request: Request, agent: Agent) -> Response:
    """Always `{}`: there are no mesh gateways."""
    return await answer(request, agent, Roots(), _EMPTY_MAP)


async def peering(request: Request, agent: Agent) -> Response:
    """Always 404: there are no peers."""
    raise HttpError(404, f'Peering not found for "{request.require("name", "Must specify a name to fetch.")[:64]}"')


async def delete_peering(request: Request, agent: Agent) -> Response:
    """Does nothing: no peering exists, and deleting an unknown peering succeeds."""
    request.require("name", "Must specify a name to fetch.")
    return Response()


async def begin_peering(request: Request, agent: Agent) -> Response:
    """400: Rostra cannot peer with other clusters."""
    raise HttpError(
        400,
        "Cluster peering is not supported. To reach another cluster's services, register them as external services"
        " behind a terminating gateway",
    )


async def federation_state(request: Request, agent: Agent) -> Response:
    """Always 404: a federation state lists mesh gateways, and there are none."""
    raise HttpError(404, "Federation states are not supported, because there are no mesh gateways. See /v1/links")


ROUTES = (
    Route("GET", "/v1/peerings", empty_list, at_servers, query=read_parameters()),
    Route("GET", "/v1/peering/{name}", peering, anybody, query=parameters()),
    Route("DELETE", "/v1/peering/{name}", delete_peering, anybody, query=parameters()),
    Route("POST", "/v1/peering/token", begin_peering, anybody, query=parameters()),
    Route("POST", "/v1/peering/establish", begin_peering, anybody, query=parameters()),
    Route("GET", "/v1/exported-services", empty_list, at_servers, query=read_parameters()),
    Route("GET", "/v1/imported-services", empty_list, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/ui/exported-services", empty_list, at_servers, query=read_parameters("peer")),
    Route("GET", "/v1/internal/federation-states", empty_list, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/federation-states/mesh-gateways", empty_map, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/federation-state/{name}", federation_state, anybody, query=parameters()),
)
