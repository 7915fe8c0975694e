"""The connections to this host's Consul agent.

They come from addresses in `RELAY_NETWORK`, which the redirect leaves alone. Those are loopback addresses, so relayed
tokens cannot leave the host. Several are used, because Consul accepts only 200 connections from each by default.
"""

import asyncio
import errno
import ipaddress
import itertools
import socket
import ssl
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import contextmanager
from typing import Any

import aiohttp
from yarl import URL

from rostra.agent.http.routing import Request, Response
from rostra.agent.migration.attachment import Attachment
from rostra.runtime import fast_json
from rostra.runtime.clients.client_tls import context_from_pems
from rostra.runtime.migration.front import RELAY_HEADER, RELAY_NETWORK, Port
from rostra.wire.errors import BadRequest, NoLeader, Timeout

ASK_S = 5.0
RESPONSE_BYTES_MAX = 256 << 20
#: A request with this header is answered with its value if it arrives at a front port.
PROBE_HEADER = "X-Rostra-Front-Probe"
ATTACH_AGAIN = "If Consul's servers are available, run `rostra migrate attach` on this host to replace its token"
_NOT_RELAYED = frozenset(
    [
        "accept-encoding",
        "connection",
        "content-length",
        "date",
        "expect",
        "host",
        "keep-alive",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        RELAY_HEADER.lower(),
    ]
)


def tls_context(attachment: Attachment) -> ssl.SSLContext:
    """Return the context for Consul's HTTPS port. Blocks. Raises BadRequest."""
    try:
        return context_from_pems(attachment.ca_pem, attachment.client_pem)
    except (OSError, ValueError, TypeError) as error:
        raise BadRequest(f"cannot use the certificates for Consul's agent: {error}") from None


