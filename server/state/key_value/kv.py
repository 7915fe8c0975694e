"""The KV store, with compare-and-set and locks.

A key is locked while its row has a session's ID, which `acquire` sets and `release` clears. `lock_index` counts how
often the key was newly acquired. Locks are advisory: a plain write succeeds and leaves the lock in place. Writing an
unchanged value does not advance the key's ModifyIndex.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import islice, takewhile
from operator import attrgetter, eq
from typing import ClassVar

from msgspec import Struct
from sortedcontainers import SortedList

from rostra.acl.authorizer import Authorizer
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import RecordingAuthorizer
from rostra.server.state import replay_rules
from rostra.server.state.access.acl import PERMISSIONS_KEY
from rostra.server.state.engine.cursors import merge, scan_prefix
from rostra.server.state.engine.effects import TreeDeleted
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.range_max import RangeMax
from rostra.server.state.engine.resource import Deletions, Resource, Table
from rostra.server.state.engine.rows import KVRow, SessionRow, WireRow
from rostra.server.state.engine.signals import Listing
from rostra.server.state.engine.transaction import Leader, Tables, Tx, UnfilteredQuery, View, VisibleByKey
from rostra.server.state.engine.watch_keys import after_prefix, directory_of, parent_directories
from rostra.server.state.key_value.lock import (
    ALL_KEYS,
    DELETED,
    RELEASED,
    Ending,
    begin_hold,
    lose_lock,
    may_gain_holder,
    session_of,
    takes_closed_slot,
)
from rostra.server.state.key_value.semaphore import begins_to_contend, has_semaphore_name
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS
from rostra.wire.errors import BadRequest

FLAGS_MAX = (1 << 64) - 1
#: A prefix with more keys than this uses its directory's index instead of the highest index of its rows.
EXACT_PREFIX_KEYS_MAX = 4096
#: No row has this modify_index, so a compare-and-set with it writes nothing.
NEVER = (1 << 63) - 1
#: In the table `replaced`: the minimum index that a live migration from Consul has set.
IMPORTED = "imported"


class SetKey(Struct, frozen=True):
    """Write a key. `cas` is the modify_index that the key must have, or 0 if it must not exist."""

    kind: ClassVar[str] = "kv.set"
    key: str
    value: bytes
    flags: int = 0
    cas: int | None = None
    acquire: str | None = None
    release: str | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write(self.key)

    def before_log(self, leader: Leader) -> SetKey:
        """Turn an acquire during a lock delay into a command that fails without changing anything.

        That command still goes through the Raft log, so that a retry gets the same result. Before a write of a
        semaphore, open the slots whose closed time has passed.
        """
        if self._only_queues(leader.tables):
            return self
        if self.acquire:
            return delayed(self.key) if leader.is_lock_delayed(self.key) else self
        if self.cas is not None and has_semaphore_name(self.key) and not may_gain_holder(leader.tables, self.key):
            for key in (self.key, *leader.tables.closed_slots.get(self.key, ())):
                leader.is_lock_delayed(key)
        return self

    def _only_queues(self, tables: Tables) -> bool:
        """Return whether this joins a semaphore's contenders while all locks are closed. Clients do not retry that."""
        closed = tables.closed_locks.rows
        return (
            self.flags == SEMAPHORE_FLAGS
            and tables.level >= replay_rules.QUEUE_WHILE_CLOSED
            and ALL_KEYS in closed
            and self.key not in closed
            and begins_to_contend(tables, self.key, self.acquire or "")
        )

    def apply(self, tx: Tx) -> bool:
        """Return True if written, or False if the compare-and-set or the lock operation fails."""
        if not self.key:
            raise BadRequest("Missing key name")
        if not 0 <= self.flags <= FLAGS_MAX:
            raise BadRequest(f"flags must be between 0 and {FLAGS_MAX}")
        old = tx.tables.kv.rows.get(self.key)
        if self.cas is not None and self.cas != (old.modify_index if old is not None else 0):
            return False
        session, lock_index = (old.session, old.lock_index) if old is not None else ("", 0)
        if self.acquire is not None:
            if not self.acquire:
                raise BadRequest("missing session")
            if self.acquire not in tx.tables.sessions.rows:
                raise BadRequest(f'invalid session "{self.acquire}"')
            if session and session != self.acquire:
                return False
            if not session:
                # The loss may still have been in the Raft log at `before_log`.
                if not may_gain_holder(tx.tables, self.key) and not self._only_queues(tx.tables):
                    return False
                # A fencing token: higher than any that this key had before a restore.
                session = self.acquire
                lock_index = max(lock_index, tx.tables.replaced.get("", 0)) + 1
        elif self.release is not None:
            if not self.release:
                raise BadRequest("missing session")
            if session != self.release:
                return False
            session = ""
        elif tx.tables.closed_locks.rows and takes_closed_slot(tx.tables, self.key, self.value):
            return False
        if old is None:
            row = KVRow(self.key, self.value, self.flags, lock_index, session, tx.index, tx.index)
        elif (
            old.value == self.value
            and old.flags == self.flags
            and old.session == session
            and old.lock_index == lock_index
        ):
            return True
        else:
            row = KVRow(old.key, self.value, self.flags, lock_index, session, old.create_index, tx.index)
        if self.acquire and (old is None or not old.session):
            begin_hold(tx, self.key)
        elif self.release:
            lose_lock(tx, self.key, session_of(tx.tables, self.release), RELEASED)
        write_row(tx, row, old)
        return True


