"""Several datacenters in one process, whose links can be cut, delayed, or allowed in one direction only.

async with Sites(tmp_path, {"dc1": 3, "dc2": 1}) as sites:
    await sites.link("dc1", "dc2")
    sites.cut("dc1", "dc2")
"""

import asyncio
import socket
import ssl
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.site_card import link_fields
from rostra.server.state.federation.link import ACTIVE, CONFLICT, ESTABLISHING, LinkRow, SetLink
from rostra.server.wiring.server import Server
from rostra.wire.feature_level import LEVEL
from rostra.wire.transport.connection import FrameConnection
from tests.support.servers import Cluster
from tests.support.waiting import eventually


def connections(server: Server) -> LinkConnections:
    return server.parts.federation.connections


class SiteCluster(Cluster):
    """The servers of one site. They reach other sites through the simulated network of `Sites`."""

    def __init__(self, sites: Sites, directory: Path, size: int, settings: Mapping[str, Any]) -> None:
        super().__init__(directory, size)
        self._sites = sites
        self.settings = dict(settings)

    async def start(self, name: str, **changed: Any) -> Server:
        server = await super().start(name, **(self.settings | changed))
        connections(server).handshakes.connect = partial(self._sites.connect, self.settings["datacenter"])
        return server


class Sites:
    """Clusters by datacenter, each with its own secret. `sizes` has their numbers of servers.

    `settings` has further `ServerSettings` by datacenter. `delay_s` is the one-way delay between sites, and may be
    changed at any time.
    """

    def __init__(
        self,
        directory: Path,
        sizes: Mapping[str, int],
        settings: Mapping[str, Mapping[str, Any]] | None = None,
        *,
        delay_s: float = 0.0,
    ) -> None:
        self.clusters = {
            name: SiteCluster(self, directory / name, size, {"datacenter": name, **(settings or {}).get(name, {})})
            for name, size in sizes.items()
        }
        self.delay_s = delay_s
        self._cut: set[frozenset[str]] = set()
        self._blocked: set[tuple[str, str]] = set()
        self._relayed: dict[asyncio.StreamWriter, frozenset[str]] = {}
        self._healed = asyncio.Event()
        self._tasks = Tasks("network")
        self._stack = AsyncExitStack()

    def __getitem__(self, datacenter: str) -> SiteCluster:
        return self.clusters[datacenter]

    async def __aenter__(self) -> Sites:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._tasks.stop)
            for cluster in self.clusters.values():
                stack.push_async_exit(cluster)
            await asyncio.gather(*(self._start(cluster) for cluster in self.clusters.values()))
            self._stack = stack.pop_all()
        return self

    async def _start(self, cluster: Cluster) -> None:
        await cluster.__aenter__()
        await eventually(lambda: all(one.node.tables.level == LEVEL for one in cluster.servers.values()))

    async def __aexit__(self, *error: object) -> None:
        await self._stack.aclose()

    # -- links --------------------------------------------------------------------------------------------------

    async def link(self, a: str, b: str, *, wait: bool = True) -> None:
        """Link two sites. With `wait`, return once every server knows that the link is connected, and has a route."""
        await asyncio.gather(self.introduce(a, b), self.introduce(b, a))
        if wait:
            await self.connected(a, b)

    async def introduce(self, here: str, there: str, **fields: object) -> None:
        """Write the row of `there` at the site `here`. `fields` override those of `LinkRow`."""
        await connections(await self[here].leading()).card()
        card = await connections(await self[there].leading()).card()
        row = {**link_fields(card), "state": ESTABLISHING, **fields}
        await (await self[here].leading()).node.own_write(SetLink(there, row))

    async def connected(self, a: str, b: str) -> None:
        def has_route(server: Server, there: str) -> bool:
            state = server.node.tables.links.rows[there].state
            own = connections(server)
            return state == CONFLICT or (state == ACTIVE and bool(own.client(there) or own.neighbours(there)))

        def is_connected() -> bool:
            return all(has_route(one, there) for here, there in ((a, b), (b, a)) for one in self[here].servers.values())

        await eventually(is_connected, what=f"the link between {a} and {b}")

    def row(self, here: str, there: str) -> LinkRow:
        """Return the link to `there` as the leader of `here` has it. Raises KeyError."""
        server = self[here].leader() or next(iter(self[here].servers.values()))
        return server.node.tables.links.rows[there]

    # -- the network --------------------------------------------------------------------------------------------

    def cut(self, a: str, b: str, *, silently: bool = False) -> None:
        """Cut the network between two sites.

        By default, connections are reset and new ones refused, so that a test need not wait. With `silently`, nothing
        arrives any more, and the servers notice after about 3 s.
        """
        pair = frozenset((a, b))
        self._cut.add(pair)
        if not silently:
            self._blocked |= {(a, b), (b, a)}
            for writer in [writer for writer, between in self._relayed.items() if between == pair]:
                writer.transport.abort()

    def heal(self, a: str, b: str) -> None:
        """Undo `cut` and `block`. Await `connected` to know when the link works again."""
        self._cut.discard(frozenset((a, b)))
        self._blocked -= {(a, b), (b, a)}
        self._healed.set()
        self._healed = asyncio.Event()

    def block(self, source: str, target: str) -> None:
        """Refuse new connections from `source` to `target`, as a firewall does. The other direction still works."""
        self._blocked.add((source, target))

    async def connect(
        self, here: str, connection: FrameConnection, there: str, host: str, port: int, tls: ssl.SSLContext, name: str
    ) -> None:
        """Connect a server of `here` to an address on loopback, through a relay."""
        if (here, there) in self._blocked or not host.startswith("127."):
            raise ConnectionRefusedError
        pair = frozenset((here, there))
        await self._passable(pair)
        far = await asyncio.open_connection(host, port)
        ours, theirs = socket.socketpair()
        try:
            near = await asyncio.open_connection(sock=theirs)
        except BaseException:
            for end in (far[1], ours, theirs):
                end.close()
            raise
        if (here, there) in self._blocked:
            # Only the transport may close `theirs`. Otherwise it would keep a descriptor that another socket reuses.
            for end in (far[1], ours, near[1]):
                end.close()
            raise ConnectionRefusedError
        for reader, writer in ((near[0], far[1]), (far[0], near[1])):
            self._relayed[writer] = pair
            queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)
            self._tasks.start("read", self._read(reader, queue))
            self._tasks.start("write", self._write(queue, writer, pair))
        await asyncio.get_running_loop().create_connection(lambda: connection, sock=ours, ssl=tls, server_hostname=name)

    async def _passable(self, pair: frozenset[str]) -> None:
        while pair in self._cut:
            await self._healed.wait()

    async def _read(self, reader: asyncio.StreamReader, queue: asyncio.Queue[tuple[float, bytes]]) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                await queue.put((loop.time() + self.delay_s, data))
        await queue.put((loop.time() + self.delay_s, b""))

    async def _write(
        self, queue: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter, pair: frozenset[str]
    ) -> None:
        try:
            with suppress(OSError):
                while True:
                    due, data = await queue.get()
                    if (wait_s := due - asyncio.get_running_loop().time()) > 0:
                        await asyncio.sleep(wait_s)
                    await self._passable(pair)
                    if not data or writer.is_closing():
                        return
                    writer.write(data)
                    await writer.drain()
        finally:
            del self._relayed[writer]
            writer.close()
