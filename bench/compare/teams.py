"""The clients of the benchmark: 64 teams, each with its own token, keys, services and nodes.

A team may read all keys, services and nodes, and write only its own. Item number `n` belongs to team `n % TEAMS`.
"""

from typing import Any
from uuid import uuid4

TEAMS = 64
KEYS = 20_000
#: More than fit into the cache of a Rostra agent.
MANY_KEYS = 200_000
SERVICES = 1_000
INSTANCES = 10
HOSTS = 200
VALUE_BYTES = 128

#: The secrets are new for each invocation, and the same on both sides.
TOKENS = tuple(str(uuid4()) for _ in range(TEAMS))

CATALOG_RULES = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }\n'
SHARED_RULES = CATALOG_RULES + 'key_prefix "app/" { policy = "read" }\n'


def name(item: int) -> str:
    """Return the name of the team that owns an item."""
    return f"team{item % TEAMS:02}"


def own_rules(team: int) -> str:
    prefixes = {"key_prefix": f"app/{name(team)}/", "service_prefix": f"{name(team)}-", "node_prefix": f"{name(team)}-"}
    return "".join(f'{kind} "{prefix}" {{ policy = "write" }}\n' for kind, prefix in prefixes.items())


def own_item(team: int, near: int, count: int) -> int:
    """Return the team's item that is next to item `near`, among `count` items."""
    item = near - near % TEAMS + team
    return item if item < count else item - TEAMS


def key(item: int) -> str:
    return f"app/{name(item)}/key{item:05}"


def service(item: int) -> str:
    return f"{name(item)}-service{item:04}"


def host(item: int, instance: int) -> str:
    """Return the node of an instance. The instances of one service are on different nodes."""
    return f"host{(item * INSTANCES + instance) % HOSTS:03}"


def check(item: int, instance: int, status: str = "passing", output: str = "HTTP GET: 200 OK") -> dict[str, Any]:
    """Return the health check of an instance, as the catalog API takes it."""
    service_id = f"{service(item)}-{instance}"
    return {
        "Node": host(item, instance),
        "CheckID": f"service:{service_id}",
        "Name": "http",
        "ServiceID": service_id,
        "Status": status,
        "Output": output,
    }
