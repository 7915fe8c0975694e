"""Converts the rows of the state's tables to the contents of versions, and finds an object's current version.

A content has only what a user writes, and no indexes or locks. A service-intentions entry is recorded as one object per
source and one for the shared fields, so that a change of one intention does not copy the others.
"""

from typing import Any

import msgpack

from rostra.mesh.entries import INTENTIONS
from rostra.mesh.fields import Json
from rostra.server.state.access.acl import PolicyRow
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.history.versions import CONFIG, ESCAPED_SLASH, EXISTING, KV, POLICY, SECRET_ENTRY, VersionRow
from rostra.server.state.mesh.config_entry import source_of
from rostra.server.state.mesh.peer_intention import peer_source

#: A version's title, value and flags.
Content = tuple[str, bytes | None, int]
ABSENT: Content = ("", None, 0)


def _content(title: str, fields: Json) -> Content:
    return title, msgpack.packb(canonical(fields)), 0


def fields_of(value: bytes) -> Any:
    """Decode the value of a version that is not a key's."""
    return msgpack.unpackb(value, use_list=False)


def entry_content(row: ConfigEntryRow | None) -> Content:
    return ABSENT if row is None or row.entry["Kind"] == SECRET_ENTRY else _content(row.entry["Name"], row.entry)


def policy_content(row: PolicyRow | None) -> Content:
    if row is None:
        return ABSENT
    fields = {"Name": row.name, "Description": row.description, "Rules": row.rules, "Datacenters": row.datacenters}
    return _content(row.name, fields)


def intention_content(row: IntentionRow | None) -> Content:
    if row is None:
        return ABSENT
    return _content(row.destination, {"Source": source_of(row), "ID": row.id, "Meta": row.meta})


def peer_content(row: ConfigEntryRow | None, source: Json | None) -> Content:
    return ABSENT if row is None or source is None else _content(row.entry["Name"], {"Source": source})


def shared_content(row: ConfigEntryRow | None) -> Content:
    """Return the fields of a service-intentions entry that apply to all its sources, such as `JWT`."""
    if row is None:
        return ABSENT
    fields = {name: value for name, value in row.entry.items() if name not in ("Kind", "Name", "Sources")}
    return _content(row.entry["Name"], fields) if fields else ABSENT


def current_content(tables: Tables, kind: str, name: str) -> Content:
    if kind == KV:
        row = tables.kv.get(name)
        return (name, None, 0) if row is None else (name, row.value, row.flags)
    if kind == POLICY:
        return policy_content(tables.policies.get(name))
    first, _, rest = name.partition("/")
    if kind == CONFIG:
        return entry_content(tables.entries.get((first, rest)))
    destination = first.replace(ESCAPED_SLASH, "/")
    of_peers = tables.peer_intentions.get(destination)
    if not rest:
        return shared_content(tables.entries.get((INTENTIONS, destination)) or of_peers)
    peer, _, source = rest.partition("/")
    if peer:
        return peer_content(of_peers, peer_source(of_peers, peer, source) if of_peers else None)
    pairs = tables.intentions_like(source, destination)
    return intention_content(tables.intentions.rows[pairs[0]] if pairs else None)


def action_between(before: bytes | None, after: bytes | None) -> str:
    if after is None:
        return "deleted"
    if before is None:
        return "created"
    return "changed"


def beginning(tables: Tables, kind: str, name: str, value: bytes | None) -> tuple[str, int, int, str]:
    """Return the action, index, time and actor of the version that follows an object's stored versions."""
    if earlier := tables.versions[kind].of_name.get(name):
        last = earlier[-1]
        return action_between(last.value, value), last.until_index, last.until_ms, last.until_actor
    scope = tables.scope_of(kind, name)
    return (EXISTING, scope.since_index, scope.since_ms, "") if scope else (EXISTING, 0, 0, "")


def versions_of(tables: Tables, kind: str, name: str) -> list[VersionRow]:
    """Return an object's stored versions and its current one, or nothing if the history knows of no such object."""
    earlier = tables.versions[kind].of_name.get(name, [])
    title, value, flags = current_content(tables, kind, name)
    if not earlier and (value is None or tables.scope_of(kind, name) is None):
        return []
    return [*earlier, VersionRow(name, title or earlier[-1].title, value, flags, *beginning(tables, kind, name, value))]
