"""The KV store, with compare-and-set and locks.

A key is locked while its row has a session's ID, which `acquire` sets and `release` clears. `lock_index` counts how
often the key was newly acquired. Locks are advisory: a plain write succeeds and leaves the lock in place. Writing an
unchanged value does not advance the key's ModifyIndex.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import ClassVar

from sortedcontainers import SortedList

from rostra.acl.authorizer import Authorizer
from rostra.server.state.effects import TreeDeleted
from rostra.server.state.lock import DELETED, Ending, begin_hold, end_hold
from rostra.server.state.resource import Deletions, Resource, Table
from rostra.server.state.rows import KVRow, WireRow
from rostra.server.state.transaction import PART_ROWS, Leader, Tables, Tx, UnfilteredQuery, View
from rostra.server.state.watch_keys import after_prefix, directory_of, parent_directories
from rostra.wire.errors import BadRequest

FLAGS_MAX = (1 << 64) - 1
#: A prefix with more keys than this uses its directory's index instead of the highest index of its rows.
EXACT_PREFIX_KEYS_MAX = 4096
#: No row has this modify_index, so a compare-and-set with it writes nothing.
NEVER = (1 << 63) - 1
#: In the table `replaced`: the minimum index that a live migration from Consul has set.
IMPORTED = "imported"


@dataclass(frozen=True, slots=True)
class SetKey:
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

        That command still goes through the Raft log, so that a retry gets the same result.
        """
        return delayed(self.key) if self.acquire and leader.is_lock_delayed(self.key) else self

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
                # A fencing token: higher than any that this key had before a restore.
                session = self.acquire
                lock_index = max(lock_index, tx.tables.replaced.get("", 0)) + 1
        elif self.release is not None:
            if not self.release:
                raise BadRequest("missing session")
            if session != self.release:
                return False
            session = ""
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
            end_hold(tx, self.key, self.release, Ending("released"))
        write_row(tx, row, old)
        return True


def delayed(key: str) -> SetKey:
    """Return the no-op command that replaces an acquire during a lock delay."""
    return SetKey(key, b"", cas=NEVER)


@dataclass(frozen=True, slots=True)
class DeleteKey:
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


@dataclass(frozen=True, slots=True)
class DeleteTree:
    """Delete every key that begins with `prefix`."""

    kind: ClassVar[str] = "kv.delete-tree"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write_all(self.prefix)

    def apply(self, tx: Tx) -> bool:
        rows = tx.tables.kv.rows
        names = list(islice(tx.tables.names_under(self.prefix, tx.left), PART_ROWS))
        keys = [key for key in names if key in rows]
        for key in keys:
            remove_row(tx, key)
        if keys:
            tx.effect(TreeDeleted(self.prefix, len(keys)))
        tx.left = names[-1] if len(names) == PART_ROWS else None
        return True


@dataclass(frozen=True, slots=True)
class GetKey(UnfilteredQuery):
    """Query {key: KVRow}, empty when there is no such key."""

    kind: ClassVar[str] = "kv.get"
    key: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_read(self.key)

    def keys(self, view: View) -> list[str]:
        exists = self.key in view.tables.kv.rows
        if exists and view.index == view.tables.replaced.get(IMPORTED):
            view.index = 1  # an imported key keeps Consul's index, because clients block on its ModifyIndex
        view.reads("kv:" + self.key)
        return [self.key] if exists else []

    def row(self, view: View, key: str) -> KVRow | None:
        return view.tables.kv.get(key) if key == self.key else None


@dataclass(frozen=True, slots=True)
class ListKeys:
    """Query {key: KVRow} of all keys that begin with `prefix`."""

    kind: ClassVar[str] = "kv.list"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_list(self.prefix)

    def keys(self, view: View) -> list[str]:
        return view.reads_keys_under(self.prefix)

    def row(self, view: View, key: str) -> KVRow | None:
        return view.tables.kv.get(key) if key.startswith(self.prefix) else None

    def visible(self, can: Authorizer, key: str, row: KVRow) -> bool:
        return can.key_read(key)


@dataclass(frozen=True, slots=True)
class KeyNames:
    """Query {key: (key,)} of all keys that begin with `prefix`."""

    kind: ClassVar[str] = "kv.names"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_list(self.prefix)

    def keys(self, view: View) -> list[str]:
        return view.reads_keys_under(self.prefix)

    def row(self, view: View, key: str) -> tuple[str] | None:
        return (key,) if key.startswith(self.prefix) and key in view.tables.kv.rows else None

    def visible(self, can: Authorizer, key: str, row: tuple[str]) -> bool:
        return can.key_read(key)


