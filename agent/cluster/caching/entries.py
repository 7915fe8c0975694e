"""The results of single reads, which the agent keeps until a barrier reports that their data has changed.

A result belongs to the token that read it. If the server has also said which permissions the result requires, any other
token with those permissions may use it: the server would have sent that token the same result. If a token changes
or expires, the results that it may have used are dropped, together with its rules.
"""

import sys
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import cache
from itertools import islice, repeat
from operator import attrgetter, itemgetter
from typing import Any, Self

from msgspec.structs import replace

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import has_permissions
from rostra.agent.cluster.access.token_changes import PERMISSIONS_HASH, TokenChanges
from rostra.agent.cluster.caching.row_set import Rendered, Rendering, RowSet, ViewState
from rostra.agent.cluster.caching.watch_views import view_bytes
from rostra.agent.cluster.interface import Key, ReadAnswer
from rostra.runtime.concurrency.slices import LargeDict, free_in_slices, in_slices, sorted_in_slices
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import WireRow

#: The number of watch keys whose last invalidation is remembered, for the reads that are in flight.
INVALIDATED_MAX = 65536
#: The number of ACL rules that are kept, of all tokens together. Each takes about 300 bytes.
RULES_MAX = 16384
#: The memory of an entry without rows.
_ENTRY_BYTES_MIN = 1700
#: The limit of `render_if_small`, which each waiting request calls for itself.
SMALL_ROWS_MAX = 8
#: Dropping more results than this one by one would block the loop, so the whole cache is dropped instead.
DROPPED_MAX = 4096
#: The number of tokens that are remembered to have used the results of other tokens.
BORROWERS_MAX = 16384

#: A `query_id`, and the hash of the token that its result belongs to. The hash is None if tokens share the result.
CacheKey = tuple[Hashable, bytes | None]


class Entry[R](RowSet[R]):
    """The immutable result of one read. `valid` becomes False when one of its watch keys is invalidated."""

    def __init__(self, answer: ReadAnswer[R], reader: bytes = b"") -> None:
        """Take a small result at once; see `of`. `reader` is the hash of the token with which it was read."""
        super().__init__()
        self.index = max(1, answer.index)
        self.rows_index = answer.rows_index
        self.hides = answer.hides
        # A server that keeps the list for watches has new keys at its end.
        self.rows = dict(sorted(answer.rows, key=itemgetter(0)))
        self.keys = list(self.rows)
        self.watch_keys = answer.watch_keys
        self.dependencies = _dependencies(answer.watch_keys, reader)
        self.reader = reader
        self.requires = answer.requires
        self.valid = True
        self.key: CacheKey | None = None  # set while it is stored
        self.permissions_version = -1  # that of `Entries` when the result was read
        self.bytes_used = max(_ENTRY_BYTES_MIN, 256 + _estimate(answer.rows))
        self.on_grown: Callable[[int], None] | None = None

    @classmethod
    async def of(cls, answer: ReadAnswer[R], reader: bytes = b"") -> Self:
        """Take a result of any size, in slices."""
        entry = cls(replace(answer, rows=[]), reader)
        entry.rows = LargeDict()
        async for rows in in_slices(await sorted_in_slices(answer.rows, itemgetter(0))):
            entry.rows.update(rows)
            entry.bytes_used += _estimate(rows)
        entry.keys = list(entry.rows)
        return entry

    def render_if_small(self, view: Rendering, bytes_max: int) -> Rendered | None:
        """Render a few rows at once, without keeping the body. Return None if the caller must use `render`."""
        if len(self.rows) > SMALL_ROWS_MAX or self._encoded:
            return None
        keep = view.keep
        parts = {key: view.encode(key, row) for key, row in self.rows.items() if keep is None or keep(key, row)}
        kept = list(filter(None, parts.values()))
        if sum(map(len, kept)) > bytes_max:
            # `render` continues with these parts. They are copied as in `_encode_some`.
            self._encoded[view.shape] = {key: bytes(memoryview(part)) for key, part in parts.items()}
            return None
        body = view.join(kept)
        assert isinstance(body, bytes)
        return Rendered(body, len(kept))

    def _adding_view(self, key: Hashable) -> None:
        self._grow(view_bytes(key))

    def _joined(self, state: ViewState) -> None:
        state.parts.clear()
        assert state.rendered is not None
        shape = self._encoded.get(state.view.shape, {})
        if len(shape) <= 1:
            self._encoded.pop(state.view.shape, None)  # one fragment is the body again
        self._grow(2 * len(state.rendered.body))

    def _grow(self, grown: int) -> None:
        self.bytes_used += grown
        if self.on_grown is not None:
            self.on_grown(grown)


