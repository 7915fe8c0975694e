"""The servers and a client agent of one program, with ACLs and default deny."""

import json
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from enum import StrEnum
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from uuid import uuid4

from bench.compare import teams
from bench.processes import HTTP, Failure, Fleet, Node, cpu_s, eventually

PATIENCE_S = 60
LIMITS = {"http_max_conns_per_client": 10_000}
#: Consul's documented setting for production, and no limit that the load could reach.
CONSUL_SETTINGS = {
    "performance": {"raft_multiplier": 1},
    "limits": LIMITS | {"rpc_max_conns_per_client": 10_000},
    "disable_update_check": True,
}
ROSTRA_SETTINGS = {"consul_api": "1.22"}
_MOVES_MAX = 12
_PROBES = 300
_WRITERS = 16


class Place(StrEnum):
    """The agent that receives a load."""

    LEADER = "the leader"
    FOLLOWER = "a follower"
    CLIENT = "a client agent"


#: Writes data that rows need. It runs at most once in a cluster.
Dataset = Callable[["ComparedCluster"], None]


class ComparedCluster:
    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self._datasets: set[Dataset] = set()

    def leader(self) -> Node:
        leader = eventually("one leader", PATIENCE_S, self.fleet.leader)
        assert leader is not None
        return leader

    def node(self, place: Place) -> Node:
        """Return the agent that is in this place now. The leader can change between runs."""
        if place is Place.CLIENT:
            return self._client_at_follower()
        leader = self.leader()
        return leader if place is Place.LEADER else next(node for node in self.fleet.servers if node is not leader)

    def pids(self) -> list[int]:
        return [pid for node in self.fleet.nodes.values() for pid in node.tree()]

    def load(self, *datasets: Dataset) -> None:
        for dataset in datasets:
            if dataset not in self._datasets:
                dataset(self)
                self._datasets.add(dataset)

    def put_all(self, path: str, bodies: Iterable[Any]) -> list[Any]:
        """Send these writes to the leader in parallel, with the management token. Return the responses."""
        leader = self.leader()
        own = threading.local()

        def connect() -> None:
            own.connection = stack.enter_context(closing(HTTPConnection(leader.address, HTTP, timeout=PATIENCE_S)))

        def put(body: Any) -> Any:
            own.connection.request("PUT", path, json.dumps(body), {"X-Consul-Token": leader.token})
            response = own.connection.getresponse()
            if response.status != 200:
                raise Failure(f"PUT {path} at {leader.name}: {response.status} {response.read(200)!r}")
            return json.load(response)

        with ExitStack() as stack, ThreadPoolExecutor(_WRITERS, initializer=connect) as pool:
            return list(pool.map(put, bodies))

    def create_token(self, name: str, rules: str, secret: str) -> None:
        self.put_all("/v1/acl/policy", [{"Name": name, "Rules": rules}])
        self.put_all("/v1/acl/token", [{"SecretID": secret, "Policies": [{"Name": name}]}])

    def restart(self, node: Node) -> None:
        """Kill a node if it runs, start it, and wait until the cluster is whole again."""
        node.kill()
        node.start()
        self.fleet.settle(PATIENCE_S)

    def _client_at_follower(self) -> Node:
        """Return the client agent, once its server is a follower.

        An agent picks its own server, and reads through the leader are up to twice as fast. Most agents use a follower,
        so both sides are measured that way.
        """
        client = self.fleet.clients[0]
        for move in range(_MOVES_MAX):
            leader = self.leader()
            if self._server_of(client) is not leader:
                return client
            self.restart(leader if move % 2 else client)
        raise Failure(f"the client agent chose the leader {_MOVES_MAX} times in a row")

    def _server_of(self, client: Node) -> Node:
        """Return the server that spends the most CPU time on the client agent's stale reads."""
        pids = {server: server.tree() for server in self.fleet.servers}
        before = {server: cpu_s(pids[server]) for server in pids}
        for _ in range(_PROBES):
            client.ask("GET", f"/v1/kv/probe/{uuid4()}?stale")
        return max(pids, key=lambda server: cpu_s(pids[server]) - before[server])


@contextmanager
def running_cluster(
    program: Path, network: str, *, is_consul: bool, servers: int = 3, clients: int = 1, first: int = 1
) -> Iterator[ComparedCluster]:
    """Start a cluster on the addresses from `network` + `first`, and create the teams' tokens."""
    management = str(uuid4())
    dns = str(uuid4())
    # Consul 1.8 has no DNS token, and answers DNS with the default token.
    tokens = {"master": management, "agent": management, "default": dns}
    settings = {"acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}, "limits": LIMITS}
    settings |= CONSUL_SETTINGS if is_consul else ROSTRA_SETTINGS
    fleet = Fleet(
        servers=servers,
        clients=clients,
        prefix=network,
        first=first,
        extra=settings,
        log_level="warn",
        program=program,
        token=management,
    )
    with fleet:
        cluster = ComparedCluster(fleet)
        # Consul refuses the ACL API for a moment after its first election.
        eventually("the ACL API", PATIENCE_S, lambda: cluster.leader().get("/v1/acl/policies"))
        cluster.create_token("dns", teams.CATALOG_RULES, dns)
        _create_team_tokens(cluster)
        yield cluster


def _create_team_tokens(cluster: ComparedCluster) -> None:
    policies = [{"Name": teams.name(team), "Rules": teams.own_rules(team)} for team in range(teams.TEAMS)]
    cluster.put_all("/v1/acl/policy", [{"Name": "shared", "Rules": teams.SHARED_RULES}, *policies])
    tokens = [
        {"SecretID": secret, "Policies": [{"Name": "shared"}, {"Name": teams.name(team)}]}
        for team, secret in enumerate(teams.TOKENS)
    ]
    cluster.put_all("/v1/acl/token", tokens)
    for node in cluster.fleet.nodes.values():
        as_team = replace(node, token=teams.TOKENS[0])
        eventually(f"a team's write at {node.name}", PATIENCE_S, lambda at=as_team: at.put("/v1/kv/app/team00/ready"))
        if (status := as_team.ask("PUT", "/v1/kv/app/team01/ready")[0]) != 403:
            raise Failure(f"ACLs are not enforced at {node.name}: a write to another team's key returned {status}")
