"""The replicated state of a live migration from Consul: its phase, its hosts, and the import of keys and sessions.

The *home* is the cluster that accepts writes. One *writer*, the leader's coordinator (`server/migration/`), changes the
phase. Each of its commands names its claim, so that a delayed command of an earlier writer changes nothing.

`server/migration/__init__.py` defines the terms.
"""

from typing import Any, ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state import replay_rules
from rostra.server.state.engine.effects import BecameHome, MigrationBegun, SessionCreated
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import KVRow, session_row
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tables, Tx, UnfilteredQuery, View
from rostra.server.state.key_value.kv import IMPORTED, remove_row, write_row
from rostra.server.state.key_value.lock import Ending, begin_hold, lose_lock, session_of
from rostra.server.state.key_value.session import end_session, touch_session
from rostra.server.state.transfer.restore import INDEX_MARGIN
from rostra.wire.errors import Conflict

FOLLOWING = "following"
CUTTING_OVER = "cutting-over"
WRITING_BEHIND = "writing-behind"
GOING_BACK = "going-back"
FINAL = "final"
#: The phases that may follow each phase. "" is the end of the migration.
_NEXT = {
    FOLLOWING: (CUTTING_OVER, ""),
    CUTTING_OVER: (WRITING_BEHIND, FOLLOWING),
    WRITING_BEHIND: (GOING_BACK, FINAL),
    GOING_BACK: (FOLLOWING, WRITING_BEHIND),
    FINAL: ("",),
}
_WATCH_KEY = "table:migration"
NOT_MIGRATING = "this cluster is not migrating: begin with `rostra migrate follow`"


class PhaseRow(NamedTuple):
    """A phase, or "" without a migration. `epoch` is the index at which it began."""

    phase: str = ""
    epoch: int = 0

    @property
    def is_consul_home(self) -> bool:
        return self.phase in (FOLLOWING, CUTTING_OVER)

    @property
    def holds_writes(self) -> bool:
        return self.phase in (CUTTING_OVER, GOING_BACK)


class MigrationRow(NamedTuple):
    phase: str
    addresses: tuple[str, ...]  # of Consul's HTTP API
    credentials: str  # for those addresses; encrypted
    own: tuple[str, ...] = ()  # the ACL objects that only Rostra has ever had, which the copy keeps
    writer: int = 0  # the index of the latest claim
    is_frozen: bool = False  # on the way back: Rostra no longer accepts writes
    agents: tuple[str, ...] = ()  # the nodes that run a Consul agent, in lower case
    bypassed: tuple[str, ...] = ()  # what was changed directly in Consul after the cut-over
    shared_root: str = ""  # the ID of a mesh root whose key Consul has


def phase_of(tables: Lookups) -> PhaseRow:
    row = tables.migration.get("")
    return PhaseRow(row.phase if row is not None else "", tables.watch_keys.get(_WATCH_KEY) or 0)


def current_migration(tables: Lookups, writer: int | None = None) -> MigrationRow:
    """Return the migration. Raises Conflict if there is none, or if `writer` is not its latest claim."""
    row = tables.migration.get("")
    if row is None:
        raise Conflict(NOT_MIGRATING)
    if writer not in (None, row.writer):
        raise Conflict("another leader has taken over the migration")
    return row


class BeginMigration(Struct, ServerCommand, frozen=True):
    """Begin to follow Consul, or replace the addresses and credentials of a migration."""

    kind: ClassVar[str] = "migration.begin"
    addresses: tuple[str, ...]
    credentials: str
    own: tuple[str, ...] = ()
    consul_index: int = 0

    def apply(self, tx: Tx) -> None:
        table = tx.tables.migration
        if (row := table.get("")) is not None:
            tx.put(table, "", row._replace(addresses=self.addresses, credentials=self.credentials))
            return
        tx.put(table, "", MigrationRow(FOLLOWING, self.addresses, self.credentials, self.own))
        tx.invalidate(_WATCH_KEY)
        tx.effect(MigrationBegun())
        _raise_index(tx, self.consul_index)


class ClaimMigration(Struct, ServerCommand, frozen=True):
    """Become the writer. The result is the claim."""

    kind: ClassVar[str] = "migration.claim"

    def apply(self, tx: Tx) -> int:
        tx.put(tx.tables.migration, "", current_migration(tx.tables)._replace(writer=tx.index))
        return tx.index


class NoteMigration(Struct, ServerCommand, frozen=True):
    """Set the fields of the `MigrationRow` that are not None."""

    kind: ClassVar[str] = "migration.note"
    writer: int
    is_frozen: bool | None = None
    agents: tuple[str, ...] | None = None
    bypassed: tuple[str, ...] | None = None
    shared_root: str | None = None
    own: tuple[str, ...] | None = None

    def apply(self, tx: Tx) -> None:
        given = {name: getattr(self, name) for name in ("is_frozen", "agents", "bypassed", "shared_root", "own")}
        changed = {name: value for name, value in given.items() if value is not None}
        tx.put(tx.tables.migration, "", current_migration(tx.tables, self.writer)._replace(**changed))


