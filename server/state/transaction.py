"""How commands write and queries read: `Tx` with undo, and `View`, which notes what an answer depends on.

A command changes rows only through `Tx.put` and `Tx.delete`, and says with `Tx.invalidate` whose answers that changes.
Nothing outside sees a change before the command has ended; when it raises, everything is put back. Indexes move at
commit only.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar

from rostra.acl.authorizer import Authorizer
from rostra.server.state.resource import Table
from rostra.server.state.rows import KVRow
from rostra.server.state.watch_keys import directory_of

if TYPE_CHECKING:  # `Tables` is made of the resources, whose commands and queries import this module
    from rostra.server.state.tables import Tables as Tables
else:
    Tables = Any

K = TypeVar("K")
R = TypeVar("R")

Key = str | tuple[str, ...]

#: A command that has more rows than this to change does it in parts, see `Tx.left`: about a millisecond each.
PART_ROWS = 256


class Leader(Protocol):
    """What the leader knows that is not in the state, for commands with a `before_log(leader)`.

    That gives the command that goes into the log: itself, or another of its kind where something must be decided
    before. A command that is made of commands asks each of them. What a later version may know more of, such as the
    types of auth methods, is judged here too: `apply` has to do the same in every version.
    """

    @property
    def tables(self) -> Tables: ...

    def is_lock_delayed(self, key: str) -> bool: ...

    def hash_of(self, secret: str) -> str:
        """What the state knows a token's secret by."""

    def seal_secret(self, accessor: str, secret: str) -> str:
        """The encrypted secret of that token, or "" if the cluster keeps only hashes. Raises NoLeader."""

    def acl_reset(self) -> int:
        """The index that an operator has written into `acl-bootstrap-reset` on this host, or 0."""

    def wall_ms(self) -> int: ...


class OfServers:
    """A command about the cluster itself: servers propose it, and never agents."""

    __slots__ = ()
    servers_only: ClassVar[bool] = True

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.operator_write()


class OpenToAll:
    """A query that everybody may ask; `visible` says who sees a row."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return True


class Undivided:
    """A query that shows all of its rows to everybody who is `allowed` to ask."""

    __slots__ = ()

    def visible(self, can: Authorizer, key: Any, row: Any) -> bool:
        return True


class Tx:
    """One command on its way into the state."""

    __slots__ = (
        "actor",
        "at_ms",
        "changes",
        "cluster_id",
        "effects",
        "index",
        "keys",
        "left",
        "replacement",
        "tables",
        "touched",
    )

    def __init__(self, tables: Tables) -> None:
        self.tables = tables
        self.begin(0, "", 0, "")
        self.touched: list[tuple[str, Key | None]] = []
        #: Touched as well: keys of the KV table, each with the directories around it.
        self.keys: list[str] = []
        self.effects: list[tuple[Any, ...]] = []
        self.replacement: tuple[Tables, int] | None = None
        #: Set by a command that has done a part of its work, and is to be applied again at the same index for the next:
        #: what it needs to go on. Its value is the same each time. None: it is done.
        self.left: Any = None
        #: (table, key, the row before, the row after) of every change, in order; None: there is none.
        self.changes: list[tuple[Table[Any, Any], Any, Any, Any]] = []

    def begin(self, index: int, cluster_id: str, at_ms: int, actor: str) -> None:
        """The next command. The effects of the one before were taken or put back."""
        self.index = index  # what a row that is written now has as its modify_index
        self.cluster_id = cluster_id
        self.at_ms = at_ms  # for display only: nothing may be decided by it
        self.actor = actor

    def put(self, table: Table[K, R], key: K, row: R) -> None:
        self.changes.append((table, key, table.put(key, row), row))

    def put_key(self, row: KVRow, old: KVRow | None) -> None:
        """As `put`, for the table with by far the most changes; `old` is the row that is there."""
        kv = self.tables.kv
        key = row.key
        kv.rows[key] = row
        if old is None or old.session != row.session:
            kv.changed(key, old, row)  # type: ignore[misc]
        self.changes.append((kv, key, old, row))

    def delete(self, table: Table[K, R], key: K) -> R | None:
        """Drop a row; the row that was there."""
        old = table.remove(key)
        if old is not None:
            self.changes.append((table, key, old, None))
        return old

    def invalidate(self, watch_key: str, key: Key | None = None) -> None:
        """Answers that read `watch_key` may differ from now on; only in row `key`, unless it is None."""
        self.touched.append((watch_key, key))

    def effect(self, *effect: Any) -> None:
        """Something that each server's own clock has to know; no part of the state."""
        self.effects.append(effect)

    def become(self, tables: Tables, index: int) -> None:
        """These tables take the place of the present ones, at `index`. The last act of a command."""
        self.replacement = tables, index

    def rollback(self) -> None:
        """Put back every row, in reverse order, so that what is derived goes back the way it came."""
        for table, key, old, _ in reversed(self.changes):
            if old is None:
                table.remove(key)
            else:
                table.put(key, old)
        self.changes.clear()
        self.touched.clear()
        self.keys.clear()
        self.effects.clear()
        self.left = None


class View:
    """The state that one query evaluation sees. `watch_keys` and `index` are complete after `query.keys(view)`."""

    __slots__ = ("watch_keys", "index", "tables")

    def __init__(self, tables: Tables) -> None:
        self.tables = tables
        self.watch_keys: list[str] = []
        self.index = tables.replaced.rows.get("", 1)

    def reads(self, watch_key: str) -> None:
        """The answer depends on `watch_key`."""
        self.watch_keys.append(watch_key)
        index = watch_key_index(self.tables, watch_key)
        if index > self.index:
            self.index = index

    def reads_keys_under(self, prefix: str) -> list[str]:
        """The keys under `prefix`; the answer depends on them and on those that may come."""
        self.watch_keys.append("kvdir:" + directory_of(prefix))
        keys = self.tables.keys_under(prefix)
        index = self.tables.prefix_index(prefix, keys)
        if index > self.index:
            self.index = index
        return keys


def watch_key_index(tables: Tables, watch_key: str) -> int:
    """The index of the last change to what `watch_key` names; its floor when nothing is known of it."""
    index = tables.watch_keys.rows.get(watch_key)
    if index is not None:
        return index
    family, _, name = watch_key.partition(":")
    index_of = tables.index_of.get(family)
    return index_of(name) if index_of is not None else 1
