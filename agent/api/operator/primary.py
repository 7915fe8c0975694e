"""`/v1/operator/primary`: makes this datacenter the primary, or makes it follow another one."""

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.mesh.fields import Table
from rostra.wire.conventions import site_changes
from rostra.wire.errors import BadRequest
from rostra.wire.methods.primary import PRIMARY_FOLLOW, PRIMARY_PROMOTE, FollowRequest, PromoteRequest

#: Above the servers' own limits for these requests.
_WAIT_S = 60.0
_PROMOTE = Table(fields(types.SWITCH, "force"))
_FOLLOW = Table(fields(types.TEXT, "datacenter"), fields(types.SWITCH, "force"))


async def promote(request: Request, agent: Agent) -> Response:
    """Makes this secondary the primary datacenter. Returns `Done`, `HandedOver`, `Previous`, `Epoch` and `Warnings`.

    If the previous primary cannot hand over, `Done` is false unless the body has `Force`. `Sites` then lists what
    each `Datacenter` would lose (`Lost`) and get back (`Returning`), and whether it `Waits` for an operator first.

    Beyond Consul: Consul's primary is fixed by the configuration.
    """
    asked: PromoteRequest = {"force": bool(request.body and read_body(request, _PROMOTE)["force"])}
    reply = await agent.servers.call(PRIMARY_PROMOTE, asked, caller=request.caller, timeout_s=_WAIT_S)
    return json_response(
        {
            "Done": reply["done"],
            "HandedOver": reply["handed_over"],
            "Previous": reply["previous"],
            "Epoch": reply["epoch"],
            "Warnings": reply["warnings"],
            "Sites": site_changes.to_json(reply.get("sites", ())),
        }
    )


async def follow(request: Request, agent: Agent) -> Response:
    """Makes this datacenter follow the primary `Datacenter`. Returns `Done`, `Epoch`, and in `Lost` what it replaces.

    If anything would be lost or come back, `Sites` lists it, and `Done` is false unless the body has `Force`.
    """
    body = read_body(request, _FOLLOW)
    if not body["datacenter"]:
        raise BadRequest("Datacenter must name the datacenter to follow")
    asked: FollowRequest = {"datacenter": body["datacenter"], "force": body["force"]}
    reply = await agent.servers.call(PRIMARY_FOLLOW, asked, caller=request.caller, timeout_s=_WAIT_S)
    sites = site_changes.to_json(reply.get("sites", ()))
    return json_response({"Done": reply["done"], "Epoch": reply["epoch"], "Lost": reply["lost"], "Sites": sites})


ROUTES = not_forwarded(
    Route("POST", "/v1/operator/primary/promote", promote, at_servers, query=parameters()),
    Route("POST", "/v1/operator/primary/follow", follow, at_servers, query=parameters()),
)
