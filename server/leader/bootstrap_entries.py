"""Writes the missing entries of `config_entries.bootstrap`, and reports those that are refused."""

import asyncio
import json
from collections.abc import Sequence

from rostra.mesh.bootstrap import attempts, is_substitute
from rostra.mesh.entries import EntryKey, checked, key_of, title
from rostra.mesh.fields import Json
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.mesh.config_entry import ChangeEntries, whole_entry_row
from rostra.wire.errors import NoLeader, RostraError, Timeout

log = get("server")

PART = "config_entries.bootstrap"
#: The condition ends this long after the server has stopped leading.
REPORTED_S = 30.0
_REMEDY = "Correct the entry in the servers' configuration, and write it with `rostra config write`."


class BootstrapEntries:
    def __init__(self, node: ServerNode, entries: str) -> None:
        """`entries` is a JSON list of entries that are each valid by themselves, or ""."""
        self._node = node
        self._entries = entries
        self._problems: dict[EntryKey, str] = {}
        self._tried_at_level = 0

    async def write_missing(self) -> None:
        """Write the entries that do not exist. A secondary gets those of its primary. Raises NoLeader or Timeout."""
        node = self._node
        if not self._entries or node.followed:
            return
        await node.level.raise_it()
        level = node.tables.level
        wanted = await asyncio.to_thread(lambda: [*map(checked, json.loads(self._entries))])
        problems: dict[EntryKey, str] = {}
        for attempt in attempts([entry for entry in wanted if await self._is_missing(key_of(entry))], problems):
            try:
                await self._write(attempt.entries)
            except NoLeader, Timeout:
                raise
            except RostraError as error:
                attempt.error = error.message
        self._problems = problems
        self._tried_at_level = level

    async def report(self) -> None:
        """Report the refused entries until an operator has written them. Try again if the feature level has risen."""
        if self._problems and self._tried_at_level != self._node.tables.level:
            await self.write_missing()
        self._problems = {key: text for key, text in self._problems.items() if await self._is_missing(key)}
        if self._problems and not self._node.followed:
            conditions.report(PART, "; ".join(self._problems.values()), _REMEDY, is_critical=True, for_s=REPORTED_S)
        else:
            conditions.clear(PART)

    async def _is_missing(self, key: EntryKey) -> bool:
        row = await self._node.read(lambda tables: whole_entry_row(tables, key))
        return row is None or is_substitute(row.entry)

    async def _write(self, entries: Sequence[Json]) -> None:
        stored = await self._node.read(lambda tables: [whole_entry_row(tables, key_of(entry)) for entry in entries])
        rows = {title(entry): row for entry, row in zip(entries, stored) if row is None or is_substitute(row.entry)}
        missing = tuple(entry for entry in entries if title(entry) in rows)
        command = ChangeEntries(missing, cas={name: row.modify_index if row else 0 for name, row in rows.items()})
        if not await self._node.own_write(command.replacing(row.entry for row in rows.values() if row), hold_s=5):
            raise Timeout("an entry was written concurrently")
        log.info("wrote the missing entries of config_entries.bootstrap", entries=len(missing))
