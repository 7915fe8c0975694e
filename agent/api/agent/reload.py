"""Routes that change a running agent's settings: `/v1/agent/reload` and `/v1/agent/token/`."""

from rostra.agent.api import no_dc_route
from rostra.agent.api.agent.services import settled
from rostra.agent.cluster.access.tokens import NAMES
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import agent_write
from rostra.agent.http.errors import HttpError
from rostra.agent.http.parameters import read_body
from rostra.agent.http.routing import Request, Response
from rostra.mesh.fields import Table
from rostra.wire.errors import RostraError


async def reload(request: Request, agent: Agent) -> Response:
    """Reloads the configuration. `X-Rostra-Warning` names the changed settings that need a restart. It needs no token
    on the socket in the agent's data directory.
    """
    try:
        config = await agent.reload()
    except RostraError as e:
        raise HttpError(500, e.message) from None
    request.ignored += [f"{name} (needs a restart)" for name in config.needs_restart]
    return await settled(agent, "")


_TOKEN = Table(fields(types.TEXT, "token"))


async def set_token(request: Request, agent: Agent) -> Response:
    """Replaces one of the tokens that the agent uses for its own requests."""
    if not agent.config.acl_enabled:
        raise HttpError(401, "ACL support disabled")
    token = read_body(request, _TOKEN)["token"]
    name = request.params["name"]
    if name not in NAMES:
        raise HttpError(404, f'Token "{name}" is unknown')
    await agent.tokens.give(NAMES[name], token)
    return Response()


ROUTES = (
    no_dc_route("PUT", "/v1/agent/reload", reload, agent_write, trusts_owner=True),
    no_dc_route("PUT", "/v1/agent/token/{name}", set_token, agent_write),
)