class SetPhase(Struct, ServerCommand, frozen=True):
    """Enter a phase.

    To complete a cut-over, give Consul's index, its number of sessions, and the rest of each of its lock delays in ms.
    """

    kind: ClassVar[str] = "migration.phase"
    writer: int
    name: str
    consul_index: int = 0
    sessions: int = 0
    lock_delays: tuple[tuple[str, int], ...] = ()

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        row = current_migration(tables, self.writer)
        if self.name not in _NEXT[row.phase]:
            raise Conflict(f"the migration cannot go from {row.phase} to {self.name or 'its end'}")
        tx.invalidate(_WATCH_KEY)
        if not self.name:
            if tables.attached_hosts.rows:
                raise Conflict(f"host {min(tables.attached_hosts.rows)} is still attached")
            tx.delete(tables.migration, "")
            return
        tx.put(tables.migration, "", row._replace(phase=self.name, is_frozen=False))
        if (row.phase, self.name) == (CUTTING_OVER, WRITING_BEHIND):
            self._become_home(tx, row)

    def _become_home(self, tx: Tx, row: MigrationRow) -> None:
        tables = tx.tables
        for name in paced(row.agents):
            if not tables.attached_hosts.get(name):
                raise Conflict(f"host {name} is not fronted")
        if len(tables.sessions.rows) != self.sessions:
            raise Conflict("a check has failed in Rostra, and has ended a session that Consul still has")
        delays = dict(self.lock_delays)
        for key, past in paced(sorted(tables.past_holds.rows.items())):
            if past.lock_delay_ms and key not in delays:
                tx.put(tables.past_holds, key, past._replace(lock_delay_ms=0))
        for key in paced(sorted(tables.closed_locks.rows.keys() - delays.keys())):
            tx.delete(tables.closed_locks, key)
        tx.effect(BecameHome(self.lock_delays))
        _raise_index(tx, self.consul_index)


def _raise_index(tx: Tx, consul_index: int) -> None:
    index = max(tx.index, consul_index + INDEX_MARGIN)
    tx.put(tx.tables.replaced, "", index)
    tx.put(tx.tables.replaced, IMPORTED, index)
    tx.become(tx.tables, index)


class SetHost(Struct, ServerCommand, frozen=True):
    """Record whether an attached host is fronted. None: the host is not attached."""

    kind: ClassVar[str] = "migration.host"
    node: str
    is_fronted: bool | None = None

    def apply(self, tx: Tx) -> None:
        current_migration(tx.tables)
        if self.is_fronted is None:
            tx.delete(tx.tables.attached_hosts, self.node)
        else:
            tx.put(tx.tables.attached_hosts, self.node, self.is_fronted)


class ImportRows(Struct, ServerCommand, frozen=True):
    """Store Consul's sessions and keys with their IDs, holders and indexes, and remove those that it no longer has."""

    kind: ClassVar[str] = "migration.import"
    writer: int
    sessions: tuple[tuple[Any, ...], ...] = ()
    keys: tuple[tuple[Any, ...], ...] = ()
    deleted_keys: tuple[str, ...] = ()
    ended_sessions: tuple[str, ...] = ()

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        current_migration(tables, self.writer)
        if not phase_of(tables).is_consul_home:
            raise Conflict("Consul is no longer the home")
        for fields in self.sessions:
            session = session_row(*fields)
            tx.put(tables.sessions, session.id, session)
            touch_session(tx, session.id)
            tx.effect(SessionCreated(session.id))
        for fields in self.keys:
            _import_key(tx, KVRow(*fields))
        if self.keys and tables.level >= replay_rules.IMPORT_FLOOR:
            # The rows have Consul's indexes. Without this, a listing's index would fall when a snapshot is loaded.
            tx.put(tables.floors, "kv", tx.index)
        for key in self.deleted_keys:
            if (old := tables.kv.get(key)) is not None:
                remove_row(tx, key, _ending(tables, "deleted", old.session))
        for session_id in self.ended_sessions:
            end_session(tx, session_id, Ending("destroyed"))


def _import_key(tx: Tx, row: KVRow) -> None:
    tables = tx.tables
    if row.session not in tables.sessions.rows:  # nothing would ever release the lock
        row = row._replace(session="")
    old = tables.kv.get(row.key)
    before = old or KVRow(row.key, b"")
    was_held_meanwhile = not row.session and row.lock_index > before.lock_index
    if was_held_meanwhile or before.session not in ("", row.session):
        lose_lock(tx, row.key, session_of(tables, before.session), _ending(tables, "released", before.session))
    if row.session not in ("", before.session):
        begin_hold(tx, row.key)
    write_row(tx, row, old)


def _ending(tables: Tables, why: str, session_id: str) -> Ending:
    """Assume that a lock delay began in Consul. The cut-over asks Consul which of these delays are real."""
    return Ending(why, lock_delay_ms=session_of(tables, session_id).lock_delay_ms)


class CurrentPhase(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {"": PhaseRow}."""

    kind: ClassVar[str] = "migration.phase"

    def keys(self, view: View) -> list[str]:
        view.reads(_WATCH_KEY)
        return [""]

    def row(self, view: View, key: str) -> PhaseRow:
        return phase_of(view.tables)


class MigrationResource(
    Resource,
    commands=(BeginMigration, ClaimMigration, NoteMigration, SetPhase, SetHost, ImportRows),
    queries=(CurrentPhase,),
):
    def declare(self) -> None:
        self.migration: Table[str, MigrationRow] = Table("migration", MigrationRow, key=lambda _: "", stays=True)
        #: Node name in lower case -> whether the host is fronted.
        self.attached_hosts: Table[str, bool] = Table("attached-hosts", stays=True)
