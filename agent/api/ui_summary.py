"""`/v1/internal/page/`: the endpoints of Rostra's web UI. The responses are compact, and may change with the UI.

The UI does not watch the large list of services. It watches the short list of failing checks, and requests the services
again when those checks change.
"""

from contextlib import aclosing

import msgpack

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers, row_by_row
from rostra.agent.http.parameters import parameters, read_parameters
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, dump_json, json_response
from rostra.agent.views.api_json import Shape, as_array
from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.access.acl import TokenRow
from rostra.server.state.discovery.health import AilingChecks
from rostra.server.state.engine.rows import (
    NODE_MAINTENANCE,
    SERVICE_MAINTENANCE,
    CheckRow,
    MemberRow,
    flap_score,
    read_row,
)
from rostra.server.state.membership.cluster import Members
from rostra.wire.errors import RostraError
from rostra.wire.methods.acl import ACL_TOKEN
from rostra.wire.methods.members import NodeName
from rostra.wire.methods.status import UI_CERTIFICATE, UI_DISKS, UI_SERVICES, SummaryRequest

_OUTPUT_CHARS_MAX = 200


def _problem(key: Key, row: Row) -> dict[str, object]:
    check = read_row(CheckRow, row)
    shown: dict[str, object] = {"Node": check.node, "ServiceID": check.service_id, "ServiceName": check.service_name}
    if check.id == NODE_MAINTENANCE or check.id.startswith(SERVICE_MAINTENANCE):
        shown |= {"CheckID": check.id, "Notes": check.notes[:_OUTPUT_CHARS_MAX]}
    if score := flap_score(check.definition):
        shown["FlapScore"] = score
    return shown | {"Name": check.name or check.id, "Status": check.status, "Output": check.output[:_OUTPUT_CHARS_MAX]}


def _member(key: Key, row: Row) -> dict[str, str]:
    member = read_row(MemberRow, row)
    shown = {"Node": member.name, "Role": member.role, "Status": member.status, "Version": member.version}
    return shown | {"Key": member.key_hash, "Issuer": member.issuer}


_PROBLEM = Shape(_problem)
_MEMBER = Shape(_member)
_SUBJECT_S = 3.0


async def access(request: Request, agent: Agent) -> Response:
    """Returns whether ACLs are enabled, and for each resource whether the caller may read all of it.

    The response depends only on the caller's token, so it does not reveal whether anything is hidden. After a login,
    `Subject` names the user.
    """
    can = request.can
    reads_all = {
        "service": can.service_read_all(""),
        "node": can.node_read_all(""),
        "intention": can.intention_read_all(""),
        "key": can.key_read_all(""),
        "mesh": can.mesh_read(),
    }
    has_acls = can is not EVERYTHING if agent.is_remote else agent.config.acl_enabled
    subject = await _subject(request, agent) if has_acls and request.token else ""
    return json_response({"ACLsEnabled": has_acls, "ReadsAll": reads_all, "Subject": subject})


async def _subject(request: Request, agent: Agent) -> str:
    try:
        found = await agent.servers.call(ACL_TOKEN, {}, caller=request.caller, timeout_s=_SUBJECT_S)
    except RostraError:  # the web UI must also open without servers
        return ""
    return read_row(TokenRow, found["token"]).subject


async def services(request: Request, agent: Agent) -> Response:
    """Lists the services that the caller may read. Each has its name, health (0 for passing, 1 for warning, 2 for
    critical), number of instances, number of passing instances, mesh status, and up to 32 tags.
    """
    return await _summed(request, agent, {})


async def totals(request: Request, agent: Agent) -> Response:
    """Returns four counts over the services that the caller may read: services, services with a problem, instances, and
    passing instances. `?details` adds the instances in maintenance mode.
    """
    return await _summed(request, agent, {"totals": True})


async def _summed(request: Request, agent: Agent, asked: SummaryRequest) -> Response:
    asked["details"] = request.query.flag("details")
    lists = msgpack.Unpacker()
    parts = []
    async with (
        agent.summary_slots,
        aclosing(agent.servers.download(UI_SERVICES, asked, caller=request.caller)) as sent,
    ):
        async for piece in sent:
            lists.feed(piece)
            for some in lists:
                parts.append(dump_json(some)[1:-1])
                await next_slice()
    return Response(200, await as_array(parts), {"Content-Type": JSON_TYPE})


async def problems(request: Request, agent: Agent) -> Response:
    """Lists the checks that are not passing, with the start of their output."""
    return await request.reads.answer(AilingChecks(), _PROBLEM.all)


async def members(request: Request, agent: Agent) -> Response:
    """Lists the nodes that run an agent, each with the agent's version, the node's key, and the CA that issued its
    certificate.
    """
    return await request.reads.answer(Members(), _MEMBER.all)


async def disks(request: Request, agent: Agent) -> Response:
    """Returns the disk space of each responding server's data directory, by server ID. It needs `operator:read`."""
    found = await agent.servers.call(UI_DISKS, {}, caller=request.caller)
    return json_response({server: {"Size": disk[0], "Free": disk[1]} for server, disk in found.items()})


async def certificate(request: Request, agent: Agent) -> Response:
    """Returns when a node's current certificate expires. It needs `operator:read` and `node:read`."""
    asked: NodeName = {"node": request.require("node", "Missing node name")}
    return json_response({"EndsMs": await agent.servers.call(UI_CERTIFICATE, asked, caller=request.caller)})


ROUTES = (
    Route("GET", "/v1/internal/page/access", access, row_by_row, query=parameters()),
    Route("GET", "/v1/internal/page/certificate/{node}", certificate, at_servers, query=parameters()),
    Route("GET", "/v1/internal/page/services", services, at_servers, query=parameters("details")),
    Route("GET", "/v1/internal/page/totals", totals, at_servers, query=parameters("details")),
    Route("GET", "/v1/internal/page/problems", problems, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/page/members", members, at_servers, query=read_parameters()),
    Route("GET", "/v1/internal/page/disks", disks, at_servers, query=parameters()),
)
