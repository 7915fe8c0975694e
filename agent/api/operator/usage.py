"""`/v1/operator/usage`: counts of nodes, services and instances, in the format of Consul 1.14 and later."""

from __future__ import annotations

from collections import Counter

from rostra.agent.api.ui import in_turns, read_lists
from rostra.agent.context import Agent
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.permissions import operator_read
from rostra.agent.http.routing import Request, Response, Route, dump_json
from rostra.agent.registration.bounds import SERVERS_SERVICE
from rostra.server.state.catalog import Nodes, Services
from rostra.server.state.rows import ServiceRow, read_row

_NATIVE = "connect-native"
_KINDS = (_NATIVE, "connect-proxy", "ingress-gateway", "mesh-gateway", "terminating-gateway")


async def usage(request: Request, agent: Agent) -> Response:
    """Counts the nodes, services and instances. Beyond Consul: Consul has this endpoint only since 1.14."""
    found = await read_lists(request, agent, Nodes(), Services())
    nodes, services = (entry.rows for entry in found.entries)
    names: set[str] = set()
    kinds: Counter[str] = Counter()
    billable = 0
    async for _, row in in_turns(services):
        service = read_row(ServiceRow, row)
        names.add(service.name.lower())
        kinds.update([service.kind, *([_NATIVE] if service.native else [])])
        billable += not service.kind and service.name != SERVERS_SERVICE
    headers = found.headers
    shown = {
        "Usage": {
            agent.datacenter: {
                "Services": len(names),
                "ServiceInstances": len(services),
                "ConnectServiceInstances": {kind: kinds[kind] for kind in _KINDS},
                "BillableServiceInstances": billable,
                "Nodes": len(nodes),
            }
        },
        "Index": int(headers["X-Consul-Index"]),
        "LastContact": int(headers["X-Consul-LastContact"]),
        "KnownLeader": headers["X-Consul-KnownLeader"] == "true",
    }
    return Response(200, dump_json(shown), headers)


ROUTES = (Route("GET", "/v1/operator/usage", usage, operator_read, query=read_parameters("global")),)
