"""`/v1/operator/guard`: the health guard, which limits how many instances of a service can turn unhealthy at once.

Failing instances beyond that limit are "held": they are still reported as passing.
"""

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import write
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.mesh.fields import Table
from rostra.server.state.discovery.health_guard import SETTINGS_KEY, GuardState, ReleaseGuard, SetGuard
from rostra.server.state.discovery.health_guard_decision import GuardRow, LossRow
from rostra.server.state.engine.rows import read_row
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import MILLISECOND, format_duration

_SETTINGS = Table(fields(types.WHOLE, "percent at_least"), fields(types.DURATION, "window"))


async def status(request: Request, agent: Agent) -> Response:
    """Returns the health guard's `Percent`, `AtLeast` and `Window`, and the failing instances that it still reports as
    passing.

    Beyond Consul: in Consul, one wrong check can remove all instances of a service at once.
    """
    rows = (await request.reads.fetch(GuardState())).rows
    settings = read_row(GuardRow, rows[SETTINGS_KEY])
    held = (read_row(LossRow, row) for key, row in rows.items() if key != SETTINGS_KEY)
    return json_response(
        {
            "Percent": settings.percent,
            "AtLeast": settings.at_least,
            "Window": format_duration(settings.window_ms * MILLISECOND),
            "Held": ({"Service": one.service, "Node": one.node, "ServiceID": one.service_id} for one in held),
        }
    )


async def configure(request: Request, agent: Agent) -> Response:
    """Updates the health guard's `Percent`, `AtLeast` and `Window`. Omitted fields keep their values.

    The guard is off while `Percent` is 100, which is the default.
    """
    body = read_body(request, _SETTINGS)
    named = (_SETTINGS.in_json(name) for name, value in request.json_object().items() if value is not None)
    given = {field.name: body[field.name] or 0 for field in named if field is not None}
    window_ms = given["window"] // MILLISECOND if "window" in given else None
    command = SetGuard(given.get("percent"), given.get("at_least"), window_ms)
    for problem in command.problems():
        raise BadRequest(f"Invalid guard: {problem}")
    return json_response(await write(agent.servers, command, request.caller))


async def release(request: Request, agent: Agent) -> Response:
    """Releases the failing instances that the health guard still reports as passing, so that their checks take effect
    now.

    `service` limits the release to the service with that name and its sidecars.
    """
    released = await write(agent.servers, ReleaseGuard(request.query.get("service")), request.caller)
    return json_response({"Released": released})


ROUTES = (
    Route("GET", "/v1/operator/guard", status, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/guard", configure, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/guard/release", release, at_servers, query=parameters("service")),
)
