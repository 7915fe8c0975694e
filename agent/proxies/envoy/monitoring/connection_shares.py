"""Divide the connections of a shared Envoy among its sidecars. No I/O.

One sidecar must not take all the connections. Equal shares would stop a busy service while the Envoy is nearly empty.
Instead, a sidecar may take most of what the others leave free. The limits are runtime values of the listeners, so
changing them drains nothing, and they stay in force while the agent is down.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    pass


#: One sidecar may take this share of the capacity that the others leave free.
_SHARE = 0.9
#: A sidecar may always have this many connections.
_CONNECTIONS_MIN = 256
#: The share of Envoy's memory that counts as capacity. It is below `xds.defaults.MEMORY_SHARE`, where all are refused.
_MEMORY_SHARE = 0.6
#: The memory that a new connection is assumed to need. Each poll replaces the assumption with Envoy's real use.
_CONNECTION_BYTES = 64 << 10
#: A limit is sent again only if it has changed by this share.
_CHANGE_MIN = 0.02


def free_connections(open_count: int, connections_max: int, memory_used: float, memory_bytes: int) -> int:
    """Return how many more connections an Envoy has room for. `memory_used` is a share of `memory_bytes`."""
    by_memory = int((_MEMORY_SHARE - memory_used) * memory_bytes / _CONNECTION_BYTES)
    return max(0, min(connections_max - open_count, by_memory))


def listener_limits(sidecars: Iterable[Mapping[str, int]], free: int) -> dict[str, int]:
    """Return the connection limit of each listener. Each item of `sidecars` has the open connections by listener."""
    limits: dict[str, int] = {}
    for listeners in sidecars:
        used = sum(listeners.values())
        # A call to a service of the same host takes a connection at two sidecars, so each may grow by only half.
        allowed = min(_SHARE * (free + used), used + _SHARE * free / 2)
        room = max(_CONNECTIONS_MIN, int(allowed)) - used
        limits |= {name: max(0, count + room) for name, count in listeners.items()}
    return limits


def limit_changes(sent: Mapping[str, int], wanted: Mapping[str, int]) -> dict[str, int | None]:
    """Return the limits to send to Envoy, with None for those to remove."""
    found: dict[str, int | None] = dict.fromkeys(sent.keys() - wanted.keys())
    for name, limit in wanted.items():
        if name not in sent or abs(limit - sent[name]) > _CHANGE_MIN * limit:
            found[name] = limit
    return found
