"""The open HTTP connections: limits their number for each client, and closes stalled ones."""

import asyncio
import select
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Protocol

from rostra.runtime.concurrency.tasks import wait_at_most

#: Time limit for receiving a request head, from its first byte.
HEAD_S = 30.0
#: How often a stop looks whether the writes have ended.
WRITES_CHECK_S = 0.01


class OpenConnection(Protocol):
    remote: str  # the client's IP address, or "" on a Unix socket
    last_response_at: float  # or when it was opened
    has_write: bool  # a write is under way

    def is_unused(self) -> bool: ...

    def expects_request(self) -> bool: ...

    def time_out_head(self) -> None: ...

    def shut_down(self) -> None: ...

    def abort(self) -> None: ...


@dataclass(eq=False)
class OpenConnections:
    """Tracks all connections, and looks for stalled ones every `check_s` seconds.

    A connection is stalled if its request head is not complete in time, or if its client half-closed it and then went
    away.
    """

    per_client_max: int = 0  # 0 for no limit
    head_s: float = HEAD_S
    check_s: float = 1.0
    all: set[OpenConnection] = field(default_factory=set)
    _per_client: dict[str, dict[OpenConnection, None]] = field(default_factory=dict)  # oldest first
    _heads: dict[OpenConnection, float] = field(default_factory=dict)  # the deadlines, earliest first
    _half_closed: dict[OpenConnection, int] = field(default_factory=dict)  # the file descriptors, oldest first
    _timer: asyncio.TimerHandle | None = None
    _emptied: asyncio.Event = field(default_factory=asyncio.Event)

    def admit(self, connection: OpenConnection) -> bool:
        """Add a new connection, unless its client is at the limit. A Unix socket has no limit.

        At the limit, the client's oldest half-closed connection makes room, or else its longest idle one.
        """
        if remote := connection.remote:
            own = self._per_client.setdefault(remote, {})
            if 0 < self.per_client_max <= len(own) and not (self.evict_half_closed_among(own) or _evict_idle(own)):
                return False
            own[connection] = None
        self.all.add(connection)
        return True

    def remove(self, connection: OpenConnection) -> None:
        self.all.remove(connection)
        self._heads.pop(connection, None)
        self._half_closed.pop(connection, None)
        if remote := connection.remote:
            del self._per_client[remote][connection]
            if not self._per_client[remote]:
                del self._per_client[remote]
        if not self.all:
            self._emptied.set()

    def head_began(self, connection: OpenConnection) -> None:
        self._heads.setdefault(connection, asyncio.get_running_loop().time() + self.head_s)
        self._arm()

    def head_ended(self, connection: OpenConnection) -> None:
        self._heads.pop(connection, None)

    def half_closed(self, connection: OpenConnection, fd: int) -> None:
        self._half_closed[connection] = fd
        self._arm()

    def evict_half_closed_among(self, connections: Container[object]) -> bool:
        """Abort the oldest half-closed one of `connections`, whose client has probably gone. Return False if none."""
        oldest = next((connection for connection in self._half_closed if connection in connections), None)
        if oldest is not None:
            del self._half_closed[oldest]
            oldest.abort()
        return oldest is not None

    async def finish_writes(self, timeout_s: float, grace_s: float) -> None:
        """Close each connection after its current request, and wait until none has a write.

        For the first `grace_s`, a request that is still arriving counts as a write.
        """
        now = asyncio.get_running_loop().time
        began = now()
        busy = list(self.all)
        for connection in busy:
            connection.shut_down()
        while (waited_s := now() - began) < timeout_s:
            is_early = waited_s <= grace_s
            busy = [one for one in busy if one in self.all and (one.has_write or (is_early and one.expects_request()))]
            if not busy:
                return
            await asyncio.sleep(WRITES_CHECK_S)

    async def close(self, timeout_s: float) -> None:
        """Give the responses in flight `timeout_s` to finish, and then abort the remaining connections."""
        for connection in list(self.all):
            connection.shut_down()
        if not await wait_at_most(timeout_s, self._until_empty()):
            for connection in list(self.all):
                connection.abort()
            await wait_at_most(timeout_s, self._until_empty())
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def _until_empty(self) -> None:
        while self.all:
            self._emptied.clear()
            await self._emptied.wait()

    def _arm(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self.check_s, self._close_stalled)

    def _close_stalled(self) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        while self._heads and (oldest := next(iter(self._heads.items())))[1] <= now:
            del self._heads[oldest[0]]
            oldest[0].time_out_head()
        poll = select.poll()
        by_fd = {fd: connection for connection, fd in self._half_closed.items()}
        for fd in by_fd:
            poll.register(fd, 0)  # POLLHUP and POLLERR are always reported
        for fd, _ in poll.poll(0):
            del self._half_closed[by_fd[fd]]
            by_fd[fd].abort()
        if self._heads or self._half_closed:
            self._arm()


def _evict_idle(connections: Iterable[OpenConnection]) -> bool:
    """Abort the longest idle one of `connections`. Return False if all are in use."""
    for connection in sorted(connections, key=attrgetter("last_response_at")):
        if connection.is_unused():
            connection.abort()
            return True
    return False