def delayed(key: str) -> SetKey:
    """Return the no-op command that replaces an acquire during a lock delay."""
    return SetKey(key, b"", cas=NEVER)


class DeleteKey(Struct, frozen=True):
    """Delete a key, even if it is locked. The result is True even if it does not exist."""

    kind: ClassVar[str] = "kv.delete"
    key: str
    cas: int | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write(self.key)

    def apply(self, tx: Tx) -> bool:
        old = tx.tables.kv.get(self.key)
        if old is None:
            return True
        if self.cas is not None and self.cas != old.modify_index:
            return False
        remove_row(tx, self.key)
        return True


class DeleteTree(Struct, frozen=True):
    """Delete every key that begins with `prefix`."""

    kind: ClassVar[str] = "kv.delete-tree"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write_all(self.prefix)

    def apply(self, tx: Tx) -> bool:
        keys = [row.key for row in tx.tables.rows_under(self.prefix)]
        for key in keys:
            remove_row(tx, key)
        if keys:
            tx.effect(TreeDeleted(self.prefix, len(keys)))
        return True


class GetKey(Struct, UnfilteredQuery, frozen=True):
    """Query {key: KVRow}, empty when there is no such key."""

    kind: ClassVar[str] = "kv.get"
    key: str

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.key_read(self.key)

    def keys(self, view: View) -> list[str]:
        exists = self.key in view.tables.kv.rows
        if exists and view.index == view.tables.replaced.get(IMPORTED):
            view.index = 1  # an imported key keeps Consul's index, because clients block on its ModifyIndex
        view.reads("kv:" + self.key)
        return [self.key] if exists else []

    def row(self, view: View, key: str) -> KVRow | None:
        return view.tables.kv.get(key) if key == self.key else None


