"""The commands with which a secondary's leader stores what it has received from the primary datacenter.

They can write only the tables in `REPLICATED`. Each names the *stream* that it belongs to. A stream ends when another
one is claimed or the site's primary changes, so neither a previous leader nor a previous primary can write any more.

Replicated rows keep the primary's indexes, so a compare-and-set that is forwarded to the primary needs no translation.
The leader validates the rows before it proposes them (`server/federation/replication/validation.py`).
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, NamedTuple

import msgpack
from msgspec import Struct

from rostra.mesh.entries import INTENTIONS
from rostra.server.state.access.acl import HashKeyRow, PolicyRow, RoleRow, TokenRow, delete_token, permissions_changed
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import Key, ServerCommand, Tables, Tx
from rostra.server.state.federation.lineage import LineageRow, Span, Term, Writer, as_writer, stored_lineage
from rostra.server.state.federation.primary import PrimaryRow, followed, is_site_entry, put_primary
from rostra.server.state.mesh.config_entry import IntentionIndexRow, invalidate_queries
from rostra.server.state.mesh.intention import invalidate_intention
from rostra.server.state.mesh.peer_intention import keep_head_for_peers
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Conflict

#: The replicated tables, by their attribute of `Tables`. The names are sent over links and stored in the Raft log.
REPLICATED: Mapping[str, Any] = {
    "hash_keys": HashKeyRow,
    "policies": PolicyRow,
    "roles": RoleRow,
    "tokens": TokenRow,
    "intentions": IntentionRow,
    "entries": ConfigEntryRow,
    "intention_indexes": IntentionIndexRow,
}
_OF_ACLS = ("hash_keys", "policies", "roles", "tokens")
#: The maximum number of staged chunks of one transaction.
CHUNKS_MAX = 16_384

#: A row of the table that is named first, or None for its deletion.
Change = tuple[str, Key, Any]

_pack = msgpack.Packer(use_bin_type=True).pack


class ReplicationRow(NamedTuple):
    """The progress of replication at a secondary."""

    stream: str = ""  # the only stream that may write
    primary: tuple[str, str, int] = ("", "", 0)  # the `PrimaryRow` under which that stream is valid
    primary_index: int = 0  # the index of the last complete batch
    at_ms: int = 0  # when that batch was stored, or last confirmed before an interruption


def table_of(tables: Tables, name: str) -> Table[Any, Any]:
    """Return the table with this name in `REPLICATED`."""
    table: Table[Any, Any] = getattr(tables, name)
    return table


def is_replicated(name: str, key: Key, row: object) -> bool:
    """Return False for the rows of replicated tables that stay at their site: local tokens and private keys."""
    if isinstance(row, TokenRow):
        return not row.is_local
    return name != "entries" or not is_site_entry(key[0])


def pack_change(name: str, key: Key, row: Any) -> bytes:
    """Encode a change. Fields with their default are omitted, so that a newer field is sent only once it is used."""
    if row is None:
        return _pack((name, key, None))  # type: ignore[no-any-return]
    defaults = row._field_defaults
    fields = {field: value for field, value in zip(row._fields, row) if defaults.get(field) != value}
    return _pack((name, key, fields))  # type: ignore[no-any-return]


def unpack_changes(chunk: bytes) -> Iterator[Change]:
    """Decode the concatenated results of `pack_change`. Raises BadRequest."""
    unpacker = msgpack.Unpacker(use_list=False)
    unpacker.feed(chunk)
    for name, key, fields in unpacker:
        if name not in REPLICATED:
            raise BadRequest(f"the table {str(name)[:64]!r} is not replicated")
        yield name, key, None if fields is None else decode_row(REPLICATED[name], fields, name)


def is_claimed(tables: Lookups, stream: str) -> bool:
    """Return True if this stream may write."""
    row = tables.replication.get("")
    return row is not None and row.stream == stream and row.primary == tables.primary.get("")


class ClaimStream(Struct, ServerCommand, frozen=True):
    """Make `stream` the only one that may write, and discard the chunks that an earlier one has staged."""

    kind: ClassVar[str] = "replication.claim"
    stream: str
    datacenter: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        if not self.datacenter or followed(tables) != self.datacenter:
            raise Conflict(f"this datacenter does not follow {self.datacenter}")
        for number in list(tables.replication_staged.rows):
            tx.delete(tables.replication_staged, number)
        old = tables.replication.get("") or ReplicationRow()
        primary = tables.primary.rows[""]
        index = old.primary_index if old.primary[0] == self.datacenter else 0
        tx.put(tables.replication, "", ReplicationRow(self.stream, primary, index, old.at_ms))


class StageReplicated(Struct, ServerCommand, frozen=True):
    """Stage chunk `number` of a transaction that is too large for one command. It has no effect yet."""

    kind: ClassVar[str] = "replication.stage"
    stream: str
    number: int
    changes: bytes

    def apply(self, tx: Tx) -> None:
        staged = tx.tables.replication_staged
        _check_stream(tx.tables, self.stream)
        if self.number != len(staged.rows) or self.number >= CHUNKS_MAX:
            raise Conflict(f"replicated chunk {self.number} is out of sequence")
        tx.put(staged, self.number, self.changes)


class ApplyReplicated(Struct, ServerCommand, frozen=True):
    """Apply `staged` staged chunks and then `changes`, as one transaction.

    `index` is the primary's index if this command completes a batch, or else 0. A secondary that has never reached
    its primary adopts `federation_id`. `changed` (the index of the primary's last change), `spans` and `terms` are the
    lineage of the resulting data. Raises Conflict for a stale stream, another federation or an older epoch.
    """

    kind: ClassVar[str] = "replication.apply"
    stream: str
    federation_id: str
    epoch: int
    changes: bytes = b""
    staged: int = 0
    index: int = 0
    changed: int = 0
    spans: tuple[Span, ...] = ()
    terms: tuple[Term, ...] = ()

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        if tx.left is None:
            self._check(tables)
        number, acl_changes = tx.left or (0, tables.acl_changes)
        tx.left = None
        if number < self.staged:
            _store(tx, tx.delete(tables.replication_staged, number) or b"")
            tx.left = (number + 1, acl_changes)
            return
        _store(tx, self.changes)
        if tables.acl_changes != acl_changes:
            permissions_changed(tx, only=[""])  # `_store` has invalidated the changed rows
        primary = PrimaryRow(followed(tables), self.federation_id, self.epoch)
        put_primary(tx, primary)
        row = tables.replication.rows[""]._replace(primary=primary)
        if self.index:
            row = row._replace(primary_index=self.index, at_ms=tx.at_ms)
        tx.put(tables.replication, "", row)
        if self.changed:
            tx.put(tables.lineage, "", LineageRow((as_writer(primary), self.changed), self.spans, terms=self.terms))

    def _check(self, tables: Tables) -> None:
        _check_stream(tables, self.stream)
        own = tables.primary.rows[""]
        if own.federation_id not in ("", self.federation_id) or self.epoch < own.epoch:
            raise Conflict("the replicated rows are of another federation, or of an older epoch")
        if self.staged != len(tables.replication_staged.rows):
            raise Conflict("the staged chunks of this transaction are incomplete")


class ConfirmCopy(Struct, ServerCommand, frozen=True):
    """Record that this secondary's data was still that of `primary` at its `index`, at the time `confirmed_ms`.

    An idle stream writes nothing, so the leader proposes this when the stream ends, and before a handover.
    """

    kind: ClassVar[str] = "replication.confirm"
    primary: Writer
    index: int
    confirmed_ms: int

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        progress = tables.replication.get("")
        if progress is None or progress.primary != self.primary or not 0 < progress.primary_index <= self.index:
            return
        tx.put(tables.replication, "", progress._replace(primary_index=self.index, at_ms=self.confirmed_ms))
        row = stored_lineage(tables)
        if followed(tables) and row.spans and row.spans[-1][0] == self.primary:
            writer, first, last, sites = row.spans[-1]
            spans = (*row.spans[:-1], (writer, first, max(last, self.index), sites))
            tx.put(tables.lineage, "", row._replace(spans=spans))


def overwrite(tables: Tables, changes: Iterable[Change]) -> None:
    """Put the primary's rows into the tables of a snapshot, before these become the state.

    A global token displaces a local token of the snapshot that has the same AccessorID or secret.
    """
    for name, key, row in paced(changes):
        table = table_of(tables, name)
        old = table.get(key)
        if old == row:
            continue
        if name == "tokens" and (row is None or old is None or old.hash != row.hash):
            displaced = tables.accessors.get(row.hash, "") if row is not None else ""
            for accessor in (str(key), displaced):
                tables.token_secrets.remove(accessor)
                tables.tokens.remove(accessor)
        if row is None:
            table.remove(key)
        else:
            table.put(key, row)


def _check_stream(tables: Tables, stream: str) -> None:
    if not is_claimed(tables, stream):
        raise Conflict("this replication stream has ended: the leader or the primary datacenter has changed")


def _store(tx: Tx, chunk: bytes) -> None:
    """Store a chunk of changes, and invalidate the queries that they affect."""
    for name, key, row in paced(unpack_changes(chunk)):
        table = table_of(tx.tables, name)
        old = table.get(key)
        # The leader has checked this too, but a local token may have been created since.
        if old == row or not (is_replicated(name, key, old) and is_replicated(name, key, row)):
            continue
        if name == "tokens" and (row is None or (old is not None and old.hash != row.hash)):
            delete_token(tx, str(key))  # with its sealed secret, if this site was the primary once
        if row is None and old is not None and table is tx.tables.entries and old.entry["Kind"] == INTENTIONS:
            keep_head_for_peers(tx, old.entry["Name"].lower())
        if row is None:
            tx.delete(table, key)
        else:
            tx.put(table, key, row)
        _invalidate(tx, name, key)


def _invalidate(tx: Tx, name: str, key: Any) -> None:
    if name in _OF_ACLS:
        permissions_changed(tx, permissions=False, only=[key])
    elif name == "intentions":
        invalidate_intention(tx, key[1].lower(), key)
    elif name == "intention_indexes":
        invalidate_intention(tx, key)
    elif key[0] == INTENTIONS:
        invalidate_intention(tx, key[1])
    else:
        invalidate_queries(tx, key)


class ReplicationResource(Resource, commands=(ClaimStream, StageReplicated, ApplyReplicated, ConfirmCopy)):
    """The progress of replication, and the staged chunks of a large transaction."""

    def declare(self) -> None:
        self.replication: Table[str, ReplicationRow] = Table(
            "replication", ReplicationRow, key=lambda _: "", stays=True
        )
        self.replication_staged: Table[int, bytes] = Table("replication-staged", stays=True)
