"""RPC methods for membership: joining, leaving, liveness and network coordinates."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from rostra.wire.conventions.clones import Instance
from rostra.wire.methods import Done, Method, NoArguments, ReadMethod, StreamMethod
from rostra.wire.methods.ca import NodeCertificate
from rostra.wire.own_server import OwnServer

#: The node that a request is about. Agents send neither key: their server adds both when it forwards the request.
CallingNode = TypedDict("CallingNode", {"name": str, "key_hash": str}, total=False)
#: Leave the cluster gracefully.
MEMBER_LEAVE = Method[CallingNode, Done]("member.leave")
#: Announce a restart of the calling agent, so that its node is not marked failed meanwhile.
MEMBER_RESTART = Method[CallingNode, None]("member.restart")

Usage = TypedDict(
    "Usage", {"tokens": Sequence[str], "reconnect_timeout_ms": int, "session_failure_timeout_ms": NotRequired[int]}
)
#: Report the secrets of all ACL tokens that the calling agent uses, and its `advertise_reconnect_timeout` (0: unset).
#: The reply is its `session_failure_timeout` in ms, if it has sent one and every leader will apply it, or else empty.
MEMBER_USAGE = Method[Usage, tuple[int, ...]]("member.usage")

ForceLeave = TypedDict("ForceLeave", {"name": str, "prune": bool})
MEMBER_FORCE_LEAVE = Method[ForceLeave, Done]("member.force-leave")


class RevokedToken(TypedDict):
    accessor: str
    description: str
    outcome: str  # "deleted", "blocked" or "valid"
    reason: str  # why it stays valid
    users: Sequence[str]  # the other nodes that hold it


class Revocation(TypedDict):
    has_key: bool  # False if the servers have forgotten the node's key, and found only its tokens
    is_resumed: bool  # an earlier attempt had revoked the key
    removed: Sequence[str]  # the members that had a revoked key
    spared: Sequence[str]  # the nodes that have or had the name, with another key
    tokens: Sequence[RevokedToken]
    omitted: int  # the number of further tokens
    join_tokens: Sequence[str]  # the IDs of those that the node has used, and that still admit nodes


#: The agent's server adds `key_hash`, the key that has the name or "", so that a retry spares the name's next owner.
RevokeRequest = TypedDict("RevokeRequest", {"name": str, "key_hash": NotRequired[str]})
#: Remove a node, refuse its key from now on, and delete its tokens.
MEMBER_REVOKE = Method[RevokeRequest, Revocation]("member.revoke")
#: The same for the previous nodes with a name, but not for the member that has it now.
MEMBER_REVOKE_PREVIOUS = Method[RevokeRequest, Revocation]("member.revoke-previous")


class ConnectedAgents(TypedDict):
    names: Sequence[str]
    keys: Sequence[str]  # each agent's key hash
    ages_ms: Sequence[int]  # the time since each was last heard from
    has_agent: bool  # the sender's own liveness is that of its agent, not of its server process
    refused: NotRequired[Sequence[tuple[str, str, str]]]  # name, key hash and description of nodes that are too old


#: Tell the leader which agents are connected to a follower.
REPORT_AGENTS = Method[ConnectedAgents, Done]("heard")

AgentKey = TypedDict("AgentKey", {"name": str, "key_hash": str, "within_s": NotRequired[float]})
#: Return whether a node's agent is connected to the called server, and was heard from within `within_s`.
IS_AGENT_CONNECTED = Method[AgentKey, bool]("session.held")

InstanceQuery = TypedDict(
    "InstanceQuery", {"name": str, "key_hash": str, "instance": str, "close": bool, "reserved": NotRequired[bool]}
)
#: List a node's processes, other than `instance`, that are connected to the called server, each with the seconds since
#: it was last heard from. With `close`, also disconnect them. With `reserved`, list instead the original for which the
#: server refuses `instance` as a clone.
OTHER_INSTANCES = ReadMethod[InstanceQuery, Sequence[tuple[Instance, float]]]("member.other-instances")

ProbeRequest = TypedDict("ProbeRequest", {"name": str, "nonce": bytes})
ProbeProof = TypedDict("ProbeProof", {"nonce": bytes, "proof": bytes})
#: Have one of the called server's agents probe a member. Returns the member's proof of liveness, or b"".
PROBE_INDIRECTLY = Method[ProbeRequest, bytes]("probe.ask")
#: Receive (address, port, key hash, nonce) of nodes to probe. It ends at once if the server has enough probers.
PROBE_REQUESTS = StreamMethod[NoArguments, Done]("probe.orders")
PROBE_PROOF = Method[ProbeProof, Done]("probe.proof")

NodeCoordinate = TypedDict(
    "NodeCoordinate", {"node": str, "vec": Sequence[float], "error": float, "adjustment": float, "height": float}
)
#: Set a node's network coordinate. Returns whether the node exists.
COORDINATE_UPDATE = Method[NodeCoordinate, bool]("coordinate.update")

JoinAddresses = TypedDict("JoinAddresses", {"addresses": Sequence[str]})
#: Pass the servers' "host:port" that the local agent has found. Returns whether the server still looks for others.
JOIN_FOUND = Method[JoinAddresses, bool]("join.found", OwnServer("only this host's agent may set join addresses"))

JoinTokenRequest = TypedDict("JoinTokenRequest", {"role": str, "node": str, "uses": int, "ttl_ms": int})
NewJoinToken = TypedDict("NewJoinToken", {"id": str, "token": str, "expires_ms": int})
#: Create a join token. Its secret is returned only this once.
#: A server gets every secret of the cluster, so a client must not be able to promote itself.
JOIN_TOKEN_CREATE = Method[JoinTokenRequest, NewJoinToken](
    "join-token.create",
    OwnServer(
        "a join token for servers is made on the host of a server: run the command there",
        lambda args: args.get("role") == "server",
        is_forwarded=True,
    ),
)


class Joined(NodeCertificate):
    servers: Sequence[Mapping[str, object]]
    token: str  # the secret of the agent's ACL token
    role: str
    datacenter: str
    server_proof: NotRequired[bytes]  # see runtime/tls/server_proof.py


#: Join with a join token. It is the only method that such a peer may call.
NODE_JOIN = Method[NoArguments, Joined]("node.join")

NodeName = TypedDict("NodeName", {"node": str})
JoinAttempt = TypedDict(
    "JoinAttempt", {"node": str, "address": str, "token": str, "outcome": str, "at_ms": int, "server": str}
)
#: List a node's attempts to join with a token, from all servers that respond, oldest first.
JOIN_ATTEMPTS = ReadMethod[NodeName, Sequence[JoinAttempt]]("join.attempts")
