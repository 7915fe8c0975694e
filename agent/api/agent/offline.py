"""`/v1/agent/offline`: how long this host can go on without servers."""

from __future__ import annotations

from rostra.agent.api import agent_route
from rostra.agent.cluster.contact import Phase
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_read
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.offline.state import Endurance


async def offline_status(request: Request, agent: Agent) -> Response:
    """Reports how long DNS and the mesh of this host can go on without servers, and what ends first. It needs no token
    on the socket in the agent's data directory.
    """
    state = agent.offline
    if state is None:
        return json_response({"Offline": False, "DNS": _as_json(False, None), "Mesh": _as_json(False, None)})
    dns = _as_json(state.dns is not None, state.dns_endurance())
    mesh = _as_json(state.mesh is not None, state.mesh_endurance())
    return json_response({"Offline": state.outage.phase >= Phase.CUT_OFF, "DNS": dns, "Mesh": mesh})


def _as_json(is_enabled: bool, endurance: Endurance | None) -> dict[str, object]:
    return {
        "Enabled": is_enabled,
        "RemainingSeconds": int(endurance.remaining_s) if endurance else None,
        "Limit": endurance.limit if endurance else "",
    }


ROUTES = (agent_route("GET", "/v1/agent/offline", offline_status, agent_read, trusts_owner=True),)
