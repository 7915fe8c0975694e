"""Decide which requests on the socket in the data directory need no token.

The agent's user can open that socket too, and so can the proxies, script checks and watch handlers, which run as that
user. A route with `Route.root` therefore asks the kernel who has connected.
"""

from __future__ import annotations

import socket
import struct

from msgspec.structs import replace

from rostra.acl.authorizer import DENIED
from rostra.agent.cluster.membership.node_settings import api_socket, data_dir
from rostra.agent.http.admission.permissions import owner
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Route
from rostra.agent.settings.table import Config

_CREDENTIALS = struct.Struct("iII")


def for_peer(route: Route, request: Request, config: Config) -> Route:
    """Return the route, without its ACL check if it trusts the request's peer. Raises a 403 if it is only for root."""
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
