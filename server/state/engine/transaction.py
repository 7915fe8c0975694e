"""How commands and queries access the state: `Tx` for writes, and `View` for reads.

A command changes rows only through `Tx.put` and `Tx.delete`. No change is visible before the command has finished. If
the command raises, all its changes are rolled back.

A *watch key* names data that a blocking query can wait on, such as `service:web`. `View` records the watch keys that a
query depends on. A command passes the watch keys that it affects to `Tx.invalidate`, which tells those queries that
their results may have changed. The indexes of watch keys advance only when the command commits.
"""

from typing import TYPE_CHECKING, Any, ClassVar, Protocol

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.effects import Effect
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import spend
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.engine.watch_keys import directory_of

if TYPE_CHECKING:  # `Tables` is made of the resources, whose commands and queries import this module
    from rostra.server.state.tables import Tables as Tables
else:
    Tables = object


Key = str | tuple[str, ...]
#: (table, key, old row, new row). A missing row is None.
Change = tuple[Table[Any, Any], Any, Any, Any]

#: The rows in one part of a command that uses `Tx.left`.
PART_ROWS = 256


class Leader(Protocol):
    """The leader's services for a command's `before_log(leader)` hook, such as the time or a secret's hash.

    The leader calls `before_log` before it appends a command to the Raft log. The hook returns the command to append:
    the same one, or a copy with the leader's decisions filled in. A transaction calls the hook of each of its
    operations. Validation that may change between versions, such as of auth method types, also belongs in the hook,
    because `apply` must behave the same in every version.
    """

    @property
    def tables(self) -> Tables: ...

    @property
    def has_outdated_holders(self) -> bool: ...

    def is_lock_delayed(self, key: str) -> bool: ...

    def hash_of(self, secret: str) -> str:
        """Return the keyed hash under which the state stores a token's secret."""

    def seal_secret(self, accessor: str, secret: str) -> str:
        """Return the token's encrypted secret, or "" if the cluster keeps only hashes. Raises NoLeader."""

    def acl_reset(self) -> int:
        """Return the index that an operator has written into `acl-bootstrap-reset` on this host, or 0."""

    def wall_ms(self) -> int: ...


class AclCommand:
    """A command that needs `acl:write`."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.acl_write()


class IntentionCommand:
    """A command that needs the permission to write the intentions of its `destination`."""

    __slots__ = ()
    destination: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.intention_write(self.destination)


class OperatorCommand:
    """A command that needs `operator:write`."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.operator_write()


class ServerCommand(OperatorCommand):
    """The base class of commands about the cluster itself, which only servers may propose."""

    __slots__ = ()
    servers_only: ClassVar[bool] = True


class OperatorQuery:
    """A query that needs `operator:read`."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.operator_read()


class PublicQuery:
    """A query that needs no permission to run; `visible` filters its rows."""

    __slots__ = ()

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return True


class CatalogQuery(PublicQuery):
    """A public query whose `visible` needs nothing but read permission on nodes and services."""

    __slots__ = ()

    def sees_all(self, can: Authorizer) -> bool:
        """Return True if `visible` is true for every possible row, as it is for the usual token of an agent."""
        return can.node_read_all("") and can.service_read_all("")


class UnfilteredQuery:
    """A query whose rows are not filtered: a caller who is `allowed` sees them all."""

    __slots__ = ()

    def visible(self, can: Authorizer, key: object, row: object) -> bool:
        return True


class VisibleByKey:
    """A query whose `visible` depends only on the key, so that it also tells who may learn of a row's removal."""

    __slots__ = ()


