"""`/v1/internal/refused-registrations`: services that an agent has registered and the servers do not accept."""

from __future__ import annotations

from contextlib import suppress

from rostra.agent.context import Agent
from rostra.agent.http.parameters import parameters
from rostra.agent.http.permissions import row_by_row
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.registration.refusals import refused_rows
from rostra.wire.errors import BadRequest, NoLeader, Timeout
from rostra.wire.methods.mesh import REFUSALS_LIST

_FIELDS = ("Node", "ServiceID", "ServiceName", "Reason")


async def refused_registrations(request: Request, agent: Agent) -> Response:
    """Lists the service instances that the servers refuse to register, each with the reason. The list has at most 64
    instances per node, and at most 256 in total from other nodes. An instance is shown only to callers with
    `service:read` and `node:read` on it.

    Beyond Consul: Consul shows the reason only in the log of the instance's agent.
    """
    service = request.query.get("name")
    node = agent.node_name
    if agent.is_remote:
        reported = await agent.servers.call(REFUSALS_LIST, {"service": service}, caller=request.caller)
        return json_response([dict(zip(_FIELDS, row)) for row in sorted(reported)])
    own = refused_rows(agent.sync) if agent.sync is not None and request.can.node_read(node) else []
    rows = [(node, *row) for row in own if service.lower() in ("", row[1].lower()) and request.can.service_read(row[1])]
    with suppress(BadRequest, NoLeader, Timeout):  # older server, or no leader: list only this node's
        reported = await agent.servers.call(REFUSALS_LIST, {"service": service}, caller=request.caller)
        rows += [row for row in reported if row[0] != node]
    return json_response([dict(zip(_FIELDS, row)) for row in sorted(rows)])


ROUTES = (
    Route("GET", "/v1/internal/refused-registrations", refused_registrations, row_by_row, query=parameters("name")),
)
