"""One live migration that goes back and forth under faults, and is finalized after they are healed.

Besides the faults of one cluster, hosts are cut off, and Consul loses its leader or applies a request late. Half of the
holds are hit by a fault. The oracle checks that the keys never have two homes, and that no increment is lost.
"""

import asyncio
from contextlib import suppress
from functools import partial

from rostra.server.migration.steps import Step
from rostra.server.state.membership.cluster import BindNode
from rostra.server.state.transfer.migration import FINAL, FOLLOWING, BeginMigration
from rostra.wire.errors import RostraError
from tests.sim.cluster import Profile
from tests.sim.faults import Faults
from tests.sim.migration.host import Host
from tests.sim.migration.site import COUNTER, HOSTS, MigratingServer, MigratingSite
from tests.sim.run import must
from tests.sim.world import World

FAULTS_S = 25.0
DONE_WITHIN_S = 60.0


class MigrationFaults(Faults):
    cluster: MigratingSite

    def __init__(self, site: MigratingSite, hosts: list[Host]) -> None:
        super().__init__(site)
        self._hosts = hosts
        self._aimed = (self.kill_leader, self.pause_leader, self.cut_off_host, self.kill_consul_leader)
        general = (self.crash_all, self.crash_mid_sync, self.isolate, self.one_way, self.transfer, self.snapshot)
        self._kinds = tuple((kind, 1) for kind in (*self._aimed, *general))

    def aim_at_hold(self) -> None:
        if not self._is_over and self.chance.random() < 0.5:
            self.world.after(self.chance.uniform(0.0, 0.3), self.chance.choice(self._aimed))

    def kill_leader(self) -> bool:
        if (leader := self.cluster.leader()) is not None:
            self.counts[f"fault: leader killed while {self.cluster.oracle.phase.phase}"] += 1
            self._crash(leader.machine, self.chance.uniform(0.2, 2.0))
        return leader is not None

    def pause_leader(self) -> bool:
        if (leader := self.cluster.leader()) is not None:
            leader.loop.pause(self.chance.uniform(0.5, 5.0))
        return leader is not None

    def cut_off_host(self) -> bool:
        self.counts[f"fault: host cut off while {self.cluster.oracle.phase.phase}"] += 1
        self.chance.choice(self._hosts).cut_off_until = self.world.now + self.chance.uniform(0.5, 4.0)
        return True

    def kill_consul_leader(self) -> bool:
        self.cluster.consul_leaderless_until = self.world.now + self.chance.uniform(0.5, 3.0)
        return True


class Migration:
    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        profile = Profile.of(seed, world.chance)
        profile.voters = 3
        profile.operator = False
        profile.fault_rate = 0.2
        site = self.site = MigratingSite(world, profile)
        self.sites = {"dc1": site}
        self.oracle = site.oracle
        self.hosts = [Host(site, name) for name in HOSTS]
        self.operator = Host(site, "operator")
        self.faults = MigrationFaults(site, self.hosts)
        self._is_done = False
        self._holder = site.consul.write("session/create", {"Name": "leader", "TTL": "10s"})["ID"]
        lock = {"Verb": "lock", "Key": "lock", "Session": self._holder}
        site.consul.write("txn", [{"KV": lock}, {"KV": {"Verb": "set", "Key": COUNTER, "Value": "MA=="}}])

    @property
    def fault_count(self) -> int:
        return self.faults.count

    def clear(self) -> None:
        for host in (*self.hosts, self.operator):
            host.loop.clear()
        self.site.clear()

    def play(self) -> None:
        for machine in self.site.machines:
            machine.start()
        self.operator.supervise("operate", self._operate)
        must(self.world, self.describe, "finishes after healing", FAULTS_S + DONE_WITHIN_S, lambda: self._is_done)
        must(self.world, self.describe, "converges after healing", DONE_WITHIN_S, self.site.has_converged)

    def describe(self) -> str:
        return f"{self.oracle.phase}, Consul is fenced: {self.site.consul.is_fenced}\n  {self.site.describe()}"

    async def _operate(self) -> None:
        while not self.oracle.phase.phase:
            await asyncio.sleep(0.5)
            with suppress(RostraError):
                await self.operator.at_leader(_begin, 10.0)
        for host in self.hosts:
            host.supervise("count", host.count)
        self.operator.supervise("count", self.operator.count_at_own_port)
        self.site.slow_share = self.world.chance.choice((0.0, 0.005, 0.02))
        self.oracle.on_hold = self.faults.aim_at_hold
        self.faults.begin()
        until = self.world.now + FAULTS_S
        while self.world.now < until:
            await self._step("cut-over" if self.oracle.phase.is_consul_home else "go-back")
        self.site.slow_share = 0.0
        self.world.after(0.0, self.faults.heal)
        await self._finish()

    async def _finish(self) -> None:
        while self.oracle.phase.phase != FOLLOWING or self.site.consul.is_fenced:
            await self._step("go-back")
        while self.oracle.phase.phase != FINAL:
            await self._step("cut-over" if self.oracle.phase.is_consul_home else "finalize")
        self.world.after(0.0, self.faults.kill_leader)
        counter = self.oracle.counter
        while self.oracle.counter < counter + 3:
            await asyncio.sleep(0.1)
        for host in (*self.hosts, self.operator):
            host.is_attached = host.is_writing = False
        while self.oracle.phase.phase:
            await asyncio.sleep(0.1)
        self._is_done = True

    async def _step(self, name: str) -> None:
        await asyncio.sleep(self.world.chance.uniform(0.0, 1.0))
        with suppress(RostraError):
            await self.operator.at_leader(partial(self._run_and_check, name), 3.0)

    async def _run_and_check(self, name: str, server: MigratingServer) -> None:
        outcome = await Step(server.coordinator).run(name)
        self.world.note(server.name, f"{name}: {outcome}")
        tables = server.node.tables
        if bypassed := server.coordinator.writer.row.bypassed:
            self.world.violated("no false alarm", f"nothing bypasses Rostra, but the leader reports {bypassed}")
        if outcome.is_changed:
            holders = {self.site.consul.keys["lock"]["Session"], tables.kv.rows["lock"].session}
            if holders != {self._holder}:
                self.world.violated("locks keep their holders", f"after {name}: {holders}")


async def _begin(server: MigratingServer) -> None:
    await server.node.level.raise_it()
    for name in HOSTS:
        await server.node.own_write(BindNode(name, name, "client", name))
    await server.node.own_write(BeginMigration(("consul",), ""))
