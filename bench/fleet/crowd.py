"""The simulated agents of one event loop. Each public coroutine is a command that a scenario can send.

Arguments and results are plain JSON. `worker.py` runs a crowd on real sockets, and `virtual.py` on the virtual clock.
Times come from `time.monotonic`, which all processes of a machine share.
"""

import asyncio
import gc
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from bench.fleet.layout import BEACON, PREFIX, STAMP, Layout
from bench.fleet.light import SPEAKER, LightAgent, Tally, dial_as_on_own_hosts
from bench.fleet.tokens import MANAGEMENT
from rostra.agent.http.blocking.lock_clients import LockClients
from rostra.agent.http.routing import Request
from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.state.discovery.catalog import SERF_HEALTH, Nodes, Register, ServiceNames
from rostra.server.state.discovery.health import Checks, ServiceInstances
from rostra.server.state.engine.rows import CheckRow, KVRow, read_row
from rostra.server.state.key_value.kv import GetKey, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError

LOOK_S = 0.05
PROXY = "mesh-proxy"
LOCKS = "locks/"
WRITES_AT_ONCE = 128


class Crowd:
    _reads: Awaitable[list[Any]]

    def __init__(self, layout: Layout, numbers: Iterable[int], make: Callable[[int, Tally], LightAgent]) -> None:
        self._layout = layout
        self._tally = Tally()
        self._agents = {number: make(number, self._tally) for number in numbers}
        self._tasks = Tasks("crowd")
        self._operator = Caller(MANAGEMENT if layout.has_acls else "")
        self._made: dict[str, float] = {}  # stamp -> when
        self._late_s = 0.0
        self._sessions = 0
        self._failed_monitors = 0
        self._tasks.supervise("how late the loop is", self._feel_pulse)

    # -- the start

    async def make_keys(self) -> None:
        for agent in self._agents.values():
            await agent.make_key()

    async def start(self, at_once: int, over_s: float = 0.0, is_cold: bool = False) -> list[float]:
        """Start the agents over `over_s` seconds. Return when each had its certificate and its instances in the
        catalog.

        With `is_cold`, no shortcut is taken: each agent searches for the servers and serves DNS from the start.
        """
        hearsay: list[Any] = []

        async def start(agent: LightAgent) -> None:
            await asyncio.sleep(over_s * agent.number / self._layout.agents)
            await agent.begin([] if is_cold else hearsay)
            if is_cold and self._layout.has_dns:
                await agent.serve_dns()
            await self._register(agent)
            while not agent.is_enrolled or await agent.parts.sync.settled(within_s=60):
                await asyncio.sleep(LOOK_S)
            await self._until_ready(agent)

        return await self._each(start, at_once)

    async def watch(self, at_once: int, with_dns: bool = False) -> list[float]:
        """Start the layout's watches. Return the time at which each agent had all first results."""

        async def watch(agent: LightAgent) -> None:
            SPEAKER.set(agent)
            await agent.learn_the_fleet()
            if with_dns:
                await agent.serve_dns()
            for name in self._layout.watched_by(agent.number):
                agent.live(ServiceInstances(name)).on_change(_nothing)
            if self._layout.watches_nodes:
                agent.live(Nodes()).on_change(_nothing)
            while self._layout.has_proxies:
                with suppress(RostraError):
                    served = await agent.parts.proxies.wait(PROXY)
                    self._tasks.start("a proxy", self._be_proxy(agent, served.hash))
                    break
                await asyncio.sleep(1.0)
            await self._until_ready(agent)

        ends = await self._each(watch, at_once)
        gc.collect()
        gc.freeze()
        return ends

    async def _each(self, do: Callable[[LightAgent], Awaitable[None]], at_once: int) -> list[float]:
        places = asyncio.Semaphore(at_once)

        async def one(agent: LightAgent) -> float:
            async with places:
                await do(agent)
            return time.monotonic()

        return await asyncio.gather(*map(one, self._agents.values()))

    async def _register(self, agent: LightAgent) -> None:
        wanted: list[dict[str, Any]] = [
            {"ID": service_id, "Name": name, "Port": 8000 + n, "Tags": ["v1", "zone-a"], "Meta": {"version": "1.2.3"}}
            for n, (service_id, name) in enumerate(self._layout.instances_on(agent.number).items())
        ]
        if self._layout.has_proxies:
            proxy = {"DestinationServiceName": "mesh", "LocalServicePort": 8000}
            wanted.append({"ID": PROXY, "Name": PROXY, "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy})
        for one in wanted:
            check = {"CheckID": one["ID"], "TTL": "24h", "Status": "passing", "DisableFlapDamping": False}
            await agent.parts.local.register_service({**one, "Check": check})

    async def _until_ready(self, agent: LightAgent) -> None:
        await asyncio.sleep(0)  # watches that were just asked for begin
        for query in [q for q in agent.queries if type(q) in (ServiceInstances, Nodes, ServiceNames)]:
            while not await agent.live(query).ready(60):
                pass

    async def _be_proxy(self, agent: LightAgent, known: str) -> None:
        while True:
            served = await agent.parts.proxies.wait(PROXY, known, 600)
            known = served.hash
            for rule in served.snapshot.intentions:
                self._tally.arrived(rule.source, agent.number)

    # -- measuring

    async def begin(self, judges: bool = False) -> None:
        self._tally.begin(judges=judges)
        self._made = {}
        self._late_s = 0.0
        self._sessions = self._count_sessions()

    async def seen(self) -> dict[str, Any]:
        """Return the watch statistics since `begin`."""
        return {
            "counts": {**self._tally.counts, "sessions": self._count_sessions() - self._sessions},
            "made": self._made,
            "arrivals": {stamp: list(times.values()) for stamp, times in self._tally.arrivals.items()},
            "late_s": self._late_s,
        }

    async def arrived(self) -> int:
        return sum(map(len, self._tally.arrivals.values()))

    async def where(self) -> dict[str, int]:
        """Return the number of agents connected to each server."""
        links = (agent.parts.servers for agent in self._agents.values())
        return Counter(link.server_hello["name"] for link in links if link.connected)

    async def current(self, until: float) -> list[float]:
        """Return the time at which each agent's views showed the beacons. Omit agents that did not by `until`."""
        ends = []
        behind = list(self._agents.values())
        while behind and time.monotonic() < until:
            await asyncio.sleep(2 * LOOK_S)
            before = len(behind)
            behind = [agent for agent in behind if not _is_current(agent)]
            ends += [time.monotonic()] * (before - len(behind))
        return ends

    def _count_sessions(self) -> int:
        return sum(agent.parts.servers.reconnects for agent in self._agents.values() if hasattr(agent, "parts"))

    async def _feel_pulse(self) -> None:
        while True:
            due = time.monotonic() + LOOK_S
            await asyncio.sleep(LOOK_S)
            self._late_s = max(self._late_s, time.monotonic() - due)

    # -- what happens to the fleet

    async def change(self, plan: list[tuple[float, int, str, str, str]]) -> None:
        """Apply check updates, given as (time, agent, check, status, output) in order of time."""
        for at, number, check_id, status, output in plan:
            if (agent := self._agents.get(number)) is not None:
                await asyncio.sleep(at - time.monotonic())
                if output.startswith(STAMP):
                    self._made[output] = time.monotonic()
                await agent.parts.local.set_ttl_status(check_id, status, output)

    # -- what an operator does, through one of these agents

    async def set_beacons(self, not_at: str = "", last: bool = False) -> None:
        """Register a beacon instance of each watched service, avoiding the server `not_at`."""
        link = self._link(not_at, last)
        layout = self._layout
        names = {BEACON}.union(*map(layout.watched_by, range(layout.agents)))
        beacons = (Register(BEACON, "192.0.2.1", service={"id": n, "name": n}) for n in sorted(names))
        await _write_all(link, beacons, self._operator)

    async def write_megabyte(self, not_at: str) -> None:
        """Write more than the leader sends to a follower without an acknowledgement."""
        await _write_all(self._link(not_at), (SetKey(f"large/{n}", bytes(1 << 18)) for n in range(4)), self._operator)

    async def lock(self) -> None:
        """Let each agent hold a lock, with a session that ends if its node fails."""

        async def lock(agent: LightAgent) -> None:
            name = agent.parts.node_name
            session = str(uuid.uuid4())
            commands = CreateSession(id=session, node=name), SetKey(f"{LOCKS}{name}", b"", acquire=session)
            for command in commands:
                await _write_all(agent.parts.servers, [command], self._operator)
            await agent.parts.results.live(GetKey(f"{LOCKS}{name}"), token=self._operator.token).ready(60)

        await self._each(lock, WRITES_AT_ONCE)

    async def monitor_locks(self) -> None:
        """Let each holder wait in a blocking query of its lock, for which its agent keeps a lease."""
        for agent in self._agents.values():
            self._tasks.start("monitor a lock", self._monitor_lock(agent.parts))

    async def _monitor_lock(self, parts: Any) -> None:
        query = GetKey(f"{LOCKS}{parts.node_name}")
        watch = parts.results.live(query, token=self._operator.token)
        watch.on_change(lambda: None)  # keeps it open
        request = Request("GET", f"/v1/kv/{query.key}?index={watch.index}", {}, default_token=self._operator.token)
        request.last_query = query
        clients = LockClients(parts.contact, self._tasks, lambda _: parts.results, lambda: None, parts.known_locks)
        await asyncio.sleep(LOOK_S)
        while parts.contact.on_ping:  # until the first lease, which a real agent gets at its start
            await asyncio.sleep(1.0)
        with suppress(RostraError):
            await clients.serve(request, asyncio.Future)
        self._failed_monitors += 1

    async def failed_monitors(self) -> int:
        return self._failed_monitors

    async def locks_held(self) -> int:
        results = next(iter(self._agents.values())).parts.results
        rows = (await results.fetch(ListKeys(LOCKS), token=self._operator.token)).rows
        return sum(bool(read_row(KVRow, row).session) for row in rows.values())

    async def prepare_to_move(self) -> None:
        dial_as_on_own_hosts(self._agents.values())

    async def begin_reads(self) -> None:
        """Start a default read at every agent."""
        barriers = (agent.parts.servers.barrier("default") for agent in self._agents.values())
        self._reads = asyncio.gather(*barriers, return_exceptions=True)

    async def failed_reads(self) -> int:
        return sum(isinstance(result, Exception) for result in await self._reads)

    async def deny(self, stamp: str) -> None:
        self._made[stamp] = time.monotonic()
        await _write_all(self._link(), [SetIntention(stamp, "mesh", "deny")], self._operator)

    async def fill(self, first: int, last: int, services: int, per_node: int, status: str = "passing") -> None:
        """Register the instances with these numbers on nodes without an agent."""

        def register(n: int) -> Register:
            node = n // per_node
            service_id = f"instance-{n}"
            name = f"filled-{n % services}"
            service = {"id": service_id, "name": name, "port": 8000, "tags": ("v1", "zone-a"), "meta": {"v": "1.2.3"}}
            check = {"id": service_id, "name": "alive", "status": status, "service_id": service_id, "output": "200 OK"}
            address = f"10.{node >> 16}.{node >> 8 & 255}.{node & 255}"
            return Register(f"filled-{node}", address, service=service, checks=(check,))

        await _write_all(self._link(), map(register, range(first, last)), self._operator)

    async def act(self, kind: str) -> Any:
        return await self._link().call(kind, {}, caller=self._operator, timeout_s=60)

    async def health(self) -> dict[str, tuple[str, int]]:
        """Return each simulated agent's serfHealth status and the index of its last change, by node name."""
        while True:
            with suppress(RostraError):
                index = (await self._link().barrier("default")).index
                answer = await self._link().read(Checks(), min_index=index, token=self._operator.token)
                checks = (read_row(CheckRow, row) for _, row in answer.rows)
                ours = (check for check in checks if check.id == SERF_HEALTH and check.node.startswith(PREFIX))
                return {check.node: (check.status, check.modify_index) for check in ours}
            await asyncio.sleep(0.5)

    def _link(self, not_at: str = "", last: bool = False) -> Any:
        """Return an agent's link to the servers. Use `last` during a partition, which cuts off the first agents."""
        links = [agent.parts.servers for agent in self._agents.values()][:: -1 if last else 1]
        return next((one for one in links if one.connected and one.server_hello["name"] != not_at), links[0])


async def _write_all(link: Any, commands: Iterable[Any], caller: Caller) -> None:
    """Write the commands, retrying each until it succeeds or the scenario times out."""
    left = iter(commands)

    async def write() -> None:
        for command in left:
            while True:
                try:
                    await link.write(command, caller=caller)
                    break
                except RostraError as error:
                    if error.code not in ("no_leader", "timeout"):
                        raise
                await asyncio.sleep(LOOK_S)

    await asyncio.gather(*(write() for _ in range(WRITES_AT_ONCE)))


def _is_current(agent: LightAgent) -> bool:
    for query in agent.queries:
        if type(query) in (ServiceInstances, Nodes, ServiceNames):
            live = agent.live_if_ready(query)
            if live is None or ((BEACON, query.name) if type(query) is ServiceInstances else BEACON) not in live.rows:
                return False
    return agent.parts.servers.connected


def _nothing() -> None:
    pass
