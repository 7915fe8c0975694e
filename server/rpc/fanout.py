"""Fans a query out to the agents that are connected to this server, for `methods/flows.py` and
`methods/connections.py`.

Each agent keeps a stream open, on which its server sends numbered queries. The agent responds by calling an RPC method
with the query's number. An agent that does not respond in time, or whose response is invalid, is left out of the
result.
"""

import asyncio
import itertools
import secrets
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.rpc.arguments import Peer
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods import Method, NoArguments, RequestOf
from rostra.wire.rpc import RpcClient, ServedBytes
from rostra.wire.transport.frames import pack
from rostra.wire.transport.scheduler import get_scheduler

#: The timeout for all hosts of this server.
HOSTS_S = 20.0
#: The timeout for another server that queries its own hosts.
SERVER_S = 25.0


async def call_servers[Request, Reply](
    servers: Iterable[tuple[str, RpcClient]],
    method: Method[Request, Reply],
    args: RequestOf[Request],
    *,
    timeout_s: float,
) -> list[tuple[str, Reply]]:
    """Call a method on several servers concurrently. `servers` has (name or ID, client) pairs.

    Return (name or ID, reply) pairs, omitting the servers that fail or time out.
    """

    async def call(key: str, client: RpcClient) -> tuple[str, Reply] | None:
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                return key, await client.call("act", method, args)
        return None

    return [pair for pair in await asyncio.gather(*(call(*server) for server in servers)) if pair]


class Hosts:
    """The streams on which this server sends queries to its connected agents.

    `at_once` agents are queried concurrently, each for up to `host_s` seconds. `is_heard` tells whether an agent has
    sent anything recently. An open stream does not prove that, because streams stay open during a network partition.
    """

    def __init__(self, is_heard: Callable[[Peer], bool], *, host_s: float, at_once: int) -> None:
        self._is_heard = is_heard
        self._host_s = host_s
        self._at_once = at_once
        self.streams: dict[str, tuple[Peer, ServedBytes]] = {}  # by node
        self._awaited: dict[tuple[str, int], asyncio.Future[object]] = {}
        self._numbers = itertools.count(secrets.randbits(48))  # a response may be meant for another server process

    async def hold(self, peer: Peer, args: NoArguments, caller: Caller | None, stream: ServedBytes) -> None:
        """Register the stream on which this server sends queries to an agent, and keep it open until the agent
        disconnects.

        `ask` sends each query on that stream as [query number, *query].
        """
        own = self.streams[peer.name] = peer, stream
        try:
            await asyncio.get_running_loop().create_future()  # a third of the memory of an Event
        finally:
            if self.streams.get(peer.name) is own:
                del self.streams[peer.name]

    def answered(self, peer: Peer, number: int, answer: object) -> None:
        if (awaited := self._awaited.get((peer.name, number))) and not awaited.done():
            awaited.set_result(answer)

    async def each(self, names: Iterable[str], ask: Callable[[str], Awaitable[None]]) -> None:
        """Call `ask(name)` for each host in `names` whose agent is connected to this server.

        A limited number of calls run concurrently. Calls that have not finished after a total of `HOSTS_S` seconds are
        abandoned.
        """
        left = [name for name in names if name in self.streams]

        async def work() -> None:
            while left:
                name = left.pop()
                await get_scheduler().wait_turn()
                with suppress(RostraError, TimeoutError, ValueError, TypeError, KeyError):  # that host is silent
                    await ask(name)

        await wait_at_most(HOSTS_S, asyncio.gather(*(work() for _ in left[: self._at_once])))

    async def ask(self, name: str, *question: object) -> Any:
        """Send a query to one host and return its response. Raises TimeoutError or RostraError."""
        host = self.streams.get(name)
        if host is None or host[1].cancelled or not self._is_heard(host[0]):
            raise TimeoutError
        key = name, next(self._numbers)
        awaited = self._awaited[key] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(self._host_s):
                await host[1].send_bytes(pack((key[1], *question)))
                return await awaited
        finally:
            del self._awaited[key]
