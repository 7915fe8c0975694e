"""The deterministic state machine: it applies Raft log entries and evaluates queries.

Servers that apply the same log reach the same state. The server's event loop calls `apply_all` with encoded entries in
log order. `apply_all` raises only if the process must stop: a refused command is an ordinary result. `evaluate` runs a
query on the current state. Nothing here uses a clock, randomness or I/O; `server/state/engine/snapshot.py` serializes a
store.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from itertools import takewhile
from typing import Any, Protocol
from zlib import crc32

import msgpack

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.server.state import replay_rules
from rostra.server.state.commands import COMMAND_VOCABULARY
from rostra.server.state.engine import pacing, snapshot
from rostra.server.state.engine.dedup import Clients, Result
from rostra.server.state.engine.effects import (
    TIMER_EFFECTS,
    Defect,
    Effect,
    LeaderChecksum,
    StateDiffers,
    StateReplaced,
    TreeDeleted,
)
from rostra.server.state.engine.entry import UnknownEntry, read_entry
from rostra.server.state.engine.evaluation import Evaluation
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.outcomes import APPLIED, INDIRECT_KINDS, REFUSED, WITHOUT_EFFECT, Outcomes
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.signals import Listing
from rostra.server.state.engine.transaction import Key, Tx, View
from rostra.server.state.engine.watch_keys import parent_directories, watch_key_hash
from rostra.server.state.federation.primary_owned import OWNED_KINDS, record_owned_write
from rostra.server.state.history.recording import record_keys, record_objects
from rostra.server.state.history.timeline import LISTED_TABLES, PendingEntries
from rostra.server.state.isolation import Isolation, PartlyApplied
from rostra.server.state.key_value.session import seen_index
from rostra.server.state.membership.cluster import StateHash
from rostra.server.state.tables import Tables
from rostra.wire.codec import Unknown, Vocabulary
from rostra.wire.errors import RostraError

#: Each server records its history checksum at multiples of this index. The leader replicates its own for comparison.
CHECKPOINT_ENTRIES = 10_000
#: A *span* of commands ends at each multiple of this index. Unlike `history`, its checksum covers nothing earlier.
SPAN_COMMANDS = 100
#: The bits of a span's checksum that cover only changes of data. The higher bits also cover results and bookkeeping.
DATA_BITS = (1 << 32) - 1
#: The number of spans whose checksums are kept.
SPANS_MAX = 2048
#: Items packed at a time for the history checksum. The array header has 1 byte below 16 items, and 3 below 65,536.
_FOLD_ITEMS = 192
#: The leader caches the decoded commands that it proposes, up to this entry size.
_EXPECTED_BYTES_MAX = 4096
#: The limit on the entries in that cache.
_EXPECTED_MAX = 8192

#: The limits of the ring buffer that `invalidated_since` reads, in log entries and in invalidations.
_RING_ENTRIES = 4096
_RING_INVALIDATIONS = 16384
#: Errors that may hit one server alone. If it continued, its state would differ from that of the others.
_LOCAL_ERRORS = (MemoryError, RecursionError, OSError)


_pack = msgpack.Packer(use_bin_type=True).pack

#: One entry's invalidations: (state index after it, ((watch key, row key or None), ...), changed KV keys).
Invalidations = tuple[int, tuple[tuple[str, Key | None], ...], tuple[str, ...]]


class StoreLookups(Protocol):
    """The part of `Store` that can be used at any time. It is the type of `ServerNode.store`."""

    index: int
    cluster_id: str
    clients: Clients
    timeline: PendingEntries

    @property
    def tables(self) -> Lookups: ...

    def try_read[R](self, function: Callable[[Tables], R]) -> R | None: ...

    def invalidated_since(self, index: int) -> frozenset[int] | None: ...

    def rows_invalidated_since(self, index: int, evaluation: Evaluation[object], keys_max: int) -> set[Key] | None: ...

    def keys_changed_since(self, index: int, prefix: str) -> set[str] | None: ...

    def secret(self, name: str) -> str | None: ...

    def session_seen(self, session_id: str) -> int | None: ...

    def checkpoint(self) -> StateHash | None: ...

    def span_checksums(self) -> dict[int, int]: ...

    def take_outcomes(self) -> bytes: ...


class Store:
    """The replicated state of one server."""

    def __init__(self, commands: Vocabulary = COMMAND_VOCABULARY) -> None:
        self.tables = Tables()
        self.clients = Clients()
        self.index = 1
        self._decoders = commands.decoders
        self._tx = Tx(self.tables)
        self.cluster_id = ""  # set by the Bootstrap command
        #: The invalidations of the entries being applied, and their effects on this server's timers.
        self._invalidations: list[Invalidations] = []
        self._effects: list[Effect] = []
        self._ring: deque[Invalidations] = deque()
        self._ring_size = 0
        self._ring_after = 1  # the ring has every invalidation after this index
        self.timeline = PendingEntries()
        self._checkpoints: dict[int, int] = {}
        #: A checksum of every change and result so far. Servers whose checksums differ have applied the log
        #: differently. Snapshots include it, since it cannot be derived from the rows.
        self.history = 0
        self._spans: dict[int, int] = {}  # the index at which a span ended -> its checksum
        self._span_history = 0  # like `history`, for the current span
        self._span_data = 0  # the sum of the checksums of its changes of data, so that their order does not matter
        self._has_whole_span = True  # False if a snapshot was loaded during the current span
        self._done: list[object] = []  # changes and results not yet in `history`
        #: Commands that this server has decoded already, when it proposed them; see `expect`.
        self._expected: dict[bytes, tuple[Any, ...]] = {}
        self._results: list[Result] = []
        self._outcomes = Outcomes()
        self._outcome = WITHOUT_EFFECT  # of the current command, unless it is refused
        self._kind = ""  # of the current command
        self._resume: pacing.Resume | None = None
        #: Set from a command's first pause until its end. Such a command is *large*.
        self.isolation: Isolation | None = None
        self._final_effects: list[Effect] = []  # those that wait for the end of the current command
        #: The rows that the last large command replaced. The server frees them gradually.
        self.discarded: list[dict[Any, Any]] = []

    # -- writing --------------------------------------------------------------------------------------------------

    def apply_all(self, entries: Sequence[bytes]) -> tuple[list[Result], list[Invalidations], list[Effect]]:
        """Apply log entries in order. Return their results, the watch keys they invalidated, and their side effects.

        If there are fewer results than entries, handle the effects, and call again from the first entry without a
        result. The call returns after each command with effects, so that they are handled while nothing is hidden.
        It also returns when a command pauses (`server/state/engine/pacing.py`), and when such a command ends: let the
        event loop run then.

        During a pause, `is_partly_applied` is True and readers see the previous state (`isolation.py`). Only
        invalidations and `TIMER_EFFECTS` are returned then, whose handlers read no state.

        Raises only errors that must stop the process (UnknownEntry, MemoryError, ...).
        """
        results = self._results = []
        if self._resume is None:
            self._resume = pacing.start(partial(self._apply_entries, entries))
        else:
            self._isolate().reveal()
            self._resume = self._resume()
        if self._resume is not None:
            self._note_previous_rows().hide()
        invalidations = self._invalidations
        effects = self._effects
        if invalidations:
            self._invalidations = []
            ring = self._ring
            ring.extend(invalidations)
            self._ring_size += sum([len(invalidated) + len(keys) for _, invalidated, keys in invalidations])
            while len(ring) > _RING_ENTRIES or self._ring_size > _RING_INVALIDATIONS:
                self._ring_after, invalidated, keys = ring.popleft()
                self._ring_size -= len(invalidated) + len(keys)
        if effects:
            self._effects = []
        self._fold()
        return results, invalidations, effects

    @property
    def applied_at_ms(self) -> int:
        """The leader's time of the last applied command, or 0 if there was none since a snapshot was loaded."""
        return self._tx.at_ms

    @property
    def is_partly_applied(self) -> bool:
        """Return True while a command is partly applied."""
        return self._resume is not None

    def expect(self, data: bytes, *known: object) -> None:
        """Cache the decoded form of a log entry that this server proposes, so that it is applied without decoding.

        `data` is the encoded entry. The other arguments are its cluster ID, client, at_ms, actor, kind and command.
        """
        if len(data) <= _EXPECTED_BYTES_MAX:
            if len(self._expected) >= _EXPECTED_MAX:
                self._expected.clear()
            self._expected[data] = known

    def expect_nothing(self) -> None:
        """Clear the cache that `expect` fills. Call this when the proposed entries may never be committed."""
        self._expected.clear()

    def take_outcomes(self) -> bytes:
        """Return a note on what became of the commands since the last call (`engine/outcomes.py`)."""
        return self._outcomes.take(self.tables.level)

    def _apply_entries(self, entries: Sequence[bytes]) -> None:
        for data in entries:
            pacing.renew()
            self._outcome = WITHOUT_EFFECT
            while (result := self._apply(data)) is None:
                pacing.pause()
            self._results.append(result)
            self._outcomes.codes.append(self._outcome if result[0] == "ok" else REFUSED)
            if self.isolation is not None or self._final_effects:
                break
        if self.isolation is not None:
            self.discarded = self.isolation.end()
            self.isolation = None
        if self._final_effects:
            self._effects += self._final_effects
            self._final_effects = []

    def _isolate(self) -> Isolation:
        if self.isolation is None:
            self.isolation = Isolation(self.tables)
        return self.isolation

    def _note_previous_rows(self) -> Isolation:
        """Pass the current command's latest changes to its isolation, and return that."""
        tx = self._tx
        isolation = self._isolate()
        isolation.note(tx.changes[tx.noted :])
        tx.noted = len(tx.changes)
        if tx.versioned_index == tx.index:
            for versions in self.tables.versions.values():
                isolation.withhold(versions.table)
        return isolation

    def _apply(self, data: bytes) -> Result | None:
        """Apply one entry and return its result, or None if it has another part (`Tx.left`)."""
        expected = self._expected.pop(data, None) if self._expected else None
        if expected is not None:
            cluster_id, client_key, at_ms, actor, kind, command = expected
        else:
            cluster_id, client_key, at_ms, actor, kind, args = read_entry(data)
            command = None
            try:
                decode = self._decoders[kind]
            except KeyError, TypeError:
                raise UnknownEntry(
                    f"a log entry is a {kind!r} command, unknown to this version: a newer version wrote it"
                ) from None
        ours = self.cluster_id
        if (cluster_id != ours or not ours) and (ours or kind != "cluster.bootstrap"):
            name = ours or "none yet"
            refused: Result = ("err", "conflict", f"entry of cluster {cluster_id!r}, this one is {name!r}")
            self._done.append(refused)
            return self._counted(refused)
        client_id, sequence, first = client_key
        clients = self.clients
        client = None
        if client_id:
            client = clients.rows.get(client_id)
            if client is not None and (earlier := client.results.get(sequence)) is not None:
                return earlier  # deduplicate: this write was already applied
            if refusal := clients.refusal(client, sequence, first):
                return refusal
        index = self.index + 1
        tx = self._tx
        goes_on = tx.left is not None
        tx.begin(index, cluster_id, at_ms, actor)
        self._kind = kind
        result: Result
        try:
            result = ("ok", (command if command is not None else decode(args)).apply(tx))
            if kind in OWNED_KINDS:
                record_owned_write(tx)
        except Unknown as e:
            raise UnknownEntry(f"a log entry that this version cannot apply: {e.message}") from None
        except RostraError as e:
            tx.rollback()
            result = ("err", e.code, e.message)
            if e.reason and self.tables.level >= replay_rules.ERROR_REASONS:  # results are part of the state
                result += (e.reason.value,)
        except _LOCAL_ERRORS:
            tx.rollback()
            raise
        except Exception as e:
            tx.rollback()
            self._final_effects.append(Defect(f"command {kind}", index, e))
            result = ("err", "internal", f"internal error in {kind}")
        else:
            if tx.keys or tx.invalidated:
                self._record_versions(tx, kind)
            if kind == "cluster.bootstrap":
                self.cluster_id = self.tables.cluster.rows[""].cluster_id
        if not goes_on:
            self._done.append(result)
        if self.isolation is None and tx.left is None:
            self._commit(tx)
        else:
            self._commit_in_steps(tx)
        if tx.replacement is not None:
            self._become(*tx.replacement)
            tx.replacement = None
        if tx.left is not None:
            return None
        if client_id:
            clients.remember(client_id, client, sequence, first, result, index)
            if client is None:
                clients.forget_beyond(self.tables.level)
        return self._counted(result)

    def _commit(self, tx: Tx) -> None:
        """Record the invalidations, effects and changes of `tx`, and remove them from it. This never pauses."""
        if tx.keys or tx.invalidated:
            self._commit_invalidations(tx)
        if tx.effects:
            self._take_effects(tx.effects)
            tx.effects.clear()
        if tx.changes:
            self._note_changes(tx.changes)

    def _commit_in_steps(self, tx: Tx) -> None:
        """Commit a large command, by passing a few items at a time to `_commit`."""
        isolation = self._note_previous_rows()
        invalidated, tx.invalidated = tx.invalidated, []
        keys, tx.keys = tx.keys, []
        effects, tx.effects = tx.effects, []
        changes, tx.changes = tx.changes, []
        tx.noted = 0
        for tx.invalidated in pacing.drain(invalidated):
            isolation.keep(self.tables.watch_keys, [watch_key for watch_key, _ in tx.invalidated])
            self._commit(tx)
        for tx.keys in pacing.drain(keys):
            self._commit(tx)
        for tx.effects in pacing.drain(effects):
            self._commit(tx)
        for tx.changes in pacing.drain(changes):
            self._commit(tx)

    def _record_versions(self, tx: Tx, kind: str) -> None:
        """Store the versions that a command has replaced. A bug loses the same versions on every server."""
        try:
            prefixes = self.tables.history_prefixes
            if prefixes and tx.keys and (len(tx.keys) > 1 or tx.keys[0].startswith(prefixes)):
                record_keys(tx)
            if tx.invalidated:
                record_objects(tx, kind)
        except _LOCAL_ERRORS:
            raise
        except Exception as error:
            self._final_effects.append(Defect("version history", tx.index, error))

    def _observe(self, part: str, observer: Callable[..., None], *arguments: object) -> None:
        """Let an observer derive data that is not part of the state from the current command. It fails alone."""
        try:
            observer(self._tx, *arguments)
        except Exception as error:
            self._final_effects.append(Defect(part, self._tx.index, error))

    def _become(self, tables: Tables, index: int) -> None:
        """Switch to the tables of a restored snapshot. The state's index will be `index` after this command."""
        self._final_effects.append(StateReplaced(self.tables))
        if tables is not self.tables:
            self._observe("timeline", self.timeline.note_restore)
        self.tables = self._tx.tables = tables
        self._outcome = APPLIED
        self.index = index - 1
        self._forget_invalidations(index)

    def _forget_invalidations(self, index: int) -> None:
        """Drop all recorded invalidations before `index`."""
        self._invalidations.clear()
        self._ring.clear()
        self._ring_size = 0
        self._ring_after = index

    def _note_changes(self, changes: list[Any]) -> None:
        done = self._done
        self._outcome = APPLIED
        is_listed = False
        seed = self.index % SPAN_COMMANDS
        for table, key, _, row in changes:
            if table.name in LISTED_TABLES:
                is_listed = True
            width = table.width  # equal for all versions, whatever fields each of them knows
            change = (table.name, key, row if width is None or row is None else row[:width])
            done += change
            if not table.is_bookkeeping:
                self._span_data += crc32(_pack(change), seed)
        if is_listed:
            self._observe("timeline", self.timeline.note_changes)
            self._outcomes.note_deleted_tokens(changes)
        if self._kind in INDIRECT_KINDS:
            self._outcomes.note_names(changes)
        if len(done) > _FOLD_ITEMS:
            self._fold()
        changes.clear()

    def _counted(self, result: Result) -> Result:
        """Advance the state's index by one command, and return `result`."""
        self.index = index = self.index + 1
        if not index % SPAN_COMMANDS:
            self._end_span()
        if not index % CHECKPOINT_ENTRIES:
            self._note_checkpoint()
        return result

    def _commit_invalidations(self, tx: Tx) -> None:
        """Raise the indexes of the watch keys that the command invalidated, and record the invalidations."""
        index = tx.index
        tables = self.tables
        keys = tx.keys
        invalidated: tuple[tuple[str, Key | None], ...] = ()
        if tx.invalidated:
            invalidated = tuple(dict.fromkeys(tx.invalidated))
            tx.invalidated.clear()
            for watch_key, _ in invalidated:
                tables.record_change(watch_key, index)
        if len(keys) > 1:
            keys = list(dict.fromkeys(keys))
        highest = tables.kv_directories
        for key in keys:
            for directory in parent_directories(key):
                highest[directory] = index
        self._invalidations.append((index, invalidated, tuple(keys)))
        tx.keys.clear()

    def _take_effects(self, effects: list[Effect]) -> None:
        """Collect a command's side effects for the server to carry out.

        `TreeDeleted` and `LeaderChecksum` are handled here. If this server's checksum differs from the leader's,
        `StateDiffers` is added.
        """
        for effect in effects:
            if isinstance(effect, TreeDeleted):
                self._observe("timeline", self.timeline.note_deleted_tree, effect.prefix, effect.key_count)
            elif isinstance(effect, LeaderChecksum):
                ours = self._checkpoints.get(effect.index)
                theirs = effect.checksum
                if ours is not None and ours != theirs and ours >> 48 == theirs >> 48:
                    self._final_effects.append(StateDiffers(effect.index, theirs, ours))
            elif isinstance(effect, TIMER_EFFECTS):
                self._effects.append(effect)
            elif effect not in self._final_effects[-1:]:
                self._final_effects.append(effect)

    # -- reading --------------------------------------------------------------------------------------------------

    def try_read[R](self, function: Callable[[Tables], R]) -> R | None:
        """Return `function(tables)`, or None if it needs data that a large command is changing."""
        try:
            return function(self.tables)
        except PartlyApplied:
            return None

    def view(self) -> View:
        return View(self.tables)

    def evaluate[R](self, query: Query[R], can: Authorizer = EVERYTHING) -> Evaluation[R]:
        """Start evaluating `query`, and omit the rows that the authorizer `can` may not see.

        The result's watch keys and index are determined immediately. Its rows are read later, in steps.
        """
        return Evaluation(query, View(self.tables), can)

    def invalidated_since(self, index: int) -> frozenset[int] | None:
        """Return the hashes of the watch keys invalidated after `index`.

        Return None if the recorded history does not cover `index`. The caller must then treat everything as changed.
        """
        if index == self.index:  # the ring may already have the invalidations of a large command
            return frozenset()
        if index > self.index or index < self._ring_after:
            return None
        watch_keys: set[str] = set()
        parents: set[str] = set()
        for at, invalidated, keys in reversed(self._ring):
            if at <= index:
                break
            watch_keys.update([watch_key for watch_key, _ in invalidated])
            watch_keys.update(["kv:" + key for key in keys])
            parents.update([key[: key.rfind("/") + 1] for key in keys])
        for parent in parents:
            watch_keys.update(["kvdir:" + directory for directory in parent_directories(parent)])
        return frozenset(map(watch_key_hash, watch_keys))

    def rows_invalidated_since(self, index: int, evaluation: Evaluation[object], keys_max: int) -> set[Key] | None:
        """Return the keys that the invalidations after `index` have named for the watch keys of `evaluation`.

        Return None if there are more than `keys_max`, or if any row may have changed.
        """
        if not self._ring_after <= index <= self.index:
            return None
        later = list(takewhile(lambda entry: entry[0] > index, reversed(self._ring)))
        if evaluation.view.broad_keys and _named(later, evaluation.view.broad_keys):
            return None
        prefix = evaluation.query.prefix if isinstance(evaluation.query, Listing) else ""
        keys = _named(later, evaluation.watch_keys, prefix)
        return None if len(keys) > keys_max or None in keys else keys

    def keys_changed_since(self, index: int, prefix: str) -> set[str] | None:
        """Return the KV keys with this prefix that were changed after `index`, or None if that is too long ago."""
        if index < self._ring_after:
            return None
        later = takewhile(lambda entry: entry[0] > index, reversed(self._ring))
        return {key for _, _, keys in later for key in keys if key.startswith(prefix)}

    def secret(self, name: str) -> str | None:
        """Return a private key, for the server's own use. `name` is "cluster-ca" or "root:<root id>"."""
        return self.tables.secrets.get(name)

    def session_seen(self, session_id: str) -> int | None:
        """Return the index of a session's last renewal, or of its creation if it was never renewed.

        The leader passes this index to `ExpireSession`. Return None if there is no such session.
        """
        return seen_index(self.tables, session_id)

    # -- comparing ------------------------------------------------------------------------------------------------

    def hash(self) -> int:
        """Return a 64-bit hash of the state, independent of its history. It reads every row, so use it only in
        tests.
        """
        digest = blake2b(_pack((self.index,)), digest_size=8)
        for table in self.tables.all:
            for key, row in sorted(table.rows.items()):
                digest.update(_pack((table.name, key, row)))
        for client_id, client in self.clients.rows.items():
            digest.update(_pack((client_id, client.first, client.used, sorted(client.results.items()))))
        return int.from_bytes(digest.digest(), "big")

    def checkpoint(self) -> StateHash | None:
        """Return a `StateHash` command with this server's latest recorded checksum of applied changes, or None.

        A checksum is recorded every CHECKPOINT_ENTRIES entries. Its upper 16 bits identify the row layout, so that
        servers whose versions have different layouts skip the comparison.
        """
        if not self._checkpoints:
            return None
        index = max(self._checkpoints)
        return StateHash(index, self._checkpoints[index])

    def span_checksums(self) -> dict[int, int]:
        """Return the checksums of the latest spans that this process applied, by the index of their last command.

        The current span is included, so that idle servers can be compared.
        """
        if self._has_whole_span and self.index % SPAN_COMMANDS and not self.is_partly_applied:
            return {self.index: self._span_checksum(), **self._spans}
        return dict(self._spans)

    def _span_checksum(self) -> int:
        return self._span_history >> 1 << 32 | self._span_data & DATA_BITS  # fits a signed 64-bit integer

    def _end_span(self) -> None:
        self._fold()
        if self._has_whole_span:
            self._spans[self.index] = self._span_checksum()
        if len(self._spans) > SPANS_MAX:
            del self._spans[next(iter(self._spans))]
        self._span_history = 0
        self._span_data = 0
        self._has_whole_span = True

    def _fold(self) -> None:
        """Add the pending changes and results to the checksums."""
        done = self._done
        for at in range(0, len(done), _FOLD_ITEMS):
            part = done[at : at + _FOLD_ITEMS]
            # Skip the array header, so that the checksum does not depend on how entries were batched.
            data = memoryview(_pack(part))[1 if len(part) < 16 else 3 :]
            self.history = crc32(data, self.history)
            self._span_history = crc32(data, self._span_history)
        done.clear()

    def _note_checkpoint(self) -> None:
        self._fold()
        self._checkpoints[self.index] = _HISTORY_FORMAT | self.history
        while len(self._checkpoints) > 4:
            del self._checkpoints[min(self._checkpoints)]

    # -- snapshots ------------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[bytes | None]:
        """Take a snapshot: yield None after each step of copying the state, and then the encoded chunks."""
        return snapshot.capture(self)

    def adopt(self, loaded: snapshot.Loader) -> None:
        """Replace the state with a loaded snapshot. Queries that are already in progress keep reading the previous
        state.
        """
        self.tables = loaded.tables
        self.clients = loaded.clients
        self.index = loaded.index
        self.history = loaded.history
        self._tx = Tx(self.tables)
        row = self.tables.cluster.rows.get("")
        self.cluster_id = row.cluster_id if row is not None else ""
        self._forget_invalidations(self.index)
        self._checkpoints.clear()
        self._spans.clear()
        self._has_whole_span = False


#: The upper 16 bits of a 64-bit checkpoint. They differ between versions whose rows have different fields.
_HISTORY_FORMAT = crc32(_pack([(t.name, getattr(t.make, "_fields", ())) for t in Tables().all])) >> 16 << 48


def _named(entries: list[Invalidations], watch_keys: Sequence[str], prefix: str = "") -> set[Any]:
    """Return the row keys that `entries` name for `watch_keys`. KV keys must also begin with `prefix`."""
    named = {key for _, invalidated, _ in entries for watch_key, key in invalidated if watch_key in watch_keys}
    for family, _, name in (watch_key.partition(":") for watch_key in watch_keys):
        if family == "kvdir":
            start = max(name, prefix, key=len)
            named.update([key for _, _, keys in entries for key in keys if key.startswith(start)])
        elif family == "kv" and any(name in keys for _, _, keys in entries):
            named.add(name)
    return named
