"""A server's address, and a connection to it that the agent has opened beside the one in use."""

import asyncio
import time

from msgspec import Struct

from rostra.wire.rpc import RpcClient
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.values.address import host_port


class ServerAddress(Struct, frozen=True):
    """A server's address: the path of its local socket, or its host, port and key hash ("" if unknown)."""

    path: str = ""
    host: str = ""
    port: int = 0
    key_hash: str = ""

    def __str__(self) -> str:
        return self.path or host_port(self.host, self.port)


class Dialed:
    """A second connection. `close` leaves it open once the link has taken it over, which sets `is_taken`."""

    def __init__(self, connection: FrameConnection, hello: dict[str, object], address: ServerAddress) -> None:
        self.connection = connection
        self.hello = hello
        self.address = address
        self.is_taken = False
        self.client = RpcClient(connection, hello)
        self._barrier: asyncio.Future[object] | None = None
        self._asked_at = 0.0
        connection.on_frame = self.client.on_frame
        connection.on_lost = self.client.on_lost

    async def serves_reads(self, *, within_s: float) -> bool:
        """Return whether the server answers a default read barrier in time. At most one barrier is ever pending."""
        if self._barrier is None or self._barrier.done():
            self._asked_at = time.monotonic()
            self._barrier = self.client.call("barrier", "default", 0)
            self._barrier.add_done_callback(lambda call: call.cancelled() or call.exception())
        await asyncio.wait([self._barrier], timeout=within_s)
        is_in_time = time.monotonic() - self._asked_at < within_s
        return is_in_time and self._barrier.done() and self._barrier.exception() is None

    def close(self) -> None:
        if not self.is_taken:
            self.connection.abort("no longer needed")