class ConsulAgent:
    """Requests raise NoLeader if Consul has not received them, and Timeout if it may have."""

    def __init__(self, attachment: Attachment, context: ssl.SSLContext) -> None:
        self._sources = itertools.cycle(map(str, ipaddress.ip_network(RELAY_NETWORK).hosts()))
        self.configure(attachment, context)
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, family=socket.AF_INET, socket_factory=self._socket),
            timeout=aiohttp.ClientTimeout(connect=ASK_S),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept-Encoding", "Content-Type", "User-Agent"),
            middlewares=(_send_write_once,),
        )

    def configure(self, attachment: Attachment, context: ssl.SSLContext) -> None:
        self._attachment = attachment
        self._context = context

    @property
    def address(self) -> str:
        """The URL at which Consul's agent now listens."""
        origin, _, usual = self._attachment.address.rpartition(":")
        return f"{origin}:{self._attachment.moved_ports.get(usual, usual)}"

    async def is_listening(self, number: int) -> bool:
        """Return False if this port of Consul's address refuses connections that bypass the redirect."""
        try:
            async with asyncio.timeout(ASK_S):
                source = (next(self._sources), 0)
                _, writer = await asyncio.open_connection(
                    URL(self.address).host, number, local_addr=source, family=socket.AF_INET
                )
        except OSError as error:
            return not isinstance(error, ConnectionRefusedError)
        writer.close()
        return True

    async def close(self) -> None:
        await self._session.close()

    async def relay(self, request: Request, *, is_streamed: bool = False) -> Response:
        """Send a client's request unchanged, with the client's token."""
        headers = [(name, value) for name, value in request.headers.items() if name.lower() not in _NOT_RELAYED]
        with self._errors():
            reply = await self._session.request(
                request.method,
                URL(self.address + request.target, encoded=True),
                headers=headers,
                data=request.body or None,
                ssl=self._context,
                allow_redirects=False,
            )
        kept = {str(name): value for name, value in reply.headers.items() if name.lower() not in _NOT_RELAYED}
        pieces = self._pieces(reply, is_limited=not is_streamed)
        if is_streamed:
            return Response(reply.status, await anext(pieces), kept, pieces=pieces)
        return Response(reply.status, b"".join([piece async for piece in pieces]), kept)

    async def send(self, request: Request) -> Response:
        """Relay a request with a time limit."""
        with self._errors():
            async with asyncio.timeout(ASK_S):
                return await self.relay(request)

    async def ask(self, path: str, token: str) -> Response:
        return await self.send(Request("GET", path, {"X-Consul-Token": token}))

    async def is_running(self) -> bool:
        """Return False if Consul's agent refuses the connection or stays silent. This needs no token and no server."""
        try:
            async with asyncio.timeout(ASK_S), self._session.get(f"{self.address}/v1/", ssl=self._context) as reply:
                await reply.content.read(1024)
        except TimeoutError:
            return False
        except (aiohttp.ClientError, OSError) as error:  # a certificate error, for example, comes from a running agent
            return not (isinstance(error, OSError) and error.errno == errno.ECONNREFUSED)
        return True

    async def read(self, path: str) -> Any:
        """Return the JSON at `path`, as the migration's token sees it. Raises BadRequest if Consul refuses."""
        response = await self.ask(path, self._attachment.token)
        if response.status != 200:
            text = response.body[:200].decode(errors="replace")
            remedy = ATTACH_AGAIN if response.status == 403 else "See its log"
            raise BadRequest(f"Consul's agent responds to GET {path} with {response.status}: {text}. {remedy}")
        with self._errors():
            return fast_json.loads(response.body)

    async def resolve(self, port: Port, query: bytes) -> bytes:
        """Send a DNS query over TCP, where responses are complete."""
        host = "127.0.0.1" if ipaddress.ip_address(port.host).is_unspecified else port.host
        with self._errors():
            async with asyncio.timeout(ASK_S):
                source = (next(self._sources), 0)
                number = self._attachment.moved_ports.get(str(port.of_consul), port.of_consul)
                reader, writer = await asyncio.open_connection(host, number, local_addr=source)
                try:
                    writer.write(len(query).to_bytes(2) + query)
                    return await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                finally:
                    writer.close()

    async def is_redirected(self) -> bool | None:
        """Return whether an ordinary client of Consul's address reaches a front port, or None if nothing responds."""
        return await self._probe(URL(self._attachment.address))

    async def accepts_stand_in(self, ports: list[Port]) -> bool:
        """Return whether a client with the same TLS settings could use the front port, if there is one."""
        url = URL(self._attachment.address)
        fronts = [port.front for port in ports if port.of_consul == url.port]
        until = time.monotonic() + ASK_S  # the first certificate of auto_encrypt is requested only now
        while fronts and not await self._probe(url.with_port(fronts[0])):
            if time.monotonic() > until:
                return False
            await asyncio.sleep(0.5)
        return True

    async def _probe(self, origin: URL) -> bool | None:
        url = origin.with_path("/v1/agent/version")
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ASK_S)) as session,
                session.get(url, headers={PROBE_HEADER: "1"}, ssl=self._context, allow_redirects=False) as reply,
            ):
                return PROBE_HEADER in reply.headers
        except aiohttp.ClientError, OSError:
            return None

    async def _pieces(self, reply: aiohttp.ClientResponse, *, is_limited: bool) -> AsyncGenerator[bytes]:
        with self._errors():
            async with reply:
                yield b""
                async for piece in reply.content.iter_any():
                    if is_limited and reply.content.total_bytes > RESPONSE_BYTES_MAX:
                        raise ValueError(f"the response exceeds {RESPONSE_BYTES_MAX >> 20} MiB")
                    yield piece

    def _socket(self, _address: object) -> socket.socket:
        opened = socket.socket()
        try:
            opened.bind((next(self._sources), 0))
        except OSError:
            opened.close()
            raise
        return opened

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except aiohttp.ClientSSLError as error:
            remedy = "run `rostra migrate attach` with its current certificates"
            raise NoLeader(f"TLS with Consul's agent at {self.address} failed ({error.__cause__}): {remedy}") from None
        except aiohttp.ClientConnectorError as error:
            raise NoLeader(f"cannot reach Consul's agent at {self.address}: {error.__cause__ or error}") from None
        except (aiohttp.ClientError, OSError, EOFError, ValueError) as error:  # whose text may hold a token
            raise Timeout(f"no usable response from Consul's agent at {self.address}: {type(error).__name__}") from None


async def _send_write_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from repeating a PUT or DELETE after a lost connection. Consul's are not idempotent."""
    try:
        return await send(request)
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        if request.method == "GET" or isinstance(error, aiohttp.ClientConnectorError):
            raise
        raise EOFError from None
