"""Clients that never repeat a request, for the tests of memory limits and of overload. They count the responses."""

import asyncio
import re
import socket
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice

from tests.support.processes import Agent
from tests.support.waiting import PATIENCE

TIMEOUT_S = 60.0 * PATIENCE
#: DNS queries in flight. They fit in a socket's buffer, so none is dropped.
_DNS_WINDOW = 100
_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)", re.IGNORECASE)


def get(target: str, headers: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: agent\r\n{headers}\r\n".encode()


def put(target: str, body: bytes) -> bytes:
    return f"PUT {target} HTTP/1.1\r\nHost: agent\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


async def send_http(agent: Agent, requests: Iterator[bytes], clients: int) -> Counter[str]:
    """Send all requests over `clients` connections, and count each status. A 5xx is counted with its message."""
    statuses: Counter[str] = Counter()

    async def client() -> None:
        reader, writer = await asyncio.open_connection(agent.host, agent.ports.http)
        try:
            for request in requests:
                writer.write(request)
                async with asyncio.timeout(TIMEOUT_S):
                    head = await reader.readuntil(b"\r\n\r\n")
                    length = _LENGTH.search(head)
                    body = await reader.readexactly(int(length[1])) if length else b""
                status = head[9:12].decode()
                statuses[f"{status} {body[:100].decode(errors='replace')}" if status >= "500" else status] += 1
        finally:
            writer.close()

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())
    return statuses


def send_dns(agent: Agent, packets: Iterable[bytes]) -> Counter[int]:
    """Send all queries over UDP, and count each rcode. Raises TimeoutError if a query gets no reply."""
    rcodes: Counter[int] = Counter()
    remaining = iter(packets)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect((agent.host, agent.ports.dns))
        udp.settimeout(TIMEOUT_S)
        while window := list(islice(remaining, _DNS_WINDOW)):
            for packet in window:
                udp.send(packet)
            rcodes.update(udp.recv(4096)[3] & 0xF for _ in window)
    return rcodes
