"""The keys and services that the loads read, written in parallel transactions."""

import base64
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from bench.compare import teams
from bench.compare.cluster import PATIENCE_S, ComparedCluster
from bench.compare.loads import health_read
from bench.processes import eventually

_OPERATIONS_MAX = 64  # Consul's limit for one transaction

#: Services after the 1,000 that get check updates: one of 10 instances, one of 100, and one for blocking queries.
SMALL, LARGE, WATCHED = range(teams.SERVICES, teams.SERVICES + 3)
_SINGLE_SIZES = {SMALL: 10, LARGE: 100, WATCHED: 10}


def keys(cluster: ComparedCluster) -> None:
    write_keys(cluster, {teams.key(item): b"v" * teams.VALUE_BYTES for item in range(teams.KEYS)})


def many_keys(cluster: ComparedCluster) -> None:
    cluster.load(keys)
    items = range(teams.KEYS, teams.MANY_KEYS)
    write_keys(cluster, {teams.key(item): b"v" * teams.VALUE_BYTES for item in items})


def many_services(cluster: ComparedCluster) -> None:
    _register(cluster, dict.fromkeys(range(teams.SERVICES), teams.INSTANCES))


def single_services(cluster: ComparedCluster) -> None:
    _register(cluster, _SINGLE_SIZES)


def local_services(cluster: ComparedCluster) -> None:
    for number in range(3):
        cluster.fleet.clients[0].put("/v1/agent/service/register", {"Name": f"local{number}", "Port": 80})


def write_keys(cluster: ComparedCluster, values: Mapping[str, bytes]) -> None:
    encoded = {key: base64.b64encode(value).decode() for key, value in values.items()}
    transact(cluster, [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key, value in encoded.items()])


def instance(item: int, check: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the two operations for a check and its instance. Transactions have an even size, so they stay together."""
    service = {
        "ID": check["ServiceID"],
        "Service": teams.service(item),
        "Port": 8000 + item,
        "Tags": ["bench", "v1"],
        "Meta": {"version": "1.2.3"},
    }
    yield {"Service": {"Verb": "set", "Node": check["Node"], "Service": service}}
    yield {"Check": {"Verb": "set", "Check": check}}


def transact(cluster: ComparedCluster, operations: list[dict[str, Any]]) -> None:
    starts = range(0, len(operations), _OPERATIONS_MAX)
    cluster.put_all("/v1/txn", (operations[start : start + _OPERATIONS_MAX] for start in starts))


def _register(cluster: ComparedCluster, sizes: Mapping[int, int]) -> None:
    cluster.load(_hosts)
    checks = [(item, teams.check(item, number)) for item, size in sizes.items() for number in range(size)]
    transact(cluster, [operation for item, check in checks for operation in instance(item, check)])
    # ACLs filter results without an error, so make sure that a team sees every instance.
    item = max(sizes, key=lambda item: (sizes[item], item))
    for node in cluster.fleet.nodes.values():
        as_team = replace(node, token=teams.TOKENS[0])
        path = health_read(teams.service(item)).path
        eventually(f"{path} at {node.name}", PATIENCE_S, lambda at=as_team, path=path: len(at.get(path)) == sizes[item])


def _hosts(cluster: ComparedCluster) -> None:
    nodes = [
        {"Node": teams.host(0, number), "Address": f"10.20.0.{number + 1}", "Meta": {"rack": f"r{number % 8}"}}
        for number in range(teams.HOSTS)
    ]
    transact(cluster, [{"Node": {"Verb": "set", "Node": node}} for node in nodes])
