"""Verifies and compares saved snapshots for `rostra snapshot`, by restoring them into an empty store in this process.

No server is involved. `save` writes to a temporary file, and renames it only when the snapshot is complete, on disk and
restorable.
"""

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from msgspec import Struct

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.storage.files import atomic_file
from rostra.server.backup.dump import DumpReader, load_dump
from rostra.server.backup.recovery_data import RecoveryData
from rostra.server.state import replay_rules
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.transaction import Tx
from rostra.server.state.history.versions import TABLE_PREFIX
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.agent_rows import keep_agent_rows
from rostra.server.state.transfer.restore import take_over
from rostra.wire.archive import FORMAT, Archive, Origin
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL

if TYPE_CHECKING:
    from rostra.runtime.storage.recovery_key import RecoveryKey

_INDEXES = frozenset(("create_index", "modify_index"))
#: Limit on the names that a restore preview lists for each kind of change.
NAMES_MAX = 10


class Saved(Struct, frozen=True):
    """A snapshot that has passed a trial restore."""

    origin: Origin
    bytes: int  # of the file
    tables: Tables
    recovery: RecoveryData | None = None  # if the cluster had a recovery key

    @property
    def rows(self) -> str:
        """The row counts as text, such as `12 kv, 3 nodes`."""
        return ", ".join(f"{len(t.rows)} {t.name}" for t in _shown(self.tables) if t.rows) or "no rows"

    def describe(self) -> list[tuple[str, str]]:
        """Return (label, value) of the fields that Consul shows for a snapshot, followed by Rostra's own."""
        origin = self.origin
        return [
            ("ID", origin.id),
            ("Size", str(origin.size)),
            ("Index", str(origin.at_index)),
            ("Term", str(origin.term)),
            ("Version", str(FORMAT)),
            ("Saved", f"{show_time(origin.saved_at_ms / 1000)} by Rostra {origin.version}"),
            ("Cluster", f"{origin.cluster_id} ({origin.datacenter})"),
            ("Rows", self.rows),
            ("Recovery key", self.recovery.key_id if self.recovery else "none"),
        ]


class Change(Struct, frozen=True):
    """The names of the rows that a restore adds, removes and changes in one table."""

    kind: str
    added: list[str]
    removed: list[str]
    changed: list[str]

    def describe(self, names_max: int = NAMES_MAX) -> Iterator[str]:
        """Yield a summary line and the changed names, or nothing if the table is unchanged."""
        kinds = (("added", "+", self.added), ("removed", "-", self.removed), ("changed", "~", self.changed))
        if counts := [f"{len(names)} {what}" for what, _, names in kinds if names]:
            yield f"{self.kind}: {', '.join(counts)}"
        for _, sign, names in kinds:
            for name in sorted(names)[:names_max]:
                yield f"  {sign} {name if name.isprintable() else ascii(name)}"
            if len(names) > names_max:
                yield f"  {sign} and {len(names) - names_max} more"


def look(file: IO[bytes], keep: Collection[str] = ()) -> Saved:
    """Verify a snapshot by restoring it into empty tables, and return the result. Raises BadRequest, TooLarge.

    `keep` names the parts of the state to skip, such as "ca".
    """
    archive = Archive(file)
    reader = DumpReader(archive.origin.level, keep)
    tables = load_dump(archive.state(), reader)
    return Saved(archive.origin, file.seek(0, 2), tables, reader.recovery)


def open_with_key(file: IO[bytes], key: RecoveryKey) -> Saved:
    """Load a snapshot together with its decrypted recovery data, which has private keys. Raises BadRequest,
    TooLarge.
    """
    saved = look(file)
    cluster_id = saved.origin.cluster_id
    data = saved.recovery
    if data is None:
        raise BadRequest(
            f"the snapshot of cluster {cluster_id} was saved before that cluster had a recovery key; key {key.id}"
            f" belongs to cluster {key.cluster_id}. Use a later snapshot, or see docs/operate/disaster-recovery.md"
        )
    if data.key_id != key.id:
        advice = "the key that the cluster had at that time" if key.cluster_id == cluster_id else "a matching pair"
        raise BadRequest(
            f"wrong recovery key: the snapshot belongs to cluster {cluster_id} and needs key {data.key_id}, but key"
            f" {key.id} belongs to cluster {key.cluster_id}. Use {advice}"
        )
    private = data.open(key, Archive(file).state())
    cluster = private.cluster.get("")
    if cluster is None or (cluster.cluster_id, cluster.datacenter) != (cluster_id, saved.origin.datacenter):
        raise BadRequest("the snapshot was modified after it was saved: its header names another cluster")
    for table, recovered in zip(saved.tables.all, private.all):
        if table.stays or table.part == "ca" or table.name in ("token-keys", "token-secrets"):
            table.take_over(recovered, wholly=True)
    return saved


def save(path: Path, pieces: Iterable[bytes]) -> Saved:
    """Write a snapshot atomically and verify it. A failure leaves `path` unchanged. Raises OSError, BadRequest,
    TooLarge.
    """
    with atomic_file(path) as file:
        for piece in pieces:
            file.write(piece)
        return look(file)


def changes(
    present: Tables, saved: Tables, *, keeps_replicated: bool = False, level: int = LEVEL, is_foreign: bool = False
) -> list[Change]:
    """Return the changes that a restore would make to each table.

    `present` is the cluster's current state, and `saved` is the snapshot's state. Neither argument is usable
    afterwards. `level` is the cluster's feature level, and `is_foreign` means that another cluster saved the snapshot.
    """
    before = {table.name: dict(table.rows) for table in _shown(present)}
    take_over(saved, present, keeps_replicated=keeps_replicated)
    if level >= replay_rules.RESTORE_KEEPS_AGENT_ROWS:
        keep_agent_rows(Tx(saved), present, is_foreign=is_foreign)
    return [_compared(table, before[table.name]) for table in _shown(saved)]


def _shown(tables: Tables) -> Iterator[Table[object, object]]:
    """Yield the tables that a restore preview shows: those of named user objects, without the servers' internal
    tables.
    """
    of_users = (table for table in tables.all if table.make is not None and table.stays is not True)
    return (table for table in of_users if not table.name.startswith(TABLE_PREFIX))


def _compared(table: Table[object, object], before: dict[object, object]) -> Change:
    rows = table.rows
    return Change(
        table.name,
        [_name(table, key) for key in rows if key not in before],
        [_name(table, key) for key in before if key not in rows],
        [_name(table, key) for key, row in rows.items() if key in before and _differs(row, before[key])],
    )


def _differs(row: Any, other: Any) -> bool:
    """Return whether two rows differ in more than their indexes."""
    return row != other and any(a != b for name, a, b in zip(row._fields, row, other) if name not in _INDEXES)


def _name(table: Table[object, object], key: object) -> str:
    return "/".join(key) if isinstance(key, tuple) else str(key) or table.name
