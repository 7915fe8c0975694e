"""Which servers this agent knows, and the keys that they show: learnt from the servers, remembered for the next start.

Nodes that join ask agents for this list (`join.py`). So it has to follow the servers as they are added, replaced and
moved, also where one session lasts for months.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.server_link import ServerAddress
from rostra.runtime.files import write_if_changed
from rostra.wire.address import host_port
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import LIST_SERVERS

#: How often the servers' list is asked for. A server's agent asks over its local socket, and it is asked by joiners.
EVERY_S, EVERY_AT_SERVER_S = 60.0, 2.0


FILE_NAME = "servers.json"


def joined_servers(directory: Path) -> list[str]:
    """ "host:port" of the servers that are remembered there."""
    try:
        return [host_port(one["host"], one["port"]) for one in json.loads((directory / FILE_NAME).read_text())]
    except (OSError, ValueError, KeyError, TypeError):
        return []


class KnownServers:
    """`path`: where they are remembered, if anywhere."""

    def __init__(self, path: Path | None, *, every_s: float = EVERY_S) -> None:
        self._path, self._every_s = path, every_s
        self.replicas: set[str] = set()  # the keys of those that never vote
        self.now: list[ServerAddress] = []  # as the servers said last
        self.fleet = 0  # how many nodes they have; older ones do not say it
        self.on_learnt: list[Callable[[], None]] = []

    def __bool__(self) -> bool:
        return bool(self.now)

    def remembered(self) -> list[ServerAddress]:
        """As they are known, if only from the last run: their keys are known, so no stranger can take their place."""
        if self.now or self._path is None:
            return list(self.now)
        try:
            rows = json.loads(self._path.read_text())
            return [ServerAddress(host=r["host"], port=r["port"], key_hash=r["key_hash"]) for r in rows]
        except (OSError, ValueError, KeyError, TypeError):
            return []

    async def learn(self, servers: Servers) -> None:
        """Ask once. If nobody answers, the known ones stay."""
        with contextlib.suppress(RostraError):
            rows = await servers.call(LIST_SERVERS, {})
            self.replicas = {r["key_hash"] for r in rows if r.get("suffrage") == "replica"}
            self.now = [ServerAddress(host=r["host"], port=r["port"], key_hash=r["key_hash"]) for r in rows]
            self.fleet = max((r.get("fleet", 0) for r in rows), default=0)
            for callback in self.on_learnt:
                callback()
            if self._path is not None and rows:
                text = json.dumps([{k: r.get(k) for k in ("host", "port", "key_hash")} for r in rows])
                await asyncio.to_thread(write_if_changed, self._path, text.encode())

    async def keep(self, servers: Servers) -> None:
        """Follow them. Ends only by cancellation."""
        while True:
            await asyncio.sleep(self._every_s)
            await self.learn(servers)
