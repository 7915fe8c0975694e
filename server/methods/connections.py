"""Lists or closes the open mesh connections of all hosts. Nothing enters the Raft log.

Each agent with a proxy keeps a stream open, on which its server sends queries. The server that receives a request
queries its own agents, and asks the other servers to query their agents. The servers check the caller's token and tell
each agent which of its services the caller may read or write, so agents never see the token.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, cast

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.runtime.concurrency.slices import in_slices, next_slice
from rostra.runtime.observability.log import get
from rostra.server.node.forwarding import on_behalf_of
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.fanout import SERVER_S, Hosts
from rostra.server.rpc.method import by_node_key, checked_by_handler, handle, handle_stream, method_table
from rostra.server.state.tables import Tables
from rostra.wire.bounds import CONNECTIONS_BYTES_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NotFound, RostraError, Timeout
from rostra.wire.methods import Done
from rostra.wire.methods.mesh import (
    CONNECTIONS_OF_SERVER,
    CONNECTIONS_QUERIES,
    CONNECTIONS_RESPOND,
    AllConnections,
    ConnectionsByNode,
    ConnectionsQuery,
    HostConnections,
)
from rostra.wire.rpc import RpcClient

log = get("connections")

#: Timeout for one host's response.
HOST_S = 5.0
#: Concurrent queries per server. Listing and closing count separately.
AT_ONCE_MAX = 8
#: Hosts that one query asks at a time.
HOSTS_AT_ONCE = 64
#: Limit on the total size of the rows from one server's agents.
_ROWS_BYTES_MAX = 1 << 20
#: Replaces the name of a node that the caller may not read.
_HIDDEN = "…"


class Connections:
    """Handlers for mesh connections. `is_heard` tells whether a connected agent is still alive."""

    def __init__(
        self,
        node: ServerNode,
        servers: Callable[[], Sequence[tuple[str, RpcClient]]],
        is_heard: Callable[[Peer], bool],
    ) -> None:
        self._node = node
        self._servers = servers
        self._hosts = Hosts(is_heard, host_s=HOST_S, at_once=HOSTS_AT_ONCE)
        self._under_way = Counter[bool]()  # by `ends`, so that listing cannot block closing
        self.table = method_table(
            handle_stream(CONNECTIONS_QUERIES, self._hosts.hold, by_node_key),
            handle(CONNECTIONS_RESPOND, self.answer, by_node_key),
            handle(CONNECTIONS_OF_SERVER, self.gather, checked_by_handler),
        )

    async def answer(self, peer: Peer, args: HostConnections, caller: Caller | None) -> Done:
        """Accept an agent's response to a query."""
        responses = args["about"], args["rows"]
        if any(type(part) is not bytes or len(part) > most for part, most in zip(responses, CONNECTIONS_BYTES_MAX)):
            raise BadRequest("a response about connections is empty or too large")
        self._hosts.answered(peer, args["id"], responses)
        return ()

    async def gather(
        self, peer: Peer, args: ConnectionsQuery, caller: Caller | None
    ) -> AllConnections | ConnectionsByNode:
        """List or close the matching connections on all hosts with sidecars or gateways.

        If the request comes from another server, query only the agents that are connected to this server.
        """
        source = args["source"]
        destination = args["destination"]
        only = args["node"]
        ends = args["ends"]
        if type(ends) is not bool or any(type(one) is not str or len(one) > 255 for one in (source, destination, only)):
            raise BadRequest("source, destination and node are names of at most 255 characters")
        if self._under_way[ends] >= AT_ONCE_MAX:
            raise Timeout("the server is handling too many queries about connections; try again")
        can = self._node.can(caller)
        responses = ConnectionsByNode()
        self._under_way[ends] += 1
        try:
            services, hides = await self._services_by_host(can, only, ends)
            if peer.role == "server":
                await self._ask_hosts(services, (source, destination, ends), responses)
                return responses
            if only and not services and not hides:
                raise NotFound(f"no node {only!r} has a sidecar; `rostra members` lists the nodes")
            if ends and hides and not services:
                raise Denied(f"{DENIED}: this needs service:write on a service that has a proxy")
            if services:
                if ends:
                    log.info(
                        "closing mesh connections on request",
                        source=source,
                        to=destination,
                        node=only,
                        asked_at=peer.name,
                    )
                asked = ConnectionsQuery(source=source, destination=destination, node=only, ends=ends)
                others = [self._ask_server(client, asked, caller, responses) for _, client in self._servers()]
                await asyncio.gather(self._ask_hosts(services, (source, destination, ends), responses), *others)
        finally:
            self._under_way[ends] -= 1
        hosts: list[Any] = []
        for n, name in enumerate(services):
            if not n % 256:
                await next_slice()
            hosts.append((name if can.node_read(name) else _HIDDEN, *responses.get(name, (None, None))))
        return AllConnections(hosts=hosts, hides=hides)

    async def _services_by_host(self, can: Authorizer, only: str, ends: bool) -> tuple[dict[str, set[str]], bool]:
        """Return (the names of the gateways and services with a sidecar on each node, whether ACLs hid any service).

        The caller needs service:write on a service to close its connections (`ends`), and service:read to list them. A
        non-empty `only` restricts the result to that node.
        """
        if only and not can.node_read(only):
            raise Denied(f"{DENIED}: this needs node:read on {only}")
        tables = self._node.tables
        found = dict[str, set[str]]()
        hides = False
        only = tables.node_name(only)
        may = can.service_write if ends else can.service_read
        async for keys in in_slices(await self._node.read(_mesh_instances)):
            for row in filter(None, map(tables.services.get, keys)):
                if not row.kind or only not in ("", row.node) or row.node not in tables.members.rows:
                    continue
                destination = (row.proxy or {}).get("destination_service_name", "")
                if may(service := destination if row.kind == "connect-proxy" else row.name):
                    found.setdefault(row.node, set()).add(service)
                else:
                    hides = True
        return found, hides

    async def _ask_server(
        self, client: RpcClient, args: ConnectionsQuery, caller: Caller | None, responses: ConnectionsByNode
    ) -> None:
        with suppress(RostraError, TimeoutError):  # its hosts are then reported as silent
            async with asyncio.timeout(SERVER_S):
                reply = await CONNECTIONS_OF_SERVER.call(client, args, on_behalf_of(caller))
                responses |= cast(ConnectionsByNode, reply)

    async def _ask_hosts(
        self, services: dict[str, set[str]], order: tuple[str, str, bool], responses: ConnectionsByNode
    ) -> None:
        """Query this server's agents, and add their responses to `responses`."""
        room = _ROWS_BYTES_MAX

        async def ask(name: str) -> None:
            nonlocal room
            about, rows = await self._hosts.ask(name, *order, tuple(services[name]))
            room -= len(rows)
            responses[name] = about, rows if room >= 0 else None

        await self._hosts.each(services, ask)


def _mesh_instances(tables: Tables) -> list[tuple[str, str]]:
    return list(chain(*tables.meshed_for.values(), *tables.gateways_of_kind.values()))
