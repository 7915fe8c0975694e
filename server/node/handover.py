"""Holds the writes that arrive while this primary hands over, so that they reach whichever site is the primary next."""

import asyncio

from rostra.server.node.forwarding import Origin
from rostra.server.node.server_node import ServerNode
from rostra.wire.caller import Caller

#: Above the time after which an abandoned handover ends, and below an agent's limit for a write.
WAIT_S = 5.0
#: How long the write may then wait for a leader.
HOLD_S = 3.0
POLL_S = 0.02


async def write_after_handover(
    node: ServerNode,
    origin: Origin,
    kind: str,
    args: dict[str, object],
    caller: Caller,
    actor: str,
    source: str,
    sender: str,
) -> object:
    """Wait until this site or its successor takes writes, and apply the write there. `sender` is a link, or ""."""
    deadline = node.clock() + WAIT_S
    while node.clock() < deadline and (node.tables.handover.rows or _awaits_successor(node)):
        await asyncio.sleep(POLL_S)
    if node.divert_write is not None and (work := node.divert_write(origin, kind, args, caller, sender)) is not None:
        return await work()
    return await node.write(origin, kind, args, actor=actor, source=source, caller=caller, hold_s=HOLD_S)


def _awaits_successor(node: ServerNode) -> bool:
    link = node.tables.links.get(node.followed)
    return link is not None and not link.is_peer and link.primary != link.name
