"""Derives timeline entries from the rows that a command changed: the catalog, ACLs, deleted key trees and restores.

The entries are not part of the state. Every server derives the same ones, and `server/timeline/` moves them to disk.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.discovery.health_guard_decision import LossRow
from rostra.server.state.engine.actor import read_actor
from rostra.server.state.engine.rows import FLAP_SCORE, CheckRow, ServiceRow, is_maintenance
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.history.field_changes import FieldChange, field_changes
from rostra.server.state.history.versions import SECRET_ENTRY

#: By table, the kinds of ACL objects that have no versions.
ACL_KINDS = {"tokens": "token", "roles": "role", "auth_methods": "auth-method", "binding_rules": "binding-rule"}
LISTED_TABLES = frozenset(("checks", "services", "losses", "nodes", "config-entries", "blocked-tokens", *ACL_KINDS))
#: The fields of rows whose values no entry has. An auth method's `config` can contain a secret.
_OMITTED = frozenset(("id", "accessor", "hash", "config", "subject", "created_ms", "expires_ms"))
_INDEXES = {"create_index": 0, "modify_index": 0}
#: The limit on entries that wait for the disk. The oldest are dropped.
PENDING_MAX = 20_000
#: A check of a node appears in the history of the services of this many of its instances.
NODE_INSTANCES_MAX = 512
#: An entry keeps this much of a check's output.
OUTPUT_CHARS_MAX = 1024
FLAP_DAMPING = "flap-damping"
HEALTH_GUARD = "health-guard"
HEALTH_KINDS = ("check", "instance")
KINDS = (*HEALTH_KINDS, "config", "intention", "policy", "key", "snapshot", "node", SECRET_ENTRY, *ACL_KINDS.values())


class Entry(NamedTuple):
    """One change. Entries are stored and sent as arrays, so add a new field at the end, with a default.

    `action` is "added", "changed", "removed", "restored", "held", "released", "blocked" or "unblocked". `state_index`
    is 0 for a change that did not pass through the Raft log. The `output` of a token is its subject or description.
    """

    at_ms: int
    state_index: int
    kind: str
    action: str
    name: str
    node: str = ""
    service: str = ""
    status: str = ""
    previous_status: str = ""
    output: str = ""
    held_by: str = ""
    objects: int = 1  # how many keys the write changed; `name` is then their prefix
    accessor: str = ""
    subject: str = ""  # of the login that created the token `accessor`
    changes: tuple[FieldChange, ...] = ()
    #: Whether a removed token had expired. It is no `action`, because all releases must derive the same action.
    is_expired: bool = False

    def by(self, actor: str) -> Entry:
        """Return this entry with the actor of a Raft log entry as its author."""
        accessor, _, subject = read_actor(actor)
        return self._replace(accessor=accessor, subject=subject) if accessor else self


#: An entry, and the services in whose history it appears.
Filed = tuple[Entry, tuple[str, ...]]


class PendingEntries:
    """The entries that this server has not written to disk yet."""

    def __init__(self) -> None:
        self.queue: deque[Filed] = deque(maxlen=PENDING_MAX)

    def take(self, applied_index: int, count_max: int) -> list[Filed]:
        """Remove and return the oldest entries of finished commands."""
        taken: list[Filed] = []
        while self.queue and len(taken) < count_max and self.queue[0][0].state_index <= applied_index:
            taken.append(self.queue.popleft())
        return taken

    def note_changes(self, tx: Tx) -> None:
        """Add the entries for `tx.changes`."""
        self.queue.extend(_entries(tx))

    def note_deleted_tree(self, tx: Tx, prefix: str, keys: int) -> None:
        """Add a recursive deletion."""
        entry = Entry(tx.at_ms, tx.index, "key", "removed", prefix, objects=keys)
        self.queue.append((entry.by(tx.actor), ()))

    def note_restore(self, tx: Tx) -> None:
        self.queue.append((Entry(tx.at_ms, tx.index, "snapshot", "restored", "").by(tx.actor), ()))


def affected_services(tables: Tables, check: CheckRow) -> tuple[str, ...]:
    """Return the services whose health depends on a check."""
    ids = [check.service_id] if check.service_id else tables.services_on.get(check.node, [])[:NODE_INSTANCES_MAX]
    return _names(filter(None, (tables.services.get((check.node, each)) for each in ids)))


def _names(instances: Iterable[ServiceRow]) -> tuple[str, ...]:
    """Return the names of these instances, and of the services whose sidecars they are."""
    return tuple({name: None for row in instances for name in (row.name, mesh_destination(row)) if name})


def _entries(tx: Tx) -> Iterator[Filed]:
    change: Any
    for change in tx.changes:
        table, key, old, new = change
        row = new or old
        if table is tx.tables.checks:
            if entry := _check_entry(tx, old, new):
                yield entry, affected_services(tx.tables, row)
        elif table is tx.tables.losses:
            if action := _guard_action(tx.tables, key, old, new):
                row = tx.tables.services.rows[key]
                entry = Entry(tx.at_ms, tx.index, "instance", action, row.id, row.node, row.name, held_by=HEALTH_GUARD)
                yield entry, _names([row])
        elif table is tx.tables.services and old and new and old.name != new.name:
            # A reader of one service must not see the values of the other.
            yield from _object_entries(tx, table.name, old, None)
            yield from _object_entries(tx, table.name, None, new)
        elif table.name in LISTED_TABLES:
            yield from _object_entries(tx, table.name, old, new)


def _object_entries(tx: Tx, table: str, old: Any, new: Any) -> Iterator[Filed]:
    """Yield the entry of an object that has no versions, unless the write left it as it was."""
    row = new or old
    if table == "config-entries" and row.entry["Kind"] != SECRET_ENTRY:
        return
    action = "added" if new else "removed"
    if old and new:
        action = "changed"
        if table == "blocked-tokens" or old._replace(**_INDEXES) == new._replace(**_INDEXES):
            return
    changes: tuple[FieldChange, ...] = ()
    if table in ACL_KINDS or (action == "changed" and table in ("services", "nodes")):
        changes = field_changes(_fields(tx.tables, old), _fields(tx.tables, new))
    entry_of = partial(Entry, tx.at_ms, tx.index, changes=changes)
    services: tuple[str, ...] = ()
    if table == "services":
        entry = entry_of("instance", action, row.id, row.node, row.name)
        services = _names(filter(None, (old, new)))
    elif table == "nodes":
        entry = entry_of("node", action, row.name, row.name)
        if changes:  # it affects the same services as a check of the node
            services = affected_services(tx.tables, CheckRow(row.name, ""))
    elif table == "config-entries":
        entry = entry_of(SECRET_ENTRY, action, row.entry["Name"])
    elif table == "blocked-tokens":
        entry = entry_of("token", "blocked" if new else "unblocked", row.accessor)
    elif table == "tokens":
        entry = entry_of("token", action, row.accessor, output=(row.subject or row.description)[:OUTPUT_CHARS_MAX])
        entry = entry._replace(is_expired=new is None and 0 < row.expires_ms <= tx.at_ms)
    else:
        entry = entry_of(ACL_KINDS[table], action, row.id if table == "binding_rules" else row.name)
    if action != "changed" and changes:  # the entry already names the object
        entry = entry._replace(changes=tuple(one for one in changes if one[0] not in ("Name", "Description")))
    yield entry.by(tx.actor), services


def _fields(tables: Tables, row: Any) -> dict[str, object]:
    """Return the fields of a row that an entry may show, with policies, roles and identities by name."""
    if row is None:
        return {}
    fields = {name: value for name, value in zip(row._fields, row) if name not in _OMITTED and name not in _INDEXES}
    for name in fields.keys() & {"policies", "roles"}:
        linked = getattr(tables, name).rows
        fields[name] = ", ".join(linked[one].name if one in linked else one for one in fields[name])
    if "identities" in fields:
        fields["identities"] = ", ".join(" ".join((kind, name, *sites)) for kind, name, sites in row.identities)
    return {name.removeprefix("is_").title().replace("_", ""): value for name, value in fields.items()}


def _guard_action(tables: Tables, key: tuple[str, str], old: LossRow | None, new: LossRow | None) -> str:
    """Return "held" or "released" if the health guard began or ceased to hide an instance's failure."""
    was_held = old is not None and old.is_held
    is_held = new is not None and new.is_held
    if was_held == is_held or key not in tables.services.rows or not tables.ailments_of(key):
        return ""
    return "held" if is_held else "released"


def _check_entry(tx: Tx, old: CheckRow | None, new: CheckRow | None) -> Entry | None:
    check = new or old
    assert check is not None
    instance = (check.node, check.service_id)
    held_by = ""
    if old is None or new is None:
        if check.status == "passing" or (check.service_id and instance not in tx.tables.services.rows):
            return None
        action = "added" if old is None else "removed"
    elif FLAP_SCORE in old.definition and FLAP_SCORE not in new.definition:
        action = "released"
        held_by = FLAP_DAMPING
    elif old.status != new.status or (new.status != "passing" and new.output and not old.output):
        action = "changed"  # a check that never passed has no change of status, and only its first output says why
        if new.status != "passing" and instance in tx.tables.held:
            held_by = HEALTH_GUARD
    else:
        return None
    output = ""
    if new:
        output = new.notes if is_maintenance(check.id) else new.output
    return Entry(
        *(tx.at_ms, tx.index, "check", action, check.id, check.node, check.service_name),
        status=new.status if new else "",
        previous_status=old.status if old else "",
        output=output[:OUTPUT_CHARS_MAX],
        held_by=held_by,
    )
