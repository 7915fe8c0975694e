"""Answers a token's query from the records, and notes the live reads that show what to store."""

import itertools
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from rostra.acl.refusal import refusal
from rostra.agent.cluster.caching.entries import query_bytes
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.known_locks import KeyQuery
from rostra.agent.cluster.caching.live import LONG_QUERY_BYTES
from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.contact import Phase
from rostra.agent.offline.api_watches import COMPLETE, ApiWatches, is_too_large, record_key
from rostra.agent.offline.own_services import OwnServices
from rostra.agent.offline.record import Record, Rows, hash_token
from rostra.agent.offline.state_file import StateFile
from rostra.agent.offline.subjects import (
    Storable,
    may_run,
    sees_all,
    sees_nothing,
    selected_rows,
    subject_of,
    trees_of,
    visible_rows,
)
from rostra.agent.offline.tokens import Reader
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES, ServiceNames
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.key_value.kv import GetKey, KeyNames
from rostra.wire.errors import Denied, NoLeader

#: The limit on the live reads that are noted between two calls of `take_notes`.
NOTES_MAX = 256
#: How long a live result is kept, because the watch of its record may be behind, and the memory for such results.
SERVED_S = 15.0
SERVED_BYTES_MAX = 8 << 20
#: The limit on the rows of all cached answers. An answer itself counts as `_ANSWER_ROWS`.
ANSWERS_ROWS_MAX = 100_000
_ANSWER_ROWS = 50

NOT_STORED = "this host stores only the services that it has used or runs, and the keys in offline_start.key_prefixes"

_Read = tuple[Storable, str]  # a query and a token


def unavailable(reason: str) -> NoLeader:
    return NoLeader(f"No cluster leader: {reason}")


class Answer(Struct, eq=False):
    """The rows that a token gets, and the record that they are based on."""

    rows: RowSet[Any]
    record: Record
    reader: Reader
    generation: int


class _Served(NamedTuple):
    record: Record
    size: int
    at: float  # monotonic


