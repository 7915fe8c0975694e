"""The comparison behind `link follow`, `link promote`, `snapshot restore` and `recover rebuild`.

It lists the objects that a replacement of a site's data would delete or overwrite, and those that it would bring back.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any

from rostra.mesh.entries import INTENTIONS, title
from rostra.runtime.concurrency.slices import in_slices
from rostra.server.federation.replication.protocol import Changes, Rows
from rostra.server.state.access.acl import ANONYMOUS, MANAGEMENT, READ_ONLY, PolicyRow, RoleRow, TokenRow
from rostra.server.state.access.auth_method import BindingRow, MethodRow
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.federation.replication import is_replicated
from rostra.wire.conventions.site_changes import SiteChanges
from rostra.wire.values.text import first_lines, printable

#: The fields that say when a row was written, and not what it does.
_HISTORY = frozenset(("create_index", "modify_index", "created_ms", "created_at_ms", "updated_at_ms", "id"))
#: How many objects each list of a reply names, and how many a summary names.
LISTED_MAX = 1000
SUMMARIZED_MAX = 10

#: (the current row, the row that would replace it). A missing row is None.
Difference = tuple[Any, Any]


async def differences(pairs: Iterable[Difference], now_ms: int) -> list[Difference]:
    """Return the pairs that differ in what they do. Built-in objects and expired tokens count as missing."""
    found = []
    async for part in in_slices(pairs):
        for pair in part:
            if pair[0] != pair[1]:
                old, new = (row if _has_effect(row, now_ms) else None for row in pair)
                if _content(old) != _content(new):
                    found.append((old, new))
    return found


def pairs_of(rows: Rows, changes: Changes) -> Iterator[Difference]:
    """Pair each change from another site with the replicated row that it would replace."""
    for (name, key), new in changes.items():
        old = rows[name].get(key)
        yield old if is_replicated(name, key, old) else None, new


def pairs_between(
    current: Rows, replacement: Rows, selects: Callable[[str, Any, object], bool]
) -> Iterator[Difference]:
    """Pair the rows of the tables in `replacement` for which `selects(table, key, row)` is true."""
    for name, rows in replacement.items():
        for place, key in enumerate(chain(current[name], rows)):
            if place >= len(current[name]) and key in current[name]:
                yield None, None  # already paired; skipping silently would keep the caller from pausing
                continue
            old, new = (row if selects(name, key, row) else None for row in (current[name].get(key), rows.get(key)))
            yield old, new


async def listed(site: str, found: Iterable[Difference], *, waits: bool = False) -> SiteChanges:
    """Name the objects in a result of `differences`."""
    lost: list[str] = []
    returning: list[str] = []
    async for part in in_slices(found):
        for old, new in part:
            if old is not None:
                lost.append(_name(old) + ("" if new is None else " (overwritten)"))
            if isinstance(new, IntentionRow) and (old is None or _action(old) != _action(new)):
                returning.append(f"{_name(new)} ({_action(new)})")
            elif old is None:
                returning.append(_name(new))
    return SiteChanges(site, limited(lost), limited(returning), waits)


def summary(changes: SiteChanges) -> str:
    """Name the first few objects in a phrase that completes "this would ..."."""
    parts = (("delete or overwrite", changes.lost), ("add or bring back", changes.returning))
    return ", and ".join(f"{verb} {_first(names)}" for verb, names in parts if names)


def _first(names: Sequence[str]) -> str:
    return ", ".join(names[:SUMMARIZED_MAX]) + (" and more" if len(names) > SUMMARIZED_MAX else "")


def limited(names: list[str]) -> list[str]:
    """Return the names as a reply lists them: sorted, printable and limited in number."""
    return list(map(printable, first_lines(sorted(names), LISTED_MAX)))


def _has_effect(row: object, now_ms: int) -> bool:
    return bool(_name(row)) and not (isinstance(row, TokenRow) and 0 < row.expires_ms <= now_ms)


def _name(row: object) -> str:
    """Name an object that an operator has created or changed, or return ""."""
    match row:
        case PolicyRow() if row.id in (MANAGEMENT, READ_ONLY):
            return ""
        case TokenRow() if row.accessor == ANONYMOUS and not (row.policies or row.roles or row.identities):
            return ""
    return name_of(row)


def name_of(row: object) -> str:
    """Name the object that a row stores, or return "" if it stores none."""
    match row:
        case PolicyRow():
            return f"policy {row.name}"
        case RoleRow():
            return f"role {row.name}"
        case TokenRow():
            return f"token {row.accessor}" + (f' "{row.description[:60]}"' if row.description else "")
        case IntentionRow():
            return f"intention {row.source} => {row.destination}"
        case ConfigEntryRow() if row.entry["Kind"] != INTENTIONS or row.entry.keys() - {"Kind", "Name"}:
            return f"entry {title(row.entry)}"
        case MethodRow():
            return f"auth method {row.name}"
        case BindingRow():
            return f"binding rule {row.id} of {row.method}"
    return ""


def _action(row: IntentionRow) -> str:
    return "HTTP rules" if row.permissions or row.jwt else row.action


def _content(row: Any) -> list[object]:
    return [] if row is None else [value for field, value in zip(row._fields, row) if field not in _HISTORY]
