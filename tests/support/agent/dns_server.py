"""A DNS server on a free port, and a UDP client for it."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import dnslib

from rostra.dns.answer import DnsConfig
from rostra.dns.serve import DnsServer


@contextlib.asynccontextmanager
async def serving(
    catalog: Any, *, host: str = "127.0.0.1", tcp_idle_s: float = 10.0, **config: Any
) -> AsyncIterator[DnsServer]:
    server = DnsServer(DnsConfig(**config), catalog, hosts=[host], port=0, tcp_idle_s=tcp_idle_s)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


class UdpClient(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.received: asyncio.Queue[bytes] = asyncio.Queue()

    def connection_made(self, transport: Any) -> None:
        self.send = transport.sendto
        self.close = transport.close

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.received.put_nowait(data)

    @classmethod
    async def connect(cls, server: DnsServer, host: str = "127.0.0.1") -> UdpClient:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_datagram_endpoint(cls, remote_addr=(host, server.port))
        return client

    async def next(self) -> dnslib.DNSRecord:
        return dnslib.DNSRecord.parse(await asyncio.wait_for(self.received.get(), 60))


def question(name: str, qtype: str = "A") -> bytes:
    return bytes(dnslib.DNSRecord.question(name, qtype).pack())
