"""`/v1/internal/recovery-report`: the state of this host that a rebuild from an older snapshot would undo."""

import re
from contextlib import closing, suppress

from rostra.agent.api import no_dc_route
from rostra.agent.context import Agent
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.http.admission.permissions import acl_write
from rostra.agent.http.routing import Request, Response, json_response
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.views.inbound_rules import inbound_rules
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.slices import next_slice
from rostra.wire.errors import RostraError

_ACCESSOR = re.compile(r"[0-9a-fA-F-]{36}")


async def recovery_report(request: Request, agent: Agent) -> Response:
    """Lists this host's services and the intentions that it has for them, for `rostra recover compare`. It needs no
    server. It needs `acl:write`, or no token on the socket in the agent's data directory.
    """
    services = []
    destinations: dict[str, Json | None] = {}
    for service in list(agent.local.services.values()):
        row = service.row
        token = agent.envoys.configs.token_of(service)
        services.append({"ID": row.id, "AccessorID": _accessor(agent, token)})
        view = agent.envoys.view_of(row.id)
        names = [one.inbound.service for one in view.traffic.linked] if view else []
        if row.kind == SIDECAR:
            names.append(service_of(row))
        elif row.native or (row.kind == "terminating-gateway" and not view):
            destinations.setdefault(row.name, None)
        for name in names:
            destinations[name] = destinations.get(name) or _rules(agent, name, token)
        await next_slice()
    host = {"Node": agent.node_name, "Datacenter": agent.datacenter}
    default_allow = agent.config.intentions_default_allow
    return json_response(host | {"DefaultAllow": default_allow, "Services": services, "Destinations": destinations})


def _accessor(agent: Agent, token: str) -> str:
    """Return a token's AccessorID, or "" if the agent does not know it."""
    watches = agent.envoys.configs.leaves.watches
    state = watches.state(token) or (watches.store.recall(token) if watches.store else None)
    found = _ACCESSOR.search(state.who) if state and state.exists else None
    return found[0] if found else ""


def _rules(agent: Agent, service: str, token: str) -> Json | None:
    """Return the rules for calls to a service, or None if the agent does not have them."""
    with closing(WatchSet(agent.envoys.configs.results, lambda: None, token=token)) as watched, suppress(RostraError):
        return watched.gather(lambda: inbound_rules(watched.rows, service))
    return None


# It needs `acl:write`, as saving a snapshot does.
ROUTES = (no_dc_route("GET", "/v1/internal/recovery-report", recovery_report, acl_write, trusts_owner=True),)
