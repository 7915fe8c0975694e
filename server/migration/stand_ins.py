"""Keeps Consul's sessions in step with Rostra's, while Rostra is the home.

A session from before the cut-over still exists in Consul, and is renewed there. Consul chooses session IDs itself, so a
newer session gets a stand-in once it holds a lock. After the way back nobody renews a stand-in. It outlasts its
session's TTL, so the previous holder has given up before another client can take the lock.

`server/migration/__init__.py` defines the terms.
"""

from __future__ import annotations

import math

from rostra.server.migration.consul import Consul, for_each
from rostra.server.migration.writer import Writer
from rostra.server.state.engine.rows import SessionRow

_NAME = "rostra-stand-in:"
TTL_MS_MIN = 10_000


class StandIns:
    def __init__(self, writer: Writer, consul: Consul) -> None:
        self._writer = writer
        self._node = writer.node
        self._consul = consul
        self._in_consul: dict[str, SessionRow] = {}
        self._stand_ins: dict[str, str] = {}  # by the ID of Rostra's session
        self._renewed: dict[str, float] = {}

    async def refresh(self) -> None:
        found = await self._consul.sessions()
        await self._writer.confirm()  # or these could be the new sessions of clients that have gone back
        self._in_consul = found
        self._stand_ins = {row.name.removeprefix(_NAME): row.id for row in found.values() if row.name.startswith(_NAME)}
        self._renewed = {one: at for one, at in self._renewed.items() if one in found}

    def id_in_consul(self, session_id: str) -> str | None:
        """Return the session that represents one of Rostra's, or None if it needs a stand-in. "" stays ""."""
        return session_id if not session_id or session_id in self._in_consul else self._stand_ins.get(session_id)

    def newer(self) -> int:
        """Count Rostra's sessions that would not survive the way back."""
        own = self._node.tables.sessions.rows
        return len(own) - sum(session_id in own for session_id in self._in_consul)

    async def add(self, session: SessionRow) -> None:
        began = self._node.clock()
        created = await self.create(session)
        self._in_consul[created.id] = created
        self._stand_ins[session.id] = created.id
        self._renewed[created.id] = began

    async def create(self, like: SessionRow) -> SessionRow:
        """Create a session without checks, on the node of the Consul agent that receives the request."""
        ttl_ms = max(like.ttl_ms, TTL_MS_MIN)
        body = {
            "Name": _NAME + like.id,
            "TTL": f"{ttl_ms}ms",
            "LockDelay": f"{like.lock_delay_ms}ms",
            "Behavior": like.behavior,
            "Checks": [],
            "NodeChecks": [],
        }
        return SessionRow((await self._consul.put("session/create", body))["ID"], like.node, ttl_ms=ttl_ms)

    async def renew(self) -> None:
        """Renew after half of the TTL. Consul waits twice the TTL, so each session has more than its TTL left."""
        now = self._node.clock()

        async def renew(session: SessionRow) -> None:
            await self._consul.request("PUT", f"session/renew/{session.id}", accepts=(404,))
            self._renewed[session.id] = now

        due = [
            row
            for row in self._in_consul.values()
            if row.ttl_ms and now - self._renewed.get(row.id, -math.inf) > row.ttl_ms / 2000
        ]
        await for_each(sorted(due, key=lambda row: row.ttl_ms), renew)

    async def destroy_all_but(self, sessions: dict[str, SessionRow]) -> None:
        async def destroy(session_id: str) -> None:
            await self._consul.put(f"session/destroy/{session_id}")
            del self._in_consul[session_id]

        await for_each(sorted(self._in_consul.keys() - set(map(self.id_in_consul, sessions))), destroy)
