"""Queues the large reads of HTTP clients (`runtime/concurrency/read_queue.py`), and reports heavy clients to a server.

A request takes a slot when its result turns out to be large, and keeps it until its handler has rendered the response.
Small reads, writes and waiting blocking queries have none.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from rostra.agent.cluster.interface import Servers
from rostra.agent.http.errors import HttpError
from rostra.agent.http.routing import Request, Route
from rostra.runtime.concurrency.read_queue import ReadQueue, Slot, Usage
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability.log import RateLimited, get
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import REPORT_HEAVY_CLIENT

log = get("http")

SLOTS = 16
SLOTS_PER_CLIENT = 3
#: How long a read waits for a slot.
WAIT_S = 25.0
#: The same after the client has closed its side of the connection. It has probably gone, but TCP does not tell.
HALF_CLOSED_WAIT_S = 1.0
RETRY_AFTER_S = 5
#: A cached result of this many rows needs a slot too, because each filter renders it again.
CACHED_ROWS = 2000
#: The parameters that make another kind of request out of a route.
_MODES = ("recurse", "keys")


@dataclass(frozen=True, slots=True)
class Client:
    """The requests that share slots."""

    token: str = field(repr=False)
    address: str
    route: str


def client_of(request: Request, route: Route) -> Client:
    mode = next((f"?{name}" for name in _MODES if route.accepts(name) and request.query.has(name)), "")
    return Client(request.token, request.caller.address, f"{route.method} {route.path}{mode}")


class LargeReads:
    """The queue of one agent. `postpone(task, seconds)` moves the deadline of the request that a task serves."""

    def __init__(self, servers: Servers, postpone: Callable[[asyncio.Task[object] | None, float], None]) -> None:
        self._servers = servers
        self.postpone = postpone
        self.queue: ReadQueue[Client] = ReadQueue(SLOTS, SLOTS_PER_CLIENT, self._on_heavy)
        self.tasks = Tasks("http")
        self._log = RateLimited(log, 60.0)

    def _on_heavy(self, client: Client, usage: Usage) -> None:
        self._log.warn(
            "a client makes many large reads",
            key=client.route,
            route=client.route,
            client=client.address or "local",
            hint="rostra doctor names its token",
        )
        if not self.tasks.stopped:
            self.tasks.start("report a heavy client", self._report(client, usage))

    async def _report(self, client: Client, usage: Usage) -> None:
        caller = Caller(client.token, address=client.address)
        with suppress(RostraError):  # the server is unreachable, or the token is gone
            await self._servers.call(REPORT_HEAVY_CLIENT, {"route": client.route, "usage": tuple(usage)}, caller=caller)


class LargeRead:
    """The slot of one run of a handler, which all its queries share. Implements `cache.Admission`."""

    _slot: Slot[Client] | None = None
    _users = 1  # the handler, and the transfers that it has started
    _is_refused = False

    def __init__(self, owner: LargeReads, request: Request, route: Route) -> None:
        self._owner = owner
        self._request = request
        self._route = route
        self._task = asyncio.current_task()

    async def admit(self) -> None:
        """Wait for a slot. Raises a 429 after `WAIT_S`, or earlier if the connection is ending."""
        if not self._users:
            return  # another query of this handler has failed
        if self._slot is None:
            self._slot = self._owner.queue.enter(client_of(self._request, self._route), self._request.target)
        began = time.monotonic()
        while not await self._slot.wait(min(WAIT_S, HALF_CLOSED_WAIT_S)):
            waited_s = time.monotonic() - began
            if waited_s >= WAIT_S or self._request.connection.is_ending:
                self._is_refused = True
                raise _too_many(waited_s)
        self._owner.postpone(self._task, time.monotonic() - began)

    def hold_during(self, transfer: asyncio.Future[object]) -> None:
        """Keep the slot until `transfer` ends, even if the client disconnects."""
        if self._users:
            self._users += 1
            transfer.add_done_callback(lambda _: self.release())

    def release(self) -> None:
        self._users -= 1
        if not self._users:
            self._task = None
            if self._slot is not None:
                self._owner.queue.leave(self._slot, is_refused=self._is_refused)


def _too_many(waited_s: float) -> HttpError:
    error = HttpError(
        429,
        f"Too many large reads: this one has waited for {waited_s:.0f} s. An agent runs {SLOTS_PER_CLIENT} at once"
        f" for each token, address and route, and {SLOTS} in all. Send fewer at once, or ask for less;"
        " rostra doctor names the heaviest clients.",
    )
    error.headers = {"Retry-After": str(RETRY_AFTER_S)}
    return error
