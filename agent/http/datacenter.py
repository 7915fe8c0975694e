"""Resolves `?dc=` to the `Agent` that a route's handler gets. Each `Route` declares how it treats the parameter."""

from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Route
from rostra.wire.errors import NO_PATH, BadRequest, NoLeader

#: The value of `?dc=` that names all datacenters.
ALL_DATACENTERS = "*"
DC_IGNORED = 'parameter "dc"'


async def agent_for(request: Request, route: Route, agent: Agent) -> Agent:
    """Return the agent of the datacenter that the request names. Raises BadRequest, HttpError and NoLeader.

    A route that ignores `?dc=` gets `agent`, and its response has a warning header if another datacenter was named.
    """
    name = request.query.get("dc")
    if name in ("", agent.datacenter):
        return agent
    if not route.datacenter:
        request.ignored.append(DC_IGNORED)
        return agent
    if name == ALL_DATACENTERS:
        if route.all_datacenters:
            return agent
        raise BadRequest(f"{route.method} {route.path} does not support ?dc=*: name one datacenter")
    remote = await in_datacenter(agent, name)
    if not route.forwards:
        raise BadRequest(
            f"{route.method} {route.path} is not forwarded to other datacenters: send it to an agent of {name}"
        )
    return remote


async def in_datacenter(agent: Agent, name: str) -> Agent:
    """Return the agent of the datacenter `name`. For an unknown name, raise an HttpError, since a retry would fail."""
    try:
        return await agent.in_datacenter(name)
    except NoLeader:
        if not agent.datacenters.is_ready:
            raise NoLeader from None  # the link may exist, but no server has sent the links yet
        raise HttpError(500, NO_PATH) from None


async def named_in_body(request: Request, agent: Agent, name: str | None) -> Agent:
    """Return the agent of the datacenter `name` from a request's body, unless `?dc=` has already chosen one."""
    return agent if request.query.get("dc") else await in_datacenter(agent, name or "")
