"""Ports with TLS at which anybody may knock: HTTPS, and gRPC for Envoy. Only an agent that has one imports this.

The loops' own servers handle all greetings that have come in one turn, and keep any number of stalled handshakes. Here
`Handshakes` says when one may begin, and the clients' addresses take turns.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from weakref import WeakValueDictionary

from rostra.runtime import systemd
from rostra.runtime.accept import accept
from rostra.runtime.tasks import Tasks
from rostra.runtime.tls.contexts import Handshakes, Pace

#: A stranger who says nothing holds a connection for as long.
HANDSHAKE_S = 10.0
#: The next handshake begins when this one is done, or after 2 ms: a stranger who stalls holds the line no longer. One
#: at a time takes no more of the loop than any reader, so it waits for none.
PACE = Pace(at_once=1, place_s=0.002, gives_way=False)
#: A client has so long to take the end of an answer after which the connection is closed.
CLOSING_S = 30.0


def listen(what: str, host: str, port: int, backlog: int) -> socket.socket:
    """A listener that systemd keeps over a restart. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family, backlog=backlog)
    systemd.store_socket(what, host, port, listener.fileno())
    return listener


async def serve(
    listener: socket.socket, context: ssl.SSLContext, protocol: Callable[[], asyncio.Protocol], handshake_s: float = 0.0
) -> None:
    """Accepts until it is cancelled, and then ends the unfinished handshakes. The listener stays the caller's.

    `handshake_s` replaces HANDSHAKE_S.
    """
    handshakes = Handshakes(lambda: context, pace=PACE, timeout_s=handshake_s or HANDSHAKE_S, closing_s=CLOSING_S)
    of_host: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def let_in(accepted: socket.socket, host: str) -> None:
        with contextlib.suppress(OSError):  # also ssl.SSLError and TimeoutError: the client learns of it, not our log
            await handshakes.handshake(accepted, protocol, of_host.setdefault(host, asyncio.Lock()))

    listener.setblocking(False)
    async with Tasks("tls") as tasks:
        while True:
            tasks.start("handshake", let_in(*await accept(listener)))
            await asyncio.sleep(0)  # one in a turn; and the task has begun, so it closes the socket if we end
