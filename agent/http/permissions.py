"""What each route asks of its caller's rights: a function in its `Route`, called before the handler.

Most routes are answered by servers, which ask by themselves, with the same caller. The agent asks here about all that
it answers on its own: its services, checks, proxies and keys.
"""

from __future__ import annotations

from collections.abc import Callable

from rostra.acl.authorizer import Authorizer
from rostra.acl.refusal import refusal
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request
from rostra.agent.registration.proxy_choice import service_of

May = Callable[[Authorizer, Request, Agent], bool]


def at_servers(can: Authorizer, request: Request, agent: Agent) -> bool:
    """The servers decide about every byte of the answer, and about every change."""
    return True


def anybody(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Nothing that needs a right is in the answer."""
    return True


def row_by_row(can: Authorizer, request: Request, agent: Agent) -> bool:
    """The handler leaves out, or answers as absent, what `request.can` may not see."""
    return True


def once_read(can: Authorizer, request: Request, agent: Agent) -> bool:
    """The handler passes `request.can` on: what a body names is known when it has been read."""
    return True


def agent_read(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.agent_read(agent.node_name)


def agent_write(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.agent_write(agent.node_name)


def node_write(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.node_write(agent.node_name)


def operator_read(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.operator_read()


def operator_write(can: Authorizer, request: Request, agent: Agent) -> bool:
    return can.operator_write()


def acl_write(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Asked before the body is taken, too: it may be large."""
    return can.acl_write()


def writes_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    """`{id}` names a service here: its name counts. One that is not here is the handler's to say, to node:write."""
    found = agent.local.services.get(request.params["id"])
    return can.service_write(found.row.name) if found is not None else can.node_write(agent.node_name)


def writes_check(can: Authorizer, request: Request, agent: Agent) -> bool:
    found = agent.local.checks.get(request.params["id"])
    if found is None or not found.row.service_name:
        return can.node_write(agent.node_name)
    return can.service_write(found.row.service_name)


def holds_key_of_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    """A leaf comes with its private key: whoever has it speaks as that service."""
    return can.service_write(request.params["service"])


def holds_key_of_proxy(can: Authorizer, request: Request, agent: Agent) -> bool:
    """A proxy's snapshot has the key of what it stands for."""
    found = agent.local.services.get(request.params["id"])
    if found is None:
        return can.node_write(agent.node_name)
    return can.service_write(service_of(found.row))


async def check_permissions(request: Request, agent: Agent, may: May) -> None:
    """Raises HttpError where the caller may not ask for this. The handler has what it may do in `request.can`."""
    if agent.authorize is None:
        return
    if may in (at_servers, anybody):
        request.can = None  # type: ignore[assignment]  # a handler that needs it says so in its route
        return
    known = await agent.authorize(request.caller)
    request.can = known.can
    if not may(known.can, request, agent):
        asked = f"{request.params} {agent.node_name}"
        raise HttpError(403, refusal(known.who, known.can, lambda can: may(can, request, agent), asked))
