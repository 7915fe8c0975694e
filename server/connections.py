"""Open connections of the mesh on all hosts: listed, or ended, for an operator. Nothing of it enters the log.

Each agent with a sidecar keeps a stream open, on which its server passes orders. The server that is asked gives an
order to its own agents and to the other servers, which give it to theirs. An order names the services that the caller
may read or write on that host, so no token travels to another host.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.runtime.log import get
from rostra.server.acts import by_its_key
from rostra.server.endpoint import Act
from rostra.server.node import ServerNode
from rostra.server.requests import Peer
from rostra.server.state.tables import Tables
from rostra.server.writes import on_behalf_of
from rostra.wire.bounds import CONNECTIONS_BYTES_MAX
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Denied, NotFound, RostraError, Timeout
from rostra.wire.frames import pack
from rostra.wire.rpc import RpcClient, ServedBytes
from rostra.wire.turns import turns

log = get("connections")

#: So long a server waits for one host, for all of them, and for another server.
HOST_S, HOSTS_S, SERVER_S = 5.0, 20.0, 25.0
#: So many lists, and as many orders to end, are under way at a server; so many hosts answer one at once.
AT_ONCE_MAX, HOSTS_AT_ONCE = 8, 64
#: Of the rows of one server's hosts.
_ROWS_BYTES_MAX = 1 << 20
#: In place of the name of a node that the caller may not read.
_HIDDEN = "…"
#: By host: what its agent says of all its proxies, and its rows. Both are packed, and only the agent that asks reads
#: them. The rows are None where there was no room.
_Told = dict[str, tuple[bytes, bytes | None]]


def _row_by_row(can: Authorizer, tables: Tables, args: dict[str, Any]) -> bool:
    return True


class Connections:
    """`table` is as that of `Acts`. `is_heard`: whether an agent lives; a cut network ends no stream."""

    def __init__(
        self,
        node: ServerNode,
        servers: Callable[[], Sequence[tuple[str, RpcClient]]],
        is_heard: Callable[[Peer], bool],
    ) -> None:
        self._node, self._servers, self._is_heard = node, servers, is_heard
        self._hosts: dict[str, tuple[Peer, ServedBytes]] = {}
        self._awaited: dict[tuple[str, int], asyncio.Future[tuple[bytes, bytes]]] = {}
        self._numbers = itertools.count(secrets.randbits(48))  # an answer may be for another server, or life
        self._under_way = Counter[bool]()  # by whether they end connections: who only looks keeps nobody from that
        self.table: dict[str, Act] = {
            "connections.orders": Act(self.orders, by_its_key, streams=True),
            "connections.answer": Act(self.answer, by_its_key),
            "connections.gather": Act(self.gather, _row_by_row),
        }

    async def orders(self, peer: Peer, args: dict[str, Any], caller: Caller | None, stream: ServedBytes) -> Any:
        """Each chunk is [id, source, destination, ends, [service]], until the agent goes."""
        own = self._hosts[peer.name] = peer, stream
        try:
            await asyncio.Event().wait()
        finally:
            if self._hosts.get(peer.name) is own:
                del self._hosts[peer.name]

    async def answer(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{id, about, rows}"""
        told = args["about"], args["rows"]
        if any(type(part) is not bytes or len(part) > most for part, most in zip(told, CONNECTIONS_BYTES_MAX)):
            raise BadRequest("an answer about connections has too many bytes, or none")
        if (awaited := self._awaited.get((peer.name, args["id"]))) and not awaited.done():
            awaited.set_result(told)
        return ()

    async def gather(self, peer: Peer, args: dict[str, Any], caller: Caller | None) -> Any:
        """{source, destination, node, ends} -> {hosts: [[node, about, rows]], hides}. A silent host has no `about`.

        Another server gets {node: [about, rows]} of the agents that are connected here.
        """
        source, destination, only, ends = (args[name] for name in ("source", "destination", "node", "ends"))
        if type(ends) is not bool or any(type(one) is not str or len(one) > 255 for one in (source, destination, only)):
            raise BadRequest("source, destination and node are names of at most 255 characters")
        if self._under_way[ends] >= AT_ONCE_MAX:
            raise Timeout("too many questions about connections are under way at the server; ask again")
        can, told = self._node.can(caller), _Told()
        self._under_way[ends] += 1
        try:
            services, hides = await self._services_by_host(can, only, ends)
            if peer.role == "server":
                await self._ask_hosts(services, (source, destination, ends), told)
                return told
            if only and not services and not hides:
                raise NotFound(f"no node {only!r} has a sidecar; `rostra members` lists the nodes")
            if ends and hides and not services:
                raise Denied(f"{DENIED}: it takes service:write on a service that has a proxy")
            if services:
                if ends:
                    log.info("connections are to end", source=source, to=destination, node=only, asked_at=peer.name)
                asked = {"source": source, "destination": destination, "node": only, "ends": ends}
                others = [self._ask_server(client, asked, caller, told) for _, client in self._servers()]
                await asyncio.gather(self._ask_hosts(services, (source, destination, ends), told), *others)
        finally:
            self._under_way[ends] -= 1
        hosts = []
        for n, name in enumerate(services):
            if not n % 256:
                await turns().turn()
            hosts.append((name if can.node_read(name) else _HIDDEN, *told.get(name, (None, None))))
        return {"hosts": hosts, "hides": hides}

    async def _services_by_host(self, can: Authorizer, only: str, ends: bool) -> tuple[dict[str, set[str]], bool]:
        """The services with a sidecar that the caller may ask about, and whether there are others."""
        if only and not can.node_read(only):
            raise Denied(f"{DENIED}: it takes node:read on {only}")
        tables, found, hides = self._node.tables, dict[str, set[str]](), False
        may = can.service_write if ends else can.service_read
        for name in list(tables.meshed_for):
            await turns().turn()
            for row in (tables.services.rows[key] for key in tables.meshed_for.get(name, ())):
                if row.kind == "connect-proxy" and only in ("", row.node) and row.node in tables.members.rows:
                    if may(service := (row.proxy or {}).get("destination_service_name", "")):
                        found.setdefault(row.node, set()).add(service)
                    else:
                        hides = True
        return found, hides

    async def _ask_server(self, client: RpcClient, args: dict[str, Any], caller: Caller | None, told: _Told) -> None:
        with suppress(RostraError, TimeoutError):  # its hosts are silent then
            async with asyncio.timeout(SERVER_S):
                told |= await client.call("act", "connections.gather", args, *on_behalf_of(caller, client))

    async def _ask_hosts(self, services: dict[str, set[str]], order: tuple[str, str, bool], told: _Told) -> None:
        left, room = [name for name in services if name in self._hosts], _ROWS_BYTES_MAX

        async def work() -> None:
            nonlocal room
            while left:
                name = left.pop()
                with suppress(RostraError, TimeoutError):  # that host is silent
                    about, rows = await self._ask_host(name, (*order, tuple(services[name])))
                    room -= len(rows)
                    told[name] = about, rows if room >= 0 else None

        with suppress(TimeoutError):
            async with asyncio.timeout(HOSTS_S):
                await asyncio.gather(*(work() for _ in left[:HOSTS_AT_ONCE]))

    async def _ask_host(self, name: str, order: tuple[Any, ...]) -> tuple[bytes, bytes]:
        await turns().turn()
        host = self._hosts.get(name)
        if host is None or host[1].cancelled or not self._is_heard(host[0]):
            raise TimeoutError
        key = name, next(self._numbers)
        awaited = self._awaited[key] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(HOST_S):
                await host[1].send_bytes(pack((key[1], *order)))
                return await awaited
        finally:
            del self._awaited[key]
