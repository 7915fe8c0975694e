"""Lists what a site would lose if it began to follow a primary."""

from __future__ import annotations

from typing import Any

from rostra.mesh.entries import INTENTIONS, title
from rostra.server.federation.replication.protocol import Changes
from rostra.server.federation.replication.validation import printable
from rostra.server.leader.slices import in_slices
from rostra.server.state.acl import ANONYMOUS, MANAGEMENT, READ_ONLY, PolicyRow, RoleRow, TokenRow
from rostra.server.state.replication import table_of
from rostra.server.state.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.tables import Tables

#: The fields that say when a row was written, and not what it does.
_HISTORY = frozenset(("create_index", "modify_index", "created_ms", "created_at_ms", "updated_at_ms", "id"))
#: How many objects a summary names.
NAMED_MAX = 10


async def would_lose(tables: Tables, changes: Changes) -> list[str]:
    """Describe this site's objects that the primary's `changes` would delete or overwrite with other content.

    `Replication.preview` fetches the changes. Each item names one object, such as `policy web (overwritten)`.
    """
    lost = []
    async for part in in_slices(changes.items()):
        for (name, key), row in part:
            own = table_of(tables, name).get(key)
            if (what := _described(own)) and (row is None or _content(own) != _content(row)):
                lost.append(printable(what) + ("" if row is None else " (overwritten)"))
    return lost


def summary(lost: list[str]) -> str:
    """Name the first few objects of a list from `would_lose`."""
    more = f", and {len(lost) - NAMED_MAX} more" if len(lost) > NAMED_MAX else ""
    return ", ".join(lost[:NAMED_MAX]) + more


def _described(row: object) -> str:
    """Name an object that an operator has created or changed, or return ""."""
    match row:
        case PolicyRow() if row.id not in (MANAGEMENT, READ_ONLY):
            return f"policy {row.name}"
        case RoleRow():
            return f"role {row.name}"
        case TokenRow(is_local=False) if row.accessor != ANONYMOUS or row.policies or row.roles or row.identities:
            return f"token {row.accessor}" + (f' "{row.description[:60]}"' if row.description else "")
        case IntentionRow():
            return f"intention {row.source} => {row.destination}"
        case ConfigEntryRow() if row.entry["Kind"] != INTENTIONS or row.entry.keys() - {"Kind", "Name"}:
            return f"entry {title(row.entry)}"
    return ""


def _content(row: Any) -> list[object]:
    return [value for field, value in zip(row._fields, row) if field not in _HISTORY]
