"""Transactions: several operations (parts) applied atomically as one command.

A part is a write (`kv.py`, `server/state/discovery/catalog.py`) or a *look*: a read, optionally with a condition. Each
part sees the changes of the earlier ones. If a part fails, the rest still run, so that all errors are reported; then
everything is rolled back. A transaction that writes needs permission for every part. A read-only transaction bypasses
the Raft log, through the RPC method `txn.read`, and omits the rows that the caller may not read.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, ClassVar

import msgpack
from msgspec import Struct

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.acl.refusal import refusal
from rostra.server.state.discovery.catalog import Deregister, Register, find
from rostra.server.state.engine.effects import LockClosed
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.protocols import Command
from rostra.server.state.engine.resource import Resource
from rostra.server.state.engine.rows import KVRow, ServiceRow
from rostra.server.state.engine.transaction import Leader, Tables, Tx
from rostra.server.state.key_value.kv import NEVER, DeleteKey, DeleteTree, SetKey, delayed
from rostra.wire.codec import Unknown, Vocabulary, encode_value
from rostra.wire.errors import BadRequest, Conflict, NotFound, RostraError, TooLarge
from rostra.wire.feature_level import width_at

PARTS_MAX = 128
#: The limit of a command without `is_large`. Stored entries were refused for it, and must be again.
SMALL_PARTS_MAX = 64
#: The limits of a transaction's results. Every server stores a result until its client acknowledges it.
SHOWN_ROWS_MAX = 2048
SHOWN_BYTES_MAX = 1 << 20
#: Keys that one read-only transaction may skip because the caller may not read them. It runs without yielding.
SKIPPED_ROWS_MAX = 16_384

Row = tuple[Any, ...]
#: ((position of a part, why it failed), ...) and ((position, a row that it shows), ...): one of them is empty.
Outcome = tuple[tuple[tuple[int, str], ...], tuple[tuple[int, Row], ...]]

_TOO_MUCH = (
    f"a transaction shows at most {SHOWN_ROWS_MAX} rows and {SHOWN_BYTES_MAX} bytes: read what is more outside of one"
)
_TOO_MANY_SKIPPED = (
    f"a transaction skips at most {SKIPPED_ROWS_MAX} keys that the token may not read: use a longer prefix, or ?recurse"
)

_pack = msgpack.Packer(use_bin_type=True).pack


class LookAtKey(Struct, frozen=True):
    """A transaction operation that reads a KV key, and can fail the transaction if a condition does not hold.

    `index` requires that modify_index. `session` requires that lock holder, or an unlocked key if it is "". `is_absent`
    requires that the key does not exist. With `or_empty`, a missing key is returned with an empty value instead of
    causing an error.
    """

    kind: ClassVar[str] = "look.key"
    key: str
    index: int | None = None
    session: str | None = None
    is_absent: bool = False
    or_empty: bool = False

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_read(self.key)

    def apply(self, tx: Tx) -> Sequence[Row]:
        row = tx.tables.kv.get(self.key)
        name = f'key "{self.key}"'
        if self.is_absent:
            if row is not None:
                raise Conflict(f"{name} exists")
            return ()
        if self.index is not None:
            checked = "index"
        elif self.session is not None:
            checked = "session"
        else:
            checked = ""
        if row is None and self.or_empty:
            return (KVRow(self.key, b""),)
        if row is None:
            raise NotFound(f"{f'failed to check {checked}, ' if checked else ''}{name} doesn't exist")
        if not checked:
            return (row,)
        if self.index not in (None, row.modify_index):
            raise Conflict(f"failed index check for {name}, current modify index {row.modify_index} != {self.index}")
        if self.session not in (None, row.session):
            raise Conflict(f'failed session check for {name}, current session "{row.session}" != "{self.session}"')
        return (_without_value(row),)


class LookAtTree(Struct, frozen=True):
    """Read the rows of all keys that begin with `prefix`."""

    kind: ClassVar[str] = "look.tree"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_read_all(self.prefix)

    def apply(self, tx: Tx) -> Iterable[Row]:
        return tx.tables.rows_under(self.prefix)


class LookAtCatalog(Struct, frozen=True):
    """A transaction operation that reads a service, a check or a node from the catalog.

    The node is selected by its name or by `node_id`.
    """

    kind: ClassVar[str] = "look.catalog"
    node: str = ""
    node_id: str = ""
    service_id: str | None = None
    check_id: str | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        row = self._row(tables)
        name = row.name if isinstance(row, ServiceRow) else getattr(row, "service_name", "")
        return can.node_read(self._node(tables)) and (not name or can.service_read(name))

    def apply(self, tx: Tx) -> Sequence[Row]:
        row = self._row(tx.tables)
        if row is None:
            raise NotFound(f"{_in_catalog(self.node, self.service_id, self.check_id)} doesn't exist")
        return (row,)

    def _node(self, tables: Tables) -> str:
        return tables.node_by_id.get(self.node_id.lower(), "") if self.node_id else tables.node_name(self.node)

    def _row(self, tables: Tables) -> Row | None:
        if "" in (self.service_id, self.check_id):  # an empty ID must not select the node
            return None
        return find(tables, self._node(tables), self.service_id, self.check_id)


LOOKS = (LookAtKey, LookAtTree, LookAtCatalog)
_LOOKS = Vocabulary(LOOKS)
_PARTS = Vocabulary((SetKey, DeleteKey, DeleteTree, Register, Deregister, *LOOKS))


class Transact(Struct, frozen=True):
    """Apply all operations of a transaction in order, or none. `parts` lists the operations as (kind, fields).

    `is_aborted` means that the agent has already refused another operation of the request. The operations then run only
    to report their own errors, and are always rolled back. The outcome has an additional error, at the position after
    the last operation.

    `is_large` must be set if there are more than `SMALL_PARTS_MAX` operations.
    """

    kind: ClassVar[str] = "txn.apply"
    made_of: ClassVar[str] = "parts"
    parts: tuple[tuple[str, dict[str, object]], ...]
    is_aborted: bool = False
    is_large: bool = False

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return all(part.allowed(can, tables) for part in self._decoded())

    def before_log(self, leader: Leader) -> Transact:
        """Run `before_log` of each part. Raises BadRequest for parts that no server could apply."""
        parts = self._decoded()
        logged = [part.before_log(leader) if hasattr(part, "before_log") else part for part in parts]
        return self if logged == parts else transact(logged, is_aborted=self.is_aborted)

    def apply(self, tx: Tx) -> Outcome:
        outcome = _run(self._decoded(), tx, _do)
        if self.is_aborted:
            outcome = (*outcome[0], (len(self.parts), "another operation of the transaction is invalid")), ()
        if outcome[0]:
            tx.rollback()
        return outcome

    def _decoded(self) -> list[Command[object]]:
        return _read(_PARTS, self.parts, PARTS_MAX if self.is_large else SMALL_PARTS_MAX)


def transact(parts: Iterable[object], *, is_aborted: bool = False) -> Transact:
    """Return the transaction command made of these parts."""
    encoded = tuple(map(encode_value, parts))
    return Transact(encoded, is_aborted, is_large=len(encoded) > SMALL_PARTS_MAX)


def denied_parts(
    parts: Sequence[tuple[str, object]], can: Authorizer, who: str, tables: Tables
) -> tuple[tuple[int, str], ...]:
    """Return (position, message) for each encoded part that the caller lacks a permission for. Raises BadRequest."""
    return _denied(enumerate(_read(_PARTS, parts)), can, who, tables)


def _denied(
    parts: Iterable[tuple[int, Command[object]]], can: Authorizer, who: str, tables: Tables
) -> tuple[tuple[int, str], ...]:
    def message(part: Command[object]) -> str:
        return refusal(who, can, lambda can: part.allowed(can, tables), repr(encode_value(part)[1]))

    return tuple((at, message(part)) for at, part in parts if not part.allowed(can, tables))


class Looks:
    """A read-only transaction, decoded from the parts that a peer sent. Raises BadRequest."""

    def __init__(self, parts: Sequence[tuple[str, object]]) -> None:
        self._parts = _read(_LOOKS, parts)
        self._skipped = 0
        #: Whether `outcome` has omitted something that the caller may not read.
        self.is_filtered = False

    def outcome(self, tables: Tables, can: Authorizer = EVERYTHING, who: str = "") -> Outcome:
        """Evaluate all parts at the current index, and return their outcome. `who` names the caller in errors.

        A condition on a key that the caller may not read is an error. A plain read of such a key returns nothing,
        whether or not the key exists.
        """
        checks = ((at, part) for at, part in enumerate(self._parts) if _is_check(part))
        if denied := _denied(checks, can, who, tables):
            return denied, ()
        return _run(self._parts, Tx(tables), lambda part, tx: self._readable_rows(part, tx, can))

    def _readable_rows(self, part: Command[Iterable[Row]], tx: Tx, can: Authorizer) -> Iterator[Row]:
        if part.allowed(can, tx.tables):
            yield from part.apply(tx)
        elif isinstance(part, LookAtTree):
            for row in part.apply(tx):
                if can.key_read(row[0]):
                    yield row
                    continue
                self.is_filtered = True
                self._skipped += 1
                if self._skipped > SKIPPED_ROWS_MAX:
                    raise TooLarge(_TOO_MANY_SKIPPED)
        else:
            self.is_filtered = True


def _is_check(part: object) -> bool:
    return isinstance(part, LookAtKey) and part != LookAtKey(part.key, or_empty=part.or_empty)


class TransactionResource(Resource, commands=(Transact,)):
    """The transaction command. This resource has no tables."""


def _read(known: Vocabulary, parts: Sequence[tuple[str, object]], limit: int = PARTS_MAX) -> list[Any]:
    if len(parts) > limit:
        raise BadRequest(f"Transaction contains too many operations ({len(parts)} > {limit})")
    return [known.decode(kind, fields) for kind, fields in parts]


def _run[R](parts: Iterable[R], tx: Tx, do: Callable[[R, Tx], Iterable[Row]]) -> Outcome:
    """Run all parts in order, continuing after errors, and return their errors or their rows."""
    errors: list[tuple[int, str]] = []
    shown: list[tuple[int, Row]] = []
    size = 0
    for at, part in enumerate(parts):
        try:
            for row in do(part, tx):
                # Once over the limit, stop collecting: each part may read a different prefix with gigabytes of values.
                size += len(_pack(row)) if size <= SHOWN_BYTES_MAX else 0
                if size > SHOWN_BYTES_MAX or len(shown) >= SHOWN_ROWS_MAX:
                    raise TooLarge(_TOO_MUCH)
                shown.append((at, row))
        except Unknown:
            raise
        except RostraError as e:
            errors.append((at, e.message))
    return (tuple(errors), ()) if errors else ((), tuple(shown))


def _do(part: Any, tx: Tx) -> Iterable[Row]:
    """Apply one part and return its rows, some of them read lazily. Raises RostraError if it fails."""
    tables = tx.tables
    if isinstance(part, SetKey) and part.acquire and tx.effects and _is_released(tx, part.key):
        part = delayed(part.key)
    needs_node = isinstance(part, Register) and part.skip_node_update and not part.cas
    if needs_node and tables.node_name(part.node) not in tables.nodes.rows:
        raise BadRequest("Missing node registration")
    done = part.apply(tx)
    if done is False:
        raise Conflict(_refusal(part))
    if isinstance(part, SetKey):
        return (_without_value(tables.kv.rows[part.key]),)
    if isinstance(part, Register):
        return (_at_level(part.registered(tables), tables),)
    if isinstance(part, LookAtCatalog):
        return [_at_level(row, tables) for row in done]
    return () if done is True else done


def _at_level(row: Any, tables: Tables) -> Any:
    """Return the row without fields above the current feature level: all servers must compute the same result."""
    row_type: Any = type(row)  # mypy does not know that a class is hashable
    width = width_at(row_type, tables.level)
    return row if width is None else row[:width]


def _is_released(tx: Tx, key: str) -> bool:
    """Return True if an earlier operation of the transaction ended the session that held `key`, starting a lock
    delay.
    """
    return any(isinstance(effect, LockClosed) and effect.key == key for effect in paced(tx.effects))


def _refusal(part: Any) -> str:
    """Return the error message for an operation that returned False, as after a failed compare-and-set or lock."""
    match part:
        case SetKey(cas=at) if at == NEVER:
            return f'failed to lock key "{part.key}" due to lock delay'
        case SetKey(acquire=str()):
            return f'failed to lock key "{part.key}", lock is already held'
        case SetKey(release=str()):
            return f'failed to unlock key "{part.key}", lock isn\'t held, or is held by another session'
        case SetKey():
            return f'failed to set key "{part.key}", index is stale'
        case DeleteKey():
            return f'failed to delete key "{part.key}", index is stale'
        case Deregister():
            return f"failed to delete {_in_catalog(part.node, part.service_id, part.check_id)}, index is stale"
        case _:
            named = _in_catalog(part.node, *part.ids)
            return f"failed to set {named}, index is stale"


def _in_catalog(node: str, service_id: str | None, check_id: str | None) -> str:
    if service_id is not None:
        return f'service "{service_id}" on node "{node}"'
    return f'node "{node}"' if check_id is None else f'check "{check_id}" on node "{node}"'


def _without_value(row: KVRow) -> KVRow:
    return row._replace(value=b"")
