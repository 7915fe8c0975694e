"""The objects to which a history query or a purge applies, and the permissions that this needs."""

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention_marks import split_source
from rostra.mesh.entries import KINDS
from rostra.server.state.engine.cursors import scan_prefix
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.history.versions import CONFIG, INTENTION, KV, POLICY, intention_name, intentions_name
from rostra.server.state.mesh.peer_intention import peer_keys


class Selection(Struct, frozen=True):
    """The fields that select objects.

    `name` is a key, an entry's `KIND/NAME`, a policy's ID or name, or the destination of intentions. With `is_prefix`
    it is a key prefix. `source` selects one of the destination's intentions. An unknown kind selects nothing.
    """

    of_kind: str
    name: str
    source: str = ""
    is_prefix: bool = False

    @property
    def is_tree(self) -> bool:
        return self.of_kind == KV and self.is_prefix

    def may_read(self, can: Authorizer) -> bool:
        kind, _, name = self.name.partition("/")
        if self.of_kind == KV:
            return can.key_list(self.name) if self.is_prefix else can.key_read(self.name)
        if self.of_kind == CONFIG:
            return kind in KINDS and KINDS[kind].may_read(can, name)
        return can.intention_read(self.name) if self.of_kind == INTENTION else can.acl_read()

    def may_write(self, can: Authorizer) -> bool:
        kind, _, name = self.name.partition("/")
        if self.of_kind == KV:
            return can.key_write_all(self.name) if self.is_prefix else can.key_write(self.name)
        if self.of_kind == CONFIG:
            return kind in KINDS and KINDS[kind].may_write(can, name)
        return can.intention_write(self.name) if self.of_kind == INTENTION else can.acl_write()

    def names(self, tables: Tables) -> list[str]:
        """Return the sorted names of the selected objects. Of a tree, return only the keys with earlier versions."""
        if self.of_kind == KV:
            return list(paced(scan_prefix(tables.versions[KV].names, self.name))) if self.is_prefix else [self.name]
        if self.of_kind == CONFIG:
            return [self.name.lower()]
        if self.of_kind == INTENTION:
            return [intention_name(self.name, *split_source(self.source))] if self.source else self._intentions(tables)
        return self._policies(tables) if self.of_kind == POLICY else []

    def _intentions(self, tables: Tables) -> list[str]:
        destination = self.name.lower()
        shared = intentions_name(destination)
        names = {shared, *tables.versions[INTENTION].names_under(shared)}
        names |= {intention_name(destination, "", source) for source, _ in tables.intentions_for.get(destination, ())}
        names |= {intention_name(destination, peer, source) for source, _, peer in peer_keys(tables, [destination])}
        return sorted(names)

    def _policies(self, tables: Tables) -> list[str]:
        """Return the ID that was given, or the IDs of all policies that have or had the given name."""
        log = tables.versions[POLICY]
        if self.name in tables.policies.rows or self.name in log.of_name:
            return [self.name]
        ids = {row.name for row in paced(list(log.table.rows.values())) if row.title == self.name}
        return sorted(filter(None, {*ids, tables.policy_ids.get(self.name)}))
