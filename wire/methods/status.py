"""RPC methods for a server's status, logs and metrics, and for the summaries of the web UI."""

from collections.abc import Sequence
from typing import NotRequired, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod, RowFields, StreamMethod
from rostra.wire.methods.members import NodeName
from rostra.wire.own_server import OwnServer

PING = Method[NoArguments, Done]("ping")
#: Return the time on the server's host, in milliseconds since 1970, even if that clock is known to be wrong.
SERVER_TIME = ReadMethod[NoArguments, int]("status.time")
#: Return the leader's "host:port", or "" if no leader is known. Rolling restarts poll these two to wait for a server.
STATUS_LEADER = ReadMethod[NoArguments, str]("status.leader", OwnServer(is_for_restarts=True))
STATUS_PEERS = ReadMethod[NoArguments, Sequence[str]]("status.peers", OwnServer(is_for_restarts=True))
SiteDefaults = TypedDict("SiteDefaults", {"acl_enabled": bool, "intentions_allow": bool})
#: Return the default policies of the server's datacenter, which agents of other datacenters cannot know.
SITE_DEFAULTS = ReadMethod[NoArguments, SiteDefaults]("status.defaults")


class ListedServer(TypedDict):
    id: str
    name: str
    host: str
    port: int
    key_hash: str
    suffrage: NotRequired[str]
    fleet: NotRequired[int]  # the number of nodes in the cluster


LIST_SERVERS = ReadMethod[NoArguments, Sequence[ListedServer]]("servers")
#: Return the nested maps of numbers that `server/methods/metrics.py` builds.
SERVER_METRICS = ReadMethod[NoArguments, dict[str, object]]("server.metrics", OwnServer())
ConditionsRequest = TypedDict("ConditionsRequest", {"own": NotRequired[bool], "tokens": NotRequired[bool]})
#: Return the conditions (`runtime/observability/conditions.py`) by server name: of all that respond or, if `own`, of
#: the called one. With `tokens`, which needs acl:read, those of HEAVY_CLIENT_PART name the client's token.
SERVER_CONDITIONS = ReadMethod[ConditionsRequest, dict[str, Sequence[RowFields]]]("server.conditions")
#: The part of the conditions that name a server which is not current. The leader and that server's agents report them.
SERVER_HEALTH_PART = "server health"
#: The part of the condition that names a leader which delays all writes, and has not transferred leadership.
SLOW_LEADER_PART = "slow leader"
SICK_SERVER_REMEDY = (
    "Check the process, the disk and the network of {server}, including port 8300/tcp between it and the other servers."
    " Restart no other server meanwhile."
)
HEAVY_CLIENT_PART = "heavy client"
HeavyClientReport = TypedDict("HeavyClientReport", {"route": str, "usage": Sequence[int]})
#: Report that the caller makes many large reads at the calling agent. See `Usage` in
#: `runtime/concurrency/read_queue.py`.
REPORT_HEAVY_CLIENT = Method[HeavyClientReport, Done]("status.heavy-client")

LogSettings = TypedDict("LogSettings", {"level": str, "as_json": bool})
LogLevel = TypedDict("LogLevel", {"level": str})
#: Change, or follow, the process log of the server on the calling agent's host.
LOG_CONFIGURE = Method[LogSettings, Done](
    "log.configure", OwnServer("only this host's agent may configure the server's logging")
)
SERVER_LOG = StreamMethod[LogSettings, None](
    "server.log", OwnServer("only the agent on a server's host may read its process log")
)
#: Follow the local server's spans as JSON lines, and its process log too unless `level` is "".
SERVER_TELEMETRY = StreamMethod[LogLevel, None](
    "server.telemetry", OwnServer("only the agent on a server's host may read its telemetry")
)

SummaryRequest = TypedDict("SummaryRequest", {"totals": NotRequired[bool], "details": NotRequired[bool]})
#: Stream packed lists of (name, health, instances, passing, mesh, tags) or, if `totals`, one list of four sums.
#: With `details`, instances in maintenance mode do not affect the health. Their number is appended to each row and to
#: the sums, and a row also gets the service's external sources.
UI_SERVICES = StreamMethod[SummaryRequest, Done]("glance.services")
DisksRequest = TypedDict("DisksRequest", {"own": NotRequired[bool]})
#: Return (total, free) bytes by server ID: of all servers that respond or, if `own`, of the called one.
UI_DISKS = ReadMethod[DisksRequest, dict[str, tuple[int, int]]]("glance.disks")
#: Return when a node's current certificate expires, in milliseconds since 1970.
UI_CERTIFICATE = ReadMethod[NodeName, int]("glance.certificate")
