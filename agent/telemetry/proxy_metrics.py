"""Collect the stats of this host's proxies, and serve them at each `envoy_prometheus_bind_addr`.

The agent listens on that address instead of the proxy, because one sidecar may consist of two processes (Envoy and the
built-in proxy), and many sidecars may configure the same address. As in Consul, scraping requires no token. Each
address shows only the proxies that configure it. See ADR 28.
"""

import asyncio
import errno
import ipaddress
import socket
from collections.abc import Iterable
from contextlib import suppress

from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.monitoring.live_stats import live_stats
from rostra.agent.registration.proxy_choice import service_of
from rostra.agent.telemetry.envoy_names import Page
from rostra.mesh.proxy_config import PAGE, TAGS
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import Tasks, shield, wait_at_most
from rostra.runtime.network import listeners
from rostra.runtime.network.web_pages import REBOUND, is_rebound
from rostra.wire.errors import RostraError
from rostra.wire.values.address import is_address, split_host_port, unmapped

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: The page is cached for this long, so that untrusted clients cannot flood the proxies.
KEPT_S = 0.5
AGAIN_S = 2.0
CONNECTION_S = 15.0
CONNECTIONS_MAX = 16
HEAD_BYTES_MAX = 8192
_PIECE_BYTES = 256 << 10


async def text_of(envoys: Envoys, proxy_ids: Iterable[str]) -> bytes:
    """Return the metrics of these proxies as Prometheus text.

    An Envoy that was started by hand is skipped, because it serves its metrics itself.
    """
    page = Page()
    adding = asyncio.Lock()
    served = dict[str, set[str]]()
    rows = [row for one in proxy_ids if (row := envoys.proxy(one)) and one not in envoys.feeds.values()]
    for row in rows:
        served.setdefault(envoys.name_of(row.id), set()).add(service_of(row))

    async def of_envoy(name: str) -> None:
        texts = []
        with suppress(RostraError):
            texts = await live_stats(envoys.directory / name, envoys.feed_named(name))
        async with adding:
            await asyncio.to_thread(page.add_envoy, name, texts, sorted(served[name]) if envoys.is_shared(name) else ())

    async def of_builtin(proxy_id: str) -> None:
        if (gateway := envoys.configs.gateways.by_id.get(proxy_id)) and (snapshot := gateway.followed.snapshot):
            reports = [one["numbers"] for one in await gateway.commands.give({"Numbers": True, "End": False}) or ()]
            async with adding:
                await asyncio.to_thread(page.add_gateway, snapshot, reports)
        proxy = envoys.configs.followed(proxy_id)
        if proxy and proxy.served and (envoys.runs_builtin(proxy_id) or not envoys.name_of(proxy_id)):
            reports = [one["numbers"] for one in await proxy.commands.give({"Numbers": True, "End": False}) or ()]
            async with adding:
                await asyncio.to_thread(
                    page.add_builtin, proxy.served.snapshot, proxy.metrics_config.get(TAGS, ()), reports
                )

    await asyncio.gather(*map(of_envoy, filter(None, served)), *(of_builtin(row.id) for row in rows))
    return await asyncio.to_thread(page.text)


async def serve_proxy_metrics(envoys: Envoys) -> None:
    """Serve `/metrics` at each address that a proxy configures, until cancelled. Retry addresses that cannot be
    bound.
    """
    changed = asyncio.Event()
    ports = dict[str, _Port]()
    tellers = envoys.on_change, envoys.configs.on_page
    for teller in tellers:
        teller.append(changed.set)
    try:
        while True:
            changed.clear()
            wanted = _wanted(envoys)
            problems = dict[str, str]()
            for address in ports.keys() - wanted.keys():
                await ports.pop(address).close()
            for address in wanted.keys() - ports.keys():
                try:
                    ports[address] = await _Port(envoys, address).open()
                except OSError as error:
                    problems |= dict.fromkeys(wanted[address], f"{error.strerror}: change {PAGE}")
                    envoys.is_needed.set()  # starts the task that reports problems
            envoys.page_problems = problems
            await wait_at_most(AGAIN_S if problems else None, changed.wait())
    finally:
        for teller in tellers:
            teller.remove(changed.set)
        for port in ports.values():
            await port.close()


def _wanted(envoys: Envoys) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for proxy_id, address in envoys.metrics_addresses().items():
        found.setdefault(address, []).append(proxy_id)
    return found


class _Port:
    """A minimal HTTP server for `/metrics`, which serves one request per connection.

    At the connection limit, a new connection evicts the oldest one.
    """

    def __init__(self, envoys: Envoys, address: str) -> None:
        self._envoys = envoys
        self._address = address
        self._tasks = Tasks("agent.pages")
        self._connections: dict[asyncio.StreamWriter, asyncio.Task[None]] = {}
        self._text: asyncio.Task[bytes] | None = None

    async def open(self) -> _Port:
        host, port = split_host_port(self._address.replace("localhost", "127.0.0.1"))
        if host and not is_address(host):  # `bind` would look it up on the loop
            raise OSError(errno.EINVAL, f"{host} is not an IP address")
        listener = listeners.listen(host, int(port))
        # An Envoy that is started by hand binds this port before it connects to the agent.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
        self._server = await asyncio.start_server(self._accepted, sock=listener, limit=HEAD_BYTES_MAX)
        return self

    async def close(self) -> None:
        self._server.close()
        await self._tasks.stop()

    def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        def ended(_: object) -> None:
            self._connections.pop(writer, None)
            writer.transport.abort()

        if self._tasks.stopped:
            return ended(None)
        if len(self._connections) >= CONNECTIONS_MAX:
            self._connections.pop(next(iter(self._connections))).cancel()
        self._connections[writer] = self._tasks.start("answer", self._answer(reader, writer))
        return self._connections[writer].add_done_callback(ended)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # uvloop raises RuntimeError for a closed connection.
        with suppress(OSError, EOFError, RuntimeError, asyncio.LimitOverrunError):
            async with asyncio.timeout(CONNECTION_S):
                status = "404 Not Found"
                body = b"there is /metrics\n"
                request = await reader.readuntil(b"\r\n\r\n")
                method, _, rest = request.partition(b" ")
                if await _is_rebound(request, writer):
                    status = "403 Forbidden"
                    body = REBOUND
                elif method in (b"GET", b"HEAD") and rest.startswith((b"/metrics ", b"/metrics?")):
                    self._text = self._text or self._tasks.start("ask the proxies", self._gather())
                    body = await shield(self._text)
                    status = "200 OK"
                head = f"Content-Type: {CONTENT_TYPE}\r\nContent-Length: {len(body)}\r\nConnection: close"
                writer.write(f"HTTP/1.1 {status}\r\n{head}\r\n\r\n".encode())
                for at in range(0, len(body), _PIECE_BYTES) if method != b"HEAD" else ():
                    writer.write(body[at : at + _PIECE_BYTES])
                    await writer.drain()
                    await next_slice()
                writer.close()
                await writer.wait_closed()

    async def _gather(self) -> bytes:
        try:
            return await text_of(self._envoys, _wanted(self._envoys).get(self._address, ()))
        finally:
            asyncio.get_running_loop().call_later(KEPT_S, setattr, self, "_text", None)


async def _is_rebound(request: bytes, writer: asyncio.StreamWriter) -> bool:
    peer = writer.get_extra_info("peername")
    own = writer.get_extra_info("sockname")
    if peer is None or own is None:
        raise ConnectionResetError("the client has gone")
    return ipaddress.ip_address(unmapped(peer[0])).is_loopback and await asyncio.to_thread(is_rebound, request, own[1])
