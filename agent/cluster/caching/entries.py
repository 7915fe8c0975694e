"""The results of single reads, which the agent keeps until a barrier reports that their data has changed.

A result belongs to the token that read it. If the server has also said which permissions the result requires, any other
token with those permissions may use it: the server would have sent that token the same result. If a token changes
or expires, the results that it may have used are dropped, together with its rules. An outdated result is kept
for a while as the base of the next read (`bases.py`).
"""

import sys
from collections import OrderedDict
from collections.abc import Callable, Hashable
from functools import cache
from itertools import islice, repeat
from operator import attrgetter
from typing import Any

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import has_permissions
from rostra.agent.cluster.access.token_changes import TokenChanges
from rostra.agent.cluster.caching.bases import Bases
from rostra.agent.cluster.caching.entry import CacheKey, Entry, barrier_hash
from rostra.agent.cluster.interface import Base
from rostra.runtime.concurrency.slices import free_in_slices
from rostra.server.state.engine.protocols import Query

#: The number of watch keys whose last invalidation is remembered, for the reads that are in flight.
INVALIDATED_MAX = 65536
#: The number of ACL rules that are kept, of all tokens together. Each takes about 300 bytes.
RULES_MAX = 16384
#: Dropping more results than this one by one would block the loop, so the whole cache is dropped instead.
DROPPED_MAX = 4096
#: The number of tokens that are remembered to have used the results of other tokens.
BORROWERS_MAX = 16384
#: Changes are applied to a copy of the base's rows, which is made in one step. A larger result is read again in slices.
BASE_ROWS_MAX = 32768


def query_id(query: Query[object]) -> Hashable:
    """Return the kind and arguments of a query. A read looks them up ten times, and they hash much faster."""
    return _id_getter(type(query))(query)


@cache
def _id_getter(query_type: Any) -> Callable[[object], Hashable]:
    return attrgetter("kind", *query_type.__struct_fields__)


def query_bytes(query: object) -> int:
    """Estimate the memory of a query or its ID, whose keys and names a client chooses."""
    return sys.getsizeof(repr(query))


class Entries:
    """The valid results and the bases, within one size limit. The least recently used results are evicted first.

    Each argument `query` is a `query_id`.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._valid_bytes = 0
        self._bases = Bases(bytes_max // 2)
        self._reported_index = 0  # barriers have reported all invalidations up to it
        self.token_changes = TokenChanges()
        self._borrowers: dict[int, bytes] = {}  # the tokens whose rules are or were known, by `barrier_hash`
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

    @property
    def bytes_used(self) -> int:
        return self._valid_bytes + self._bases.bytes_used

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

    def prepare(self, query: Hashable, reader: bytes) -> tuple[bool, Entry[Any] | None]:
        """Return whether a read should ask for the token's ACL rules, and the read's base.

        The rules could let the token use a result that another token has read. The base is the latest result that was
        read with this token, valid or not.
        """
        shared = self._entries.get((query, None))
        if shared is not None and shared.reader == reader:
            return False, shared
        wants_rules = shared is not None and reader not in self._authorizers
        return wants_rules, self._entries.get((query, reader)) or self._bases.entries.get((query, reader))

    def offer(self, base: Entry[Any]) -> Base | None:
        """Return the `base` of a `Read`, or None if it is too large, or the token may have other permissions by now."""
        if len(base.rows) > BASE_ROWS_MAX or not self.has_same_token(base):
            return None
        return max(base.current_at, self._reported_index if base.valid else 0), base.watch_keys, base.hides

    def has_same_token(self, entry: Entry[Any]) -> bool:
        """Return True unless a barrier has reported that the reader's permissions or the whole state have changed."""
        return not self.token_changes.has_changed(entry.dependencies[-1], entry.permissions_version)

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
        self._borrowers[barrier_hash(reader)] = reader
        self._authorizers[reader] = can, token_index
        self._rules += rules

    def add[R](self, query: Hashable, entry: Entry[R], evaluated_at: int) -> None:
        """Store a result that a server evaluated at the index `evaluated_at` or later, or mark it as not valid.

        It is not valid if a barrier has reported a later change of its data, or of its token.
        """
        changed_at = max(map(self._invalidated.get, entry.dependencies, repeat(self._floor)))
        entry.current_at = evaluated_at
        if not entry.is_settled:
            self._bases.discard((query, entry.reader))
        if not entry.watch_keys or self.token_changes.has_changed(entry.dependencies[-1], entry.permissions_version):
            entry.valid = False
        elif changed_at > evaluated_at:
            entry.valid = False
            self._bases.add((query, entry.reader), entry)
            self._grow(0)
        elif entry.requires is not None and (query, None) not in self._entries:
            self.store((query, None), entry)
        else:
            self.store((query, entry.reader), entry)

    def store(self, key: CacheKey, entry: Entry[Any]) -> None:
        """Store `entry` under `key` without checking that it is current. One entry may take half of the size limit."""
        if (previous := self._entries.get(key)) is not None:
            self._drop(previous)
        key_bytes = query_bytes(key[0])
        if entry.rows_bytes + key_bytes > self.bytes_max // 2:
            entry.valid = False
            return
        entry.bytes_used += key_bytes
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
            self._floor = self._reported_index = index
            return
        outdated: set[Entry[Any]] = set()
        for watch_key in hashes:
            # Barriers of two modes can overlap: what the later one reports may be older.
            invalidated[watch_key] = max(index, invalidated.pop(watch_key, 0))
            outdated.update(self._by_watch_key.get(watch_key, ()))
        self._keep_as_bases(outdated)
        self._reported_index = max(self._reported_index, index)
        if len(invalidated) > INVALIDATED_MAX:
            # Many at once: to find the first key of a dict costs as much as there were keys before it.
            for oldest in list(islice(invalidated, len(invalidated) - INVALIDATED_MAX + INVALIDATED_MAX // 64)):
                self._floor = max(self._floor, invalidated.pop(oldest))

    def _keep_as_bases(self, outdated: set[Entry[Any]]) -> None:
        """Drop entries that the latest barrier has invalidated. They were current at the previous one."""
        if len(outdated) > DROPPED_MAX:
            self._drop_all()
            return
        for entry in outdated:
            assert entry.key is not None
            query = entry.key[0]
            self._drop(entry)
            entry.current_at = max(entry.current_at, self._reported_index)
            self._bases.add((query, entry.reader), entry)

    def _grow(self, n: int) -> None:
        self._valid_bytes += n
        while self._valid_bytes + self._bases.bytes_used > self.bytes_max:
            if self._bases.bytes_used > self.bytes_max // 2:
                self._bases.clear()
            else:
                self._drop(next(iter(self._entries.values())))

    def _drop(self, entry: Entry[Any]) -> None:
        assert entry.key is not None
        del self._entries[entry.key]
        entry.valid = False
        entry.on_grown = entry.key = None
        self._borrowed.discard(entry)
        self._valid_bytes -= entry.bytes_used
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
        self._valid_bytes = 0
        self._bases.clear()

    def _forget_rules(self) -> None:
        self._authorizers.clear()
        self._rules = 0
