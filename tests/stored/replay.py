"""Replays an archive's Raft logs with this version's state machine, and compares the state with the release's."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgpack

from rostra.server.raft.persistence import snapshots
from rostra.server.raft.persistence.disk import DirectoryDisk
from rostra.server.raft.persistence.journal_replay import inspect_journal
from rostra.server.raft.pysyncobj_adapter import BATCH
from rostra.server.state.engine.effects import Defect
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables
from tests.stored.archive import Node
from tests.stored.making.inside import describe
from tests.support.entries import apply
from tests.support.state.log import loaded


class RaftLog(NamedTuple):
    """A server's newest snapshot, if it has one, and the commands after it."""

    snapshot_index: int
    chunks: list[bytes]
    entries: list[bytes]


def raft_log(node: Node) -> RaftLog:
    disk = DirectoryDisk(node.data / "server/raft", lock=False)
    journal = inspect_journal(disk)
    assert journal.damage == ""
    snapshot, problems = snapshots.newest(disk, journal.cluster_id)
    assert problems == []
    after = snapshot.index if snapshot else 0
    batches = [data[1:] for data, index, _ in journal.entries if index > after and data[:1] == BATCH]
    entries = [entry for batch in batches for entry in msgpack.unpackb(batch)]
    return RaftLog(after, list(snapshots.chunks(disk, snapshot)) if snapshot else [], entries)


def replay(entries: Iterable[bytes], chunks: Iterable[bytes] = (), until: int | None = None) -> Store:
    """Load a snapshot, and apply entries until the state has the index `until`. Raises the error of any `Defect`."""
    store = loaded(chunks) if chunks else Store()
    for entry in entries:
        if store.index == until:
            break
        for effect in apply(store, entry).effects:
            if isinstance(effect, Defect):
                raise effect.error
    return store


def state_differences(released: Mapping[str, Any], store: Store) -> list[str]:
    """List the differences between a release's state and a store, in the rows and in the checksums."""
    ours = describe(store)
    found = row_differences(released["rows"], store.tables, released["rows"].keys() | ours["rows"].keys())
    for name in ("index", "history", "clients"):
        if released[name] != ours[name]:
            found.append(f"{name}: {released[name]} became {ours[name]}")
    return found


def row_differences(released: Mapping[str, Any], state: Tables, names: Iterable[str]) -> list[str]:
    """List the differences in these tables. A field that the release lacks must have its default."""
    tables = {table.name: table for table in state.all}
    found = []
    for name in sorted(names):
        table = tables[name]
        before = released.get(name, {})
        after = msgpack.unpackb(msgpack.packb(dict(table.rows)), use_list=False, strict_map_key=False)
        for key in before.keys() | after.keys():
            if name == "floors" and before.get(key, 1) == after.get(key, 1):
                continue  # every release starts with the index 1 for each table that it knows
            if _widened(before.get(key), table.make) != after.get(key):
                found.append(f"{name}[{key!r}]: {before.get(key)!r} became {after.get(key)!r}")
    return found


def _widened(row: Any, make: Any) -> Any:
    """Return a release's row with the defaults of the fields that were added later."""
    if row is None or not hasattr(make, "_fields"):
        return row
    return (*row, *(make._field_defaults[name] for name in make._fields[len(row) :]))
