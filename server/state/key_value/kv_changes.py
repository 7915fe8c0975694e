"""The query on which a change-only watch waits. `server/methods/kv_changes.py` finds the changes themselves."""

from __future__ import annotations

from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.access.acl import PERMISSIONS_KEY
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource
from rostra.server.state.engine.transaction import Tables, UnfilteredQuery, View
from rostra.server.state.engine.watch_keys import directory_of


class PrefixIndex(Struct, UnfilteredQuery, frozen=True):
    """Query {"": (index,)}: the last write, restore or ACL change that may have affected a listing of `prefix`."""

    kind: ClassVar[str] = "kv.prefix-index"
    only_key: ClassVar[str] = ""
    prefix: str

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.key_list(self.prefix)

    def keys(self, view: View) -> list[str]:
        view.reads("kvdir:" + directory_of(self.prefix))
        view.reads(PERMISSIONS_KEY)
        return [self.only_key]

    def row(self, view: View, key: str) -> tuple[int] | None:
        return (self.index(view.tables),) if key == self.only_key else None

    def index(self, tables: Tables) -> int:
        view = View(tables)
        self.keys(view)
        return view.index


class KVChangesResource(Resource, queries=(PrefixIndex,)):
    """Has no tables: changes are derived from the keys and their tombstones."""
