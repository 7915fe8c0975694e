"""The times that grow with a fleet: between pings, and until its agents come back when all have lost their servers.

Agents wait by them, and the leader waits for the agents by them. A ping costs a server about 0.1 ms, a handshake 2 ms.
"""

from __future__ import annotations

NODES_EACH_SECOND = 1000
SPREAD_MAX_S = 20.0
#: Before the first attempt. An agent cannot tell whether it alone has lost its session, and its clients wait.
FIRST_SPREAD_MAX_S = 2.0
PATIENCE_MAX_S = 5.0
SEARCHES_EACH_SECOND, SEARCH_PAUSE_MAX_S = 100, 60.0
#: The pings of a larger fleet are further apart, by so much at most: a dead node still has to fail within 5 s.
OFTEN_PINGING_MAX, RESPITE_MAX_S = 1000, 0.5


def respite_s(fleet: int) -> float:
    """So much longer an agent rests between two pings, and so much longer it may be silent."""
    return RESPITE_MAX_S * min(1.0, max(0.0, fleet / OFTEN_PINGING_MAX - 1))


def spread_s(fleet: int, *, is_first: bool = False) -> float:
    """An agent waits for a random part of this time, beside its back-off. `fleet`: the number of nodes."""
    return min(fleet / NODES_EACH_SECOND, FIRST_SPREAD_MAX_S if is_first else SPREAD_MAX_S)


def patience_s(fleet: int) -> float:
    """So much longer an agent waits for a server that is slow. All who leave it cost the others a handshake each."""
    return min(fleet / NODES_EACH_SECOND, PATIENCE_MAX_S)


def search_pause_s(fleet: int) -> float:
    """Before and between two searches for servers that may have moved. Each costs every join address a handshake."""
    return min(fleet / SEARCHES_EACH_SECOND, SEARCH_PAUSE_MAX_S)
