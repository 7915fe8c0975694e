"""A simulated agent: Rostra's `RunningAgent`, reduced to what a server can observe.

It keeps its key, certificate, connection, join port, anti-entropy, checks, cache and proxy snapshots. It has no HTTP
API, child processes, metrics or registration files. `lighten` patches this process so that hundreds of agents fit.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import chain
from types import SimpleNamespace
from typing import Any
from weakref import WeakSet

from bench.fleet.layout import STAMP
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.interface import Delta
from rostra.agent.config import Config
from rostra.agent.context import Agent
from rostra.agent.http.blocking import lock_clients
from rostra.agent.proxies.supervision.connections import serve_connection_commands
from rostra.agent.proxies.supervision.trust_report import report_trust_bundles
from rostra.agent.wiring import connection, parts, running
from rostra.agent.wiring.dns import serve_dns
from rostra.agent.wiring.lifetime import Lifetime
from rostra.agent.wiring.own_node import OwnNode
from rostra.agent.wiring.server_search import ServerSearch
from rostra.dns.serve import DnsServer
from rostra.runtime.process import tuning
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import CheckRow, read_row
from rostra.wire import rpc
from rostra.wire.reads import resume
from rostra.wire.reads.resume import mark_of_row
from rostra.wire.transport.frames import pack, unpack

#: The agent that the current task belongs to. Connections use that agent's source address.
SPEAKER: ContextVar[LightAgent] = ContextVar("speaker")
#: The length of a request ID in a frame, by its first byte.
_ID_BYTES = {0xCC: 2, 0xCD: 3, 0xCE: 5}


class Tally:
    """Statistics of the deltas that this process's watches received since `begin`."""

    def __init__(self) -> None:
        self.begin(is_on=False)

    def begin(self, *, is_on: bool = True, judges: bool = False) -> None:
        """Reset the statistics. With `judges`, also check each delta for being empty."""
        self.is_on = is_on
        self.judges = judges
        self.counts: Counter[str] = Counter()
        self.arrivals: dict[str, dict[int, float]] = {}  # stamp -> agent -> when it first had it

    def arrived(self, stamp: str, agent: int) -> None:
        self.arrivals.setdefault(stamp, {}).setdefault(agent, time.monotonic())


class LightAgent(running.RunningAgent):
    """A simulated agent. Run `begin` in its own task; `parts` is available afterwards."""

    start_dns: Callable[[], Awaitable[object]]

    def __init__(self, number: int, config: Config, tally: Tally) -> None:
        super().__init__(config, None, lambda: None, read=lambda config: config, hang_up=asyncio.Event())
        self.number = number
        self.tally = tally
        self.queries: set[Any] = set()  # all that it has watched
        self._hearsay: list[Any] = []
        self.search.find = self._search

    async def begin(self, hearsay: list[Any]) -> None:
        """Start the agent. Agents that share `hearsay` discover the servers only once, which saves a handshake each."""
        self._hearsay = hearsay
        SPEAKER.set(self)
        await self.start()

    async def make_key(self) -> None:
        await self.node.load_identity()

    async def serve_dns(self) -> None:
        """Start the DNS watches. Call this after all agents have joined, or each join would send a delta to every
        agent.
        """
        await self.start_dns()

    async def learn_the_fleet(self) -> None:
        """Fetch the size of the fleet, which a real agent learns within a minute."""
        await self.search.known.learn(self._link)

    def live(self, query: Any) -> Live[Any]:
        """Return the watch that DNS would use for a query, and start it if needed."""
        return self.parts.results.live(query, token=self.parts.tokens.dns)

    def live_if_ready(self, query: Any) -> Live[Any] | None:
        live = self.parts.results.live_if_ready(query, token=self.parts.tokens.dns)
        return live if live is not None and live.is_current else None

    @property
    def is_enrolled(self) -> bool:
        return self.node.identity.is_enrolled

    def _build(self, *given: Any) -> Any:
        made = super()._build(*given)
        # Spread the first full anti-entropy runs over the period, as in a long-running fleet.
        self.parts.sync.random = chain([random.uniform(-1.0, 0.5)], iter(random.random, None)).__next__
        return made

    async def _search(self) -> list[Any]:
        if self.search.known or not self._hearsay:
            self._hearsay[:] = await ServerSearch.find(self.search)
        return random.sample(self._hearsay, len(self._hearsay))


async def _serve_mesh(node: OwnNode, lifetime: Lifetime, link: ServerLink, agent: Agent, *_: Any) -> None:
    agent.flows.start()
    await agent.proxies.start()
    lifetime.tasks.supervise("bundles of the mesh", partial(report_trust_bundles, agent))
    lifetime.tasks.supervise("orders about connections", partial(serve_connection_commands, agent))


async def _postpone_dns(*given: Any) -> None:
    SPEAKER.get().start_dns = partial(serve_dns, *given)


async def _skip(result: Any = None) -> Any:
    return result


