"""The data of the large rows, at ten times the usual size. Each loader takes a cluster and the number of items."""

from typing import Any
from uuid import UUID, uuid5

from bench.compare import datasets, teams
from bench.compare.cluster import ComparedCluster

KEYS = 500_000
INSTANCES = 100_000
SERVICES = 50_000
TOKENS = 50_000
VALUE_BYTES = 300
FOLDERS = ["app/vault/logical/", "app/vault/sys/"]
RACKS = 100
POLICY_RULES = 500


def keys(cluster: ComparedCluster, count: int) -> None:
    """Write 60% of the keys below the first of `FOLDERS`, and 40% below the second."""
    datasets.write_keys(cluster, dict.fromkeys(map(key, range(count)), b"v" * VALUE_BYTES))


def key(item: int) -> str:
    return f"{FOLDERS[item % 5 >= 3]}{item // 1000:03}/key{item:06}"


def instances(cluster: ComparedCluster, count: int) -> None:
    """Register instances with a passing check each. Each service has ten of them, and so has each node."""
    hosts = count // teams.INSTANCES
    datasets.transact(cluster, [{"Node": {"Verb": "set", "Node": _node(number)}} for number in range(hosts)])
    checks = [(number // teams.INSTANCES, check(number, count)) for number in range(count)]
    datasets.transact(cluster, [operation for item, one in checks for operation in datasets.instance(item, one)])


def services(cluster: ComparedCluster, count: int) -> None:
    """Register services of three instances with a passing check each. Each node has thirty instances."""
    nodes = [_node(number) for number in range(count // 10)]
    datasets.transact(cluster, [{"Node": {"Verb": "set", "Node": node}} for node in nodes])
    operations: list[dict[str, Any]] = []
    for number in range(3 * count):
        item, instance = divmod(number, 3)
        node = nodes[number % len(nodes)]
        operations += datasets.instance(item, teams.check(item, instance) | {"Node": node["Node"]})
    datasets.transact(cluster, operations)


def check(number: int, count: int) -> dict[str, Any]:
    """Return the health check of one of `count` instances."""
    node = _node(number % (count // teams.INSTANCES))
    return teams.check(*divmod(number, teams.INSTANCES)) | {"Node": node["Node"]}


def tokens(cluster: ComparedCluster, count: int) -> None:
    """Create tokens that share one large policy, which lets them read below `jobs/0/`."""
    rules = "".join(f'key_prefix "jobs/{number}/" {{ policy = "read" }}\n' for number in range(POLICY_RULES))
    cluster.put_all("/v1/acl/policy", [{"Name": "jobs", "Rules": rules}])
    cluster.put_all("/v1/acl/token", map(token, range(count)))


def token(number: int) -> dict[str, Any]:
    """Return a token with the shared policy and its own service identity."""
    return {
        "SecretID": str(uuid5(UUID(teams.TOKENS[0]), str(number))),
        "Policies": [{"Name": "jobs"}],
        "ServiceIdentities": [{"ServiceName": f"job{number}"}],
    }


def _node(number: int) -> dict[str, Any]:
    address = f"10.30.{number // 250}.{number % 250 + 1}"
    return {"Node": f"host{number:05}", "Address": address, "Meta": {"rack": f"r{number % RACKS}"}}
