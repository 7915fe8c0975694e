"""The applications and the callers of `sites.py`. Run as a program, it is the applications of one site.

    python -m bench.mesh.site_load SITE

`web` responds to every HTTP request with the site's name. `echo` sends that name, and then echoes.
"""

import asyncio
import contextlib
import socket
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable

WEB = 8080
ECHO = 8081
WEB_UPSTREAM = 9190
ECHO_UPSTREAM = 9191
#: How long a caller waits for a response.
TIMEOUT_S = 15.0
_ERRORS = (OSError, TimeoutError, asyncio.IncompleteReadError)
Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def serve(site: bytes) -> None:
    async def web(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*_ERRORS):
            while await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(site), site))

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*_ERRORS):
            writer.write(site + b"\n")
            while data := await reader.read(4096):
                writer.write(data)

    servers = [await asyncio.start_server(handler, "127.0.0.1", port) for handler, port in ((web, WEB), (echo, ECHO))]
    await asyncio.gather(*(server.serve_forever() for server in servers))


class Callers:
    """Calls both upstreams at steady rates, and counts by phase which site responded, or what failed.

    `new_socket` returns a socket on the callers' host. An outcome belongs to the phase in which its request began.
    """

    def __init__(self, new_socket: Callable[[], socket.socket]) -> None:
        self._new_socket = new_socket
        self._idle: list[Streams] = []
        self.phase = ""
        self.requests: dict[str, Counter[str]] = defaultdict(Counter)
        self.connections: dict[str, Counter[str]] = defaultdict(Counter)
        self.broken: Counter[str] = Counter()  # long connections, by the phase in which they ended
        self.slowest_s: dict[str, float] = defaultdict(float)
        self.last_site = ""
        self.is_ending = False

    async def run(self, requests_per_s: int, connections_per_s: int, long_connections: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(long_connections):
                tasks.create_task(self._hold())
            tasks.create_task(self._at_rate(tasks, requests_per_s, self.request, self.requests))
            tasks.create_task(self._at_rate(tasks, connections_per_s, self.connect, self.connections))

    async def _at_rate(
        self, tasks: asyncio.TaskGroup, per_s: int, call: Callable[[], Awaitable[str]], counts: dict[str, Counter[str]]
    ) -> None:
        """Start calls on a fixed schedule, however long the earlier ones take."""

        async def counted(phase: str) -> None:
            began = time.monotonic()
            outcome = await call()
            counts[phase][outcome] += 1
            self.slowest_s[phase] = max(self.slowest_s[phase], time.monotonic() - began)

        due = time.monotonic()
        while not self.is_ending:
            tasks.create_task(counted(self.phase))
            due += 1 / per_s
            await asyncio.sleep(due - time.monotonic())

    async def _open(self, port: int) -> Streams:
        made = self._new_socket()
        try:
            made.setblocking(False)
            await asyncio.get_running_loop().sock_connect(made, ("127.0.0.1", port))
            return await asyncio.open_connection(sock=made)
        except BaseException:
            made.close()
            raise

    async def request(self) -> str:
        """Send a GET on a kept connection. Return the name of the site that responded, or the failure."""
        streams = None
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = streams = self._idle.pop() if self._idle else await self._open(WEB_UPSTREAM)
                writer.write(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
                head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
                fields = dict(line.split(": ", 1) for line in head.split("\r\n")[1:-2])
                body = await reader.readexactly(int(fields.get("content-length", 0)))
        except _ERRORS as e:
            if streams is not None:
                streams[1].close()
            return f"failed: {type(e).__name__}"
        if fields.get("connection") == "close":
            writer.close()
        else:
            self._idle.append(streams)
        if head[9:12] != "200":
            return f"failed: {head[9:12]} {fields.get('x-rostra-reason', '')}"
        self.last_site = body.decode()
        return self.last_site

    async def connect(self) -> str:
        """Open and close a TCP connection. Return the name of the site that responded, or the failure."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await self._open(ECHO_UPSTREAM)
                with contextlib.closing(writer):
                    return (await reader.readuntil(b"\n")).decode().strip()
        except _ERRORS as e:
            return f"failed: {type(e).__name__}"

    async def _hold(self) -> None:
        """Keep one connection busy, and open another when it ends."""
        while not self.is_ending:
            is_open = False
            with contextlib.suppress(*_ERRORS):
                reader, writer = await self._open(ECHO_UPSTREAM)
                with contextlib.closing(writer):
                    while not self.is_ending:
                        async with asyncio.timeout(TIMEOUT_S):
                            is_open = bool(await reader.readuntil(b"\n"))
                        await asyncio.sleep(0.2)
                        writer.write(b"ping\n")
                    return
            self.broken[self.phase] += is_open
            await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1].encode()))
