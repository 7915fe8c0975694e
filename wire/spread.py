"""How far apart the agents of a fleet come back when all have lost their servers at one moment.

Agents wait by it, and the leader waits for them by it. A handshake costs a server about a millisecond.
"""

from __future__ import annotations

NODES_EACH_SECOND = 1000
SPREAD_MAX_S = 20.0
#: Before the first attempt. An agent cannot tell whether it alone has lost its session, and its clients wait.
FIRST_SPREAD_MAX_S = 2.0
PATIENCE_MAX_S = 5.0


def spread_s(fleet: int, *, is_first: bool = False) -> float:
    """An agent waits for a random part of this time, beside its back-off. `fleet`: the number of nodes."""
    return min(fleet / NODES_EACH_SECOND, FIRST_SPREAD_MAX_S if is_first else SPREAD_MAX_S)


def patience_s(fleet: int) -> float:
    """So much longer an agent waits for a server that is slow. All who leave it cost the others a handshake each."""
    return min(fleet / NODES_EACH_SECOND, PATIENCE_MAX_S)
