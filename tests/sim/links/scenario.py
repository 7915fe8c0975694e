"""One run with two or three linked sites, of which all but one follow the primary.

The sites are first linked without faults. Then faults are injected while agents write, read and watch across the links,
and in some runs a secondary is promoted. After all faults are healed, every request must work again, and all watches
and secondaries must converge, each within a time limit.

A seed also fails unless:

- an acknowledged write is applied, no write is applied twice (even by two primaries), and a write that was "not done"
  is never applied;
- default and consistent remote reads are linearizable, and a remote watch never goes back;
- a secondary's policies, tokens and intentions are a state of the primary. Within a large batch, this holds for each
  token separately.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from hashlib import sha256
from typing import Any

from rostra.server.federation.link.site_card import link_fields
from rostra.server.state.access.acl import BeginAcls
from rostra.server.state.federation.link import ACTIVE, SetLink
from rostra.wire.errors import RostraError
from rostra.wire.feature_level import LEVEL
from rostra.wire.methods.primary import PRIMARY_FOLLOW, PRIMARY_PROMOTE
from tests.sim.cluster import Profile
from tests.sim.links.agent import Agent
from tests.sim.links.faults import SiteFaults
from tests.sim.links.oracle import LinkOracle, Replicated
from tests.sim.links.site import PRIMARY, Site, WideNetwork
from tests.sim.run import must
from tests.sim.world import World

#: How long faults are injected.
FAULTS_S = 12.0
#: The time limit for linking.
LINKED_WITHIN_S = 20.0
#: The time limit for all requests to work after healing.
AVAILABLE_WITHIN_S = 25.0
#: The time limit for everything to converge after that.
CONVERGED_WITHIN_S = 15.0
#: The secondary that is promoted, in the runs that have a promotion.
SUCCESSOR = "dc2"
#: The pause in virtual time before a condition is checked or a step is tried again.
RETRY_S = 0.1
#: The pause between attempts to promote.
PROMOTE_AGAIN_S = 0.5


class Scenario:
    def __init__(self, world: World, seed: int) -> None:
        self.world = world
        chance = world.chance
        names = ["dc1", "dc2", "dc3"][: chance.choice((2, 2, 3))]
        firewalled = chance.choice(names) if chance.random() < 0.5 else ""
        network = WideNetwork(world, chance.choice((0.002, 0.02, 0.06)), firewalled)
        self.oracle = LinkOracle(world)
        self.sites = {name: Site(world, _profile(seed, chance), network, self.oracle, name) for name in names}
        moving = firewalled or chance.choice(names)
        self.faults = {
            name: SiteFaults(site, [one for one in self.sites.values() if one is not site], may_move=name == moving)
            for name, site in self.sites.items()
        }
        self.agents: list[Agent] = []
        self._primary = SUCCESSOR if chance.random() < 0.35 else PRIMARY  # at the end
        self._cards: dict[str, Any] = {}
        self._healed_at = 0.0
        self.oracle.counts["runs with a site that only dials out"] += bool(firewalled)
        self.oracle.counts["runs with three sites"] += len(names) == 3

    def play(self) -> None:
        world = self.world
        for site in self.sites.values():
            for machine in site.machines:
                machine.start()
            first = site.machines[0].server
            first.loop.run_now(lambda server=first: server.spawn(self._link(server)))
        must(world, self.describe, "sites are linked", LINKED_WITHIN_S, lambda: self._all_follow(PRIMARY))
        self.agents = [Agent(site, n, self.sites, self.oracle) for site in self.sites.values() for n in (1, 2)]
        for agent in self.agents:
            agent.begin()
        for name, site in self.sites.items():
            site.offer()
            world.after(0.5, self.faults[name].begin)
        if self._primary != PRIMARY:
            world.after(world.chance.uniform(1.0, FAULTS_S / 2), self._begin_promotion)
        world.run(lambda: False, world.now + FAULTS_S)
        if world.violation is not None:
            return

        for faults in self.faults.values():
            faults.heal()
        world.note("", "everything is healed")
        self._healed_at = world.now
        must(world, self.describe, "available after healing", AVAILABLE_WITHIN_S, self._is_available)
        self.oracle.counts["ms to recover"] = int(1000 * (world.now - self._healed_at))
        for one in (*self.agents, *self.sites.values()):
            one.is_quiet = True
        must(world, self.describe, "converges after healing", CONVERGED_WITHIN_S, self._has_converged)

    @property
    def fault_count(self) -> int:
        return sum(faults.count for faults in self.faults.values())

    def clear(self) -> None:
        for agent in self.agents:
            agent.loop.clear()
        for site in self.sites.values():
            site.clear()

    # -- what operators do

    async def _link(self, server: Any) -> None:
        """Do what the leader's duties and `rostra link` do: raise the feature level, begin ACLs and write the links."""
        node = server.node
        site = server.cluster
        while node.tables.level < LEVEL:
            await asyncio.sleep(RETRY_S)
            if (leader := site.leader()) is not None and leader.node.store.cluster_id:
                self.world.after(0.0, leader.loop.run_now, lambda at=leader: at.spawn(_raise_level(at.node)))
        await _until_done(lambda: node.own_write(BeginAcls(sha256(site.id.encode()).hexdigest())))
        self._cards[site.datacenter] = await _until_done(server.federation.connections.card)
        await _until(lambda: len(self._cards) == len(self.sites))
        for name in self.sites:
            if name != site.datacenter:
                await _until_done(lambda name=name: node.own_write(SetLink(name, link_fields(self._cards[name]))))

    def _begin_promotion(self) -> None:
        """Promote a secondary, half of the time while the primary is cut off. The previous primary then returns."""
        if self.world.chance.random() < 0.5:
            self.faults[PRIMARY].isolate_site(self.world.chance.uniform(4.0, 8.0))
        successor, previous = (next(a for a in self.agents if a.cluster.datacenter == n) for n in (SUCCESSOR, PRIMARY))
        successor.loop.run_now(lambda: successor.spawn(self._promote(successor)))
        previous.loop.run_now(lambda: previous.spawn(self._follow(previous)))
        for agent in self.agents:
            if agent.cluster.datacenter not in (SUCCESSOR, PRIMARY):
                agent.loop.run_now(lambda agent=agent: agent.spawn(self._give_up_newer_data(agent)))

    async def _promote(self, agent: Agent) -> None:
        while not self._recognizes(agent.cluster, SUCCESSOR):
            with suppress(RostraError):
                reply = await agent.call("act", PRIMARY_PROMOTE, {"force": True}, {})
                self.oracle.counts["handovers" if reply["handed_over"] else "forced promotions"] += 1
            await asyncio.sleep(PROMOTE_AGAIN_S)

    async def _follow(self, agent: Agent) -> None:
        while not self._recognizes(agent.cluster, SUCCESSOR):
            await asyncio.sleep(1.0)
            if any(one.federation.connections.in_conflict(SUCCESSOR) for one in agent.cluster.servers):
                with suppress(RostraError):
                    await agent.call("act", PRIMARY_FOLLOW, {"datacenter": SUCCESSOR, "force": True}, {})
                    self.oracle.counts["previous primaries that returned"] += 1

    async def _give_up_newer_data(self, agent: Agent) -> None:
        """Release a third site that waits for its operator, because it has more data than the promoted secondary."""
        while True:
            await asyncio.sleep(1.0)
            leader = agent.cluster.leader()
            status = leader.federation.replication.secondary.status() if leader is not None else None
            if status and not status["is_running"] and f"newer data than {SUCCESSOR}" in status["error"]:
                with suppress(RostraError):
                    await agent.call("act", PRIMARY_FOLLOW, {"datacenter": SUCCESSOR, "force": True}, {})

    # -- the end

    @staticmethod
    def _recognizes(site: Site, primary: str) -> bool:
        leader = site.leader()
        row = leader.node.tables.primary.get("") if leader is not None else None
        return row is not None and row.datacenter == primary and bool(row.federation_id)

    def _all_follow(self, primary: str) -> bool:
        """Return whether all links are active, and every server has the replicated rows of `primary`."""
        leader = self.sites[primary].leader()
        if leader is None or not all(self._recognizes(site, primary) for site in self.sites.values()):
            return False
        expected = leader.node.tables
        return all(
            [row.state for row in tables.links.rows.values()] == [ACTIVE] * (len(self.sites) - 1)
            and all(getattr(tables, name).rows == getattr(expected, name).rows for name in _COMPARED)
            for site in self.sites.values()
            for tables in (server.node.tables for server in site.servers)
        )

    def _unavailable(self) -> list[str]:
        """List the operations that have not succeeded since healing."""
        return [
            f"{agent.name}: {what} at {where}"
            for agent in self.agents
            for what, where in (("write", "the primary"), *((w, o) for w in ("read", "write") for o in agent.others))
            if agent.succeeded.get((what, where), 0.0) < self._healed_at
        ]

    def _is_available(self) -> bool:
        return not self._unavailable() and all(self._recognizes(site, self._primary) for site in self.sites.values())

    def _outdated_watches(self) -> list[str]:
        return [
            f"{agent.name} of {name} at {watch.index}"
            for agent in self.agents
            for name, watch in agent.watches.items()
            if not watch.is_current or agent.watched_values(name) != self.sites[name].oracle.values_at(1 << 62)
        ]

    def _has_converged(self) -> bool:
        return (
            not any(agent.outstanding for agent in self.agents)
            and all(site.has_converged() for site in self.sites.values())
            and not self._outdated_watches()
            and self._all_follow(self._primary)
        )

    def describe(self) -> str:
        lines = [f"not working: {self._unavailable()}", f"outdated watches: {self._outdated_watches()}"]
        lines += [f"{agent.name}: {len(agent.outstanding)} writes open" for agent in self.agents if agent.outstanding]
        for name, site in self.sites.items():
            lines.append(f"{name}: {site.describe()}")
            if (leader := site.leader()) is not None:
                tables = leader.node.tables
                status = leader.federation.replication.secondary.status()
                links = [(row.name, row.state, row.reason) for row in tables.links.rows.values()]
                rows = sum(map(len, Replicated.of(tables)))
                lines.append(f"{tables.primary.get('')}, {rows} rows, links {links}, replication {status}")
        return "\n  ".join(lines)


_COMPARED = ("policies", "tokens", "intentions")


def _profile(seed: int, chance: Any) -> Profile:
    """Return the parameters of one site, which has less local load and fewer faults than a cluster on its own."""
    profile = Profile.of(seed, chance)
    profile.voters = chance.choice((1, 3, 3))
    profile.keys = 3
    profile.operator = False
    profile.rate = 12.0
    profile.fault_rate = chance.choice((0.4, 0.8, 1.2))
    return profile


async def _raise_level(node: Any) -> None:
    with suppress(RostraError):
        await node.level.raise_it()


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(RETRY_S)


async def _until_done(work: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    while True:
        with suppress(RostraError):
            return await work()
        await asyncio.sleep(RETRY_S)
