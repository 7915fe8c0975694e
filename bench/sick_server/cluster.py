"""Three servers and two client agents of one program, each in its own network namespace."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

from bench.compare.cluster import CONSUL_SETTINGS
from bench.processes import Fleet, Node, eventually
from bench.sick_server.disk import Disk
from tests.support.network import Network

PATIENCE_S = 120
HOSTS = ("s1", "s2", "s3", "c1", "c2")


@dataclass
class Cluster:
    fleet: Fleet
    network: Network
    disks: dict[str, Disk]
    is_consul: bool

    def settle(self) -> Node:
        """Wait until all nodes and servers are healthy, and return the leader."""
        self.fleet.settle(PATIENCE_S)
        path = "/v1/operator/autopilot/health"
        eventually("healthy servers", PATIENCE_S, lambda: self.fleet["s1"].get(path)["FailureTolerance"], every_s=0.2)
        leader = eventually("one leader", PATIENCE_S, self.fleet.leader)
        assert leader is not None
        return leader

    def connect(self, client: Node, server: Node) -> None:
        """Make a client agent use this server, by resetting its connections to the others until it has moved."""
        rule = f"ip daddr != {server.address} tcp dport 8300 reject with tcp reset"
        self.network.nft(
            client.name, f"table ip move {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}"
        )
        eventually(f"{client.name} uses {server.name}", PATIENCE_S, lambda: _reads_at_once(client), every_s=0.1)
        self.network.nft(client.name, "delete table ip move")


def _reads_at_once(client: Node) -> bool:
    return client.ask("GET", f"/v1/kv/{uuid4()}", timeout_s=1)[0] == 404


@contextmanager
def running(program: Path, *, is_consul: bool, keep: bool, settings: dict[str, Any]) -> Iterator[Cluster]:
    """Start a cluster without ACLs, in which autopilot removes no server."""
    extra = {"autopilot": {"cleanup_dead_servers": False}} | (CONSUL_SETTINGS if is_consul else {}) | settings
    with closing(Network(HOSTS)) as network:
        fleet = Fleet(servers=3, clients=2, network=network, extra=extra, program=program, keep=keep)
        disks = {server.name: Disk() for server in fleet.servers}
        for server in fleet.servers:
            disks[server.name].start(server.start)
        with fleet:
            yield Cluster(fleet, network, disks, is_consul)
