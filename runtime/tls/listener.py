"""TLS listeners for untrusted clients: HTTPS, and gRPC for Envoy. An agent imports this only if it has such a listener.

The TLS servers of asyncio and uvloop process all pending ClientHellos in one event loop iteration, and keep any number
of stalled handshakes. Here `Handshakes` limits both, and client addresses are served round-robin.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from weakref import WeakValueDictionary

from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.network.accept import accept_or_leave_queued
from rostra.runtime.tls.handshakes import Handshakes, Pace

#: Maximum time for which a silent client holds a connection.
HANDSHAKE_S = 10.0
#: The next handshake starts when this one is done, or after 2 ms if it stalls. One at a time uses no more of the loop
#: than any reader, so it need not yield.
PACE = Pace(at_once=1, place_s=0.002, gives_way=False)
#: Time that a client has to read the last response before its connection is closed.
CLOSING_S = 30.0


async def serve(
    listener: socket.socket,
    context: ssl.SSLContext,
    protocol: Callable[[], asyncio.Protocol],
    handshake_s: float = 0.0,
    owner: Tasks | None = None,
) -> None:
    """Accept TLS connections until cancelled, and then abort unfinished handshakes. The caller closes `listener`.

    `handshake_s` is the handshake timeout in seconds, or 0 for the default. With an `owner`, the handshakes are its
    tasks, and outlive this call.
    """
    handshakes = Handshakes(lambda: context, pace=PACE, timeout_s=handshake_s or HANDSHAKE_S, closing_s=CLOSING_S)
    of_host: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def let_in(accepted: socket.socket, host: str) -> None:
        with contextlib.suppress(OSError):  # also ssl.SSLError and TimeoutError: the client learns of it, not our log
            await handshakes.handshake(accepted, protocol, of_host.setdefault(host, asyncio.Lock()))

    listener.setblocking(False)
    async with Tasks("tls") if owner is None else contextlib.nullcontext(owner) as tasks:
        while True:
            tasks.start("handshake", let_in(*await accept_or_leave_queued(listener)))
            await asyncio.sleep(0)  # one per turn; also starts the task, which closes the socket if cancelled
