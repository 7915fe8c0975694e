"""Clients for repeated reads on one connection, and for blocking queries."""

import asyncio
import re

from tests.support.api.server import Api
from tests.support.waiting import eventually


class Client:
    """One keep-alive connection on the test's own loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(cls, api: Api) -> Client:
        return cls(*await asyncio.open_connection(api.host, api.port))

    async def ask(self, request: bytes) -> tuple[bytes, bytes]:
        self.writer.write(request)
        return await self.answer()

    async def answer(self) -> tuple[bytes, bytes]:
        async with asyncio.timeout(30):
            head = await self.reader.readuntil(b"\r\n\r\n")
            length = next(
                int(line.split(b":")[1]) for line in head.split(b"\r\n") if line.startswith(b"Content-Length")
            )
            return head, await self.reader.readexactly(length)


def without_date(head: bytes) -> list[bytes]:
    """Return the lines of a response head in their order, without the value of `Date`."""
    return re.sub(rb"\r\nDate: [^\r]+", b"\r\nDate:", head).split(b"\r\n")


async def parked(api, path, n=1):
    """A call that has begun to wait on a watch."""
    call = asyncio.create_task(api.get(path))

    def is_waiting():
        return sum(len(live._waiters) for live in api.agent.results._lives.values()) >= n

    await eventually(lambda: is_waiting() or call.done())
    assert is_waiting(), (await call).text
    return call
