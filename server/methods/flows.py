"""Merges the flow logs of all hosts on request. Servers store no flows, and nothing enters the Raft log.

Each agent with a flow log keeps a stream open, on which its server sends queries. The server that receives a request
queries its own agents, and asks the other servers to query their agents. Each server filters the flows by the caller's
permissions.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial

from rostra.acl.authorizer import Authorizer
from rostra.mesh.flows import FIRST, FLOWS_MAX, LAST, FlowQuery, Tallies, joined, may_see, read_row, sees_all
from rostra.runtime.concurrency.slices import in_slices, next_slice
from rostra.server.node.forwarding import on_behalf_of
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import SERVER_S, Hosts
from rostra.server.rpc.method import by_node_key, checked_by_handler, handle, handle_stream, method_table
from rostra.server.state.tables import Tables
from rostra.wire.blocks import ROWS_MAX, blocks_of, rows_in
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, RostraError, Timeout
from rostra.wire.methods import Done
from rostra.wire.methods.mesh import (
    FLOWS_GATHER,
    FLOWS_QUERIES,
    FLOWS_RESPOND,
    FlowBlocks,
    FlowsQuery,
    GatheredFlows,
    HostFlows,
)
from rostra.wire.rpc import RpcClient

#: Timeout for one host's response.
HOST_S = 7.0
#: The limit on running queries. A query costs every host some work.
AT_ONCE_MAX = 4
#: The limit on admitted queries.
WAITING_MAX = 64
#: The limit on hosts asked at a time.
HOSTS_AT_ONCE = 32
#: A smaller clock skew is ignored.
SKEW_MS = 2000
_ANSWER_BYTES_MAX = 4 << 20
_TEXT_BYTES_MAX = 16 << 20


@dataclass
class _Merged:
    """The merged result of a flow query. `hosts` maps each host that responded to how far its clock is ahead, in ms."""

    question: FlowQuery
    can: Authorizer
    tallies: Tallies = field(default_factory=dict)
    hosts: dict[str, int] = field(default_factory=dict)
    is_partial: bool = False
    _text_bytes: int = 0

    def __post_init__(self) -> None:
        self._may_see = lru_cache(4096)(partial(may_see, self.can))

    async def take(self, reply: FlowBlocks, host: str = "", skew_ms: int = 0) -> None:
        """Merge one response into the result. `host` names the responding agent's node, and is "" if another server
        responded.

        Raises ValueError, TypeError or KeyError if the response is malformed.
        """
        tallies = self.tallies
        question = self.question
        node = host if "node" in question.by and self.can.node_read(host) else ""
        unit_ms = 1 if question.is_live else question.span_s * 1000
        self.is_partial |= reply["is_partial"] is True
        for block in reply["blocks"][: FLOWS_MAX // ROWS_MAX + 1]:
            await next_slice()
            for flow, tally in map(read_row, rows_in(block)):
                if not self._may_see(flow.source, flow.destination):
                    continue
                if host and (skew_ms or flow.node != node):
                    tally[FIRST] = max(0, tally[FIRST] - skew_ms)
                    tally[LAST] = max(0, tally[LAST] - skew_ms)
                    moved_ms = flow.time_ms and max(0, flow.time_ms - round(skew_ms / unit_ms) * unit_ms)
                    flow = flow._replace(node=node, time_ms=moved_ms)
                if known := tallies.get(flow):
                    tally = joined(tally, known)
                else:
                    self._text_bytes += flow.text_bytes
                if not known and (len(tallies) >= FLOWS_MAX or self._text_bytes > _TEXT_BYTES_MAX):
                    self.is_partial = True
                else:
                    tallies[flow] = tally

    async def packed(self) -> FlowBlocks:
        """Encode the merged flows as the blocks of an RPC reply, removing them from this object.

        Yields to the event loop after each block.
        """
        blocks = []
        room = _ANSWER_BYTES_MAX
        for block in blocks_of(self.tallies.popitem() for _ in range(len(self.tallies))):
            room -= len(block)
            blocks += [block] * (room >= 0)
            await next_slice()
        return {"blocks": blocks, "is_partial": self.is_partial or room < 0}


class Flows:
    """Handlers for flow queries. `is_heard` tells whether a connected agent is still alive."""

    def __init__(
        self,
        node: ServerNode,
        servers: Callable[[], Sequence[tuple[str, RpcClient]]],
        is_heard: Callable[[Peer], bool],
    ) -> None:
        self._node = node
        self._servers = servers
        self._hosts = Hosts(is_heard, host_s=HOST_S, at_once=HOSTS_AT_ONCE)
        self._room = asyncio.Semaphore(AT_ONCE_MAX)
        self._waiting = 0
        self.table = method_table(
            handle_stream(FLOWS_QUERIES, self._hosts.hold, by_node_key),
            handle(FLOWS_RESPOND, self.answer, by_node_key),
            handle(FLOWS_GATHER, self.gather, checked_by_handler),
        )

    async def answer(self, peer: Peer, args: HostFlows, caller: Caller | None) -> Done:
        """Accept an agent's response to a query."""
        if type(args["now_ms"]) is not int or args["now_ms"] >> 46:
            raise BadRequest("now_ms is not a valid time")
        self._hosts.answered(peer, args["id"], args)
        return ()

    async def gather(self, peer: Peer, args: FlowsQuery, caller: Caller | None) -> GatheredFlows:
        """Query all hosts and merge their flows.

        If the request comes from another server, query only the agents that are connected to this server.
        """
        merged = _Merged(FlowQuery.read(args["question"]), can := self._node.can(caller))
        if peer.role == "server":
            await self._ask_hosts(merged)
            own = await merged.packed()
            return {
                "blocks": own["blocks"],
                "is_partial": own["is_partial"],
                "hosts": merged.hosts,
                "knows_until": True,
            }
        async with self._turn():
            expected, sees_any = await self._hosts_of_the_mesh(can, merged.question)
            if sees_any:  # otherwise anybody could make all hosts read their files
                others = [self._ask_server(client, merged, caller) for _, client in self._servers()]
                await asyncio.gather(self._ask_hosts(merged), *others)
            silent = expected - merged.hosts.keys()
            named = [*filter(can.node_read, sorted(silent)[:256])]
            hides = not sees_any or not sees_all(can, merged.question) or len(named) < min(len(silent), 256)
            skews = {node: skew_ms for node, skew_ms in merged.hosts.items() if skew_ms and can.node_read(node)}
            now_ms = self._node.wall_ms()
            answered = len(merged.hosts)
            return GatheredFlows(
                **await merged.packed(),
                hosts=skews,
                answered=answered,
                silent=named,
                now_ms=now_ms,
                hides=hides,
                knows_until=True,
            )

    @asynccontextmanager
    async def _turn(self) -> AsyncIterator[None]:
        if self._waiting >= WAITING_MAX:
            raise Timeout("the server is handling too many flow queries; try again")
        self._waiting += 1
        try:
            async with self._room:
                yield
        finally:
            self._waiting -= 1

    async def _hosts_of_the_mesh(self, can: Authorizer, question: FlowQuery) -> tuple[set[str], bool]:
        """Return (the nodes to query for flows, whether the caller may read any service).

        The nodes are those that run a proxy of a service that the caller may read.
        """
        tables = self._node.store.tables
        found = set[str]()
        sees_any = can.service_read("")
        # Only a destination's hosts know the authorization decisions about it.
        only = question.destination.lower() if question.only_denied or "decision" in question.by else ""
        for name in await self._node.read(lambda tables: [only] if only in tables.meshed_for else [*tables.meshed_for]):
            await next_slice()
            async for keys in in_slices(await self._node.read(partial(_mesh_instances, name))):
                rows = list(filter(None, map(tables.services.get, keys)))
                if rows and can.service_read((rows[0].proxy or {}).get("destination_service_name", rows[0].name)):
                    found |= {row.node for row in rows if row.kind and row.node in tables.members.rows}
                    sees_any = True
        return found, sees_any

    async def _ask_server(self, client: RpcClient, merged: _Merged, caller: Caller | None) -> None:
        with suppress(RostraError, TimeoutError, ValueError):  # its hosts are then reported as silent
            async with asyncio.timeout(SERVER_S):
                args = FlowsQuery(question=merged.question)
                reply = await FLOWS_GATHER.call(client, args, on_behalf_of(caller))
            await merged.take(reply)
            merged.hosts |= reply["hosts"]

    async def _ask_hosts(self, merged: _Merged) -> None:
        await self._hosts.each(self._hosts.streams, partial(self._ask_host, merged))

    async def _ask_host(self, merged: _Merged, name: str) -> None:
        asked_ms = self._node.wall_ms()
        reply = await self._hosts.ask(name, merged.question)
        skew_ms = reply["now_ms"] - min(max(reply["now_ms"], asked_ms), self._node.wall_ms())
        skew_ms = round(skew_ms, -3) if abs(skew_ms) >= SKEW_MS else 0
        await merged.take(reply, name, skew_ms)
        merged.hosts[name] = skew_ms


def _mesh_instances(service: str, tables: Tables) -> list[tuple[str, str]]:
    return list(tables.meshed_for.get(service, ()))
