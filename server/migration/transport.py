"""The leader's HTTP connection to Consul."""

import asyncio

import aiohttp
from yarl import URL

from rostra.server.migration.consul import Reply, Unavailable
from rostra.wire.methods.migration import ConsulAccess

RESPONSE_BYTES_MAX = 1 << 30
_PIECE_BYTES = 64 << 10


class Transport:
    """Sends HTTP requests to Consul, and moves to its next address after a failure."""

    def __init__(self, session: aiohttp.ClientSession, access: ConsulAccess) -> None:
        self._addresses = list(access["addresses"])
        self._session = session

    async def send(self, method: str, target: str, body: bytes | None) -> Reply:
        """Send a request. Only a GET is repeated at the other addresses. Raises Unavailable."""
        if self._session.closed:
            raise Unavailable("the addresses of Consul have been replaced, or the migration has ended")
        for address in self._addresses[: None if method == "GET" else 1]:
            try:
                reply = await self._send_to(address, method, target, body)
            except (aiohttp.ClientError, OSError, ValueError) as error:
                problem = f"cannot reach Consul at {address}: {str(error) or 'no response in time'}"
                self._try_last(address)
                continue
            except asyncio.CancelledError:  # a hold ran out of time, and its undoing must not wait for this address
                self._try_last(address)
                raise
            if reply.status >= 500:
                self._try_last(address)
            return reply
        raise Unavailable(problem)

    def _try_last(self, address: str) -> None:
        self._addresses.sort(key=lambda one: one == address)

    async def _send_to(self, address: str, method: str, target: str, body: bytes | None) -> Reply:
        url = URL(address + target, encoded=True)
        async with self._session.request(method, url, data=body, allow_redirects=False) as response:
            pieces = []
            async for piece in response.content.iter_chunked(_PIECE_BYTES):
                if response.content.total_bytes > RESPONSE_BYTES_MAX:
                    raise ValueError(f"the response exceeds {RESPONSE_BYTES_MAX >> 20} MiB")
                pieces.append(piece)
            return Reply(response.status, int(response.headers.get("X-Consul-Index", 0)), pieces)
