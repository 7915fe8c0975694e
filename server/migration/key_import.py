"""Copies Consul's keys and sessions to Rostra, while Consul is the home.

`server/migration/__init__.py` defines the terms.
"""

from collections.abc import Iterator

from rostra.runtime.concurrency.slices import ESSENTIAL, in_slices
from rostra.server.migration.consul import Consul
from rostra.server.migration.writer import Writer
from rostra.server.state.engine.rows import KVRow, SessionRow
from rostra.server.state.engine.transaction import PART_ROWS
from rostra.server.state.key_value.session import LOCK_DELAY_MS_MAX
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.migration import ImportRows
from rostra.wire.bounds import NAME_CHARS_MAX

VALUE_BYTES_MAX = 3 << 19  # with the rest of its command, below the limit of a Raft entry
_COMMAND_BYTES = 256 << 10


class KeyImport:
    """`refused` names the keys that Rostra cannot store. `sessions` are Consul's, as last read."""

    def __init__(self, writer: Writer, consul: Consul) -> None:
        self._writer = writer
        self._node = writer.node
        self._consul = consul
        self._equal_at = (-1, -1)  # the indexes of the keys of Consul and of Rostra when they were last equal
        self.sessions: dict[str, SessionRow] = {}
        self.refused: list[str] = []

    async def copy(self, *, reads_all: bool = False) -> bool:
        """Copy the differences. Return False if a lock's holder ended meanwhile, so that the copy is not exact."""
        index = await self._consul.keys_index()
        changed: list[KVRow] = []
        deleted: set[str] = set()
        holders: set[str] = set()
        if reads_all or self._equal_at != (index, await self._own_index()):
            changed, deleted, holders = await self._compare_keys()
        self.sessions = await self._consul.sessions()
        write = self._writer.write
        claim = self._writer.claim
        own = await self._node.read(lambda tables: set(tables.sessions.rows))
        async for sessions in in_slices([row for row in self.sessions.values() if row.id not in own], lane=ESSENTIAL):
            await write(ImportRows(claim, sessions=tuple(map(self._with_own_spelling, sessions))))
        for rows in _commands(changed):
            await write(ImportRows(claim, keys=tuple(map(tuple, rows))))
        async for keys in in_slices(sorted(deleted), lane=ESSENTIAL):
            await write(ImportRows(claim, deleted_keys=tuple(keys)))
        async for ended in in_slices(sorted(own - self.sessions.keys()), lane=ESSENTIAL):
            await write(ImportRows(claim, ended_sessions=tuple(ended)))
        self._equal_at = (index, await self._own_index())
        return holders - {""} <= self.sessions.keys()

    def _with_own_spelling(self, session: SessionRow) -> tuple[object, ...]:
        return (session.id, self._node.tables.node_name(session.node), *session[2:])

    async def _own_index(self) -> int:
        return await self._node.read(lambda tables: tables.kv_directories.get("", 0))

    async def _compare_keys(self) -> tuple[list[KVRow], set[str], set[str]]:
        """Return Consul's rows that differ, the keys that only Rostra has, and the holders of Consul's locks."""
        own = await self._node.read(lambda tables: dict(tables.kv.rows))
        changed = []
        holders = set()
        refused = []
        async for rows in self._consul.keys():
            holders.update({row.session for row in rows})
            for row in rows:
                if own.pop(row.key, None) == row:
                    continue
                if why := _refusal(row):
                    refused.append(f"key {row.key[:200]!r} cannot be copied: {why}; change it in Consul")
                else:
                    changed.append(row)
        self.refused = refused
        return changed, set(own), holders

    def unguarded_sessions(self, tables: Tables) -> Iterator[str]:
        """Name the sessions whose checks could not end them in Rostra."""
        for session in self.sessions.values():
            node = tables.node_name(session.node)
            for check_id in (*session.node_checks, *session.service_checks, *session.checks):
                states = [tables.checks.rows[key].status for key in tables.checks_like(node, check_id)]
                if not states or "critical" in states:
                    yield f"session {session.id} needs check {check_id} of {node}, which is missing or critical here"

    async def lock_delays(self) -> tuple[tuple[str, int], ...]:
        """Return Consul's current lock delays, each with an estimate of the remaining milliseconds."""
        past_holds = await self._node.read(lambda tables: dict(tables.past_holds.rows))
        now_ms = self._node.wall_ms()
        recent = {
            key: max(1000, min(past.lock_delay_ms, past.until_ms + past.lock_delay_ms - now_ms))
            for key, past in past_holds.items()
            if now_ms - past.until_ms < 2 * LOCK_DELAY_MS_MAX
        }
        return tuple((key, recent[key]) for key in sorted(await self._consul.lock_delayed(list(recent))))


def _refusal(row: KVRow) -> str:
    if "\N{REPLACEMENT CHARACTER}" in row.key:
        return "its name is not UTF-8"
    if len(row.key) > NAME_CHARS_MAX:
        return f"its name has more than {NAME_CHARS_MAX} characters"
    return f"its value has more than {VALUE_BYTES_MAX} bytes" if len(row.value) > VALUE_BYTES_MAX else ""


def _commands(rows: list[KVRow]) -> Iterator[list[KVRow]]:
    part: list[KVRow] = []
    size = 0
    for row in rows:
        part.append(row)
        size += len(row.key) + len(row.value)
        if len(part) == PART_ROWS or size > _COMMAND_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part
