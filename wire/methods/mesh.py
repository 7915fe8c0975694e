"""RPC methods that collect data from agents: open connections, flows, canary stats and refused registrations."""

from collections.abc import Sequence
from typing import Required, TypedDict

from rostra.wire.methods import Done, Method, NoArguments, ReadMethod, RowFields, StreamMethod
from rostra.wire.methods.members import CallingNode

#: Receive (ID, source, destination, whether to close, services) of each query about this host's connections.
CONNECTIONS_QUERIES = StreamMethod[NoArguments, None]("connections.orders")
HostConnections = TypedDict("HostConnections", {"id": int, "about": bytes, "rows": bytes})
CONNECTIONS_RESPOND = Method[HostConnections, Done]("connections.answer")

ConnectionsQuery = TypedDict("ConnectionsQuery", {"source": str, "destination": str, "node": str, "ends": bool})
#: `hosts` has (node, about, rows), the last two as msgpack. Both are None for a host that did not respond, and `rows`
#: is also None if the reply ran out of space.
AllConnections = TypedDict("AllConnections", {"hosts": Sequence[tuple[str, bytes | None, bytes | None]], "hides": bool})
ConnectionsByNode = dict[str, tuple[bytes, bytes | None]]
#: List the matching connections of all hosts or, if `ends`, close them.
CONNECTIONS_GATHER = ReadMethod[ConnectionsQuery, AllConnections]("connections.gather")
#: The same method as servers see it: a calling server gets the connections of the called server's agents, by node.
CONNECTIONS_OF_SERVER = Method[ConnectionsQuery, AllConnections | ConnectionsByNode](CONNECTIONS_GATHER)

FlowBlocks = TypedDict("FlowBlocks", {"blocks": Sequence[bytes], "is_partial": bool})


class HostFlows(FlowBlocks):
    id: int
    now_ms: int
    knows_until: bool  # always true: without it, 0.7.0 refuses the response to a query with `until_s`


class GatheredFlows(FlowBlocks, total=False):
    """The flow log records that were gathered from several hosts and merged.

    If the caller is another server, the reply covers only the agents of the called server, and adds only `hosts` and
    `knows_until` to the fields of `FlowBlocks`.
    """

    hosts: Required[dict[str, int]]  # clock skew in milliseconds, by node
    hides: bool
    answered: int
    silent: Sequence[str]
    now_ms: int
    knows_until: bool


#: Receive (ID, question) of each query of this host's flow log.
FLOWS_QUERIES = StreamMethod[NoArguments, None]("flows.questions")
FLOWS_RESPOND = Method[HostFlows, Done]("flows.answer")
FlowsQuery = TypedDict("FlowsQuery", {"question": RowFields})
FLOWS_GATHER = ReadMethod[FlowsQuery, GatheredFlows]("flows.gather")


class NodeReport(CallingNode):
    rows: Sequence[RowFields]


ServiceName = TypedDict("ServiceName", {"service": str})
#: Report (service, subset, proxy process, counters) of the calling node's proxies.
CANARY_REPORT = Method[NodeReport, None]("traffic.report")
#: List (node, subset, proxy process, counters) of the requests to a service.
CANARY_STATS = ReadMethod[ServiceName, Sequence[tuple[str, str, str, tuple[int, ...]]]]("traffic.figures")
#: Report (service ID, service name, reason) of the calling node's refused registrations.
REFUSALS_REPORT = Method[NodeReport, None]("refusals.report")
#: List (node, service ID, service name, reason, state) of the refusals that the caller may read. "" is any service.
REFUSALS_LIST = ReadMethod[ServiceName, Sequence[tuple[str, ...]]]("refusals.list")


class RefusedTraffic(TypedDict):
    rows: Sequence[tuple[str, ...]]  # (node, service ID, service name, effect, problem)
    refusals: int
    warnings: int


#: Only the agent on a server's own host may ask for the rows that its caller's token cannot read.
TrafficFilter = TypedDict("TrafficFilter", {"unfiltered": bool})
#: Report (proxy ID, service name, effect, problem) of the calling node's proxies.
REFUSED_TRAFFIC_REPORT = Method[NodeReport, None]("refused-traffic.report")
REFUSED_TRAFFIC_LIST = ReadMethod[TrafficFilter, RefusedTraffic]("refused-traffic.list")

ServicePair = TypedDict("ServicePair", {"source": str, "destination": str})
#: Report (source, destination) of the calling node's host denies.
HOST_DENIES_REPORT = Method[NodeReport, None]("host-denies.report")
#: List (node, source, destination) of the host denies of a call that the caller may read. "" is any service.
HOST_DENIES_LIST = ReadMethod[ServicePair, Sequence[tuple[str, str, str]]]("host-denies.list")
HOST_DENIES_LISTED_MAX = 1024
