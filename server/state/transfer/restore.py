"""Snapshot restore through the Raft log: chunks are staged one by one, and a final entry replaces the state.

Staged chunks are ordinary rows, included in Raft snapshots and log replay, so every server has all of them. Each server
builds the new tables while it applies the chunks, so the final entry only swaps them in. The rows that describe the
cluster itself are kept: its members, their keys and the deduplication table. The current ACL, CA or operator tables
(PARTS) are also kept if the snapshot has none. The new index is higher than those of both the old state and the
snapshot, so that a blocking query's index never decreases.

The catalog rows that agents own are kept too (`agent_rows.py`). Locks that change their holder are closed
(`restored_locks.py`).

A secondary also keeps its copy of what the primary owns, because the snapshot's copy may lack revocations.
"""

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

from msgspec import Struct

from rostra.server.state import replay_rules
from rostra.server.state.engine.effects import LockClosed
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.engine.transaction import OperatorCommand, ServerCommand, Tables, Tx
from rostra.server.state.engine.watch_keys import parent_directories
from rostra.server.state.federation.independence import is_newly_independent
from rostra.server.state.federation.lineage import last_replicated_change, lineage_of, new_span, only_for
from rostra.server.state.federation.primary import followed, has_reached_primary
from rostra.server.state.federation.replication import REPLICATED, Change, is_replicated, overwrite, table_of
from rostra.server.state.history.restoring import adapt_history, add_gaps
from rostra.server.state.key_value.lock import close_lock
from rostra.server.state.membership.departure import SettleTokens
from rostra.server.state.transfer.agent_rows import keep_agent_rows
from rostra.server.state.transfer.restored_locks import displaced_holders, take_displaced_locks
from rostra.wire.errors import BadRequest, Conflict

#: The maximum number of staged chunks: 1 GiB at 256 KiB each.
CHUNKS_MAX = 4096
#: The room that `RaiseIndex` leaves for the other cluster's further writes.
INDEX_MARGIN = 100_000_000
#: Far below 2**53, above which some JSON clients round numbers.
RAISED_INDEX_MAX = 1 << 48
_OTHER = "another state was sent meanwhile, or this one too slowly: nothing was replaced"


class StageState(Struct, ServerCommand, frozen=True):
    """Stage chunk `number` of a snapshot to restore (see `snapshot.py`). Chunk 0 discards what was staged before."""

    kind: ClassVar[str] = "state.stage"
    upload: str
    number: int
    chunk: bytes

    def apply(self, tx: Tx) -> bool:
        """Return True if the chunk was staged. If it is unreadable, discard all staged chunks and return False.

        Raises Conflict if the chunk is out of sequence, and BadRequest if there are too many chunks.
        """
        tables = tx.tables
        if self.number == 0:
            _drop_staged(tx)
            tables.coming = Loader(type(tables)())
        elif len(tables.staged.rows) != self.number or (self.upload, self.number - 1) not in tables.staged.rows:
            raise Conflict(_OTHER)
        elif self.number >= CHUNKS_MAX:
            raise BadRequest(f"a state has more than {CHUNKS_MAX} chunks")
        try:
            tables.coming.feed(self.chunk)
        except ValueError, TypeError, LookupError:
            _drop_staged(tx)
            return False
        tx.put(tables.staged, (self.upload, self.number), self.chunk)
        return True


class ReplaceState(Struct, ServerCommand, frozen=True):
    """Replace the state with the staged snapshot, once all chunks are sent. The new index is at least `index`.

    Only a snapshot of another cluster has an `index`.

    With `compared_at`, nothing is replaced if ACLs, entries or intentions have changed after that index. `followers`
    are the secondaries that the operator agreed to roll back too; it is None if the replicated rows stay the same.
    """

    kind: ClassVar[str] = "state.replace"
    upload: str
    chunks: int
    index: int = 0
    compared_at: int = 0
    followers: tuple[str, ...] | None = None

    def apply(self, tx: Tx) -> int:
        """Return the state's new index, or 0 if `compared_at` is outdated. Raises Conflict."""
        tables = tx.tables
        if len(tables.staged.rows) != self.chunks or (self.upload, self.chunks - 1) not in tables.staged.rows:
            raise Conflict(_OTHER)
        if 0 < self.compared_at < last_replicated_change(tables):
            return 0
        loaded: Loader = tables.coming
        _drop_staged(tx)
        index = max(tx.index, loaded.index + 1, self.index)
        new = loaded.tables
        if self.followers is not None and not followed(tables):
            earlier = lineage_of(tables, tx.index - 1)
            tx.put(tables.lineage, "", new_span(only_for(earlier.spans, self.followers), index, earlier.terms))
        add_gaps(new, loaded.index, index, tx.at_ms)
        adapt_history(new, tables, index, tx.at_ms, keeps_replicated=keeps_replicated(tables))
        take_over(new, tables, keeps_replicated=keeps_replicated(tables))
        if tables.level < replay_rules.RESTORE_CLOSES_LOCKS:  # this starts only timers
            for key, holder in displaced_holders(tables, new):
                close_lock(tx, key, holder)
        if tables.level >= replay_rules.RESTORE_KEEPS_AGENT_ROWS:
            _adapt_to_agents(tx, new, index, is_foreign=bool(self.index))
        if is_newly_independent(new):
            new.independence.put("", index)
        new.replaced.put("", index)
        tx.become(new, index)
        return index


