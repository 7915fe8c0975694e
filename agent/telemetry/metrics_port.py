"""Serve `/metrics` to untrusted clients. Import this module in a thread, because aiohttp is slow to import."""

import asyncio
import errno
import ipaddress
import socket
from collections.abc import Awaitable, Callable

from aiohttp import web

from rostra.runtime.network import listeners
from rostra.runtime.network.web_pages import REBOUND, is_rebound
from rostra.wire.values.address import is_address, split_host_port, unmapped

CONNECTION_S = 15.0
CONNECTIONS_MAX = 16


class _Server(web.Server):
    """Limits the time and the number of connections. At the limit, a new connection evicts the oldest one."""

    def __init__(self, respond: Callable[[web.BaseRequest], Awaitable[web.Response]]) -> None:
        super().__init__(respond, handler_cancellation=True, access_log=None, auto_decompress=False)
        self.transports: dict[asyncio.Transport, asyncio.TimerHandle] = {}

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        if len(self.transports) >= CONNECTIONS_MAX:
            self.abort(next(iter(self.transports)))
        self.transports[transport] = asyncio.get_running_loop().call_later(CONNECTION_S, self.abort, transport)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        if handler.transport in self.transports:
            self.transports.pop(handler.transport).cancel()

    def abort(self, transport: asyncio.Transport) -> None:
        self.transports.pop(transport).cancel()
        transport.abort()


class MetricsPort:
    """A listener that serves the result of `read`, one request per connection."""

    def __init__(self, read: Callable[[], Awaitable[bytes]], content_type: str) -> None:
        self._read = read
        self._content_type = content_type
        self._http = _Server(self._respond)

    async def open(self, address: str) -> None:
        """Start listening. Raises OSError or ValueError."""
        host, port = split_host_port(address.replace("localhost", "127.0.0.1"))
        if host and not is_address(host):  # `bind` would look it up on the loop
            raise OSError(errno.EINVAL, f"{host} is not an IP address")
        listener = listeners.listen(host, int(port))
        # An Envoy that is started by hand binds this port before it connects to the agent.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, True)
        self._port = listener.getsockname()[1]
        self._server = await asyncio.get_running_loop().create_server(self._http, sock=listener)

    def close(self) -> None:
        self._server.close()
        for transport in list(self._http.transports):
            self._http.abort(transport)

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        headers = {name.lower(): value for name, value in request.headers.items()}
        is_local = not request.remote or ipaddress.ip_address(unmapped(request.remote)).is_loopback
        if is_local and await asyncio.to_thread(is_rebound, headers, self._port):
            response = web.Response(status=403, body=REBOUND, content_type="text/plain")
        elif request.method in ("GET", "HEAD") and request.path == "/metrics":
            response = web.Response(body=await self._read(), headers={"Content-Type": self._content_type})
        else:
            response = web.Response(status=404, text="there is /metrics\n")
        response.force_close()
        return response
