"""Scripted scenarios in virtual time: servers restart at new addresses while they cannot reach each other."""

from collections.abc import Callable, Iterator

import pytest

from tests.sim.cluster import CONVERGED_WITHIN_S, Profile, SimulatedCluster
from tests.sim.run import no_collections, virtual
from tests.sim.server import Machine
from tests.sim.world import World

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))]


class Story:
    """A cluster without random faults, whose machines the test controls."""

    def __init__(self, seed: int, voters: int) -> None:
        self.world = World(seed)
        self.cluster = SimulatedCluster(self.world, Profile(voters=voters, interrupted=0.0))
        self.machines = self.cluster.machines

    def wait(self, seconds: float) -> None:
        ended: list[bool] = []
        self.world.after(seconds, ended.append, True)
        self.world.run(lambda: bool(ended), self.world.now + seconds + 1.0)

    def until(self, condition: Callable[[], bool], what: str, within_s: float = CONVERGED_WITHIN_S) -> None:
        deadline = self.world.now + within_s
        while not condition() and self.world.now < deadline and self.world.violation is None:
            self.wait(0.05)
        assert self.world.violation is None, self.world.violation
        assert condition(), f"{what}: not within {within_s} s: {self.cluster.describe()}"

    def start(self, *machines: Machine) -> None:
        for machine in machines or self.machines:
            machine.start()

    def write(self) -> None:
        client = self.cluster.clients[0]
        client.write("kv.set", {"key": "k", "value": b"v"})
        self.until(lambda: not client.outstanding, "a write")

    def has_converged(self) -> None:
        self.until(self.cluster.has_converged, "all servers are equal and know where each of them is")

    def cut(self, machine: Machine) -> Callable[[], None]:
        """Partition a machine from all others. Return a function that heals the partition."""
        network = self.cluster.network
        others = [m.name for m in self.machines if m is not machine]
        pairs = [(machine.name, o) for o in others] + [(o, machine.name) for o in others]
        for a, b in pairs:
            network.block(a, b)

        def end() -> None:
            for a, b in pairs:
                network.unblock(a, b)

        return end


@pytest.fixture
def story(request: pytest.FixtureRequest) -> Iterator[Callable[[int], Story]]:
    stories: list[Story] = []
    world_of: World = World(request.param)
    with no_collections(), virtual(world_of):

        def tell(voters: int) -> Story:
            told = Story(request.param, voters)
            stories.append(told)
            return told

        yield tell
        for told in stories:
            told.world.leave()
            told.cluster.clear()


@pytest.mark.parametrize("story", SEEDS, indirect=True)
def test_server_with_stale_addresses_is_found_by_the_majority(
    story: Callable[[int], Story],
) -> None:
    told = story(3)
    away, *rest = told.machines
    told.start()
    told.write()
    for machine in told.machines:
        machine.move()
    told.start(away)  # none of its join addresses is reachable
    for machine in rest:
        machine.move()
    end = told.cut(away)
    told.start(*rest)
    told.write()
    told.wait(5.0)  # they have found each other, and lead without it
    end()
    told.has_converged()


@pytest.mark.parametrize("story", SEEDS, indirect=True)
def test_server_that_knows_all_addresses_shares_them(story: Callable[[int], Story]) -> None:
    told = story(5)
    middle, *rest = told.machines
    told.start()
    told.write()
    middle.kill()
    told.write()  # so that it cannot lead them
    for machine in told.machines:
        machine.move()
    for machine in rest:
        machine.start()
        assert machine.server is not None
        machine.server._joins = []
    told.start(middle)
    told.has_converged()


@pytest.mark.parametrize("story", SEEDS, indirect=True)
@pytest.mark.parametrize("voters", [3, 5])
def test_moved_servers_find_each_other_by_join_addresses(story: Callable[[int], Story], voters: int) -> None:
    told = story(voters)
    told.start()
    told.write()
    for machine in told.machines:
        machine.move(power=True)
        told.start(machine)
    told.has_converged()
    told.write()
