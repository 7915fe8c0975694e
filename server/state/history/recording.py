"""Stores the versions that a command has replaced.

The store calls this module after each command, or part of one, and it works from the changed rows. So transactions,
expiring sessions and replication need no code of their own, and a command adds at most one version per object.
"""

from collections.abc import Collection, Iterator
from typing import Any

from rostra.mesh.entries import INTENTIONS
from rostra.server.state import replay_rules
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import ConfigEntryRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.federation.primary import followed
from rostra.server.state.federation.replication import ApplyReplicated
from rostra.server.state.history import objects
from rostra.server.state.history.objects import ABSENT, Content, beginning
from rostra.server.state.history.versions import (
    CONFIG,
    INTENTION,
    KV,
    POLICY,
    SECRET_ENTRY,
    WATCH_KEY,
    VersionRow,
    intention_name,
    intentions_name,
)

_RECORDED_TABLES = frozenset(("config-entries", "intentions", "peer-intentions", "policies"))


def record_keys(tx: Tx) -> None:
    """Record the changed keys that have an enabled prefix."""
    kv = tx.tables.kv
    prefixes = tx.tables.history_prefixes
    before: dict[str, Any] = {}
    key: Any
    for table, key, old, _ in paced(tx.changes):
        if table is kv:
            before.setdefault(key, old)
    changed: dict[str, Content] = {}
    for key, row in paced(before.items()):
        new = kv.get(key)
        if row is None:
            if new is not None:
                changed[key] = (key, None, 0)
        elif new is None or new.value != row.value or new.flags != row.flags:
            changed[key] = (key, row.value, row.flags)
    extent = _extent(tx, changed)
    for key, content in paced(changed.items()):
        if key.startswith(prefixes):
            _store(tx, KV, key, content, tx.actor, extent)


def _extent(tx: Tx, keys: Collection[str]) -> tuple[int, int]:
    """Return `write_objects` and `write_prefix_chars` for these keys, and those of the command's earlier parts."""
    count = len(keys)
    if tx.versioned_index == tx.index and (stored := tx.tables.versions[KV].by_age):
        last = next(reversed(stored.values()))
        count += max(last.write_objects, 1) if last.until_index == tx.index else 0
    if count < 2 or not keys or tx.tables.level < replay_rules.KEY_WRITE_EXTENT:
        return 0, 0
    first = min(keys)
    differences = (at for at, (one, other) in enumerate(zip(first, max(keys))) if one != other)
    return count, next(differences, len(first))


def record_objects(tx: Tx, command_kind: str) -> None:
    """Record the changed configuration entries, intentions and policies."""
    tables = tx.tables
    rows: dict[tuple[str, Any], Any] = {}
    for table, key, old, _ in paced(tx.changes):
        if table.name in _RECORDED_TABLES:
            rows.setdefault((table.name, key), old)
    if not rows or not tables.has_history:
        return
    before: dict[tuple[str, str], Content] = {}
    for kind, name, content in _previous_contents(tables, rows):
        if before.get((kind, name), ABSENT) == ABSENT:  # an intention that is spelled differently now has two rows
            before[kind, name] = content
    actor = f"datacenter {followed(tables)}" if command_kind == ApplyReplicated.kind else tx.actor
    changed = []
    count = 0
    for (kind, name), content in paced(before.items(), 4):
        current = objects.current_content(tables, kind, name)
        if content != current:
            changed.append((kind, name, (content[0] or current[0], content[1], 0)))
        count += content != current or (kind == CONFIG and name.startswith(f"{SECRET_ENTRY}/"))
    extent = (count if count > 1 and tables.level >= replay_rules.OBJECT_WRITE_EXTENT else 0, 0)
    for kind, name, content in changed:
        _store(tx, kind, name, content, actor, extent)
        tx.invalidate(WATCH_KEY)


def _previous_contents(tables: Tables, rows: dict[tuple[str, Any], Any]) -> Iterator[tuple[str, str, Content]]:
    """Yield the kind, name and previous content of each object that may have changed with these rows."""
    for (table, key), old in paced(rows.items(), 4):
        if table == "policies":
            yield POLICY, key, objects.policy_content(old)
        elif table == "intentions":
            yield INTENTION, intention_name(key[1], "", key[0]), objects.intention_content(old)
        elif table == "peer-intentions":
            head = rows.get(("config-entries", (INTENTIONS, key)), tables.entries.get((INTENTIONS, key)))
            yield INTENTION, intentions_name(key), objects.shared_content(head or old)
            yield from _previous_peer_sources(key, old, tables.peer_intentions.get(key))
        elif key[0] == INTENTIONS:
            of_peers = rows.get(("peer-intentions", key[1]), tables.peer_intentions.get(key[1]))
            yield INTENTION, intentions_name(key[1]), objects.shared_content(old or of_peers)
        else:
            yield CONFIG, "/".join(key), objects.entry_content(old)


def _previous_peer_sources(
    destination: str, old: ConfigEntryRow | None, new: ConfigEntryRow | None
) -> Iterator[tuple[str, str, Content]]:
    before, after = (
        {(one["Peer"], one["Name"].lower()): one for one in row.entry["Sources"]} if row else {} for row in (old, new)
    )
    is_renamed = old is not None and new is not None and old.entry["Name"] != new.entry["Name"]
    for source in before | after:
        if is_renamed or before.get(source) != after.get(source):
            yield INTENTION, intention_name(destination, *source), objects.peer_content(old, before.get(source))


def _store(tx: Tx, kind: str, name: str, content: Content, actor: str, extent: tuple[int, int]) -> None:
    """Store a replaced version. It bypasses `tx.put`, since the command can no longer fail."""
    tables = tx.tables
    fields = (name, *content, *beginning(tables, kind, name, content[1]), tx.index, tx.at_ms, actor, False, *extent)
    tx.versioned_index = tx.index
    tables.versions[kind].append(tuple.__new__(VersionRow, fields), tables.history_limits.versions)
