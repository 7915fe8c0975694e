"""Let the agent ask Envoy's parent process to reset connections.

The parent is the agent itself or `rostra connect proxies`. It may trace its children anyway, so no other process needs
that permission. It listens on `envoy/<name>.reset`, which only its own user can open. A request is one line of JSON
with the fields of `sockets.Selection`. The response is one line with `reset` (the connections) and `error`. The two
sides can be of different releases.
"""

import asyncio
import json
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from rostra.agent.proxies.envoy.admin import short_path
from rostra.agent.proxies.envoy.supervision import sockets
from rostra.agent.proxies.xds.program import user_ids
from rostra.connect_proxy.gateway import liveness
from rostra.connect_proxy.gateway.liveness import CHECK_S
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.process.lifeline import Child

REQUEST_S = 10.0
MESSAGE_BYTES_MAX = 32 << 20
#: The parent gives up after this many failed requests in a row. A single one can fail because Envoy is exiting.
FAILURES_MAX = 3
#: The share of a core that the search for dead peers may use. With very many connections, it runs less often.
SWEEP_SHARE_MAX = 0.03
_THREADS = SideThreads(4, "envoy-reset")


@dataclass(eq=False)
class Resetter:
    """The parent's side, for all processes of one Envoy.

    `obstacle` says why the host forbids resets, or is "". `on_obstacle` is called if one appears while Envoy runs.
    """

    on_obstacle: Callable[[], None]
    obstacle: str = ""
    _children: list[Child] = field(default_factory=list)
    _failures: int = 0

    def add(self, child: Child) -> None:
        """Include a new Envoy process in resets until it exits."""
        self._children = [*(one for one in self._children if not one.has_ended), child]

    @asynccontextmanager
    async def serving(self, directory: Path) -> AsyncIterator[None]:
        """Set `obstacle`, and serve requests for the Envoy that runs in `directory`. Raises OSError."""
        self.obstacle = await _THREADS.run(lambda: sockets.why_not_permitted(*user_ids()))
        path = _socket_of(directory)
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener:
            with short_path(path) as short:
                listener.bind(short)
            path.chmod(0o600)
            with closing(await asyncio.start_server(self._respond, sock=listener, limit=MESSAGE_BYTES_MAX)):
                tasks = Tasks("agent.proxies")
                tasks.supervise("dead peers", self._close_dead_peers)
                try:
                    yield
                finally:
                    await tasks.stop()

    async def _close_dead_peers(self) -> None:
        used_s = 0.0
        while True:
            await asyncio.sleep(max(CHECK_S, used_s / SWEEP_SHARE_MAX))
            used_s = 0.0
            for child in self._children:
                if not child.has_ended and not self.obstacle:
                    used_s += await _THREADS.run(partial(sweep, child.pid))

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError, LookupError, TypeError):
            async with asyncio.timeout(REQUEST_S):
                request = json.loads(await reader.readline())
                listeners = {(host, port) for host, port in request["listeners"]}
                released = {(host, port) for host, port in request.get("released", ())}
                spared = _ends_in(request["spared"])
                selection = sockets.Selection(_ends_in(request["connections"]), listeners, spared, released)
                writer.write(json.dumps(await self._reset(selection)).encode() + b"\n")
                await writer.drain()

    async def _reset(self, selection: sockets.Selection) -> dict[str, object]:
        done = set[sockets.Ends]()
        failure = None
        for child in self._children:
            try:
                if not child.has_ended:
                    done |= await _THREADS.run(partial(sockets.reset, child.pid, selection))
            except OSError as error:
                failure = error
        cause = sockets.lasting_cause(failure) if failure else ""
        self._failures = self._failures + 1 if cause else 0
        if self._failures >= FAILURES_MAX and not self.obstacle:
            self.obstacle = cause
            self.on_obstacle()
        return {"reset": list(done), "error": str(failure or "")}


async def request_reset(directory: Path, selection: sockets.Selection) -> set[sockets.Ends]:
    """Reset connections of the Envoy that runs in `directory`, and return those that it had. Raises OSError."""
    async with asyncio.timeout(REQUEST_S):
        with short_path(_socket_of(directory)) as short:
            reader, writer = await asyncio.open_unix_connection(short, limit=MESSAGE_BYTES_MAX)
        with closing(writer):
            writer.write(json.dumps(selection._asdict(), default=list).encode() + b"\n")
            try:
                response = json.loads(await reader.readline())
            except ValueError:
                raise ConnectionError("Envoy's parent process sent no valid response") from None
    if response["error"]:
        raise OSError(response["error"])
    return _ends_in(response["reset"])


def _socket_of(directory: Path) -> Path:
    """Return the socket's path. It is outside `directory`, which belongs to Envoy's user."""
    return directory.with_name(f"{directory.name}.reset")


def _ends_in(items: Iterable[Any]) -> set[sockets.Ends]:
    return {((local[0], local[1]), (remote[0], remote[1])) for local, remote in items}


# Close Envoy's connections to hosts that have gone silent, by the rules of `connect_proxy/gateway/liveness.py`.
#
# Envoy's parent does this, because Envoy's settings cannot. TCP_USER_TIMEOUT also cuts a slow reader, and Envoy rejects
# new socket options for an existing listener.


def sweep(pid: int) -> float:
    """Check each connection of the process `pid`, and return the CPU seconds used. Call this in a thread."""
    started_s = time.thread_time()
    with suppress(OSError):  # `resets.py` reports a lasting obstacle
        for borrowed in sockets.borrow_all(pid):
            if borrowed.proto == socket.IPPROTO_TCP:
                with suppress(OSError):  # a listener, or closed meanwhile
                    _check(borrowed)
    return time.thread_time() - started_s


def _check(sock: socket.socket) -> None:
    if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE):
        if sock.getpeername()[0] == sock.getsockname()[0]:
            return
        liveness.keep_alive(sock)
    if liveness.is_dead(sock):
        sockets.disconnect(sock)
    elif liveness.has_zero_window(sock):  # connections to other sites have this timeout: see xds/upstreams/remote.py
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
