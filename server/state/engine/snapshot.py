"""Serialize the replicated state into snapshot chunks, and load it back.

The generator `capture` first copies the tables in small steps, and yields None after each step. Rows are immutable, so
copying references suffices. No log entry may be applied until the first chunk is yielded. `capture` then encodes the
copy, one small chunk at a time. Rows have only the fields of the cluster's current feature level, so all servers can
read them.

`dump` makes a backup in the same way. A backup omits the rows that describe the cluster itself, such as its members, so
that it can be restored into another cluster (`server/state/transfer/restore.py`).

`Loader` builds a new state from the chunks, and rebuilds derived data such as lookup indexes.

Each chunk is a msgpack array. The chunks come in this order:

    ["state", format, index, history]  [table, rows]…  ["clients", [[id, first, used, [sequence, result…]]…]]…  ["end"]
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Protocol

import msgpack
from msgspec import Struct, field

from rostra.server.state.engine.dedup import Clients
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.transaction import Tables
from rostra.wire.feature_level import LEVEL

FORMAT = 1
CLIENTS = "clients"

_pack = msgpack.Packer(use_bin_type=True).pack

#: Rows copied in one step: about 0.5 ms if they are scattered in memory.
COPY_ROWS = 20_000
#: The cost of copying one client, counted in rows. Each of its results costs two more.
_ROWS_OF_A_CLIENT = 20
#: The size limits of a chunk: about 0.2 ms to pack, 1 ms to load. A single larger row has a chunk of its own.
CHUNK_ROWS = 256
CHUNK_BYTES = 256 << 10


class State(Protocol):
    """The attributes of a `Store` that a snapshot captures."""

    index: int
    history: int
    tables: Tables
    clients: Clients


def capture(store: State) -> Iterator[bytes | None]:
    """Yield None after each step of copying the store, and then the chunks of the snapshot.

    No log entry may be applied until the first chunk is yielded.
    """
    index = store.index
    history = store.history
    copies = yield from _copied(store, lambda table: table.rows)
    clients: list[tuple[str, int, int, list[object]]] = []
    copied_rows = 0
    for client_id, client in store.clients.rows.items():
        clients.append(
            (client_id, client.first, client.used, [part for pair in client.results.items() for part in pair])
        )
        copied_rows += _ROWS_OF_A_CLIENT + 2 * len(client.results)
        if copied_rows > COPY_ROWS:
            copied_rows = 0
            yield None
            if store.index != index:
                raise RuntimeError("an entry was applied while a snapshot copied the clients")
    yield _pack(("state", FORMAT, index, history))
    for name, rows in copies:
        yield from _chunks(name, _used_up(rows))
    yield from _chunks(CLIENTS, _parts(_used_up(clients)))
    yield _pack(("end",))


class Dump(Struct, frozen=True):
    """A backup of the users' data at `index`. Rows are immutable, so `chunks` yields the same bytes on every call."""

    index: int
    history: int
    rows: dict[str, list[Any]]  # by table
    #: The rows that belong to the cluster itself, if it has a recovery key. `chunks` does not include them.
    own_rows: dict[str, list[Any]] = field(default_factory=dict)

    def chunks(self) -> Iterator[bytes]:
        yield _pack(("state", FORMAT, self.index, self.history))
        for name, rows in self.rows.items():
            yield from _chunks(name, rows)
        yield _pack(("end",))


def dump(store: State) -> Iterator[Dump | None]:
    """Copy the state for a backup. Yield None after each step, and finally the `Dump`.

    The rows that describe the cluster itself, such as its members, are not part of the dump's chunks.
    """
    index = store.index
    history = store.history
    rows = dict((yield from _copied(store, lambda table: table.of_users())))
    own = (yield from _copied(store, _own_rows)) if store.tables.recovery_key.rows else []
    yield Dump(index, history, rows, {name: found for name, found in own if found})


def _own_rows[K, R](table: Table[K, R]) -> dict[K, R]:
    """Return a table's rows that describe the cluster itself, such as its members, which a backup's chunks omit.

    The staged chunks of a restore in progress are not included.
    """
    if callable(stays := table.stays):
        return {key: row for key, row in table.rows.items() if stays(key)}
    return table.rows if stays and table.name != "staged" else {}