class _KeyListing(Listing, VisibleByKey):
    """A listing of the keys with a prefix. A caller sees those that it may read."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.key_list(self.prefix)

    def keys(self, view: View) -> Iterator[str]:
        view.reads_prefix(self.prefix)
        return scan_prefix(view.tables.kv_names, self.prefix)

    def visible(self, can: Authorizer, key: str, row: object) -> bool:
        return can.key_read(key)

    def sees_all(self, can: Authorizer) -> bool:
        return can.key_read_all(self.prefix)


class ListKeys(Struct, _KeyListing, frozen=True):
    """Query {key: KVRow} of all keys that begin with `prefix`."""

    kind: ClassVar[str] = "kv.list"
    prefix: str

    def row(self, view: View, key: str) -> KVRow | None:
        return view.tables.kv.get(key) if key.startswith(self.prefix) else None


class KeyNames(Struct, _KeyListing, frozen=True):
    """Query {key: (key,)} of all keys that begin with `prefix`.

    With a `separator`, a server may send a common prefix in place of keys that are equal up to the separator.
    """

    kind: ClassVar[str] = "kv.names"
    prefix: str
    separator: str = ""

    def for_reader(self, can: Authorizer) -> KeyNames | Folders:
        return (folders_for(can, self.prefix, self.separator) or self) if self.separator else self

    def row(self, view: View, key: str) -> tuple[str] | None:
        return (key,) if key.startswith(self.prefix) and key in view.tables.kv.rows else None


class PrefixIndex(Struct, UnfilteredQuery, frozen=True):
    """Query {"": (index,)}: the last write, restore or ACL change that may have affected a listing of `prefix`.

    A change-only watch waits on it. `server/methods/kv_changes.py` finds the changes themselves.
    """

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


class KVResource(Resource, commands=(SetKey, DeleteKey, DeleteTree), queries=(GetKey, ListKeys, KeyNames, PrefixIndex)):
    """The KV table, and the tombstones that keep the index of each deletion until they are reaped."""

    def declare(self) -> None:
        self.kv_names: SortedList = SortedList()  # keys of rows
        self.tombstone_names = RangeMax()
        self.kv_directories: dict[str, int] = {}  # directory -> index of the last change below it
        self.locks_of: dict[str, set[str]] = {}  # session -> keys that it holds
        self.kv: Table[str, KVRow] = Table("kv", KVRow, self._kv_changed, key=lambda row: row.key, load=self._load_keys)
        # A tombstone is added on deletion and removed when the key is written again, so they are ordered by index.
        self.tombstones: Table[str, int] = Table(
            "tombstones", None, self._tombstone_changed, load=self._load_tombstones, is_bookkeeping=True
        )
        self.deletions["kv"] = Deletions(
            self.tombstones, lambda: zip(self.tombstones.rows.values(), self.tombstones.rows, strict=True)
        )
        # Watch keys of KV keys and directories have no rows: their indexes are derived from these tables.
        self.index_of["kv"] = self.key_index
        self.index_of["kvdir"] = self._directory_index

    def rows_under(self, prefix: str) -> Iterator[KVRow]:
        """Iterate lazily over the rows whose keys begin with `prefix`."""
        return (row for key in paced(scan_prefix(self.kv_names, prefix)) if (row := self.kv.rows.get(key)) is not None)

    def names_under(self, prefix: str, after: str | None = None) -> Iterator[str]:
        """Iterate over the keys and tombstones that begin with `prefix`, starting after the given key."""
        start = prefix if after is None else after + "\0"
        end = after_prefix(prefix)
        return merge(self.kv_names.irange(start, end, (True, False)), self.tombstone_names.names(start, end))

    def has_keys(self, prefix: str) -> bool:
        """Return True if any key begins with `prefix`."""
        first = next(self.kv_names.irange(prefix), None)
        return first is not None and first.startswith(prefix)

    def neighbourhood(self, prefix: str) -> str:
        """Return the nearest directory around `prefix` that has keys, or else its top-level directory.

        The result is the root only if `prefix` has no slash.
        """
        around = parent_directories(prefix)
        return next(filter(self.has_keys, around[:1:-1]), around[:2][-1])

    def prefix_index(self, prefix: str) -> int:
        """Return the X-Consul-Index for a listing of `prefix`.

        A directory (a prefix that ends in "/") has a stored index. For any other prefix, the result is the highest
        index of the matching rows and tombstones. If too many keys match, the enclosing directory's index is used
        instead, which may be higher.

        The result never decreases. The number of keys can fall back below the limit only through a deletion, and that
        deletion's index is higher than any index returned before.
        """
        directory = directory_of(prefix)
        if directory == prefix:
            return self._directory_index(directory)
        end = after_prefix(prefix)
        keys = list(islice(self.kv_names.irange(prefix, end, (True, False)), EXACT_PREFIX_KEYS_MAX + 1))
        if len(keys) > EXACT_PREFIX_KEYS_MAX:
            return self._directory_index(directory)
        written = max(map(attrgetter("modify_index"), map(self.kv.get, keys)), default=0)
        return max(self.floors.rows["kv"], written, self.tombstone_names.highest(prefix, end))

    def key_index(self, key: str) -> int:
        row = self.kv.rows.get(key)
        return row.modify_index if row is not None else max(self.tombstones.rows.get(key, 0), self.floors.rows["kv"])

    def _directory_index(self, directory: str) -> int:
        return max(self.kv_directories.get(directory, 0), self.floors.rows["kv"])

    def _kv_changed(self, key: str, old: KVRow | None, new: KVRow | None) -> None:
        if old is None:
            self.kv_names.add(key)
            before = ""
        else:
            before = old.session
        if new is None:
            self.kv_names.remove(key)
            after = ""
        else:
            after = new.session
        if before != after:
            if before:
                held = self.locks_of[before]
                held.discard(key)
                if not held:
                    del self.locks_of[before]
            if after:
                self.locks_of.setdefault(after, set()).add(key)

    def _tombstone_changed(self, key: str, old: int | None, new: int | None) -> None:
        if old is not None:
            self.tombstone_names.remove(key)
        if new is not None:
            self.tombstone_names.add(key, new)
        elif key not in self.kv.rows:
            # The tombstone was reaped. A directory that is unchanged since then has the floor's index from now on.
            highest = self.kv_directories
            for directory in parent_directories(key):
                if highest.get(directory) == old:
                    del highest[directory]

    def _load_keys(self, rows: Sequence[WireRow[KVRow]]) -> None:
        """Load KV rows like `put`, but sort their keys in one batch, which is much faster. Raises ValueError."""
        filled = self.kv.rows
        count = len(filled) + len(rows)
        self.kv_names.update([row[0] for row in rows])
        for row in rows:
            made = KVRow(*row)
            key = made.key
            filled[key] = made
            if made.session:
                self.locks_of.setdefault(made.session, set()).add(key)
            self._raise_directories(key, made.modify_index)
        if len(filled) < count:  # a duplicate name would outlive its row, and break every listing of it
            raise ValueError("a key is there twice")

    def _load_tombstones(self, rows: Sequence[tuple[str, int]]) -> None:
        for key, index in rows:
            self.tombstones.put(key, index)
            self._raise_directories(key, index)

    def _raise_directories(self, key: str, index: int) -> None:
        """Raise the indexes of `key`'s directories to `index` while loading. Keys may come in any order."""
        highest = self.kv_directories
        for directory in parent_directories(key):
            if highest.get(directory, 0) < index:
                highest[directory] = index


