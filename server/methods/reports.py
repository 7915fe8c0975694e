"""Handlers that receive and list agents' reports: canary counters, refused registrations and traffic, host denies.

All requests are forwarded to the leader, which keeps the reports in memory.
"""

import time
from collections.abc import Callable, Sequence
from functools import partial

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.acl.host_deny import NAME_BYTES_MAX, parse_denies
from rostra.server.methods import node_reports
from rostra.server.methods.members import calling_node
from rostra.server.methods.node_reports import CanaryRow, CanaryStats, Refusals, ReportedDenies, with_states
from rostra.server.methods.refused_traffic import ProxyReports
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import (
    Arguments,
    MethodHandler,
    by_node_key,
    checked_by_handler,
    handle,
    method_table,
    text_in,
)
from rostra.server.state.engine.lookups import Lookups
from rostra.wire.caller import Caller
from rostra.wire.conventions import refusals
from rostra.wire.methods import Method
from rostra.wire.methods.mesh import (
    CANARY_REPORT,
    CANARY_STATS,
    HOST_DENIES_LIST,
    HOST_DENIES_REPORT,
    REFUSALS_LIST,
    REFUSALS_REPORT,
    REFUSED_TRAFFIC_LIST,
    REFUSED_TRAFFIC_REPORT,
    NodeReport,
    RefusedTraffic,
    ServiceName,
    ServicePair,
    TrafficFilter,
)


def _service_read(can: Authorizer, tables: Lookups, args: Arguments) -> bool:
    return can.service_read(text_in(args, "service", 255))


class ReportMethods:
    def __init__(self, node: ServerNode) -> None:
        self._node = node
        self._stats = CanaryStats()
        self._refusals = Refusals()
        self._proxies = ProxyReports()
        self._denies = ReportedDenies()
        self.table = method_table(
            self._receiver(CANARY_REPORT, node_reports.checked_canary_stats, self._stats.take),
            handle(CANARY_STATS, self.list_stats, _service_read),
            self._receiver(REFUSALS_REPORT, node_reports.checked_refusals, self._refusals.take),
            handle(REFUSALS_LIST, self.list_refusals, checked_by_handler),
            self._receiver(REFUSED_TRAFFIC_REPORT, node_reports.checked_problems, self._proxies.take),
            handle(REFUSED_TRAFFIC_LIST, self.list_refused_traffic, checked_by_handler),
            self._receiver(HOST_DENIES_REPORT, parse_denies, self._denies.take),
            handle(HOST_DENIES_LIST, self.list_denies, checked_by_handler),
        )

    def _receiver[Rows](
        self,
        method: Method[NodeReport, None],
        checked: Callable[[object], Rows],
        take: Callable[[str, Rows, float], None],
    ) -> tuple[str, MethodHandler]:
        """Return the handler of a node's report. `checked` validates the rows, and the leader gives them to `take`."""

        async def receive(peer: Peer, args: NodeReport, caller: Caller | None) -> None:
            member = calling_node(self._node, peer, args)
            keep = partial(take, member["name"], checked(args.get("rows")), time.monotonic())
            report = NodeReport(**member, rows=args["rows"])
            await self._node.forwarder.call(method, report, caller, keep, timeout_s=2.0)

        return handle(method, receive, by_node_key)

    async def list_stats(self, peer: Peer, args: ServiceName, caller: Caller | None) -> Sequence[CanaryRow]:
        show = partial(self._stats.of, text_in(args, "service", 255), time.monotonic())
        return await self._node.forwarder.call(CANARY_STATS, args, caller, show, timeout_s=2.0)

    async def list_refusals(self, peer: Peer, args: ServiceName, caller: Caller | None) -> Sequence[tuple[str, ...]]:
        service = "" if args.get("service") == "" else text_in(args, "service", refusals.TEXT_CHARS_MAX)
        show = partial(self._refusals.listed, self._node.can(caller), service, time.monotonic())
        rows = await self._node.forwarder.call(REFUSALS_LIST, args, caller, show, timeout_s=2.0)
        return await self._node.read(partial(with_states, rows))

    async def list_refused_traffic(self, peer: Peer, args: TrafficFilter, caller: Caller | None) -> RefusedTraffic:
        is_unfiltered = args.get("unfiltered") is True and (peer.local or peer.role == "server")
        can = EVERYTHING if is_unfiltered else self._node.can(caller)

        async def show() -> RefusedTraffic:
            return await self._node.read_in_slices(partial(self._proxies.listed, can, time.monotonic()))

        asked = TrafficFilter(unfiltered=is_unfiltered)
        return await self._node.forwarder.call(REFUSED_TRAFFIC_LIST, asked, caller, show, timeout_s=2.0)

    async def list_denies(self, peer: Peer, args: ServicePair, caller: Caller | None) -> Sequence[tuple[str, str, str]]:
        source = "" if args.get("source") == "" else text_in(args, "source", NAME_BYTES_MAX)
        destination = "" if args.get("destination") == "" else text_in(args, "destination", NAME_BYTES_MAX)
        show = partial(self._denies.listed, self._node.can(caller), source, destination, time.monotonic())
        return await self._node.forwarder.call(HOST_DENIES_LIST, args, caller, show, timeout_s=2.0)
