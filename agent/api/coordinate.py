"""`/v1/coordinate/`: network coordinates, whose distances estimate round-trip times between nodes."""

from typing import cast

from rostra.agent.api import no_dc_route
from rostra.agent.cluster.interface import Row
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.datacenter import named_in_body
from rostra.agent.http.errors import as_status_500
from rostra.agent.http.parameters import parameters, read_body, read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape
from rostra.agent.views.near import node_of
from rostra.agent.views.wan import remote_coordinates, remote_servers
from rostra.mesh.fields import Table
from rostra.server.state.discovery.coordinate import CoordinateRow, Coordinates
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import read_row
from rostra.wire.errors import BadRequest
from rostra.wire.methods.members import COORDINATE_UPDATE, NodeCoordinate
from rostra.wire.values.coordinate import Coordinate


def coordinate_json(row: Row) -> dict[str, object]:
    """Return a node's entry in a list of coordinates."""
    c = read_row(CoordinateRow, row)
    return _entry(c.node, Coordinate(c.vec, c.error, c.adjustment, c.height))


def _entry(node: str, c: Coordinate) -> dict[str, object]:
    coordinate = {"Vec": c.vec, "Error": c.error, "Adjustment": c.adjustment, "Height": c.height}
    return {"Node": node, "Segment": "", "Coord": coordinate}


_COORDINATES = Shape(lambda key, row: coordinate_json(row))


async def nodes(request: Request, agent: Agent) -> Response:
    """Lists the network coordinates of all nodes. Their distances estimate round-trip times."""
    segment = request.query.get("segment")  # there are no segments, so naming one selects nothing
    view = _COORDINATES.view("segment", keep=lambda key, row: False) if segment else _COORDINATES.all
    return await request.reads.answer(Coordinates(), view)


async def node(request: Request, agent: Agent) -> Response:
    """Returns the network coordinate of a node."""
    wanted = "" if request.query.get("segment") else request.params["node"].lower()
    return await request.reads.answer(Coordinates(only=(wanted,)), _COORDINATES.all, missing="")


async def datacenters(request: Request, agent: Agent) -> Response:
    """Returns the network coordinates of the servers of all datacenters. Only distances from the agent's datacenter
    are measured.
    """
    servers = await request.reads.fetch(ServiceInstances("consul"))
    names = {node_of(key).lower() for key in servers.keys}
    known = await request.reads.fetch(Coordinates(only=tuple(sorted(names))))
    own = [known.rows[name] for name in sorted(names) if name in known.rows]
    shown = {agent.datacenter: [coordinate_json(row) for row in own]}
    shown |= {name: [] for name in agent.datacenters.names()}
    places = remote_coordinates(agent.datacenters, [Coordinate(*row[1:5]) for row in own])
    for name, server in remote_servers(agent.datacenters):
        if name in places:
            shown[name].append(_entry(server.name, places[name]))
    return json_response([{"Datacenter": name, "AreaID": "wan", "Coordinates": rows} for name, rows in shown.items()])


_COORDINATE = Table(fields(types.UNREAD, "vec error adjustment height"))
_UPDATE = Table(fields(types.TEXT, "datacenter node"), fields(types.UNREAD, "segment"), fields(_COORDINATE, "coord"))


async def update(request: Request, agent: Agent) -> Response:
    """Sets a node's network coordinate, for tools that measure it. The change appears after a few seconds."""
    body = read_body(request, _UPDATE)
    agent = await named_in_body(request, agent, body["datacenter"])
    given = body["coord"] or {}
    vec = given.get("vec")
    others = [given.get(name) or 0 for name in ("error", "adjustment", "height")]
    if type(vec) is not list or not all(type(number) in (int, float) for number in (*vec, *others)):
        raise BadRequest("Request decode failed: Coord must have a list of numbers Vec, and numbers")
    coordinate = CoordinateRow(body["node"], tuple(map(float, vec)), *map(float, others))
    with as_status_500():
        await agent.servers.call(COORDINATE_UPDATE, cast(NodeCoordinate, coordinate._asdict()), caller=request.caller)
    return Response()


ROUTES = (
    Route("GET", "/v1/coordinate/nodes", nodes, at_servers, query=read_parameters("segment")),
    Route("GET", "/v1/coordinate/node/{node}", node, at_servers, query=read_parameters("segment")),
    no_dc_route("GET", "/v1/coordinate/datacenters", datacenters, at_servers),
    Route("PUT", "/v1/coordinate/update", update, at_servers, query=parameters()),
)
