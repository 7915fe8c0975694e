"""Ping intervals and reconnection jitter, which grow with the number of nodes to avoid a thundering herd.

Agents use these delays, and the leader allows for them. A ping costs a server about 0.1 ms, and a handshake 2 ms.
"""

from __future__ import annotations

NODES_EACH_SECOND = 1000
SPREAD_MAX_S = 20.0
#: The delay before the first attempt. An agent cannot tell whether it alone lost its connection, and its clients wait.
FIRST_SPREAD_MAX_S = 2.0
PATIENCE_MAX_S = 5.0
SEARCHES_EACH_SECOND, SEARCH_PAUSE_MAX_S = 100, 60.0
#: Above this many nodes, pings are further apart, by at most RESPITE_MAX_S: a dead node must still fail within 5 s.
OFTEN_PINGING_MAX, RESPITE_MAX_S = 1000, 0.5


def respite_s(fleet: int) -> float:
    """Return the extra time between an agent's pings in a large fleet, which also extends its allowed silence."""
    return RESPITE_MAX_S * min(1.0, max(0.0, fleet / OFTEN_PINGING_MAX - 1))


def spread_s(fleet: int, *, is_first: bool = False) -> float:
    """Return the maximum random delay that an agent adds to its back-off. `fleet` is the number of nodes."""
    return min(fleet / NODES_EACH_SECOND, FIRST_SPREAD_MAX_S if is_first else SPREAD_MAX_S)


def patience_s(fleet: int) -> float:
    """Return the extra time that an agent waits for a slow server. Each agent that leaves costs another a handshake."""
    return min(fleet / NODES_EACH_SECOND, PATIENCE_MAX_S)


def search_pause_s(fleet: int) -> float:
    """Return the pause before each search for moved servers. A search costs every join address a handshake."""
    return min(fleet / SEARCHES_EACH_SECOND, SEARCH_PAUSE_MAX_S)
