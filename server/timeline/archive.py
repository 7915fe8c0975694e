"""The SQLite file in which a server keeps timeline entries, within limits of age and size.

An entry's ID is a hash of what identifies the change, so adding it again has no effect. That makes it safe to replay
the Raft log, and to copy from several servers.

All methods block, and only one may run at a time. Rows go in and out as one JSON array per statement, because a thread
that stepped through rows would compete with the event loop for the interpreter lock at each of them.
"""

import json
import sqlite3
import uuid
from collections.abc import Callable
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import Any
from urllib.parse import quote

from rostra.runtime.storage import damaged_files
from rostra.server.state.history.timeline import Entry, Filed
from rostra.wire.methods.timeline import Batch, Cursor, TimelineQuery

BATCH_ROWS = 256
_BATCH_BYTES = 256 << 10
_SERVICES_CHARS_MAX = 16 << 10
_PRUNED_AT_ONCE = 64
_SCHEMA = """
    PRAGMA auto_vacuum = FULL;
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = NORMAL;
    PRAGMA wal_autocheckpoint = 256;
    PRAGMA journal_size_limit = 1048576;
    PRAGMA cache_size = -512;
    PRAGMA temp_store = MEMORY;
    BEGIN;
    CREATE TABLE IF NOT EXISTS entries (
        position INTEGER PRIMARY KEY AUTOINCREMENT,
        id INTEGER NOT NULL UNIQUE, at_ms INTEGER NOT NULL, kind TEXT, node TEXT, services TEXT, entry TEXT
    );
    CREATE INDEX IF NOT EXISTS by_time ON entries (at_ms);
    CREATE TABLE IF NOT EXISTS about (file TEXT, created_ms INTEGER, pruned_ms INTEGER);
    CREATE TABLE IF NOT EXISTS cursors (server TEXT PRIMARY KEY, file TEXT, position INTEGER);
    COMMIT;
"""
_INSERT = """
    INSERT OR IGNORE INTO entries (id, at_ms, kind, node, services, entry)
    SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]') AS at_ms, json_extract(value, '$[2]'),
        json_extract(value, '$[3]'), json_extract(value, '$[4]'), json_extract(value, '$[5]')
    FROM json_each(?) WHERE at_ms >= ?
"""
_AFTER = """
    SELECT json_group_array(json_array(id, at_ms, kind, node, services, json(entry))), max(position) FROM (
        SELECT *, sum(size) OVER (ORDER BY position) - size AS bytes_before FROM (
            SELECT *, length(entry) + length(services) AS size FROM entries WHERE position > ? ORDER BY position LIMIT ?
        )
    ) WHERE bytes_before < ?
"""
_FIND = """
    SELECT json_group_array(json_array(at_ms, position, json(entry))) FROM (
        SELECT at_ms, position, entry FROM entries
        WHERE at_ms BETWEEN :since_ms AND :at_ms AND (at_ms < :at_ms OR position < :position)
            AND instr(:kinds, '"' || kind || '"') AND :node IN ('""', node)
            AND (NOT :only_deleted OR json_extract(entry, '$[3]') = 'removed')
            AND (:service = '""' OR instr(services, :service))
        ORDER BY at_ms DESC, position DESC LIMIT :rows
    )
"""
_COLUMNS = """
    SELECT tables.name, columns.name FROM sqlite_master AS tables, pragma_table_info(tables.name) AS columns
"""
_HAS_INVALID_VALUES = """
    SELECT EXISTS (SELECT * FROM about WHERE typeof(file) != 'text' OR typeof(created_ms) != 'integer'
            OR typeof(pruned_ms) != 'integer')
        OR EXISTS (SELECT * FROM entries WHERE typeof(at_ms) != 'integer' OR typeof(services) != 'text'
            OR coalesce(json_array_length(entry), 0) < 5)
"""
#: SQLite's primary result codes that blame the host, and not the content of the file.
_HOST_ERRORS = (
    *(sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN),
    *(sqlite3.SQLITE_READONLY, sqlite3.SQLITE_BUSY),
)
_READ_ERRORS = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ)

