"""`/v1/agent/conditions` and `/v1/agent/offline`: the parts of this agent and of the servers that have a problem, and
how long this host can go on without servers.
"""

import time
from contextlib import suppress

from rostra.acl.authorizer import Authorizer
from rostra.agent.api import no_dc_route
from rostra.agent.cluster.contact import Phase
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_read
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.offline.state import Endurance
from rostra.runtime.observability import conditions
from rostra.runtime.observability.conditions import Condition
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import HEAVY_CLIENT_PART, SERVER_CONDITIONS, SERVER_HEALTH_PART, SICK_SERVER_REMEDY

#: The time limits for the first request to the servers, and for both. `rostra doctor` waits 2 s in all.
ASK_S = 1.2
TOTAL_S = 1.8


async def list_conditions(request: Request, agent: Agent) -> Response:
    """Lists the parts of this agent and of the servers that have a problem, each with its remedy. `Servers` names the
    servers that have responded. It needs `operator:read`, or `agent:read` on the agent's node, except on the socket in
    the agent's data directory.
    """
    found = [_as_json(agent.node_name, "agent", each) for each in conditions.current()]
    if sick := agent.sick_server():
        condition = Condition(SERVER_HEALTH_PART, sick.problem, SICK_SERVER_REMEDY.format(server=sick.name), False, 0)
        found.append(_as_json(agent.node_name, "agent", condition))
    servers = {}
    began = time.monotonic()
    with suppress(RostraError, TimeoutError):  # no server is reachable
        servers = await agent.servers.call(SERVER_CONDITIONS, {}, timeout_s=ASK_S)
        # Only now send the token: the request may have been allowed without one that the servers know.
        if any(row[0] == HEAVY_CLIENT_PART for rows in servers.values() for row in rows):
            left_s = TOTAL_S - (time.monotonic() - began)
            servers = await agent.servers.call(
                SERVER_CONDITIONS, {"tokens": True}, caller=request.caller, timeout_s=left_s
            )
    for name, rows in sorted(servers.items()):
        found += [_as_json(name, "server", Condition._make(row[: len(Condition._fields)])) for row in rows]
    return json_response({"Conditions": found, "Servers": sorted(servers)})


def _as_json(node: str, process: str, condition: Condition) -> dict[str, object]:
    return {
        "Node": node,
        "Process": process,
        "Part": condition.part,
        "Status": "critical" if condition.is_critical else "warning",
        "Problem": condition.problem,
        "Remedy": condition.remedy,
        "AgeSeconds": round(condition.age_s),
    }


def may_diagnose(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.operator_read() or can.agent_read(agent.node_name)


async def offline_status(request: Request, agent: Agent) -> Response:
    """Reports how long DNS and the mesh of this host can go on without servers, and what ends first. It needs no token
    on the socket in the agent's data directory.
    """
    state = agent.offline
    if state is None:
        return json_response(
            {"Offline": False, "DNS": _endurance_json(False, None), "Mesh": _endurance_json(False, None)}
        )
    dns = _endurance_json(state.dns is not None, state.dns_endurance())
    mesh = _endurance_json(state.mesh is not None, state.mesh_endurance())
    return json_response({"Offline": state.outage.phase >= Phase.CUT_OFF, "DNS": dns, "Mesh": mesh})


def _endurance_json(is_enabled: bool, endurance: Endurance | None) -> dict[str, object]:
    return {
        "Enabled": is_enabled,
        "RemainingSeconds": int(endurance.remaining_s) if endurance else None,
        "Limit": endurance.limit if endurance else "",
    }


ROUTES = (
    no_dc_route("GET", "/v1/agent/conditions", list_conditions, may_diagnose, trusts_owner=True),
    no_dc_route("GET", "/v1/agent/offline", offline_status, agent_read, trusts_owner=True),
)
