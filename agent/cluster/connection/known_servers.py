"""This agent's list of the servers and their key hashes. It is fetched from a server, and saved for the next start.

Joining nodes ask any agent for this list (`agent/cluster/membership/join.py`). The list is therefore refreshed
periodically, even if the agent itself stays connected to the same server for months. `in_order` chooses among them.
"""

import asyncio
import contextlib
import json
import random
from collections.abc import Callable, Iterable
from functools import partial
from hashlib import blake2b
from pathlib import Path

from rostra.agent.cluster.connection import saved_servers
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink, Sickness
from rostra.agent.cluster.interface import Servers
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.background_writer import BackgroundWriter
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import LIST_SERVERS

#: How often a client refreshes the list.
EVERY_S = 60.0
#: How often a server refreshes it. Its agent is local, and is asked by joining nodes.
EVERY_AT_SERVER_S = 2.0
#: A cluster with fewer servers may still be growing, and could soon outlive all that the agent knows.
REDUNDANT_SERVERS = 3
#: The refresh interval in such a cluster. It is shorter than the default time until a new server votes.
EVERY_WHILE_GROWING_S = 5.0


class KnownServers:
    """The current list of servers. It is saved at `path`, if one is given."""

    def __init__(self, path: Path | None, *, every_s: float = EVERY_S) -> None:
        self._path = path
        self._writer = BackgroundWriter(self._path) if self._path is not None else None
        self._every_s = every_s
        self._saved = ""
        self.replicas: set[str] = set()  # the keys of those that never vote
        self.now: list[ServerAddress] = []  # as the servers said last
        self.fleet = 0  # the cluster's number of nodes; 0 until a server has said it
        self.on_learnt: list[Callable[[], None]] = []

    def __bool__(self) -> bool:
        return bool(self.now)

    def remembered(self) -> list[ServerAddress]:
        """Return the current servers or, if none are known yet, the servers that were saved before the agent restarted.

        Each address includes the server's key hash, so that another node cannot impersonate the server.
        """
        if self.now or self._path is None:
            return list(self.now)
        try:
            return damaged_files.read_expendable(self._path, _parse) or []
        except OSError:
            return []

    async def learn(self, servers: Servers) -> None:
        """Refresh the list once. If no server responds, keep the previous list."""
        with contextlib.suppress(RostraError):
            rows = await servers.call(LIST_SERVERS, {})
            self.replicas = {r["key_hash"] for r in rows if r.get("suffrage") == "replica"}
            self.now = [ServerAddress(host=r["host"], port=r["port"], key_hash=r["key_hash"]) for r in rows]
            self.fleet = max((r.get("fleet", 0) for r in rows), default=0)
            for callback in self.on_learnt:
                callback()
            await self._save()

    async def keep(self, servers: Servers) -> None:
        """Refresh the list periodically until cancelled."""
        while True:
            may_grow = len(self.now) < REDUNDANT_SERVERS
            await asyncio.sleep(min(self._every_s, EVERY_WHILE_GROWING_S) if may_grow else self._every_s)
            await self.learn(servers)

    async def _save(self) -> None:
        text = json.dumps([{"host": one.host, "port": one.port, "key_hash": one.key_hash} for one in self.now])
        if self._path is None or self._writer is None or not self.now or text == self._saved:
            return
        self._saved = ""
        with contextlib.suppress(OSError):  # the next refresh tries again
            if await self._writer.write(partial(damaged_files.write_expendable, self._path, text.encode(), _parse)):
                self._saved = text


def _parse(data: bytes) -> list[ServerAddress]:
    return [ServerAddress(host=host, port=port, key_hash=key) for host, port, key in saved_servers.parse(data)]


def in_order(servers: Iterable[ServerAddress], node: str) -> list[ServerAddress]:
    """Order the servers by rendezvous hashing of node name and server key, which spreads agents evenly.

    When a server is added or removed, only the agents that prefer that server get a new first choice.
    """
    return sorted(servers, key=lambda server: blake2b(f"{node} {server.key_hash}".encode(), digest_size=8).digest())


async def go_to_replicas(session: ServerLink, known: KnownServers, node: str, every_s: float = EVERY_S) -> None:
    """Periodically move to the preferred server if that is a read replica, until cancelled.

    A connected agent otherwise stays with its server. This move takes load off the voters, and resumes the watches.
    """
    while True:
        await asyncio.sleep(every_s * random.uniform(0.5, 1.5))  # noqa: S311 - spreads agents, guards nothing
        for first in in_order(known.now, node)[:1]:
            if first.key_hash in known.replicas and not _was_sick(session.sickness, first):
                await session.move_to(first)


def _was_sick(sickness: Sickness | None, server: ServerAddress) -> bool:
    return sickness is not None and sickness.address == server and sickness.is_recently_left
