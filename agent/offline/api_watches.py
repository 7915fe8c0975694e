"""The stored watches from which the HTTP API answers reads of services and keys.

If a known token may see all rows of a subject, one *complete* record serves every token. Otherwise each token has its
own record, whose key includes its permissions. So a row is never missing because another token could not see it.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from operator import itemgetter
from typing import cast

from rostra.agent.cluster.caching.known_locks import KeyQuery
from rostra.agent.offline.outage import IN_USE_S
from rostra.agent.offline.record import Record, RecordKey, Rows
from rostra.agent.offline.state_file import StateFile
from rostra.agent.offline.subjects import (
    Storable,
    may_run,
    path_of,
    sees_all,
    sees_nothing,
    subject_of_record,
    trees_of,
)
from rostra.agent.offline.tokens import Reader
from rostra.agent.offline.watch import LINGER_S, PROBLEM_S, StoredWatch, StoredWatches, key_of
from rostra.runtime.observability import conditions
from rostra.server.state.discovery.catalog import ServiceNames
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.key_value.kv import ListKeys
from rostra.wire.errors import TooLarge

#: The `token_hash` of a complete record.
COMPLETE = b""
#: The limit on the subjects that clients have read, and on those of this host's services.
SUBJECTS_MAX = 512
WATCHES_MAX = 1536
TREE_KEYS_MAX = 10_000
TREE_BYTES_MAX = 4 << 20
#: A larger service is stored only if it is read here. Otherwise each of its hosts would watch all the others.
OWN_INSTANCES_MAX = 256
#: How long such a service is assumed to stay too large.
OWN_RETRY_S = 86400.0
#: The limits on the subjects, and on the pairs of a subject and a token, that one call of `open_some` examines.
STEP_SUBJECTS = 32
STEP_PAIRS = 1024

_value_of = itemgetter(KVRow._fields.index("value"))


def record_key(subject: Storable, reader: Reader | None = None) -> RecordKey:
    """Return the key of the record that has what `reader` sees of `subject`, or else of the complete record."""
    scope = COMPLETE if reader is None or sees_all(reader.state.can, subject) else reader.digest
    return key_of(subject, "")._replace(token_hash=scope)


def is_too_large(record: Record) -> bool:
    return TooLarge.code in record.error[:1]


@dataclass(eq=False, repr=False)
class ApiWatches(StoredWatches):
    catalog: StateFile
    keys: StateFile
    prefixes: tuple[str, ...]
    answers_default_reads: bool

    def __post_init__(self) -> None:
        self.keys.are_new_records_urgent = True
        self._configured: list[Storable] = [ListKeys(prefix) for prefix in self.prefixes]
        if self.answers_default_reads:
            self._configured.append(ServiceNames())
        self._used: dict[Storable, float] = {}  # the time of the last read; least recently used first
        self._own: set[Storable] = set()
        self._readers: dict[str, Reader] = {}
        self._pending: dict[Storable, None] = {}  # the subjects that may lack a watch
        for key, record in sorted((self.catalog.records | self.keys.records).items(), key=lambda one: one[1].used_at):
            subject = subject_of_record(key)
            if subject is None or (isinstance(subject, KeyQuery) and not trees_of(subject, self.prefixes)):
                self.catalog.remove(key)
                self.keys.remove(key)
            elif record.used_at:
                self._used[subject] = record.used_at

    def may_restore(self, token: str) -> bool:
        return False  # `StoredReads` reads the records, and not the watches

    def file_of(self, subject: Storable) -> StateFile:
        return self.keys if isinstance(subject, KeyQuery) else self.catalog

    def excess_of(self, watch: StoredWatch) -> str:
        subject = cast(Storable, watch.query)
        rows = watch.source.rows
        if isinstance(subject, KeyQuery):
            if len(rows) <= TREE_KEYS_MAX and _tree_bytes(rows) <= TREE_BYTES_MAX:
                return ""
            limit = f"{TREE_KEYS_MAX} keys or {TREE_BYTES_MAX >> 20} MiB"
            return f'the prefix "{path_of(subject)}" has more than {limit}, so none of its keys is stored'
        if len(rows) <= OWN_INSTANCES_MAX or self._is_requested(subject):
            return ""
        return f"this service is not stored: it has more than {OWN_INSTANCES_MAX} instances, and was not read here"

    def _is_requested(self, subject: Storable) -> bool:
        return subject in self._used or subject in self._configured

    def note_use(self, subject: Storable) -> bool:
        """Keep a subject that a client has read, and return whether there is room for it."""
        now = self.outage.now()
        if self._used.pop(subject, None) is None:
            if len(self._used) >= SUBJECTS_MAX:
                oldest = next(iter(self._used))
                if now - self._used[oldest] < IN_USE_S:
                    self.report_limit(f"{SUBJECTS_MAX} services", "Read fewer services through this agent.")
                    return False
                del self._used[oldest]
            self._pending[subject] = None
        self._used[subject] = now
        return True

    def report_limit(self, what: str, remedy: str) -> None:
        """Report a limit, unless the operator has not asked for stored reads."""
        if self._configured:
            problem = f"this host stores at most {what}, so some of its reads would fail without servers"
            conditions.report(self.part, problem, remedy, for_s=IN_USE_S)

    def set_own(self, subjects: Iterable[Storable]) -> None:
        own = set(islice(subjects, SUBJECTS_MAX))
        self._pending.update(dict.fromkeys(own - self._own))
        for gone in self._own - own - self._used.keys():
            self._pending.pop(gone, None)
        self._own = own

    def set_readers(self, readers: dict[str, Reader]) -> None:
        """Use these tokens from now on, preferring the first. Close the watches of any whose permissions changed."""
        if readers == self._readers:
            return
        for watch in list(self.watches.values()):
            if readers.get(watch.token) is not self._readers[watch.token]:
                watch.close()
        self._readers = readers
        self._pending = dict.fromkeys((*self._configured, *self._pending, *self._used, *self._own))

    @property
    def has_pending(self) -> bool:
        """True if `open_some` has more to do."""
        return bool(self._pending)

    def open_some(self) -> None:
        """Open the missing watches of a few subjects."""
        count = min(STEP_SUBJECTS, 1 + STEP_PAIRS // max(1, len(self._readers)))
        for subject in list(islice(self._pending, count)):
            del self._pending[subject]
            if self._is_requested(subject) or subject in self._own:
                self._open(subject)

    def _open(self, subject: Storable) -> None:
        if record_key(subject) in self.watches:
            return
        tokens: dict[RecordKey, str] = {}
        for token, reader in self._readers.items():
            if may_run(reader.state.can, subject) and not sees_nothing(reader.state.can, subject):
                key = record_key(subject, reader)
                if key.token_hash == COMPLETE:
                    tokens = {key: token}
                    break
                tokens[key] = token
        file = self.file_of(subject)
        for key, token in tokens.items():
            if key in self.watches or self._is_given_up(subject, key):
                continue
            if len(self.watches) >= WATCHES_MAX:
                remedy = "Give the agent's token read permission on all nodes and services, so tokens share results."
                self.report_limit(f"{WATCHES_MAX} results", remedy)
                self._pending[subject] = None
                return
            self.watches[key] = StoredWatch(self, key, self.results, subject, token, file)

    def _is_given_up(self, subject: Storable, key: RecordKey) -> bool:
        record = self.catalog.records.get(key)
        return record is not None and is_too_large(record) and not self._is_requested(subject)

    def maintain(self) -> None:
        """Update the records' times, and remove what is no longer needed. Call this only with a leader."""
        used_since = self.outage.now() - self.limit.seconds
        while self._used and next(iter(self._used.values())) < used_since:
            del self._used[next(iter(self._used))]
        for watch in list(self.watches.values()):
            self._maintain_watch(watch)
        if not self._readers:  # the agent has just started, and cannot open the watches yet
            return
        for file in (self.catalog, self.keys):
            for key in file.records.keys() - self.watches.keys():
                record = file.records[key]
                kept_s = OWN_RETRY_S if file is self.catalog and is_too_large(record) else LINGER_S
                subject = subject_of_record(key) if self.outage.age_s(record) > kept_s else None
                if subject is not None and subject not in self._pending:
                    file.remove(key)
                    self._pending[subject] = None

    def _maintain_watch(self, watch: StoredWatch) -> None:
        subject = cast(Storable, watch.query)
        watch.update_times()
        if record := watch.file.records.get(watch.key):
            record.used_at = self._used.get(subject, 0.0)
            if record.rows is watch.source.rows:
                record.hides = watch.source.hides  # this can change without a change of the rows
            if watch.file is self.keys and is_too_large(record):
                remedy = "Name smaller trees in offline_start.key_prefixes, or delete keys."
                conditions.report("offline keys", record.error[1], remedy, for_s=PROBLEM_S)
            elif is_too_large(record):
                watch.close()
                watch.source.last_used = -math.inf  # so that it ends at the server too, unless it has another user
                self._pending[subject] = None  # it may have been read meanwhile
                return
        if subject not in self._own and not self._is_requested(subject):
            watch.close()


def _tree_bytes(rows: Rows) -> int:
    return sum(map(len, rows)) + sum(map(len, map(_value_of, rows.values())))
