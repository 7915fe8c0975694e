"""The routes that list what is refused: registrations that the servers do not accept, and traffic in the datacenter."""

import asyncio
from contextlib import suppress
from functools import partial

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.templates import agent_token_command, service_token_commands
from rostra.agent.api import no_dc_route
from rostra.agent.api.agent.conditions import may_diagnose
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import row_by_row
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.registration.registered import LocalService
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.conventions.refused_traffic import REFUSES_ALL, SERVER_DOWN, WARNING, WITHDRAWN
from rostra.wire.errors import Denied, NoLeader, RostraError, Timeout
from rostra.wire.methods.mesh import REFUSALS_LIST, REFUSED_TRAFFIC_LIST, RefusedTraffic
from rostra.wire.values.shell import shell_words

_FIELDS = ("Node", "ServiceID", "ServiceName", "Reason", "State")
#: `rostra doctor` waits 2 s for the response.
RETRY_WITHIN_S = 0.5
TEST_TOKENS_S = 1.0
_EFFECTS = {
    "absent": "is absent from the catalog, because the servers refuse to register it",
    "outdated": "is outdated in the catalog, because the servers refuse its updates",
    "withdrawn": "is withdrawn from service and cannot return, because the servers refuse its updates",
    "": "is refused by the servers",
}
_AT_RISK = "cannot be updated in the catalog, so it would not recover from a failed check"
_TRAFFIC_EFFECTS = {
    REFUSES_ALL: "refuses all calls",
    WITHDRAWN: "is withdrawn from service",
    SERVER_DOWN: "is a failed server",
    WARNING: "has a problem",
}


async def refused_registrations(request: Request, agent: Agent) -> Response:
    """Lists the service instances that the servers refuse to register, each with the reason. The list has at most 64
    instances per node, and at most 256 in total from other nodes. An instance is shown only to callers with
    `service:read` and `node:read` on it. An empty `ServiceID` stands for the node and its own checks. `State` is
    `absent`, `outdated` or `withdrawn`.

    Beyond Consul: Consul shows the reason only in the log of the instance's agent.
    """
    service = request.query.get("name")
    node = agent.node_name
    if agent.is_remote:
        reported = await agent.servers.call(REFUSALS_LIST, {"service": service}, caller=request.caller)
        return json_response([dict(zip(_FIELDS, row)) for row in sorted(reported)])
    own = agent.sync.refused_rows() if agent.sync is not None and request.can.node_read(node) else []
    wanted = (row for row in own if service.lower() in ("", row[1].lower()))
    rows: list[tuple[str, ...]] = [(node, *row) for row in wanted if not row[0] or request.can.service_read(row[1])]
    with suppress(NoLeader, Timeout):  # no leader: list only this node's
        reported = await agent.servers.call(REFUSALS_LIST, {"service": service}, caller=request.caller)
        rows += [row for row in reported if row[0] != node]
    return json_response([dict(zip(_FIELDS, row)) for row in sorted(rows)])


async def registration_problems(request: Request, agent: Agent) -> Response:
    """Lists this agent's refused registrations, and the services whose token could not write their next update, each
    with a remedy. `IsComplete` is false if not all tokens could be tested within 1 s. It needs `operator:read`, or
    `agent:read` on the agent's node, except on the socket in the agent's data directory.
    """
    if agent.sync is not None and agent.sync.refusals():  # the operator may just have granted a permission
        agent.sync.trigger()
        await agent.sync.settled(within_s=RETRY_WITHIN_S)
    refusals = agent.sync.refusals() if agent.sync is not None else []
    found = {
        one.step.token_of: _problem(agent, one.step.token_of, _EFFECTS[one.state], one.reason, one.is_denied)
        async for one in each_in_slices(refusals)
    }
    is_complete = False
    with suppress(RostraError, TimeoutError):
        async with asyncio.timeout(TEST_TOKENS_S):
            async for service in each_in_slices(list(agent.local.services.values())):
                if service.row.id not in found and (reason := await _token_problem(agent, service)):
                    found[service.row.id] = _problem(agent, service.row.id, _AT_RISK, reason, True)
        is_complete = True
    return json_response({"Problems": list(found.values()), "IsComplete": is_complete})