class DropStagedState(Struct, ServerCommand, frozen=True):
    """Discard the staged chunks of an abandoned restore."""

    kind: ClassVar[str] = "state.unstage"
    upload: str

    def apply(self, tx: Tx) -> bool:
        """Return True if anything was discarded."""
        if (self.upload, 0) not in tx.tables.staged.rows:
            return False
        _drop_staged(tx)
        return True


class RaiseIndex(Struct, OperatorCommand, frozen=True):
    """Continue every query's index and every `LockIndex` far above another cluster's index, as a restore does."""

    kind: ClassVar[str] = "state.raise-index"
    above: int

    def apply(self, tx: Tx) -> int:
        """Return the minimum index of every query. It stays the same while half of the margin is left."""
        if not 0 < self.above <= RAISED_INDEX_MAX:
            raise BadRequest(f"Above must be between 1 and {RAISED_INDEX_MAX}")
        index = tx.tables.replaced.rows.get("", 0)
        if index < self.above + INDEX_MARGIN // 2:
            index = max(tx.index, self.above + INDEX_MARGIN)
            tx.put(tx.tables.replaced, "", index)
            tx.become(tx.tables, index)
        return index


def keeps_replicated(tables: Lookups) -> bool:
    """Return True if a restore at this site leaves what the primary owns as it is."""
    return tables.level >= replay_rules.RESTORE_KEEPS_REPLICATED and has_reached_primary(tables)


def take_over(new: Tables, old: Tables, *, keeps_replicated: bool = False) -> None:
    """Copy the rows that survive a restore from the current tables (`old`) into the restored tables (`new`).

    Rows that describe the cluster itself, such as its members, always survive. The ACL, CA and operator tables each
    survive if `new` has no rows for that group, because the operator excluded the group or the snapshot predates it. A
    node that is in both states keeps its current node ID, because its agent goes on registering with that ID.
    """
    there = {table.part for table in new.all if table.rows}
    if keeps_replicated:
        overwrite(new, list(_replicated_changes(new, old)))
        new.rebuild_tombstones()
    for old_table, new_table in zip(old.all, new.all):
        new_table.take_over(old_table, wholly=new_table.part not in ("", *there))
    name_of = new.node_by_id.get
    for name, node in paced(old.nodes.rows.items()):
        if node.id and name_of(node.id) != name:
            row = new.nodes.get(new.node_name(name))
            if row is not None:
                other = new.nodes.get(name_of(node.id, ""))
                if other is not None and other is not row and old.level >= replay_rules.RESTORE_UNIQUE_IDS:
                    new.nodes.put(other.name, other._replace(id=""))
                new.nodes.put(row.name, row._replace(id=node.id))


def _adapt_to_agents(tx: Tx, new: Tables, index: int, *, is_foreign: bool) -> None:
    """Make the restored locks, catalog and generated tokens agree with the current agents, before readers see them."""
    changes = Tx(new)
    changes.begin(index, tx.cluster_id, tx.at_ms, tx.actor)
    if new.level >= replay_rules.RESTORE_CLOSES_LOCKS:
        take_displaced_locks(changes, tx.tables)
    keep_agent_rows(changes, tx.tables, is_foreign=is_foreign)
    SettleTokens().apply(changes)
    # The store commits only `tx`. It needs only timers, because a restore counts as every other kind of effect.
    tx.effects += [effect for effect in paced(changes.effects) if isinstance(effect, LockClosed)]
    for watch_key, _ in paced(changes.invalidated):
        new.record_change(watch_key, index)
    for key in paced(changes.keys):
        new.kv_directories.update(dict.fromkeys(parent_directories(key), index))


def _replicated_changes(saved: Tables, current: Tables) -> Iterator[Change]:
    """Yield the changes that give the snapshot the current replicated rows."""
    for name in REPLICATED:
        rows = {key: row for key, row in paced(table_of(current, name).rows.items()) if is_replicated(name, key, row)}
        for key, row in paced(table_of(saved, name).rows.items()):
            if key not in rows and is_replicated(name, key, row):
                yield name, key, None
        yield from ((name, key, row) for key, row in paced(rows.items()))


def _drop_staged(tx: Tx) -> None:
    tables = tx.tables
    tables.coming = None
    for key in list(tables.staged.rows):
        tx.delete(tables.staged, key)


class ReplacementResource(Resource, commands=(StageState, ReplaceState, DropStagedState, RaiseIndex)):
    """The staged chunks of a restore, and the index of the last restore, which is the minimum index of every query."""

    def declare(self) -> None:
        self.staged: Table[tuple[str, int], bytes] = Table("staged", load=self._load_staged, stays=True)
        self.coming: Any = None  # the `Loader` of the staged chunks; not part of snapshots
        self.replaced: Table[str, int] = Table("replaced", stays=True)  # under "" and `kv.IMPORTED`

    def _load_staged(self, rows: Iterable[tuple[tuple[str, int], bytes]]) -> None:
        for (upload, number), chunk in rows:
            self.staged.put((upload, number), chunk)
            if number == 0:
                self.coming = Loader(type(self)())  # type: ignore[arg-type]
            self.coming.feed(chunk)