class Tx:
    """The transaction in which one command changes the state. Each change may pause the command (`pacing.py`)."""

    __slots__ = (
        "actor",
        "at_ms",
        "changes",
        "cluster_id",
        "effects",
        "index",
        "invalidated",
        "keys",
        "left",
        "noted",
        "replacement",
        "tables",
        "versioned_index",
    )

    def __init__(self, tables: Tables) -> None:
        self.tables = tables
        self.begin(0, "", 0, "")
        self.invalidated: list[tuple[str, Key | None]] = []
        #: Changed KV keys. Each invalidates its own watch key and those of its parent directories.
        self.keys: list[str] = []
        self.effects: list[Effect] = []
        self.replacement: tuple[Tables, int] | None = None
        #: Unless this is None, the store commits the changes so far, and applies the command again at the same index.
        #: Only for released commands whose checksums or versions depend on these parts. A new command needs none.
        self.left: Any = None
        self.changes: list[Change] = []
        self.noted = 0  # the number of `changes` that the store has passed to `Isolation.note`
        self.versioned_index = 0  # of the last command that added to the history, which bypasses `changes`

    def begin(self, index: int, cluster_id: str, at_ms: int, actor: str) -> None:
        """Start the next command. The previous command's changes must have been committed or rolled back."""
        self.index = index  # the modify_index of the rows that this command writes
        self.cluster_id = cluster_id
        self.at_ms = at_ms  # the leader's clock, which may jump: only for display and for the history
        self.actor = actor

    def put[K, R](self, table: Table[K, R], key: K, row: R) -> None:
        self.changes.append((table, key, table.get(key), row))  # first, because the table's callback may pause
        try:
            table.put(key, row)
        except Exception:
            self.changes.pop()  # a rollback would run the broken callback again
            raise
        spend()

    def put_key(self, row: KVRow, old: KVRow | None) -> None:
        """Set a KV row: the fast path of `put` for the busiest table. `old` is the current row."""
        kv = self.tables.kv
        key = row.key
        kv.rows[key] = row
        if old is None or old.session != row.session:
            kv.changed(key, old, row)  # type: ignore[misc]
        self.changes.append((kv, key, old, row))
        spend()

    def delete[K, R](self, table: Table[K, R], key: K) -> R | None:
        """Delete a row and return it, or None if there was none."""
        old = table.get(key)
        if old is not None:
            self.changes.append((table, key, old, None))
            try:
                table.remove(key)
            except Exception:
                self.changes.pop()
                raise
            spend()
        return old

    def invalidate(self, watch_key: str, key: Key | None = None) -> None:
        """Mark the query results that depend on `watch_key` as changed.

        `key` identifies the one result row that changed. None means that any row may have changed.
        """
        self.invalidated.append((watch_key, key))
        spend()

    def effect(self, effect: Effect) -> None:
        """Record a side effect, such as starting a session's TTL timer, for the server to carry out after the commit.

        Effects are not part of the replicated state.
        """
        self.effects.append(effect)

    def become(self, tables: Tables, index: int) -> None:
        """Replace the whole state with the restored `tables`, at `index`. This must be a command's last step."""
        self.replacement = tables, index

    def rollback(self) -> None:
        """Undo all changes in reverse order, which also restores the derived data."""
        while self.changes:
            spend()
            table, key, old, _ = self.changes[-1]
            if old is None:
                table.remove(key)
            else:
                table.put(key, old)
            self.changes.pop()
        self.noted = 0
        self.invalidated.clear()
        self.keys.clear()
        self.effects.clear()
        self.left = None


class View:
    """A query's read access to the tables, which records what the result depends on.

    `watch_keys` and the result's `index` are complete once `query.keys(view)` has returned.
    """

    __slots__ = ("watch_keys", "broad_keys", "empty_prefix", "index", "tables")

    def __init__(self, tables: Tables) -> None:
        self.tables = tables
        self.watch_keys: list[str] = []
        self.broad_keys: tuple[str, ...] = ()
        self.empty_prefix: str | None = None  # that of a KV listing without keys
        self.index = tables.replaced.rows.get("", 1)

    def reads(self, watch_key: str) -> None:
        """Record that the result depends on `watch_key`."""
        self.watch_keys.append(watch_key)
        index = watch_key_index(self.tables, watch_key)
        if index > self.index:
            self.index = index

    def reads_broadly(self, watch_key: str) -> None:
        """Record that every row of the result depends on `watch_key`, whichever row an invalidation of it names."""
        self.reads(watch_key)
        self.broad_keys += (watch_key,)

    def reads_prefix(self, prefix: str) -> None:
        """Record that the result depends on all current and future KV keys that begin with `prefix`.

        As in Consul, an empty listing has the index of the last write to any key.
        """
        if not self.tables.has_keys(prefix):
            self.empty_prefix = prefix
            prefix = ""
        self.watch_keys.append("kvdir:" + directory_of(prefix))
        self.index = max(self.index, self.tables.prefix_index(prefix))


def watch_key_index(tables: Tables, watch_key: str) -> int:
    """Return the index of the last change to `watch_key`.

    There may be no record of that change, for example after a tombstone was reaped. The resource that owns the watch
    key then supplies the index.
    """
    index = tables.watch_keys.rows.get(watch_key)
    if index is not None:
        return index
    family, _, name = watch_key.partition(":")
    index_of = tables.index_of.get(family)
    return index_of(name) if index_of is not None else 1