def write_row(tx: Tx, row: KVRow, old: KVRow | None) -> None:
    """Store a changed row. `old` is the current one."""
    tx.put_key(row, old)
    if old is None:
        tx.delete(tx.tables.tombstones, row.key)
    tx.keys.append(row.key)


def remove_row(tx: Tx, key: str, ending: Ending = DELETED) -> None:
    """Delete an existing KV key and leave a tombstone.

    If the key is locked, `ending` is the reason why its holder lost the lock.
    """
    tables = tx.tables
    tx.put(tables.tombstones, key, tx.index)
    old = tx.delete(tables.kv, key)
    if old is not None and old.session:
        lose_lock(tx, key, session_of(tables, old.session), ending)
    tx.keys.append(key)


def take_lock(tx: Tx, key: str, holder: SessionRow, ending: Ending) -> None:
    """Take a lock from its holder, and release or delete the key as the holder's `Behavior` says."""
    if holder.behavior == "delete":
        remove_row(tx, key, ending)
    else:
        held = tx.tables.kv.rows[key]
        write_row(tx, held._replace(session="", modify_index=tx.index), held)
        lose_lock(tx, key, holder, ending)


# Lists keys up to a separator, at a cost that follows the number of folders and not of the keys in them.


class Folders(Struct, _KeyListing, frozen=True):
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
