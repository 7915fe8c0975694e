"""The rows of the history, their lookup indexes, and the permissions that they need."""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Annotated, NamedTuple

from sortedcontainers import SortedList

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention_marks import qualified
from rostra.mesh.entries import INTENTIONS, KINDS
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.watch_keys import after_prefix
from rostra.wire.feature_level import Since

#: The start of the name of each table of the history.
TABLE_PREFIX = "history-"
#: Invalidated by every change of the history, except by a key's new version, which the key's own watch keys cover.
WATCH_KEY = "table:history"

KV = "kv"
CONFIG = "config"
INTENTION = "intention"
POLICY = "policy"
ALWAYS_RECORDED = (CONFIG, INTENTION, POLICY)
#: The kind of entry that has no history, because it holds a private key.
SECRET_ENTRY = "inline-certificate"  # noqa: S105

#: The action of a version that is older than the history. Its index and time are those of its scope's reach.
EXISTING = "existing"
#: What a version costs in memory, besides its name and value.
ROW_BYTES = 700
#: Stands for a slash in a destination, which the legacy API allows. The rest of a name is in lower case.
ESCAPED_SLASH = "%2F"

VersionKey = tuple[str, int]


class VersionRow(NamedTuple):
    """An object from `since_index` until the change at `until_index`, which is 0 for the current version."""

    name: str
    title: str  # the name to which ACL rules apply, as it is spelled; or a policy's name
    value: bytes | None  # None: the object did not exist. It is msgpack, except for a key.
    flags: int
    action: str  # existing | created | changed | deleted
    since_index: int
    since_ms: int
    actor: str
    until_index: int = 0
    until_ms: int = 0
    until_actor: str = ""
    is_purged: bool = False
    #: If the write at `until_index` changed several objects: their number, and the length of the keys' common prefix.
    #: Both include objects without history, so an undo can tell what it lacks.
    write_objects: Annotated[int, Since(7)] = 0
    write_prefix_chars: Annotated[int, Since(7)] = 0


class ScopeRow(NamedTuple):
    """A scope and its reach. `prefix` is empty, except for keys."""

    kind: str
    prefix: str
    since_index: int
    since_ms: int


class GapRow(NamedTuple):
    """The history of `kind` knows nothing strictly between these two points."""

    kind: str
    since_index: int
    since_ms: int
    until_index: int
    until_ms: int


class LimitsRow(NamedTuple):
    """The earlier versions per object, the time for which a replaced version is kept, and the size for all keys."""

    versions: int = 50
    days: int = 30
    size_mib: int = 64

    def bytes_for(self, kind: str) -> int:
        """Return the size limit of a kind. Each has its own, so that busy keys do not displace the policies."""
        return (self.size_mib << 20) // (1 if kind == KV else 4)

    def problems(self) -> list[str]:
        checks = (
            (1 <= self.versions <= 1000, "the number of versions must be between 1 and 1000"),
            (1 <= self.days <= 3650, "the number of days must be between 1 and 3650"),
            (1 <= self.size_mib <= 256, "the size must be between 1 and 256 MiB"),
        )
        return [problem for is_valid, problem in checks if not is_valid]


@dataclass(slots=True)
class VersionLog:
    """The table of one kind's earlier versions, with its derived data. Rows are always ordered oldest first."""

    kind: str
    by_age: OrderedDict[VersionKey, VersionRow] = field(default_factory=OrderedDict)
    of_name: dict[str, list[VersionRow]] = field(default_factory=dict)
    names: SortedList = field(default_factory=SortedList)
    size_bytes: int = 0
    table: Table[VersionKey, VersionRow] = field(init=False, compare=False)

    def __post_init__(self) -> None:
        self.table = Table(TABLE_PREFIX + self.kind, VersionRow, self._changed, key=version_key, is_bookkeeping=True)

    def names_under(self, prefix: str, after: str | None = None) -> Iterator[str]:
        """Iterate in order over the names with this prefix that have versions, starting after the given name."""
        names: Iterator[str] = self.names.irange(after or prefix, after_prefix(prefix), (after is None, False))
        return names

    def append(self, row: VersionRow, count_max: int) -> None:
        """Store an object's newest version and drop its oldest beyond the limit. The fast path of `table.put`."""
        name = row.name
        key = (name, row.until_index)
        rows = self.of_name.get(name)
        if rows is None:
            self.table.put(key, row)
            return
        if rows[-1].until_index == row.until_index:  # an earlier part of the same command has stored it
            return
        rows.append(row)
        self.table.rows[key] = self.by_age[key] = row
        self.size_bytes += ROW_BYTES + len(name) + len(row.value or b"")
        while len(rows) > count_max:
            oldest = rows.pop(0)
            key = (name, oldest.until_index)
            del self.table.rows[key], self.by_age[key]
            self.size_bytes -= ROW_BYTES + len(name) + len(oldest.value or b"")

    def _changed(self, key: VersionKey, old: VersionRow | None, new: VersionRow | None) -> None:
        name = key[0]
        rows = self.of_name.get(name)
        if rows is None:
            rows = self.of_name[name] = []
            self.names.add(name)
        position = len(rows)
        if old is not None:
            position = rows.index(old)
            del rows[position]
            self.size_bytes -= ROW_BYTES + len(name) + len(old.value or b"")
        if new is not None:
            rows.insert(position, new)
            self.by_age[key] = new
            self.size_bytes += ROW_BYTES + len(name) + len(new.value or b"")
            return
        del self.by_age[key]
        if not rows:
            del self.of_name[name]
            self.names.remove(name)


def version_key(row: VersionRow) -> VersionKey:
    return row.name, row.until_index


def intentions_name(destination: str) -> str:
    """Return the name of the fields that a destination's intentions share. It is the prefix of their names."""
    return destination.lower().replace("/", ESCAPED_SLASH) + "/"


def intention_name(destination: str, peer: str, source: str) -> str:
    return f"{intentions_name(destination)}{peer}/{source.lower()}"


def label(kind: str, row: VersionRow) -> str:
    """Return the name of a version's object as users write it."""
    first, _, rest = row.name.partition("/")
    if kind == CONFIG:
        return f"{first}/{row.title}"
    if kind != INTENTION:
        return row.title
    peer, _, source = rest.partition("/")
    return f"{qualified(peer, source)} => {row.title}" if rest else f"{INTENTIONS}/{row.title}"


def may_read(can: Authorizer, kind: str, row: VersionRow) -> bool:
    """Return True if the caller could read this version if it were the current one."""
    if kind == KV:
        return can.key_read(row.name)
    if kind == CONFIG:
        of_entry = KINDS.get(row.name.partition("/")[0])
        return of_entry is not None and of_entry.may_read(can, row.title)
    return can.intention_read(row.title) if kind == INTENTION else can.acl_read()


def may_see_actors(can: Authorizer) -> bool:
    """Return True if the caller may see who made a change. The audit log needs the same permissions."""
    return can.operator_read() and can.acl_read()