def query_id(query: Query[object]) -> Hashable:
    """Return the kind and arguments of a query. A read looks them up ten times, and they hash much faster."""
    return _id_getter(type(query))(query)


@cache
def _id_getter(query_type: Any) -> Callable[[object], Hashable]:
    return attrgetter("kind", *query_type.__struct_fields__)


def query_bytes(query: object) -> int:
    """Estimate the memory of a query or its ID, whose keys and names a client chooses."""
    return sys.getsizeof(repr(query))


def _estimate[R](rows: list[tuple[Key, WireRow[R]]]) -> int:
    """Estimate the memory use of decoded rows from a sample. A sample may miss a large value, so all are added."""
    if not rows:
        return 0
    sample = rows[:: max(1, len(rows) // 4)]
    sizes = [60 + len(f) if isinstance(f, (str, bytes)) else 120 for _, row in sample for f in row]
    size = 200 * len(rows) + sum(sizes) * len(rows) // len(sample)
    if len(sample) < len(rows) and bytes in map(type, rows[0][1]):
        size += sum(len(f) for _, row in rows for f in row if isinstance(f, bytes))
    return size


def _barrier_hash(reader: bytes) -> int:
    """Return the `token_hash` of the token with this digest."""
    return int.from_bytes(reader[:8], "big")


def _dependencies(watch_keys: tuple[int, ...], reader: bytes) -> tuple[int, ...]:
    """Return a result's watch keys, and last its token in place of the key for any ACL change that servers append."""
    if watch_keys and watch_keys[-1] == PERMISSIONS_HASH:
        watch_keys = watch_keys[:-1]
    return (*watch_keys, _barrier_hash(reader))


class Entries:
    """The valid results, within a size limit. The least recently used ones are evicted first.

    Each argument `query` is a `query_id`.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes_used = 0
        self.token_changes = TokenChanges()
        self._borrowers: dict[int, bytes] = {}  # the tokens whose rules are or were known, by `_barrier_hash`
        self._entries: OrderedDict[CacheKey, Entry[Any]] = OrderedDict()  # least recently used first
        self._borrowed: set[Entry[Any]] = set()  # the entries that another token than their reader has used
        self._by_watch_key: dict[int, set[Entry[Any]]] = {}
        self._invalidated: dict[int, int] = {}  # watch key → index at or after its last invalidation; oldest first
        self._floor = 0  # any other watch key may have been invalidated up to this index
        self._authorizers: dict[bytes, tuple[PolicyAuthorizer, int]] = {}  # the hash of a token → its rules and index
        self._rules = 0

    @property
    def permissions_version(self) -> int:
        return self.token_changes.version

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: CacheKey) -> Entry[Any] | None:
        """Return the entry that was stored under exactly this key, or None."""
        return self._entries.get(key)

    def find(self, query: Hashable, reader: bytes) -> Entry[Any] | None:
        """Return a result of `query` that the token with the hash `reader` may use, or None."""
        key: CacheKey = query, None
        entry = self._entries.get(key)
        if entry is None or not self.may_use(entry, reader):
            key = query, reader
            if (entry := self._entries.get(key)) is None:
                return None
        self._entries.move_to_end(key)
        return entry

    def may_use(self, entry: Entry[Any], reader: bytes) -> bool:
        """Return whether the token with the hash `reader` may use a valid `entry`."""
        if entry.reader == reader:
            return True
        can, token_index = self._authorizers.get(reader, (None, 0))
        if can is None or entry.requires is None or not has_permissions(can, entry.requires):
            return False
        if entry.rows_index is not None and max(entry.rows_index, token_index) != entry.index:
            return False
        if entry.key:
            self._borrowed.add(entry)
        return True

    def needs_rules(self, query: Hashable, reader: bytes) -> bool:
        """Return True if knowing the token's ACL rules could let it use a result that another token has read."""
        return reader not in self._authorizers and (query, None) in self._entries

    def remember_rules(self, reader: bytes, can: PolicyAuthorizer, token_index: int = 0) -> None:
        """Keep a token's ACL rules, which must be as of the latest barrier, until they change."""
        if reader in self._authorizers:  # they come with each of its reads in a batch
            return
        rules = can.rule_count + 4  # an authorizer without rules takes memory too
        if self._rules + rules > RULES_MAX:
            self._forget_rules()
        if len(self._borrowers) >= BORROWERS_MAX:
            self._drop_many(self._borrowed)
            self._borrowers.clear()
            self._forget_rules()
        self._borrowers[_barrier_hash(reader)] = reader
        self._authorizers[reader] = can, token_index
        self._rules += rules

    def add[R](self, query: Hashable, entry: Entry[R], evaluated_at: int) -> None:
        """Store a result that a server evaluated at the index `evaluated_at` or later, or mark it as not valid.

        It is not valid if a barrier has reported a later change of its data, or of its token.
        """
        changed_at = max(map(self._invalidated.get, entry.dependencies, repeat(self._floor)))
        if (
            not entry.watch_keys
            or self.token_changes.has_changed(entry.dependencies[-1], entry.permissions_version)
            or changed_at > evaluated_at
        ):
            entry.valid = False
        elif entry.requires is not None and (query, None) not in self._entries:
            self.store((query, None), entry)
        else:
            self.store((query, entry.reader), entry)

    def store(self, key: CacheKey, entry: Entry[Any]) -> None:
        """Store `entry` under `key` without checking that it is current. One entry may take half of the size limit."""
        if (previous := self._entries.get(key)) is not None:
            self._drop(previous)
        entry.bytes_used += query_bytes(key[0])
        if entry.bytes_used > self.bytes_max // 2:
            entry.valid = False
            return
        self._entries[key] = entry
        entry.key = key
        entry.on_grown = self._grow
        for watch_key in entry.dependencies:
            self._by_watch_key.setdefault(watch_key, set()).add(entry)
        self._grow(entry.bytes_used)

    def invalidate(self, index: int, hashes: frozenset[int] | None) -> None:
        """Drop the results that depend on the watch keys with these hashes, or all results if `hashes` is None."""
        invalidated = self._invalidated
        tokens = self.token_changes.note(hashes)
        if tokens is None:
            self._drop_all()
        elif borrowers := [self._borrowers.pop(token) for token in tokens if token in self._borrowers]:
            self._drop_many(self._borrowed)
            for reader in borrowers:
                self._authorizers.pop(reader, None)
        if hashes is None:
            invalidated.clear()
            self._floor = index
            return
        outdated: set[Entry[Any]] = set()
        for watch_key in hashes:
            # Barriers of two modes can overlap: what the later one reports may be older.
            invalidated[watch_key] = max(index, invalidated.pop(watch_key, 0))
            outdated.update(self._by_watch_key.get(watch_key, ()))
        self._drop_many(outdated)
        if len(invalidated) > INVALIDATED_MAX:
            # Many at once: to find the first key of a dict costs as much as there were keys before it.
            for oldest in list(islice(invalidated, len(invalidated) - INVALIDATED_MAX + INVALIDATED_MAX // 64)):
                self._floor = max(self._floor, invalidated.pop(oldest))

    def _grow(self, n: int) -> None:
        self.bytes_used += n
        while self.bytes_used > self.bytes_max and self._entries:
            self._drop(next(iter(self._entries.values())))

    def _drop(self, entry: Entry[Any]) -> None:
        assert entry.key is not None
        del self._entries[entry.key]
        entry.valid = False
        entry.on_grown = entry.key = None
        self._borrowed.discard(entry)
        self.bytes_used -= entry.bytes_used
        for watch_key in entry.dependencies:
            dependents = self._by_watch_key.get(watch_key)
            if dependents is not None:
                dependents.discard(entry)
                if not dependents:
                    del self._by_watch_key[watch_key]

    def _drop_many(self, entries: set[Entry[Any]]) -> None:
        if len(entries) > DROPPED_MAX:
            self._drop_all()
        else:
            for entry in list(entries):
                self._drop(entry)

    def _drop_all(self) -> None:
        for entry in dict.values(self._entries):  # in any order, which hashes no query
            entry.valid = False
            entry.on_grown = entry.key = None
        self._borrowed.clear()
        for dependents in self._by_watch_key.values():
            dependents.clear()  # a token's set would otherwise free all its entries at once
        free_in_slices(self._by_watch_key)
        free_in_slices(self._entries)
        self._entries = OrderedDict()
        self._by_watch_key = {}
        self._forget_rules()
        self._borrowers.clear()
        self.bytes_used = 0

    def _forget_rules(self) -> None:
        self._authorizers.clear()
        self._rules = 0
