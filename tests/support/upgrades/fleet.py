"""A cluster of an earlier release under load, for upgrades node by node."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from tests.support.load import Load
from tests.support.processes import ProcessCluster, Processes, eventually
from tests.support.releases import release

SERVERS = ["s1", "s2", "s3"]
CLIENTS = ["c1", "c2"]
NAME = "steady"
ADDRESS = "10.9.8.7"
NEW: dict[str, str] = {}


class Fleet:
    """Three servers and two clients under load, all of one earlier release at first."""

    def __init__(self, processes: Processes, version: str, *, has_full_load: bool = False) -> None:
        """The full load must reach its rate, so it needs an idle machine. The light load only has to progress."""
        self._has_full_load = has_full_load
        self.old = release(version, processes.directory)
        self.cluster = cluster = ProcessCluster(processes, SERVERS, CLIENTS)
        cluster.start(env=self.old)
        cluster.wait_until_healthy()
        service = {"ID": NAME, "Service": NAME, "Port": 80}
        registration = {"Node": "elsewhere", "Address": ADDRESS, "Service": service}
        cluster.agents["c1"].api.done("/v1/catalog/register", registration)
        agents = cluster.agents.values()
        for agent in agents:
            eventually("all know the service", lambda a=agent: a.dig(f"{NAME}.service.consul") == [ADDRESS])  # type: ignore[misc]
        self.load = Load(
            [agent.api for agent in agents],
            [(agent.host, agent.ports.dns) for agent in agents],
            writes_per_s=200 if has_full_load else 40,
            questions_per_s=500 if has_full_load else 80,
            name=f"{NAME}.service.consul",
            address=ADDRESS,
        )
        self._pids = {name: self._pids_of(name) for name in cluster.agents}

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Run the load during the block. Then check that it lost nothing, and that nothing else has restarted."""
        with self.load.running():
            self.load.wait_for_progress()
            yield
            self.load.wait_for_progress()
        print(f"\n{self.load}")
        assert {name: self._pids_of(name) for name in self._pids} == self._pids, "something else was restarted"
        assert self.load.wrong == []
        for agent in self.cluster.agents.values():
            assert self.load.lost(agent.api) == []
        if self._has_full_load:
            assert self.load.shortfalls() == []

    def _pids_of(self, name: str) -> tuple[int, ...]:
        agent = self.cluster.agents[name]
        return (agent.process.pid, agent.server_pid()) if name in SERVERS else (agent.process.pid,)

    def change(self, version: Mapping[str, str], *names: str, flags: Sequence[str] = ()) -> None:
        """Restart these agents in turn as that version. The cluster serves load after each restart."""
        for name in names:
            self.cluster.agents[name].process.stop()
            self.cluster.start(name, env=version, flags=flags)
            self.cluster.wait_until_healthy()
            self._pids[name] = self._pids_of(name)
            self.load.wait_for_progress()

    def lead(self, name: str) -> None:
        """Make that server the leader, and let it serve load."""
        self.cluster.lead(name)
        self.load.wait_for_progress()

    def features(self, name: str) -> dict[str, object]:
        found: dict[str, object] = self.cluster.agents[name].api.get("/v1/operator/features").json()
        return found
