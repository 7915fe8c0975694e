"""Ping intervals and reconnection jitter, which grow with the number of nodes to avoid a thundering herd.

Agents wait for these delays, and the leader takes them into account before it declares an agent failed. The delays are
sized by the cost to a server: about 0.1 ms for a ping, and 2 ms for a TLS handshake.
"""

NODES_EACH_SECOND = 1000
SPREAD_MAX_S = 20.0
#: The maximum jitter before the first reconnection attempt. It is short, because the agent may be the only one that
#: lost its connection, and its clients are waiting.
FIRST_SPREAD_MAX_S = 2.0
PATIENCE_MAX_S = 5.0
SEARCHES_EACH_SECOND = 100
SEARCH_PAUSE_MAX_S = 60.0
#: Above this many nodes, pings are further apart, by at most RESPITE_MAX_S: a dead node must still fail within 5 s.
OFTEN_PINGING_MAX = 1000
RESPITE_MAX_S = 0.5
#: From this many nodes, every second heartbeat is a keepalive, which costs a server less because it gets no response.
KEEPALIVE_NODES_MIN = 5000
#: Covers an agent's longest back-off, its search for servers, and timeouts of connections to those that are still down.
RETURN_S = 20.0
RETURNS_EACH_SECOND = 100


def respite_s(fleet: int) -> float:
    """Return the extra seconds between an agent's pings in a large cluster. `fleet` is the number of nodes.

    The timeout after which a silent agent is declared failed grows accordingly.
    """
    return RESPITE_MAX_S * min(1.0, max(0.0, fleet / OFTEN_PINGING_MAX - 1))


def spread_s(fleet: int, *, is_first: bool = False) -> float:
    """Return the maximum random delay that an agent adds to its back-off. `fleet` is the number of nodes."""
    return min(fleet / NODES_EACH_SECOND, FIRST_SPREAD_MAX_S if is_first else SPREAD_MAX_S)


def patience_s(fleet: int) -> float:
    """Return the extra seconds that an agent waits for a slow server. `fleet` is the number of nodes.

    Agents wait longer in a large cluster, because each agent that gives up costs another server a TLS handshake.
    """
    return min(fleet / NODES_EACH_SECOND, PATIENCE_MAX_S)


def return_s(fleet: int) -> float:
    """Return the time that all `fleet` nodes are given to reconnect after a long partition."""
    return RETURN_S + fleet / RETURNS_EACH_SECOND


def search_pause_s(fleet: int) -> float:
    """Return how long an agent pauses before each search for servers that have changed their address.

    The pause grows with the number of nodes, `fleet`, because a search makes a TLS handshake with every join address.
    """
    return min(fleet / SEARCHES_EACH_SECOND, SEARCH_PAUSE_MAX_S)
