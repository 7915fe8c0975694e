"""`/v1/operator/join-token`: tokens that admit new nodes, and the results of join attempts. Consul has no
equivalent.
"""

from rostra.agent.context import Agent
from rostra.agent.definitions import types
from rostra.agent.definitions.schema import fields
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import write
from rostra.agent.http.parameters import parameters, read_body
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.mesh.fields import Table
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.engine.rows import read_row
from rostra.server.state.membership.join_token import JoinTokenRow, JoinTokens, RevokeJoinToken
from rostra.wire.methods.members import JOIN_ATTEMPTS, JOIN_TOKEN_CREATE, JoinTokenRequest
from rostra.wire.values.durations import MILLISECOND

TTL_MS = 3_600_000
_WANTED = Table(
    fields(types.TEXT, "role node"),
    fields(types.DURATION, "ttl"),
    fields(types.WHOLE, "uses"),
)


async def create(request: Request, agent: Agent) -> Response:
    """Creates a join token, whose secret is shown only in this response.

    `Role` is `client` (default) or `server`, which only the agent of a server accepts. `TTL` defaults to one hour, and
    `Uses` to 1.
    """
    body = read_body(request, _WANTED, empty=True)
    ttl_ms = (body["ttl"] or 0) // MILLISECOND or TTL_MS
    asked: JoinTokenRequest = {"role": body["role"], "node": body["node"], "uses": body["uses"], "ttl_ms": ttl_ms}
    made = await agent.servers.call(JOIN_TOKEN_CREATE, asked, caller=request.caller, once=True)
    shown = {"ID": made["id"], "Token": made["token"], "ExpirationTime": show_time(made["expires_ms"] / 1000)}
    return json_response(shown)


async def tokens(request: Request, agent: Agent) -> Response:
    """Lists the join tokens without their secrets, and the nodes that joined with each."""
    answer = await request.reads.fetch(JoinTokens())
    rows = [read_row(JoinTokenRow, row) for row in answer.rows.values()]
    return json_response(
        [
            {
                "ID": row.id,
                "Role": row.role,
                "Node": row.node,
                "Uses": row.uses,
                "ExpirationTime": show_time(row.expires_ms / 1000),
                "Joined": [{"Node": name, "KeyHash": key, "At": show_time(at / 1000)} for key, name, at in row.keys],
            }
            for row in rows
        ]
    )


async def revoke(request: Request, agent: Agent) -> Response:
    """Deletes a join token. Nodes that joined with it remain members."""
    return json_response(await write(agent.servers, RevokeJoinToken(request.params["id"]), request.caller))


async def attempts(request: Request, agent: Agent) -> Response:
    """Reports the result of a node's attempts to join with a join token."""
    found = await agent.servers.call(JOIN_ATTEMPTS, {"node": request.params["node"]}, caller=request.caller)
    return json_response(
        [
            {
                "At": show_time(one["at_ms"] / 1000),
                "Address": one["address"],
                "JoinToken": one["token"],
                "Server": one["server"],
                "Outcome": one["outcome"],
            }
            for one in found
        ]
    )


ROUTES = not_forwarded(
    Route("PUT", "/v1/operator/join-token", create, at_servers, query=parameters()),
    Route("GET", "/v1/operator/join-tokens", tokens, at_servers, query=parameters()),
    Route("DELETE", "/v1/operator/join-token/{id}", revoke, at_servers, query=parameters()),
    Route("GET", "/v1/operator/join/{node}", attempts, at_servers, query=parameters()),
)