class StoredReads:
    """`other_files` have the records of DNS and the mesh, which are keyed by the hash of their token."""

    def __init__(self, watches: ApiWatches, own: OwnServices, other_files: Sequence[StateFile]) -> None:
        self.watches = watches
        self.own = own
        #: Called when `take_notes` gets work to do.
        self.on_first_note: Callable[[], None] = lambda: None
        self._tokens = watches.tokens
        self._outage = watches.outage
        self._other_files = other_files
        self._notes: dict[int, tuple[Storable, str, RowSet[Any]]] = {}  # by the identity of the result
        self._served = LimitedMap[_Read, _Served](SERVED_BYTES_MAX, lambda served: served.size)
        self._answers = LimitedMap[_Read, Answer](ANSWERS_ROWS_MAX, lambda one: _ANSWER_ROWS + len(one.rows.rows))
        self._generation = 0

    # -- with servers ---------------------------------------------------------------------------------------------

    def note(self, query: Query[object], token: str, rows: RowSet[Any]) -> None:
        """Note a live read. This is on the path of every read, so `take_notes` does the work."""
        if not isinstance(query, Storable) or len(self._notes) >= NOTES_MAX:
            return
        if isinstance(query, KeyQuery):
            path = query.key if isinstance(query, GetKey) else query.prefix
            if not path.startswith(self.watches.prefixes):
                return
        if not self._notes:
            self.on_first_note()
        self._notes[id(rows)] = query, token, rows

    def take_notes(self) -> None:
        notes = self._notes
        self._notes = {}
        now = self._outage.now()
        is_current = self._outage.phase is Phase.CURRENT
        for query, token, rows in notes.values():
            if query_bytes(query) > LONG_QUERY_BYTES:
                continue
            if self._needs_own_subject(query, token) and not self.watches.note_use(subject_of(query)):
                continue
            if is_current and isinstance(rows, Entry) and rows.bytes_used <= SERVED_BYTES_MAX // 4:
                record = Record(rows.rows, now, now, rows.index, rows.hides)
                self._served[query, token] = _Served(record, rows.bytes_used, time.monotonic())

    def _needs_own_subject(self, query: Storable, token: str) -> bool:
        """Return False for keys that a tree covers. With `acl.enable_key_list_policy`, a token may not list it."""
        trees = trees_of(query, self.watches.prefixes)
        if not trees:
            return True
        if reader := self._tokens.reader(token):
            return not any(may_run(reader.state.can, tree) for tree in trees)
        return self._tokens.may_restrict_lists

    def maintain(self) -> None:
        """Forget the answers, and the live results that the watches have caught up with."""
        self._answers.clear()
        while self._served and time.monotonic() - next(iter(self._served.values())).at > SERVED_S:
            self._served.popitem(last=False)

    def store_served(self) -> None:
        """Store the services that were read too recently for their watch. Call this when the leader is lost."""
        file = self.watches.catalog
        for (query, token), served in self._served.items():
            reader = self._tokens.reader(token)
            if reader and query == subject_of(query) and not isinstance(query, KeyQuery):
                key = record_key(query, reader)
                if key not in file.records or file.records[key].index < served.record.index:
                    file.put(key, served.record)

    # -- without servers ------------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Compute each answer again at its next use."""
        self._generation += 1

    def answer(self, query: Query[object], token: str) -> Answer:
        """Return what `token` may see of `query`. Raises Denied, or NoLeader with the reason why it is unknown."""
        if not isinstance(query, Storable) or query_bytes(query) > LONG_QUERY_BYTES:
            raise unavailable(NOT_STORED)
        if isinstance(query, KeyQuery) and not trees_of(query, self.watches.prefixes):
            raise unavailable(NOT_STORED)
        reader = self._tokens.valid_reader(token)
        previous = self._answers.get((query, token))
        if previous is not None and previous.reader is reader and previous.generation == self._generation:
            return previous
        can = reader.state.can
        if not may_run(can, query):
            raise Denied(refusal(reader.state.who, can, lambda can: may_run(can, query), repr(query)))
        record, known = self._known(query, token, reader)
        if self._outage.age_s(record) > self.watches.limit.seconds:
            raise unavailable(self.watches.limit.explain(record.confirmed_at))
        current = self.own.merged(subject_of(query), known)
        if current is None:
            raise unavailable(NOT_STORED)
        rows = RowSet[Any]()
        rows.rows = visible_rows(can, query, current)
        rows.keys = sorted(rows.rows)
        rows.hides = len(rows.rows) < len(current)
        rows.index = max(1, record.index)
        if previous is not None and (previous.record.index, previous.rows.rows) == (record.index, rows.rows):
            rows = previous.rows
        elif current is not known and rows.rows != visible_rows(can, query, known or {}):
            rows.index = _local_index(record.index, previous)
        answer = self._answers[query, token] = Answer(rows, record, reader, self._generation)
        return answer

    def instances(self, query: Query[object], token: str) -> Record | None:
        """Return the stored instances of a service that `token` may see, for DNS."""
        reader = self._tokens.reader(token)
        if (
            reader is None
            or self._tokens.is_refused(token)
            or not isinstance(query, ServiceInstances | ConnectInstances)
        ):
            return None
        record = _newest(self._records(subject_of(query), token, reader))
        return record and Record(visible_rows(reader.state.can, query, record.rows), record.confirmed_at, 0.0)

    def _known(self, query: Storable, token: str, reader: Reader) -> tuple[Record, Rows | None]:
        """Return the newest record for `query`, and its rows. They are None if only local instances can be known."""
        subjects = subject_of(query), *trees_of(query, self.watches.prefixes)
        records = [record for subject in subjects for record in self._records(subject, token, reader)]
        record = _newest(records)
        if record is None and (too_large := next(filter(is_too_large, records), None)):
            raise unavailable(too_large.error[1])
        rows = selected_rows(query, record.rows) if record else None
        for served in self._served_results(query, token, record):
            if isinstance(query, KeyNames):  # names alone would not show a lock
                if record and served.index > record.index and served.rows.keys() != (rows or {}).keys():
                    raise unavailable("this host has already served newer keys than it has stored")
            elif record is None or served.index > record.index:
                record = served
                rows = served.rows
            elif served.rows == rows and isinstance(query, KeyQuery):
                return served, rows  # its index is the one that clients have, unlike that of the whole tree
        if record is not None:
            return record, rows
        if sees_nothing(reader.state.can, query):
            return reader.record, {}
        if isinstance(query, ServiceInstances):
            lists = ServiceNames(), BARE_SERVICE_NAMES
            if names := _newest([one for subject in lists for one in self._records(subject, token, reader)]):
                exists = query.name.lower() in map(str.lower, map(str, names.rows))
                return names, None if exists else {}
        raise unavailable(NOT_STORED)

    def _served_results(self, query: Storable, token: str, record: Record | None) -> list[Record]:
        """Return the results that this process may have sent to clients, newest first."""
        found = []
        if served := self._served.get((query, token)):
            found.append(served.record)
        watch = self.watches.results.live_if_ready(query, token=token)
        if record is not None and watch is not None and watch.refusal is None:
            found.append(Record(watch.rows, record.confirmed_at, 0.0, watch.index))
        return sorted(found, key=lambda one: -one.index)

    def _records(self, subject: Storable, token: str, reader: Reader) -> Iterator[Record]:
        """Yield the records of `subject` that lack no row which the reader may see."""
        records = self.watches.file_of(subject).records
        complete = record_key(subject)
        if (record := records.get(complete)) and not record.hides:
            yield record
        own = record_key(subject, reader)
        if own.token_hash != COMPLETE and own in records:
            yield records[own]
        for file in () if isinstance(subject, KeyQuery) else self._other_files:
            for key, record in file.records.items():
                if key.arguments != complete.arguments or key.kind != complete.kind or key.site:
                    continue
                owner = self._tokens.reader_by_hash(key.token_hash)
                is_complete = owner is not None and sees_all(owner.state.can, subject) and not record.hides
                if is_complete or key.token_hash == hash_token(token):
                    yield record


def _newest(records: Iterable[Record]) -> Record | None:
    usable = (record for record in records if not record.error)
    return max(usable, key=lambda record: (record.index, record.confirmed_at), default=None)


#: Numbers the results that have local changes. It starts from the clock, so that a restart does not repeat them.
_local_results = itertools.count(int(time.time() * 10))


def _local_index(stored_index: int, previous: Answer | None) -> int:
    """Return the index of rows with local changes, which cycles through all those below the stored index.

    Clients ignore a result whose index is unchanged. With a higher one, they could miss a change at the servers.
    """
    count = max(1, stored_index - 1)
    index = count - next(_local_results) % count
    if previous is not None and index == previous.rows.index:
        index = count - next(_local_results) % count
    return index