def _copied(
    store: State, rows_of: Callable[[Table[object, object]], Mapping[object, Any]]
) -> Generator[None, None, list[tuple[str, list[object]]]]:
    """Copy the rows that `rows_of` selects from each table, and yield None after each small batch.

    The generator returns a list of (table name, rows in snapshot form).
    """
    index = store.index
    tables = store.tables
    copies: list[tuple[str, list[object]]] = []
    for table in tables.all:
        rows = rows_of(table)
        copied = list[object]()
        copies.append((table.name, copied))
        # A table whose rows do not contain their key is stored as (key, row) pairs.
        source = iter(rows.items() if table.make is None else rows.values())
        while part := list(islice(source, COPY_ROWS)):
            copied += part if table.width is None else [row[: table.width] for row in part]
            yield None
            if store.index != index or store.tables is not tables:
                raise RuntimeError("an entry was applied while a snapshot copied the tables")
    return copies


def _used_up[R](rows: list[R]) -> Iterator[R]:
    """Yield the items while removing them from the list, so that they are freed gradually.

    Freeing 200,000 rows at once would block the event loop for 5 ms.
    """
    rows.reverse()
    while rows:
        yield rows.pop()


def _parts(clients: Iterator[tuple[str, int, int, list[object]]]) -> Iterator[tuple[str, int, int, list[object]]]:
    """Split each client's deduplication record into parts of at most CHUNK_ROWS results, each with the client's id."""
    for client_id, first, used, results in clients:
        for at in range(0, max(1, len(results)), 2 * CHUNK_ROWS):
            yield client_id, first, used, results[at : at + 2 * CHUNK_ROWS]


def _chunks(name: str, rows: Iterable[object]) -> Iterator[bytes]:
    head = b"\x92" + _pack(name)
    packed: list[bytes] = []
    size = 0
    for row in rows:
        data = _pack(row)
        if packed and (size + len(data) > CHUNK_BYTES or len(packed) >= CHUNK_ROWS):
            yield b"".join((head, b"\xdd", len(packed).to_bytes(4, "big"), *packed))
            packed = []
            size = 0
        packed.append(data)
        size += len(data)
    if packed:
        yield b"".join((head, b"\xdd", len(packed).to_bytes(4, "big"), *packed))


class Loader:
    """Rebuilds the replicated state from snapshot chunks.

    Call `feed` with each chunk and then `finish`. `Store.adopt` then installs the loaded state.
    """

    def __init__(self, tables: Tables) -> None:
        """Start loading into `tables`, which must be empty."""
        self.tables = tables
        self.clients = Clients()
        self.index = self.history = 0
        self._by_name: dict[str, Table[object, object]] = {table.name: table for table in self.tables.all}
        self._has_ended = False

    def feed(self, chunk: bytes) -> None:
        """Load one chunk. Raises ValueError."""
        try:
            name, *rest = msgpack.unpackb(chunk, use_list=False, strict_map_key=False)
        except Exception as e:  # the library raises a dozen types for bad input
            raise ValueError(f"a chunk of a snapshot is no msgpack array: {type(e).__name__}") from None
        if not self.index:
            if name != "state" or rest[0] != FORMAT:
                raise ValueError(f"a snapshot of the state in format {rest[:1]}, this version reads {FORMAT}")
            self.index, self.history = rest[1:3]
        elif name == "end":
            self._has_ended = True
        elif name == CLIENTS:
            for client_id, first, used, results in rest[0]:
                self.clients.load(client_id, first, used, zip(results[::2], results[1::2]))
        else:
            table = self._by_name.get(name)
            if table is None:
                raise ValueError(f"a snapshot with a table {name!r}: a newer version wrote it")
            table.load(_known(table, rest[0]))

    def finish(self) -> None:
        """Finish loading. Raises ValueError if the last chunk is missing, or the state needs a newer version."""
        if not self._has_ended:
            raise ValueError("a snapshot of the state without an end")
        if self.tables.level > LEVEL:
            raise ValueError(f"the cluster is at level {self.tables.level}, this version knows {LEVEL}")


def _known[K, R](table: Table[K, R], rows: Sequence[Sequence[object]]) -> Sequence[Sequence[object]]:
    """Drop the trailing row fields that only a newer version knows.

    Nothing is lost: such fields need a higher feature level than the cluster has, so they hold their defaults.
    """
    known = len(getattr(table.make, "_fields", ()))
    return [row[:known] for row in rows] if known and rows and len(rows[0]) > known else rows