class _Link(ServerLink):
    """A link to the servers that counts the deltas of its watches."""

    #: A limit for all agents of this process. More concurrent handshakes would delay its loop by seconds.
    dials: AbstractAsyncContextManager[Any] = nullcontext()

    def __init__(self, **given: Any) -> None:
        super().__init__(**given)
        self._of = SPEAKER.get()

    async def _dial(self, address: Any) -> Any:
        async with self.dials:
            return await super()._dial(address)

    async def watch(self, query: Any, **how: Any) -> AsyncIterator[Delta]:
        agent = self._of
        tally = self._of.tally
        agent.queries.add(query)
        async for delta in super().watch(query, **how):
            if tally.judges and not delta.full and not self._says_something(query, delta):
                tally.counts["useless"] += 1
            yield delta
            if not tally.is_on:
                continue
            first = "resumed" if getattr(delta, "is_resumed", False) else "full"
            tally.counts[first if delta.full else "deltas"] += 1
            if type(query) is ServiceInstances:
                for key, row in delta.rows:
                    for check in row[2]:
                        if (output := check[_OUTPUT]).startswith(STAMP):
                            tally.arrived(output, agent.number)
                            if "row_bytes" not in tally.counts:
                                tally.counts["row_bytes"] = len(pack((key, row)))

    def _says_something(self, query: Any, delta: Delta) -> bool:
        live = self._of.live_if_ready(query)
        if live is None or delta.removed:
            return True
        shown = _without_indexes if type(query) is ServiceInstances else tuple
        return any(key not in live.rows or shown(live.rows[key]) != shown(row) for key, row in delta.rows)


_OUTPUT = CheckRow._fields.index("output")


def _without_indexes(instance: Any) -> Any:
    return instance[:2], [read_row(CheckRow, check)._replace(modify_index=0) for check in instance[2]]


def dial_as_on_own_hosts(agents: Iterable[LightAgent]) -> None:
    """Remove two delays from the next connections, which the agents have only because they share this process.

    One is the limit on concurrent handshakes. The other is the first rebuild of each TLS context after a change of the
    trusted CAs, which takes a few milliseconds, and which real agents do in parallel.
    """
    _Link.dials = nullcontext()
    for agent in agents:
        agent.node.client_context().renew()


def lighten(dials_at_once: int = 0) -> None:
    """Remove per-process parts from the agent's wiring, and let all agents share decoded data."""
    if dials_at_once:
        _Link.dials = asyncio.Semaphore(dials_at_once)
    connection.ServerLink = _Link
    running.build_http = lambda *_: SimpleNamespace(
        lock_clients=SimpleNamespace(holders_may_wait_s=lambda: float("inf"))
    )
    running.add_gauges = lambda *_: None
    running.serve_http = lambda *_: _skip(("", ""))
    running.serve_front = lambda *_: _skip()
    running.serve_dns = _postpone_dns
    running.serve_mesh = _serve_mesh
    running.LoopSteps = lambda *_: SimpleNamespace(start=lambda: None)
    tuning.freeze_startup_objects = lambda: None
    tuning.collect_periodically = lambda: asyncio.Event().wait()  # or each agent would scan the heap of all
    tuning.collect_leaks = lambda rows: asyncio.Event().wait()
    running.data_dir = parts.data_dir = lambda config: ""
    # Housekeeping that no server notices: once a second, for 2,000 agents, it takes a third of a core.
    DnsServer._tick = lambda self: None
    lock_clients.CHECK_EVERY_S = 1.0
    Results._sweep = lambda self: asyncio.Event().wait()
    rpc.unpack = _unpack_shared
    resume.mark_of_row = _mark_shared
    asyncio.sleep = partial(_sleep, asyncio.sleep, WeakSet())


def _unpack_shared(payload: bytes) -> Any:
    """Decode equal rows once: 2,000 agents with 2,000 nodes each would need 5 GB. Rows are never modified in place."""
    if len(payload) < 256 or payload[0] & 0xF0 != 0x90:
        return unpack(payload)
    end = 1 + _ID_BYTES.get(payload[1], 1)
    if payload[end : end + 5] != b"\xa4rows":
        return unpack(payload)
    return unpack(payload[1:end]), *_unpacked(bytes([payload[0] - 1]) + payload[end:])


_unpacked = lru_cache(2048)(unpack)
_marks: dict[int, tuple[Any, bytes]] = {}  # by the id of a row, which is kept so that no other gets it


def _mark_shared(pair: tuple[Any, Any]) -> bytes:
    """Hash each row once for all agents. Real agents would do this in parallel on their own hosts."""
    if (known := _marks.get(id(pair[1]))) is None or known[0][0] != pair[0]:
        known = _marks[id(pair[1])] = pair, mark_of_row(pair)
    return known[1]


def _sleep(sleep: Any, seen: WeakSet[Any], delay_s: float, result: Any = None) -> Any:
    """Shorten a task's first long sleep at random, so that a short run includes its share of periodic work."""
    if delay_s >= 30 and (task := asyncio.current_task()) not in seen:
        seen.add(task)
        delay_s *= random.random()
    return sleep(delay_s, result)
