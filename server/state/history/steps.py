"""Gives several objects earlier contents in one transaction, which is validated as a whole."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rostra.mesh.entries import INTENTIONS
from rostra.mesh.fields import Json
from rostra.mesh.graph import missing_providers
from rostra.mesh.kinds.intentions import drain_ms
from rostra.server.state.access.acl import DeletePolicy, SetPolicy
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import ConfigEntryRow
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.federation.primary import is_site_entry
from rostra.server.state.history.objects import Content, current_content, fields_of, intention_content
from rostra.server.state.history.versions import CONFIG, INTENTION, KV, POLICY, VersionRow, intentions_name
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.mesh.config_entry import ChangeEntries, whole_entry_row
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention, invalidate_entry, invalidate_intention
from rostra.server.state.mesh.peer_intention import set_peer_entry
from rostra.wire.errors import BadRequest

#: The actions of steps, in the order in which they are shown.
ACTIONS = ("delete", "change", "create")


class Step(NamedTuple):
    """The change of one object from its current content to an earlier version."""

    kind: str
    wanted: VersionRow
    current: Content

    @property
    def action(self) -> str:
        if self.wanted.value is None:
            return "delete"
        return "create" if self.current[1] is None else "change"

    @property
    def source(self) -> Json:
        """An intention's item of `Sources`. It is empty for the fields that the sources share."""
        source: Json = fields_of(self.wanted.value or self.current[1] or b"").get("Source", {})
        return source

    def is_replicated(self, tables: Tables) -> bool:
        """Return True if the primary datacenter owns the object."""
        if self.kind == INTENTION:
            return "Peer" not in self.source if self.source else self.wanted.title.lower() in tables.intentions_for
        return self.kind == POLICY or (self.kind == CONFIG and not is_site_entry(self.wanted.name.partition("/")[0]))


def has_content(version: VersionRow, content: Content) -> bool:
    if version.value is None:
        return content[1] is None
    return not version.is_purged and (version.title, version.value, version.flags) == content


def count_actions(steps: Iterable[Step]) -> tuple[int, ...]:
    """Return the number of steps with each of `ACTIONS`."""
    actions = [step.action for step in paced(steps)]
    return tuple(map(actions.count, ACTIONS))


def by_destination(steps: Iterable[Step]) -> dict[str, list[Step]]:
    """Group the steps of intentions by their destination, in lower case."""
    groups: dict[str, list[Step]] = {}
    for step in paced(steps):
        if step.kind == INTENTION:
            groups.setdefault(step.wanted.title.lower(), []).append(step)
    return groups


def shared_after(tables: Tables, destination: str, steps: Iterable[Step]) -> Json:
    """Return the fields that a destination's intentions will share after its steps."""
    name = intentions_name(destination)
    current = current_content(tables, INTENTION, name)[1]
    value = next((step.wanted.value for step in paced(steps) if step.wanted.name == name), current)
    return fields_of(value) if value else {}


def policy_command(step: Step) -> SetPolicy | DeletePolicy:
    if step.wanted.value is None:
        return DeletePolicy(step.wanted.name)
    policy = {name.lower(): value for name, value in fields_of(step.wanted.value).items()}
    return SetPolicy(step.wanted.name, policy, exists=step.action == "change", is_restored=step.action == "create")


def apply_steps(tx: Tx, steps: Sequence[Step]) -> None:
    """Make the changes. Raises BadRequest if their result is invalid."""
    groups = by_destination(steps)
    shared = {name: shared_after(tx.tables, name, group) for name, group in paced(groups.items())}
    writes = []
    deletes = []
    for step in paced(steps):
        name, _, value, flags, *_ = step.wanted
        if step.kind == KV:
            (DeleteKey(name) if value is None else SetKey(name, value, flags)).apply(tx)
        elif step.kind == POLICY:
            policy_command(step).apply(tx)
        elif step.kind == CONFIG and value is None:
            deletes.append(name)
        elif step.kind == CONFIG and value:
            writes.append(fields_of(value))
        elif value is None and step.source and "Peer" not in step.source:  # first, because its ID may move to another
            DeleteIntention(step.source["Name"], step.current[0]).apply(tx)
    for name, group in groups.items():
        _restore_local_sources(tx, name, group, shared[name])
        _restore_peer_sources(tx, name, group, shared[name])
    ChangeEntries(tuple(writes), tuple(deletes)).apply(tx)
    for name in paced(groups):
        row = whole_entry_row(tx.tables, (INTENTIONS, name))
        for problem in missing_providers(row.entry, tx.tables.entries.get) if row else ():
            raise BadRequest(problem)


def _restore_local_sources(tx: Tx, destination: str, steps: list[Step], shared: Json) -> None:
    tables = tx.tables
    contents: list[tuple[str, bytes | None]] = [
        (step.wanted.title, step.wanted.value)
        for step in paced(steps)
        if step.wanted.value and step.source and "Peer" not in step.source
    ]
    pairs = tables.intentions_for.get(destination, ())
    if not contents and not pairs:
        return
    key = (INTENTIONS, destination)
    old = tables.entries.get(key)
    head = _head(old, steps, shared)
    is_new_head = old.entry != head if old else bool(shared)
    if is_new_head:  # each intention has a copy of the JWT requirement, so all are written again
        contents[:0] = [intention_content(tables.intentions.rows[pair])[:2] for pair in paced(pairs)]
        tx.put(tables.entries, key, ConfigEntryRow(head, old.create_index if old else tx.index, tx.index))
    for title, value in paced(contents, 4):
        _put_intention(tx, title, fields_of(value or b""))
    if is_new_head:
        invalidate_entry(tx, destination)


def _head(old: ConfigEntryRow | None, steps: list[Step], shared: Json) -> Json:
    """Return a service-intentions entry without its sources. It is renamed only if the steps change its spelling."""
    title = old.entry["Name"] if old else steps[0].wanted.title
    if steps[0].wanted.value and (not steps[0].source or steps[0].current[0] == title):
        title = steps[0].wanted.title
    head: Json = canonical({"Kind": INTENTIONS, "Name": title, **shared})
    return head


def _put_intention(tx: Tx, destination: str, fields: Json) -> None:
    source = fields["Source"]
    pair = (source["Name"], destination)
    SetIntention(
        *pair,
        source.get("Action", ""),
        source.get("Description", ""),
        fields["Meta"],
        permissions=source.get("Permissions", ()),
        drain_ms=drain_ms(source.get("OpenConnections", "")),
    ).put(tx)
    table = tx.tables.intentions
    if fields["ID"] not in tx.tables.intentions_by_id:  # an update by ID may have given it to other services
        tx.put(table, pair, table.rows[pair]._replace(id=fields["ID"], modify_index=tx.index))
        invalidate_intention(tx, destination.lower(), pair)


def _restore_peer_sources(tx: Tx, destination: str, steps: list[Step], shared: Json) -> None:
    steps = [step for step in paced(steps) if not step.source or "Peer" in step.source]
    if not steps:
        return
    old = tx.tables.peer_intentions.get(destination)
    sources = {(one["Peer"], one["Name"].lower()): one for one in paced(old.entry["Sources"] if old else ())}
    for step in paced(steps):
        if source := step.source:
            sources[source["Peer"], source["Name"].lower()] = step.wanted.value and source
    head = _head(old, steps, shared)
    if old and steps[0].source:  # at a secondary, this row may have fields that the primary's entry lacks
        head = old.entry | head
    set_peer_entry(tx, destination, head | {"Sources": tuple(filter(None, sources.values()))})