async def _token_problem(agent: Agent, service: LocalService) -> str:
    """Return why the servers would deny an update of this service, or ""."""
    if agent.authorize is None:
        return ""
    authorize = agent.authorize_recent or agent.authorize  # not a barrier for each service
    try:
        known = await authorize(Caller(agent.tokens.of_service(service.token, from_file=bool(service.from_file))))
    except Denied as error:
        return error.message
    name = service.row.name
    return "" if known.can.service_write(name) else f"its token lacks service:write on {name}"


def _problem(agent: Agent, service_id: str, effect: str, reason: str, is_denied: bool) -> dict[str, str]:
    what = f"instance {service_id}" if service_id else f"node {agent.node_name}"
    remedy = _token_remedy(agent, service_id) if is_denied else "correct what the message names; the agent retries"
    return {"ServiceID": service_id, "Problem": f"{what} {effect}: {reason}", "Remedy": remedy}


def _token_remedy(agent: Agent, service_id: str) -> str:
    service = agent.local.services.get(service_id)
    if service is None:
        create = agent_token_command(agent.node_name, agent.datacenter)
        return f"`{create}`, then `rostra acl set-agent-token agent TOKEN`"
    row = agent.local.services.get(service.sidecar_of, service).row
    if row.kind:  # a service identity is not enough for every proxy or gateway
        return f"grant its token the missing permission, or register {row.id} again with a token that has it"
    if service.from_file:
        create = service_token_commands(row.name)
        return f"`{create}`, set it as `token` in the service definition, then `rostra reload`"
    return f"register {row.id} again with a working token, such as with `rostra services register -create-token FILE`"


async def refused_traffic(request: Request, agent: Agent) -> Response:
    """Lists the proxies that refuse traffic, withdrawn instances and failed servers, and then the proxies with other
    problems. `Problems` has at most 100 rows; `Refusals` and `Warnings` count all. A row needs `node:read` and
    `service:read`, except on the socket in a server's data directory.
    """
    found = await _ask_for_traffic(request, agent)
    problems = [_traffic_json(*row[:5]) for row in found["rows"]]
    return json_response({"Problems": problems, "Refusals": found["refusals"], "Warnings": found["warnings"]})


async def _ask_for_traffic(request: Request, agent: Agent) -> RefusedTraffic:
    is_owner = request.can is EVERYTHING and agent.config.server and not agent.is_remote
    ask = partial(agent.servers.call, REFUSED_TRAFFIC_LIST, {"unfiltered": is_owner})
    try:
        return await ask(caller=request.caller)  # the token applies while this agent uses another host's server
    except Denied:
        if not is_owner:
            raise
        return await ask(caller=ANONYMOUS)  # a restore may have deleted the agent's default token


def _traffic_json(node: str, service_id: str, service: str, effect: str, problem: str) -> dict[str, str]:
    if effect == SERVER_DOWN:
        remedy = (
            f"run `rostra doctor` on {node}. If it is gone permanently, run `rostra force-leave {shell_words(node)}`"
        )
    elif effect == WITHDRAWN:
        remedy = f"run `rostra doctor` on {node}"
    else:
        remedy = f"run `rostra doctor` on {node}. If an entry has changed, `rostra history list` shows it"
    return {
        "Node": node,
        "ServiceID": service_id,
        "ServiceName": service,
        "Status": "warning" if effect == WARNING else "critical",
        "Effect": _TRAFFIC_EFFECTS.get(effect, "refuses traffic"),
        "Problem": problem,
        "Remedy": remedy,
    }


ROUTES = (
    no_dc_route("GET", "/v1/internal/registration-problems", registration_problems, may_diagnose, trusts_owner=True),
    Route("GET", "/v1/internal/refused-registrations", refused_registrations, row_by_row, query=parameters("name")),
    Route("GET", "/v1/internal/refused-traffic", refused_traffic, row_by_row, query=parameters(), trusts_owner=True),
)
