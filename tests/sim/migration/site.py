"""A simulated cluster whose leader runs the real coordinator of a migration, and the oracle that watches both homes."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

from rostra.server.migration.consul import Consul, Reply, Unavailable
from rostra.server.migration.coordinator import Coordinator
from rostra.server.migration.writer import Writer
from rostra.server.state.engine.entry import decode_entry
from rostra.server.state.transfer.migration import FOLLOWING, PhaseRow
from rostra.wire.errors import NoLeader
from rostra.wire.methods.migration import CopyJob, CopyResult
from tests.sim.cluster import Profile, SimulatedCluster
from tests.sim.migration.consul import ModelConsul
from tests.sim.oracle import Oracle
from tests.sim.server import Server
from tests.sim.world import World

HOSTS = ("h1", "h2", "h3")
COUNTER = "counter"


class HomeOracle(Oracle):
    """Checks every increment of the counter at the moment when either cluster applies it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.counts: Counter[str] = Counter()
        self.phase = PhaseRow()
        self.counter = 0
        self.on_hold: Callable[[], None] = lambda: None
        self._seen: set[tuple[str, int]] = set()

    def applied(self, server_id: str, position: int, entries: Any, results: list[Any], store: Any) -> int:
        for data, result in zip(entries, results):
            if position == len(self.entries):
                self.entries.append(data)
                self._committed(decode_entry(data), result)
            elif self.entries[position] != data:
                self._differs(server_id, position, data)
            position += 1
        if self._histories.setdefault(position, store.history) != store.history:
            self._world.violated("equal states", f"{server_id}'s changes differ within {position} entries")
        return position

    def _committed(self, entry: Any, result: tuple[Any, ...]) -> None:
        if result[0] != "ok" or (entry.client_id, entry.sequence) in self._seen:
            return
        self._seen.add((entry.client_id, entry.sequence))
        if entry.kind in ("migration.begin", "migration.phase"):
            name = entry.args.get("name", FOLLOWING)
            self.counts[f"{self.phase.phase} -> {name}"] += 1
            self.phase = PhaseRow(name)
            if self.phase.holds_writes:
                self.on_hold()
        elif entry.kind == "kv.set" and result[1]:
            self.incremented("Rostra", int(entry.args["value"]))

    def incremented(self, where: str, value: int) -> None:
        self.counts[f"increments in {where}"] += 1
        if self.phase.is_consul_home != (where == "Consul"):
            self._world.violated("one home", f"{where} accepted a write in the phase {self.phase.phase}")
        if value != self.counter + 1:
            self._world.violated("no increment is lost or repeated", f"{where} wrote {value} after {self.counter}")
        self.counter = value


class MigratingServer(Server):
    cluster: MigratingSite
    _coordinator: Coordinator | None = None

    def _started(self) -> None:
        self.spawn(self._lead())

    @property
    def coordinator(self) -> Coordinator:
        if self._coordinator is None:
            raise NoLeader
        return self._coordinator

    async def _lead(self) -> None:
        while True:
            await asyncio.sleep(0.05)
            writer = Writer(self.node)
            if writer.is_leading and self.node.tables.migration.rows:
                self._coordinator = Coordinator(writer, Consul(self._send), _copy_objects, _keep_root)
                running = self.spawn(self._coordinator.run())
                while writer.is_leading:
                    await asyncio.sleep(0.05)
                running.cancel()
                self._coordinator = None

    async def _send(self, method: str, target: str, body: bytes | None) -> Reply:
        try:
            async with asyncio.timeout(1.0):  # the request may still arrive afterwards
                reply: Reply = await self.cluster.at_consul(lambda: self.cluster.consul.serve(method, target, body))
        except TimeoutError:
            raise Unavailable("no response") from None
        return reply


async def _copy_objects(job: CopyJob) -> CopyResult:
    await asyncio.sleep(0.02)
    return CopyResult(
        error="",
        differences=[],
        refused={},
        logins=[],
        bypassed=[],
        suspected=[],
        overwritten=[],
        agents=list(HOSTS),
        shared=[],
        own={},
        pruned=[],
    )


async def _keep_root(root_id: str) -> None:
    """The simulated cluster has no mesh."""


class MigratingSite(SimulatedCluster):
    server_class = MigratingServer
    oracle: HomeOracle

    def __init__(self, world: World, profile: Profile) -> None:
        super().__init__(world, profile)
        self.oracle = HomeOracle(world)
        self.is_quiet = True  # the hosts are its only clients
        self.consul = ModelConsul()
        self.consul_leaderless_until = 0.0
        self.slow_share = 0.0

    def at_consul(self, work: Callable[[], Any]) -> asyncio.Future[Any]:
        """Run `work` when a request reaches Consul, even if its sender has given up or died by then."""
        done = asyncio.get_running_loop().create_future()
        delay_s = self.chance.uniform(0.0, 4.0 if self.chance.random() < self.slow_share else 0.01)
        self.world.at(max(self.world.now, self.consul_leaderless_until) + delay_s, lambda: self.respond(done, work()))
        return done

    def respond(self, waiter: Any, outcome: object) -> None:
        """Complete a future of another process."""
        delay_s = self.chance.uniform(0.0, 0.01)
        self.world.after(delay_s, waiter.get_loop().run_now, lambda: waiter.done() or waiter.set_result(outcome))
