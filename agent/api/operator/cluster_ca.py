"""`/v1/operator/cluster-ca` and `/v1/operator/node/…`: rotation of the CA that issues node certificates, and revocation
of node keys. Consul has no equivalent.
"""

from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.errors import write
from rostra.agent.http.parameters import parameters
from rostra.agent.http.routing import Request, Response, Route, json_response, not_forwarded
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.engine.rows import read_row
from rostra.server.state.membership.revoked import RestoreKey, RevokedKeys, RevokedRow
from rostra.wire.errors import NoLeader, Timeout
from rostra.wire.methods.ca import CLUSTER_CA_ROTATE, CLUSTER_CA_STATUS, CLUSTER_CA_TRUST_SECRET
from rostra.wire.methods.members import MEMBER_REVOKE, MEMBER_REVOKE_PREVIOUS, Revocation


async def status(request: Request, agent: Agent) -> Response:
    """Reports which CA issues the nodes' certificates, and which nodes a rotation is waiting for.

    Beyond Consul: Consul's agents get their certificates from files or from the mesh CA, and Consul does not track
    them.
    """
    found = await agent.servers.call(CLUSTER_CA_STATUS, {}, caller=request.caller)
    return json_response(
        {
            "Hash": found["ca"],
            "Step": found["step"],
            "Since": show_time(found["since_ms"] / 1000) if found["since_ms"] else "",
            "TrustsSecret": found["trusts_secret"],
            "Awaited": [
                {"Node": name, "Status": state, "Version": build, "Role": role}
                for name, state, build, role in found["awaited"]
            ],
            "More": found["more"],
        }
    )


async def rotate(request: Request, agent: Agent) -> Response:
    """Starts a rotation of the cluster CA, which then continues automatically. `GET` shows its progress."""
    await agent.servers.call(CLUSTER_CA_ROTATE, {}, caller=request.caller, once=True)
    return json_response(True)


async def drop_secret(request: Request, agent: Agent) -> Response:
    """Stops admitting new nodes that present the shared secret (`encrypt`), so that only join tokens work."""
    await agent.servers.call(CLUSTER_CA_TRUST_SECRET, {"trusts": False}, caller=request.caller)
    return json_response(True)


async def take_secret(request: Request, agent: Agent) -> Response:
    """Resumes admitting new nodes that present the shared secret (`encrypt`)."""
    await agent.servers.call(CLUSTER_CA_TRUST_SECRET, {"trusts": True}, caller=request.caller)
    return json_response(True)


async def revoke(request: Request, agent: Agent) -> Response:
    """Disconnects a node from all servers, removes it from the cluster, refuses its key from now on, and deletes the
    tokens that were created for it. Returns `true`, or with `?report` an object whose `Tokens` each have an `Outcome`:
    `deleted`, `blocked` or `valid`.
    """
    wants_report = request.query.flag("report")
    name = request.params["node"]
    try:
        reply = await agent.servers.call(MEMBER_REVOKE, {"name": name}, caller=request.caller)
    except NoLeader as e:
        if name != agent.node_name or agent.servers.connected:
            raise
        raise Timeout(
            f"{e}: the outcome is unknown, because a revocation of {name} disconnects this agent."
            " Check it on another host with `rostra operator node list-revoked`"
        ) from None
    return json_response(_report(reply) if wants_report else True)


async def revoke_previous(request: Request, agent: Agent) -> Response:
    """Revokes the removed nodes that had this name, and spares the member that has it now. Returns the same report."""
    reply = await agent.servers.call(MEMBER_REVOKE_PREVIOUS, {"name": request.params["node"]}, caller=request.caller)
    return json_response(_report(reply))


def _report(revocation: Revocation) -> dict[str, object]:
    tokens = [
        {
            "AccessorID": token["accessor"],
            "Description": token["description"],
            "Outcome": token["outcome"],
            "Reason": token["reason"],
            "UsedBy": token["users"],
        }
        for token in revocation["tokens"]
    ]
    return {
        "KeyRevoked": revocation["has_key"],
        "Resumed": revocation["is_resumed"],
        "RemovedMembers": revocation["removed"],
        "SparedNodes": revocation["spared"],
        "Tokens": tokens,
        "OmittedTokens": revocation["omitted"],
        "ValidJoinTokens": revocation["join_tokens"],
    }


async def revoked(request: Request, agent: Agent) -> Response:
    """Lists the revoked node keys."""
    answer = await request.reads.fetch(RevokedKeys())
    rows = (read_row(RevokedRow, row) for row in answer.rows.values())
    return json_response({"KeyHash": r.key_hash, "Node": r.name, "At": show_time(r.at_ms / 1000)} for r in rows)


async def restore(request: Request, agent: Agent) -> Response:
    """Cancels a revocation, so that the node with this key can join again."""
    return json_response(await write(agent.servers, RestoreKey(request.params["key"]), request.caller))


ROUTES = not_forwarded(
    Route("GET", "/v1/operator/cluster-ca", status, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/cluster-ca/rotate", rotate, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/cluster-ca/secret", take_secret, at_servers, query=parameters()),
    Route("DELETE", "/v1/operator/cluster-ca/secret", drop_secret, at_servers, query=parameters()),
    Route("PUT", "/v1/operator/node/{node}/revoke", revoke, at_servers, query=parameters("report")),
    Route("PUT", "/v1/operator/node/{node}/revoke-previous", revoke_previous, at_servers, query=parameters()),
    Route("GET", "/v1/operator/revoked-keys", revoked, at_servers, query=parameters()),
    Route("DELETE", "/v1/operator/revoked-key/{key}", restore, at_servers, query=parameters()),
)