class KVResource(Resource, commands=(SetKey, DeleteKey, DeleteTree), queries=(GetKey, ListKeys, KeyNames)):
    """The KV table, and the tombstones that keep the index of each deletion until they are reaped."""

    def declare(self) -> None:
        self.kv_names: SortedList = SortedList()  # keys of rows and of tombstones
        self.kv_directories: dict[str, int] = {}  # directory -> index of the last change below it
        self.locks_of: dict[str, set[str]] = {}  # session -> keys that it holds
        self.kv: Table[str, KVRow] = Table("kv", KVRow, self._kv_changed, key=lambda row: row.key, load=self._load_keys)
        # A tombstone is added on deletion and removed when the key is written again, so they are ordered by index.
        self.tombstones: Table[str, int] = Table(
            "tombstones", None, self._tombstone_changed, load=self._load_tombstones
        )
        self.deletions["kv"] = Deletions(
            self.tombstones, lambda: zip(self.tombstones.rows.values(), self.tombstones.rows, strict=True)
        )
        # Watch keys of KV keys and directories have no rows: their indexes are derived from these tables.
        self.index_of["kv"] = self._key_index
        self.index_of["kvdir"] = self._directory_index

    def keys_under(self, prefix: str) -> list[str]:
        """Return the keys that begin with `prefix`, sorted."""
        names = self.names_under(prefix)
        rows = self.kv.rows
        return [key for key in names if key in rows] if self.tombstones.rows else list(names)

    def rows_under(self, prefix: str) -> Iterator[KVRow]:
        """Iterate lazily over the rows whose keys begin with `prefix`."""
        return (row for key in self.names_under(prefix) if (row := self.kv.rows.get(key)) is not None)

    def names_under(self, prefix: str, after: str | None = None) -> Iterator[str]:
        """Iterate over the keys and tombstones that begin with `prefix`, starting after the given key."""
        if not prefix and after is None:
            return iter(self.kv_names)
        end = after_prefix(prefix) if prefix else None
        first, inclusive = (prefix, True) if after is None else (after, False)
        return self.kv_names.irange(first, end, (inclusive, False))  # type: ignore[no-any-return]

    def prefix_index(self, prefix: str, keys: list[str]) -> int:
        """Return the X-Consul-Index for a listing of `prefix`. `keys` are the existing keys under that prefix.

        A directory (a prefix that ends in "/") has a stored index. For any other prefix, the result is the highest
        index of the matching rows and tombstones. If too many keys match, the enclosing directory's index is used
        instead, which may be higher.

        The result never decreases. The number of keys can fall back below the limit only through a deletion, and that
        deletion's index is higher than any index returned before.
        """
        directory = directory_of(prefix)
        if directory == prefix or len(keys) > EXACT_PREFIX_KEYS_MAX:
            return self._directory_index(directory)
        rows = self.kv.rows
        index = max([rows[key].modify_index for key in keys], default=0)
        tombstones = self.tombstones.rows
        if tombstones:
            index = max(index, max([tombstones.get(key, 0) for key in self.names_under(prefix)], default=0))
        return max(self.floors.rows["kv"], index)

    def _key_index(self, key: str) -> int:
        row = self.kv.rows.get(key)
        return row.modify_index if row is not None else max(self.tombstones.rows.get(key, 0), self.floors.rows["kv"])

    def _directory_index(self, directory: str) -> int:
        return max(self.kv_directories.get(directory, 0), self.floors.rows["kv"])

    def _kv_changed(self, key: str, old: KVRow | None, new: KVRow | None) -> None:
        if old is None:
            if key not in self.tombstones.rows:
                self.kv_names.add(key)
            before = ""
        else:
            before = old.session
        if new is None:
            if key not in self.tombstones.rows:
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
        if key in self.kv.rows:
            return
        if old is None:
            self.kv_names.add(key)
        elif new is None:
            self.kv_names.remove(key)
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
        keys = self.kv.rows
        tombstones = self.tombstones.rows
        self.kv_names.update([key for key in dict(rows) if key not in keys and key not in tombstones])
        for key, index in rows:
            tombstones[key] = index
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

    If the key is locked, `ending` is recorded in the lock history as the reason why its holder lost the lock.
    """
    tables = tx.tables
    tx.put(tables.tombstones, key, tx.index)
    old = tx.delete(tables.kv, key)
    if old is not None and old.session:
        end_hold(tx, key, old.session, ending)
    tx.keys.append(key)
