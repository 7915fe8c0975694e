"""`/v1/internal/refused-traffic`: what refuses traffic anywhere in the datacenter."""

from __future__ import annotations

from functools import partial

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import row_by_row
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.wire.caller import ANONYMOUS
from rostra.wire.conventions.refused_traffic import REFUSES_ALL, SERVER_DOWN, WARNING, WITHDRAWN
from rostra.wire.errors import BadRequest, Denied
from rostra.wire.methods.mesh import REFUSED_TRAFFIC_LIST, RefusedTraffic

_EFFECTS = {
    REFUSES_ALL: "refuses all calls",
    WITHDRAWN: "is withdrawn from service",
    SERVER_DOWN: "is a failed server",
    WARNING: "has a problem",
}


async def refused_traffic(request: Request, agent: Agent) -> Response:
    """Lists the proxies that refuse traffic, withdrawn instances and failed servers, and then the proxies with other
    problems. `Problems` has at most 100 rows; `Refusals` and `Warnings` count all. A row needs `node:read` and
    `service:read`, except on the socket in a server's data directory. With older servers, the status is 501.
    """
    try:
        found = await _ask_servers(request, agent)
    except BadRequest as error:
        raise HttpError(501, f"the servers of {agent.datacenter} are too old for this list: {error.message}") from None
    problems = [_as_json(*row[:5]) for row in found["rows"]]
    return json_response({"Problems": problems, "Refusals": found["refusals"], "Warnings": found["warnings"]})


async def _ask_servers(request: Request, agent: Agent) -> RefusedTraffic:
    is_owner = request.can is EVERYTHING and agent.config.server and not agent.is_remote
    ask = partial(agent.servers.call, REFUSED_TRAFFIC_LIST, {"unfiltered": is_owner})
    try:
        return await ask(caller=request.caller)  # the token applies while this agent uses another host's server
    except Denied:
        if not is_owner:
            raise
        return await ask(caller=ANONYMOUS)  # a restore may have deleted the agent's default token


def _as_json(node: str, service_id: str, service: str, effect: str, problem: str) -> dict[str, str]:
    if effect == SERVER_DOWN:
        remedy = f"run `rostra doctor` on {node}. If it is gone permanently, run `rostra force-leave {node}`"
    elif effect == WITHDRAWN:
        remedy = f"run `rostra doctor` on {node}"
    else:
        remedy = f"run `rostra doctor` on {node}. If an entry has changed, `rostra history list` shows it"
    return {
        "Node": node,
        "ServiceID": service_id,
        "ServiceName": service,
        "Status": "warning" if effect == WARNING else "critical",
        "Effect": _EFFECTS.get(effect, "refuses traffic"),
        "Problem": problem,
        "Remedy": remedy,
    }


ROUTES = (
    Route("GET", "/v1/internal/refused-traffic", refused_traffic, row_by_row, query=parameters(), trusts_owner=True),
)
