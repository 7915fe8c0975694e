"""The ACL checks of routes. Each `Route` names one of these functions, which runs before the route's handler.

The servers authorize most requests themselves. The agent checks only the requests that it answers without the servers:
those for its local services, checks, proxies and private keys.
"""

import socket
import struct
from collections.abc import Callable

from msgspec.structs import replace

from rostra.acl.authorizer import DENIED, EVERYTHING, Authorizer
from rostra.acl.refusal import refusal
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Route
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.settings.local_socket import api_socket
from rostra.agent.settings.table import Config
from rostra.runtime.consul_version import CURRENT
from rostra.wire.errors import Denied

May = Callable[[Authorizer, Request, Agent], bool]

_CREDENTIALS = struct.Struct("iII")


def at_servers(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Leave authorization to the servers, which filter each response and check each write."""
    return True


def anybody(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Allow everybody: the response contains nothing that needs a permission."""
    return True


def owner(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Grant every permission without a token. This replaces the check of a route that `trusts_owner`."""
    return True


def row_by_row(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Leave authorization to the handler, which filters its results by the caller's permissions (`request.can`)."""
    return True


def local_list(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Do the same as `row_by_row`. With `consul_api = "1.22"`, the permissions may be up to 0.5 s old."""
    return True


def once_read(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Leave authorization to the handler, because the required permission depends on the request body."""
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
    """Require `acl:write`. The agent checks this itself, so that it can refuse a large upload before reading
    the body.
    """
    return can.acl_write()


def writes_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Require `service:write` on the local service whose ID is in the path."""
    found = agent.local.services.get(request.params["id"])
    if found is None:
        return _writes_unknown(can, agent, f'Unknown service {{"{request.params["id"]}" {{}}}}')
    return can.service_write(found.row.name)


def writes_check(can: Authorizer, request: Request, agent: Agent) -> bool:
    found = agent.local.checks.get(request.params["id"])
    if found is None:
        return _writes_unknown(can, agent, f'Unknown check "{request.params["id"]}"')
    if not found.row.service_name:
        return can.node_write(agent.node_name)
    return can.service_write(found.row.service_name)


def _writes_unknown(can: Authorizer, agent: Agent, message: str) -> bool:
    """Leave an unknown ID to the handler if the caller has `node:write`. Otherwise raise Consul's 500 with `message`.

    A library that has lost its registration registers again after a 500, but not after a 403.
    """
    if not can.node_write(agent.node_name):
        raise HttpError(500, message)
    return True


def holds_key_of_service(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Require `service:write`: a leaf certificate includes the private key that identifies the service."""
    return can.service_write(request.params["service"])


def holds_key_of_proxy(can: Authorizer, request: Request, agent: Agent) -> bool:
    """Require `service:write` on the proxied service, because the proxy's snapshot contains that service's key."""
    found = agent.local.with_draining.get(request.params["id"])
    if found is None:
        return can.node_write(agent.node_name)
    return can.service_write(service_of(found.row))


async def check_permissions(request: Request, agent: Agent, may: May) -> None:
    """Store the permissions of the caller's token in `request.can`, and raise a 403 if the ACL check `may` fails."""
    if agent.authorize is None:
        return
    if may is owner:
        request.can = EVERYTHING
        return
    if may in (at_servers, anybody):
        request.can = None  # type: ignore[assignment]  # a handler that needs it says so in its route
        return
    authorize = agent.authorize
    if may is local_list and agent.authorize_recent is not None and agent.config.consul_api == CURRENT:
        authorize = agent.authorize_recent
    try:
        known = await authorize(request.caller)
    except Exception:
        state = agent.token_watches.state(request.token)
        if state is not None and state.failure:  # after any other status, a proxy keeps its last configuration
            raise Denied(f"{DENIED}: {state.failure}") from None
        raise
    request.can = known.can
    request.barrier = known.barrier
    if not may(known.can, request, agent):
        asked = f"{request.params} {agent.node_name}"
        raise HttpError(403, refusal(known.who, known.can, lambda can: may(can, request, agent), asked))


def for_peer(route: Route, request: Request, config: Config) -> Route:
    """Return the route, without its ACL check if it trusts the request's peer. Raises a 403 if it is only for root.

    Only peers on the socket in the data directory are trusted. The agent's user can open that socket too, and so can
    the proxies, script checks and watch handlers, which run as that user. A route with `Route.root` therefore asks the
    kernel who has connected.
    """
    user = _peer_user(request, config)
    is_local = route.root != "local" or (request.query.flag("local") and not request.query.has("dc"))
    if (route.trusts_owner and user is not None) or (route.root and user == 0 and is_local):
        return replace(route, may=owner)
    if route.root == "only":
        raise HttpError(403, f"{DENIED}: only root may do this, on agent.sock in the agent's data directory")
    return route


def _peer_user(request: Request, config: Config) -> int | None:
    """Return the ID of the user who has connected to the private socket, or None for any other listener."""
    transport = request.connection.transport
    directory = data_dir(config)
    if request.remote or not directory or transport.get_extra_info("sockname") != str(api_socket(directory)):
        return None
    if transport.is_closing():
        return None
    accepted = transport.get_extra_info("socket")
    credentials = accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(credentials)[1])
