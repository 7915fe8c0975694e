"""`/v1/link`: makes, shows and removes the links to other datacenters. Consul has no equivalent."""

import json

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.cluster.sites.wan_join import ATTEMPT_S, rpc_address
from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers, operator_read
from rostra.agent.http.parameters import is_on, parameters, read_body, read_parameters
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.views.api_json import Shape
from rostra.mesh.fields import Table
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.link import LinkRow, Links
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest
from rostra.wire.methods import Method, RequestOf
from rostra.wire.methods.links import LINK_ACCEPT, LINK_ESTABLISH, LINK_REMOVE, LINK_TOKEN_CREATE, LinkTokenRequest
from rostra.wire.values.address import host_port
from rostra.wire.values.durations import MILLISECOND

TTL_MS = 3_600_000
_NEW_TOKEN = Table(fields(types.TEXT, "name"), fields(types.DURATION, "ttl"), fields(types.TEXTS, "addresses"))
_GIVEN_TOKEN = Table(fields(types.TEXT, "token"))


async def links(request: Request, agent: Agent) -> Response:
    """Lists the links to other datacenters, in every state."""
    return await request.reads.answer(Links(), _LINKS.all)


async def link(request: Request, agent: Agent) -> Response:
    """Returns the link to one datacenter."""
    name = request.require("name", "Missing datacenter name")
    view = _LINKS.view(name, keep=lambda key, row: key == name, join=b"".join)
    return await request.reads.answer(Links(), view, missing="")


async def create_token(request: Request, agent: Agent) -> Response:
    """Creates a one-time link token for the datacenter `Name`. Its secret is shown only in this response.

    `TTL` defaults to one hour. `Addresses` replace the servers' own, for example with that of a load balancer. Needs
    `operator:write` and `acl:write`, as do establishing, accepting and removing a link.
    """
    body = read_body(request, _NEW_TOKEN)
    if not body["name"]:
        raise BadRequest("Name is required: it is the datacenter that will use the token")
    addresses = [rpc_address(address, agent.config) for address in body["addresses"] or ()]
    ttl_ms = (body["ttl"] or 0) // MILLISECOND or TTL_MS
    asked = LinkTokenRequest(name=body["name"], ttl_ms=ttl_ms, addresses=addresses)
    made = await call_once(agent, LINK_TOKEN_CREATE, asked, request.caller)
    return json_response({"Token": made["token"], "ExpirationTime": show_time(made["expires_ms"] / 1000)})


async def establish(request: Request, agent: Agent) -> Response:
    """Establishes a link with the datacenter that created `Token`, and returns its `Name`. It is safe to retry."""
    token = read_body(request, _GIVEN_TOKEN)["token"]
    made = await call_once(agent, LINK_ESTABLISH, {"token": token}, request.caller)
    return json_response({"Name": made["datacenter"]})


async def accept(request: Request, agent: Agent) -> Response:
    """Accepts a link that is waiting."""
    await call_once(agent, LINK_ACCEPT, {"name": request.require("name", "Missing datacenter name")}, request.caller)
    return json_response(True)


async def remove(request: Request, agent: Agent) -> Response:
    """Removes a link, even if the other datacenter is unreachable. The link to the followed primary needs `?force`.

    The links that it introduced are removed too. `X-Rostra-Removed-Links` describes those, and `X-Rostra-Warnings` the
    links that remain, each as a JSON list.
    """
    name = request.require("name", "Missing datacenter name")
    force = is_on(request, "force")
    effects = await call_once(agent, LINK_REMOVE, {"name": name, "force": force}, request.caller)
    lists = {"X-Rostra-Removed-Links": effects["removed"], "X-Rostra-Warnings": effects["remaining"]}
    return json_response(True, headers={header: json.dumps(lines) for header, lines in lists.items() if lines})


async def call_once[Arguments, Reply](
    agent: Agent, method: Method[Arguments, Reply], arguments: RequestOf[Arguments], caller: Caller
) -> Reply:
    """Call a method that must not be repeated."""
    return await agent.servers.call(method, arguments, caller=caller, timeout_s=ATTEMPT_S, once=True)


def _json(key: Key, fields: Row) -> dict[str, object]:
    row = read_row(LinkRow, fields)
    servers = [
        {"Name": name, "Address": host_port(host, port), "Version": version}
        for name, host, port, version in row.servers
    ]
    return {
        "Name": row.name,
        "Kind": "peer" if row.is_peer else "datacenter",
        "Datacenter": row.datacenter,
        "State": row.state,
        "Reason": row.reason,
        "Since": show_time(row.since_ms / 1000),
        "ClusterID": row.cluster_id,
        "Grants": row.grants,
        "Servers": servers,
        "Gateways": [host_port(*address) for address in row.gateways],
        "GatewaysOnly": row.gateways_only,
        "FeatureLevel": row.level,
        "RoundTripMs": row.rtt_us / 1000,
        "Primary": row.primary,
        "Epoch": row.epoch,
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }


_LINKS = Shape(_json)

ROUTES = (
    Route("GET", "/v1/links", links, operator_read, query=read_parameters()),
    Route("GET", "/v1/link/{name}", link, operator_read, query=read_parameters()),
    Route("POST", "/v1/link/token", create_token, at_servers, query=parameters(), forwards=False),
    Route("POST", "/v1/link/establish", establish, at_servers, query=parameters(), forwards=False),
    Route("PUT", "/v1/link/accept/{name}", accept, at_servers, query=parameters(), forwards=False),
    Route("DELETE", "/v1/link/{name}", remove, at_servers, query=parameters("force"), forwards=False),
)
