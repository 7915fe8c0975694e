"""RPC methods for the Raft configuration, autopilot and feature levels."""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod
from rostra.wire.own_server import OwnServer

RaftServer = TypedDict("RaftServer", {"id": str, "name": str, "address": str, "suffrage": str})
RemovedServer = TypedDict("RemovedServer", {"id": str, "name": str, "address": str, "ago_s": int})


class RaftMember(RaftServer):
    leader: bool
    voter: bool
    key_hash: str
    version: str
    up: bool | None


class RaftConfiguration(TypedDict):
    members: Sequence[RaftMember]
    index: int
    settled: bool
    change: str  # the change in progress
    removed: NotRequired[Sequence[RemovedServer]]


class WaitingServer(RaftServer):
    key_hash: str
    version: str
    waiting_s: float
    heard_s: NotRequired[float]
    problem: str


Staleness = TypedDict("Staleness", {"stale": NotRequired[bool]})
#: Return the leader's Raft configuration or, if `stale`, the called server's.
RAFT_CONFIGURATION = ReadMethod[Staleness, RaftConfiguration]("raft.configuration")
#: List the servers that wait to be admitted.
RAFT_WAITING = ReadMethod[NoArguments, Sequence[WaitingServer]]("raft.waiting")

#: Names a server by "id", "name" or "address". An empty value is ignored.
ServerSelector = Mapping[str, str]
#: A server gets every secret of the cluster, so a client must not be able to promote itself.
RAFT_ADD_PEER = Method[ServerSelector, RaftServer](
    "raft.add-peer",
    OwnServer(
        "a server can only be admitted from a server's host, but the request came from {node}, a client:"
        " run it on a server's host, or with -http-addr of the agent there",
        is_forwarded=True,
    ),
)
RAFT_REMOVE_PEER = Method[ServerSelector, RaftServer]("raft.remove-peer")
#: Transfer leadership to the selected server, or to any other. Returns the new leader.
RAFT_TRANSFER_LEADER = Method[ServerSelector, RaftServer]("raft.transfer-leader")

NewAddress = TypedDict("NewAddress", {"host": str, "port": int})
#: Tell the leader the calling server's new address.
RAFT_MOVED = Method[NewAddress, Done]("raft.moved")

Checksums = TypedDict("Checksums", {"build": str, "spans": Sequence[tuple[int, int]]})
#: Exchange the (index, checksum) pairs of recent commands between two servers.
COMPARE_CHECKSUMS = Method[Checksums, Checksums]("raft.checksums")


class ServerHealth(RaftServer):
    serf_status: str
    version: str
    leader: bool
    voter: bool
    last_contact_ms: int | None
    last_term: int
    last_index: int
    lag: int  # in entries
    lag_ms: NotRequired[int]  # the age of the oldest entry that it lacks
    healthy: bool
    reason: NotRequired[str]  # why it is not healthy, such as "it has no connection to the leader"
    stable_since_ms: int


ClusterHealth = TypedDict(
    "ClusterHealth",
    {"healthy": bool, "failure_tolerance": int, "leader": str, "term": int, "servers": Sequence[ServerHealth]},
)
AUTOPILOT_HEALTH = ReadMethod[NoArguments, ClusterHealth]("autopilot.health")

Feature = TypedDict("Feature", {"name": str, "level": int, "in_force": bool, "reason": str})
ServerLevel = TypedDict("ServerLevel", {"name": str, "version": str, "level": int, "max_level": NotRequired[int]})
Features = TypedDict(
    "Features", {"level": int, "wanted": int, "servers": Sequence[ServerLevel], "features": Sequence[Feature]}
)
#: List the feature levels as the called server knows them. It needs no leader.
FEATURE_LIST = ReadMethod[NoArguments, Features]("feature.list")
