"""Which server is this agent's: each agent has its own order of them, so that all servers carry equal shares.

The order is by a hash of the node and the server's key. A server that comes or goes changes the first choice of its own
share of the agents, and of no other. An agent keeps its session with a voter. But it moves to a replica that is its
first choice, for a replica is there to take load. Its watches resume there.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from hashlib import blake2b

from rostra.agent.cluster.known_servers import EVERY_S, KnownServers
from rostra.agent.cluster.server_link import ServerAddress, ServerLink


def in_order(servers: Iterable[ServerAddress], node: str) -> list[ServerAddress]:
    return sorted(servers, key=lambda server: blake2b(f"{node} {server.key_hash}".encode(), digest_size=8).digest())


async def go_to_replicas(session: ServerLink, known: KnownServers, node: str, every_s: float = EVERY_S) -> None:
    """Ends only by cancellation."""
    while True:
        await asyncio.sleep(every_s * random.uniform(0.5, 1.5))  # noqa: S311 - spreads agents, guards nothing
        if known.now and (first := in_order(known.now, node)[0]).key_hash in known.replicas:
            await session.move_to(first)
