"""Chooses this agent's server by rendezvous hashing of node name and server key, which spreads agents evenly.

When a server is added or removed, only the agents that prefer that server get a new first choice. A connected agent
normally stays with its server. The exception is an agent whose first choice is a read replica: it switches to the
replica to take load off the voters, and resumes its watches there.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from hashlib import blake2b

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import EVERY_S, KnownServers
from rostra.agent.cluster.connection.server_link import ServerLink, Sickness


def in_order(servers: Iterable[ServerAddress], node: str) -> list[ServerAddress]:
    return sorted(servers, key=lambda server: blake2b(f"{node} {server.key_hash}".encode(), digest_size=8).digest())


async def go_to_replicas(session: ServerLink, known: KnownServers, node: str, every_s: float = EVERY_S) -> None:
    """Periodically move to the preferred server if that is a read replica, until cancelled."""
    while True:
        await asyncio.sleep(every_s * random.uniform(0.5, 1.5))  # noqa: S311 - spreads agents, guards nothing
        for first in in_order(known.now, node)[:1]:
            if first.key_hash in known.replicas and not _was_sick(session.sickness, first):
                await session.move_to(first)


def _was_sick(sickness: Sickness | None, server: ServerAddress) -> bool:
    return sickness is not None and sickness.address == server and sickness.is_recently_left
