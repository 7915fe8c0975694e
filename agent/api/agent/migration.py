"""`/v1/agent/migration`: this host's part in a live migration from Consul. `agent/migration/` does the work.

`server/migration/__init__.py` defines the terms.
"""

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import acl_write, operator_read
from rostra.agent.http.routing import Request, Response, json_response, remote_address
from rostra.wire.errors import Denied, NoLeader


async def status(request: Request, agent: Agent) -> Response:
    """Shows whether this host is attached to its Consul agent and fronted, and how their responses differ.

    Beyond Consul: Consul has no equivalent.
    """
    return json_response(agent.front.status())


async def step(request: Request, agent: Agent) -> Response:
    """Runs one step of `rostra migrate attach`, `front`, `sidecar` or `retire`. Only local clients may call it.

    Beyond Consul: Consul has no equivalent.
    """
    if remote_address(request.remote):
        raise Denied("run this command on the agent's host, with a loopback address or its Unix socket in -http-addr")
    if agent.front.step is None:
        raise NoLeader("the agent is starting: try again")
    await agent.front.step(request.params["step"], request.json_object())
    return json_response(agent.front.status())


ROUTES = (
    no_dc_route("GET", "/v1/agent/migration", status, operator_read),
    no_dc_route("PUT", "/v1/agent/migration/{step}", step, acl_write),
)