#: Where an entry is in the order of time: its time, and its position in the file.
Place = tuple[int, int]


def row_of(filed: Filed, reported_ms: int = 0) -> tuple[object, ...]:
    """Return the row that stores an entry. `reported_ms` is its time by the clock of the agent that reported it."""
    entry, services = filed
    identity = json.dumps([reported_ms or entry.at_ms, *entry[1:8]]).encode()
    entry_id = int.from_bytes(blake2b(identity, digest_size=8).digest(), signed=True)
    names = "\n".join(map(_term, services))[:_SERVICES_CHARS_MAX]
    return entry_id, entry.at_ms, entry.kind, _term(entry.node), names, entry


def is_host_error(error: Exception) -> bool:
    """Return whether an error, such as a full disk, would also occur with a new file."""
    code = getattr(error, "sqlite_errorcode", 0)
    return isinstance(error, OSError | MemoryError) or (code & 0xFF in _HOST_ERRORS and code not in _READ_ERRORS)


def _term(name: str) -> str:
    """Return a name as it is searched: in lower case, in ASCII, and in quotes that do not occur within it."""
    return f'"{quote(name.lower())}"'


class Archive:
    """The file at `path`, which is opened on first use. If it is damaged, methods may raise any exception."""

    def __init__(self, path: Path, *, retention_ms: int, bytes_max: int, wall_ms: Callable[[], int]) -> None:
        self.path = path
        self._retention_ms = retention_ms
        self._bytes_max = bytes_max
        self._wall_ms = wall_ms
        self._connection: sqlite3.Connection | None = None
        self._is_header_checked = False

    @property
    def _database(self) -> sqlite3.Connection:
        if self._connection is None:
            self._check_header()
            has_crashed = Path(f"{self.path}-wal").exists()
            self.path.touch(mode=0o600)
            database = sqlite3.connect(self.path)
            try:
                database.executescript(_SCHEMA)
                with database:
                    database.execute(
                        "INSERT INTO about SELECT ?, ?, 0 WHERE NOT EXISTS (SELECT * FROM about)",
                        (str(uuid.uuid4()), self._wall_ms()),
                    )
                    if has_crashed:  # rows that others have copied may be lost, and their positions be used again
                        database.execute("UPDATE about SET file = ?", (str(uuid.uuid4()),))
            except BaseException:
                database.close()
                raise
            self._connection = database
        return self._connection

    def _check_header(self) -> None:
        """Detect damage that SQLite takes for a new or read-only file. Only once: a full disk leaves an empty file."""
        if not self._is_header_checked and self.path.is_file():
            with self.path.open("rb") as file:
                write_version = file.read(19)[18:]
            if write_version not in (b"\x01", b"\x02"):
                self.set_aside()
        self._is_header_checked = True

    def _value(self, statement: str) -> Any:
        return self._database.execute(statement).fetchone()[0]

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def is_damaged(self) -> bool:
        """Read the whole file, and return whether it is invalid. SQLite itself has no checksums."""
        self.close()
        try:
            with closing(sqlite3.connect(":memory:")) as empty:
                columns = set(empty.executescript(_SCHEMA).execute(_COLUMNS))
            if not columns <= set(self._database.execute(_COLUMNS)):
                return True
            if self._value("PRAGMA integrity_check(1)") != "ok" or self._value(_HAS_INVALID_VALUES):
                return True
            self._database.execute("SELECT * FROM cursors").fetchall()  # only reading finds invalid UTF-8
            batch = self.batch_after({"file": "", "position": 0})
            while json.loads(batch["rows"]) and batch["more"]:
                batch = self.batch_after(batch["next"])
        except Exception as error:
            return not is_host_error(error)
        return False

    def set_aside(self) -> None:
        """Set the damaged file aside. The next use creates an empty one."""
        self.close()
        Path(f"{self.path}-wal").unlink(missing_ok=True)
        Path(f"{self.path}-shm").unlink(missing_ok=True)
        remedy = "The server copies the health history from the other servers, if any. Look for disk errors in `dmesg`."
        damaged_files.set_aside(self.path, "its content is invalid", remedy)

    def add(self, rows: str) -> None:
        """Add a JSON array of rows from `row_of`, and delete the oldest entries beyond the limits."""
        with self._database as database:
            database.execute(_INSERT, (rows, self._oldest_allowed_ms()))
        self.prune()

    def prune(self) -> None:
        """Delete the entries that have expired, and the oldest ones while the file is too large."""
        with self._database as database:
            now_ms = self._wall_ms()
            database.execute("DELETE FROM entries WHERE at_ms < ?", (now_ms - self._retention_ms,))
            while self._used_bytes() > self._bytes_max:
                (last_ms,) = database.execute(
                    "SELECT max(at_ms) FROM (SELECT at_ms FROM entries ORDER BY at_ms LIMIT ?)", (_PRUNED_AT_ONCE,)
                ).fetchone()
                if last_ms is None:
                    break
                database.execute("DELETE FROM entries WHERE at_ms <= ?", (last_ms,))
                database.execute("UPDATE about SET pruned_ms = ?", (min(last_ms + 1, now_ms),))

    def _used_bytes(self) -> int:
        pages = self._value("PRAGMA page_count") - self._value("PRAGMA freelist_count")
        return int(pages * self._value("PRAGMA page_size"))

    def _oldest_allowed_ms(self) -> int:
        """Return the time before which entries are refused, or servers would copy back what they have pruned."""
        now_ms = self._wall_ms()
        pruned_ms: int = self._value("SELECT pruned_ms FROM about")
        return max(now_ms - self._retention_ms, pruned_ms if pruned_ms <= now_ms else 0)  # the clock may be set back

    def begins_ms(self) -> int:
        """Return the time before which the file has no entries."""
        created_ms: int = self._value("SELECT created_ms FROM about")
        first_ms: int = self._value("SELECT min(at_ms) FROM entries") or created_ms
        return max(min(created_ms, first_ms), self._oldest_allowed_ms())

    def find(self, query: TimelineQuery, before: Place) -> list[tuple[Place, Entry]]:
        """Return up to BATCH_ROWS matching entries that precede a place, newest first."""
        arguments = {
            "since_ms": max(query["since_ms"], self._wall_ms() - self._retention_ms),
            "at_ms": before[0],
            "position": before[1],
            "kinds": json.dumps(query["kinds"]),
            "node": _term(query["node"]),
            "service": _term(query["service"]),
            "only_deleted": bool(query.get("only_deleted")),
            "rows": BATCH_ROWS,
        }
        rows = sorted(json.loads(self._database.execute(_FIND, arguments).fetchone()[0]), reverse=True)
        return [((at_ms, position), Entry(*fields[: len(Entry._fields)])) for at_ms, position, fields in rows]

    # -- copying between servers ----------------------------------------------------------------------------------

    def batch_after(self, cursor: Cursor) -> Batch:
        """Return the next rows for another server. A cursor of another file starts at the beginning."""
        file = self._value("SELECT file FROM about")
        position = cursor["position"] if cursor["file"] == file else 0
        rows, last = self._database.execute(_AFTER, (position, BATCH_ROWS, _BATCH_BYTES)).fetchone()
        has_more = last is not None and last < self._value("SELECT max(position) FROM entries")
        return {"rows": rows, "next": {"file": file, "position": last or position}, "more": has_more}

    def cursor_of(self, server: str) -> Cursor:
        found = self._database.execute("SELECT file, position FROM cursors WHERE server = ?", (server,)).fetchone()
        file, position = found or ("", 0)
        return {"file": file, "position": position}

    def add_batch(self, server: str, batch: Batch) -> None:
        """Add another server's rows, and remember how far its file has been copied."""
        self.add(batch["rows"])
        with self._database as database:
            database.execute(
                "REPLACE INTO cursors VALUES (?, ?, ?)", (server, batch["next"]["file"], batch["next"]["position"])
            )
