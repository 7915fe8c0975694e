"""Lists keys up to a separator, at a cost that follows the number of folders and not of the keys in them."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import takewhile
from operator import eq
from typing import ClassVar

from msgspec import Struct
from sortedcontainers import SortedList

from rostra.acl.authorizer import Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import RecordingAuthorizer
from rostra.server.state.engine.cursors import scan_prefix
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.signals import Listing
from rostra.server.state.engine.transaction import View
from rostra.server.state.engine.watch_keys import after_prefix


class Folders(Struct, Listing, frozen=True):
    """The form in which a server evaluates `KeyNames` with a separator. It is never sent.

    A row is one key, or a *group*: a prefix that stands for all keys that begin with it. A group is normally a folder.
    If the reader has ACL rules inside a folder, the folder is divided into groups that are just long enough to have no
    rule inside. A reader who may read a group's name may therefore read all of its keys. The agent cuts every name at
    the separator, so it lists a folder if any key in it is readable.
    """

    kind: ClassVar[str] = "kv.names"
    prefix: str
    separator: str
    #: Sorted names, no prefix of which may be a group.
    stems: tuple[str, ...]

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.key_list(self.prefix)

    def keys(self, view: View) -> Iterator[str]:
        view.reads_prefix(self.prefix)
        return self._skipping(view.tables.kv_names)

    def row(self, view: View, key: str) -> tuple[str] | None:
        if not key.startswith(self.prefix):
            return None
        if key in view.tables.kv.rows:
            return (key,)
        has_keys = self._group_of(key) and next(view.tables.kv_names.irange(key), "").startswith(key)
        return (key,) if has_keys else None

    def visible(self, can: Authorizer, key: str, row: tuple[str]) -> bool:
        return can.key_read(key)

    def row_key(self, changed: str) -> str:
        return self._group_of(changed) or changed

    def _skipping(self, names: SortedList) -> Iterator[str]:
        cursor = scan_prefix(names, self.prefix)
        while (key := next(cursor, None)) is not None:
            group = self._group_of(key)
            yield group or key
            if group:
                if (start := after_prefix(group)) is None:
                    return
                cursor = scan_prefix(names, self.prefix, start)

    def _group_of(self, key: str) -> str:
        """Return the group that contains `key`, or "" if the key is a row by itself."""
        at = key.find(self.separator, len(self.prefix))
        if at < 0:
            return ""
        length = at + len(self.separator)
        place = bisect_left(self.stems, key)
        for stem in self.stems[max(0, place - 1) : place + 1]:
            common_chars = sum(takewhile(bool, map(eq, key, stem)))
            length = max(length, common_chars + 1)
        return key[:length] if length <= len(key) else ""


def folders_for(can: Authorizer, prefix: str, separator: str) -> Folders | None:
    """Return the listing for one reader, or None if the reader's rules are unknown."""
    if can.key_read_all(prefix):
        return Folders(prefix, separator, ())
    if isinstance(can, RecordingAuthorizer):  # it has recorded a failed check, so no other token gets the result
        can = can.wrapped
    if not isinstance(can, PolicyAuthorizer):
        return None
    rules = (rule for rule in can.grants if rule.resource == "key" and rule.name.startswith(prefix))
    stems = {rule.name[:-1] if rule.is_prefix else rule.name for rule in rules}
    return Folders(prefix, separator, tuple(sorted(stems)))
