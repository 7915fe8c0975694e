"""Consul's federation states: the mesh gateways of this datacenter and of each federated one.

Nothing is stored for these routes. They read the catalog and the imported gateways.
"""

from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response, text_response
from rostra.agent.views.api_json import Shape, instance_json
from rostra.mesh.fields import Json
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.imported import ImportedGateways
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.ca import Roots

#: The index comes from the CA's roots, which are public and rarely change. None of their rows is shown.
_EMPTY_LIST = Shape(lambda key, row: None).view("list", keep=lambda key, row: False)


async def empty_list(request: Request, agent: Agent) -> Response:
    """Always `[]`."""
    return await request.reads.answer(Roots(), _EMPTY_LIST)


async def federation_states(request: Request, agent: Agent) -> Response:
    """Lists this datacenter and the federated ones that have mesh gateways, each with its gateways."""
    gateways = await _gateways(request, agent)
    return json_response([_state(name, gateways[name]) for name in sorted(gateways)])


async def mesh_gateways(request: Request, agent: Agent) -> Response:
    """Returns the mesh gateways of this datacenter and of the federated ones, by datacenter."""
    return json_response(await _gateways(request, agent))


async def federation_state(request: Request, agent: Agent) -> Response:
    """Returns the mesh gateways of one datacenter, or 404 if none is known."""
    name = request.require("name", "Missing datacenter name")
    gateways = await _gateways(request, agent)
    if name not in gateways:
        return text_response(f"No mesh gateway of the datacenter {name[:64]!r} is known. See /v1/links", status=404)
    return json_response({"State": _state(name, gateways[name])})


def _state(datacenter: str, gateways: list[Json]) -> Json:
    return {"Datacenter": datacenter, "MeshGateways": gateways}


async def _gateways(request: Request, agent: Agent) -> dict[str, list[Json]]:
    """Return the gateways of each datacenter that has any."""
    trusts = await request.reads.rows(SiteTrusts())
    if agent.is_remote:  # the queries of mesh gateways do not cross a link
        return {}
    sites = (read_row(SiteTrustRow, row) for row in trusts.rows.values())
    others = sorted(site.site for site in sites if not site.is_peer)
    found = await request.reads.all(MeshGateways(), *map(ImportedGateways, others))
    named = zip((agent.datacenter, *others), found, strict=True)
    return {name: [*map(instance_json, one.rows.values())] for name, one in named if one.rows}


_STATES = "/v1/internal/federation-states"
ROUTES = (
    Route("GET", _STATES, federation_states, at_servers, query=read_parameters(), repeatable=True),
    Route("GET", f"{_STATES}/mesh-gateways", mesh_gateways, at_servers, query=read_parameters(), repeatable=True),
    Route(
        "GET",
        "/v1/internal/federation-state/{name}",
        federation_state,
        at_servers,
        query=read_parameters(),
        repeatable=True,
    ),
)
