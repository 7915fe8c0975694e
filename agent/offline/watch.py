"""A watch that stores its results, and shows the stored one while the agent is offline and has no other."""

import asyncio
import itertools
import math
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import WatchedRows
from rostra.agent.cluster.contact import Phase
from rostra.agent.offline.outage import RETURN_REMEDY, AgeLimit, Outage
from rostra.agent.offline.record import Record, RecordKey, Rows, hash_token
from rostra.agent.offline.state_file import REPLACED, StateFile
from rostra.agent.offline.tokens import StoredTokens
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.server.state.engine.protocols import Query
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, TooLarge, from_wire
from rostra.wire.transport.frames import pack

#: The pause between attempts to confirm a result that may be older than the stored one.
CONFIRM_RETRY_S = 0.5
#: How long a problem stays visible after it was last seen.
PROBLEM_S = 15.0
#: How long an unused watch stays open, so that its record survives a restart of a proxy.
LINGER_S = 60.0

#: Readers cache by version, so a watch that is opened again must not repeat one.
_versions = itertools.count(1)


class Result(NamedTuple):
    """The rows and the error that a watch shows. `rows` is None while it has no result."""

    rows: Rows | None = None
    error: RostraError | None = None


def key_of(query: Query[object], token: str, site: str = "") -> RecordKey:
    kind, arguments = encode_value(query)
    return RecordKey(kind, pack(arguments), hash_token(token), site)


@dataclass(eq=False, repr=False)
class StoredWatches:
    """The base class for the stored watches of one part of the agent. `part` names it in conditions."""

    part: str
    results: Results
    outage: Outage
    limit: AgeLimit
    tokens: StoredTokens
    tasks: Tasks
    watches: dict[RecordKey, StoredWatch] = field(default_factory=dict, init=False)

    def may_restore(self, token: str) -> bool:
        """Return whether the stored results of this token may be used."""
        raise NotImplementedError

    def amend(self, watch: StoredWatch, result: Result) -> Result:
        """Return what the watch shows in place of `result`."""
        return result

    def excess_of(self, watch: StoredWatch) -> str:
        """Return why the watch's rows are too many to store, or ""."""
        return ""

    def report_missing(self, key: RecordKey) -> None:
        """React to a watch that is needed during an outage, and has no record."""

    def permissions_changed(self) -> None:
        """React to a new result of a watch that holds permissions, before that result is committed."""

    def refresh(self) -> None:
        for watch in list(self.watches.values()):
            watch.refresh()


class StoredWatch(WatchedRows[Any]):
    """Repeats the shared watch of `query`, after storing its result in `file`.

    If it `holds_permissions`, every change is restrictive. Otherwise only a refusal of the token is, and the loss of
    rows that the token may no longer see.
    """

    def __init__(
        self,
        owner: StoredWatches,
        key: RecordKey,
        results: Results,
        query: Query[object],
        token: str,
        file: StateFile,
        *,
        holds_permissions: bool = False,
    ) -> None:
        super().__init__(query)
        self.key = key
        self.token = token
        self.file = file
        self.source = results.live(query, token=token)
        #: True if the watch is open only to keep its record current. The age limit then applies to its rows.
        self.is_idle = False
        self._owner = owner
        self._results = results
        self._holds_permissions = holds_permissions
        self._live: Result | None = None  # the servers' latest result that may be applied
        self._restored: Record | None = None
        self._shown = Result()
        self._waiting: asyncio.Task[None] | None = None  # for the disk, or for a leader
        self._is_behind = False  # the source has changed during that wait
        self._is_in_doubt = False  # no leader confirms the source's result
        self._unfollow = self.source.on_change(self._source_changed)
        self._source_changed()
        self.refresh()

    @property
    def query(self) -> Query[object]:
        return self._query

    @property
    def is_current(self) -> bool:
        return self._live is not None and self.source.is_current

    @property
    def age_s(self) -> float:
        return self._owner.outage.age_s(self._restored) if self._restored else self.source.age_s

    @property
    def restored_index(self) -> int:
        return self._restored.index if self._restored else 0

    @property
    def idle_s(self) -> float:
        return 0.0 if self.held else self._loop.time() - self.last_used

    def set_idle(self) -> None:
        self.last_used = -math.inf
        self.is_idle = True

    def close(self) -> None:
        """End the watch, and keep its record."""
        del self._owner.watches[self.key]
        self._unfollow()
        if self._waiting is not None:
            self._waiting.cancel()

    def update_times(self) -> None:
        """Note in the record that it is still current, and when it was used. Call this only with a leader."""
        record = self.file.records.get(self.key)
        now = self._owner.outage.now()
        if record is None:
            self._source_changed()
            return
        record.used_at = max(record.used_at, now - self.idle_s)
        if self.is_current or (self._live is not None and record.error):
            record.confirmed_at = now

    # -- from the servers -----------------------------------------------------------------------------------------

    def _source_changed(self) -> None:
        if self._waiting is not None:
            self._is_behind = True
        elif not (self.source.is_ready or self._source_error()):
            self.refresh()
        elif self._live is None and self._may_be_older():
            self._wait_for(self._confirm())
        else:
            self._take()

    def _wait_for(self, work: Coroutine[object, object, None]) -> None:
        with suppress(RuntimeError):  # the agent is stopping
            self._waiting = self._owner.tasks.start("store a result", work)

    def _source_error(self) -> RostraError | None:
        """Return the source's error if it is a lasting one, which counts as a result."""
        source = self.source
        is_unsupported = isinstance(source.error, BadRequest) and not source.is_ready
        return source.error if is_unsupported else source.refusal

    def _differs_from(self, record: Record) -> bool:
        return bool(record.error) != bool(self._source_error()) or record.rows != self.source.rows

    def _may_be_older(self) -> bool:
        record = self.file.records.get(self.key)
        if record is None or (self.source.index > record.index and not record.error):
            return False
        return self._differs_from(record)

    async def _confirm(self) -> None:
        """Take the source's result once it is as recent as the leader's. A server that is behind must undo no deny."""
        while self._may_be_older() and not await self._agrees_with_leader():
            self.refresh()
            await asyncio.sleep(CONFIRM_RETRY_S)
        self._waiting = None
        if self.source.is_ready or self._source_error():
            self._take()

    async def _agrees_with_leader(self) -> bool:
        try:
            fresh = await self._results.fetch(self.query, token=self.token)
        except RostraError as error:
            self._is_in_doubt = not isinstance(error, Denied | BadRequest)
            return not self._is_in_doubt and self._source_error() is not None
        return not self._source_error() and (self.source.index > fresh.index or self.source.rows == fresh.rows)

    def _take(self) -> None:
        """Store the source's result, and show it as soon as a restart cannot undo it."""
        source = self.source
        outage = self._owner.outage
        self._is_behind = False
        error = self._source_error()
        previous = self.file.records.get(self.key)
        # The source changes its rows in place, except when it gets a complete result.
        rows = dict(source.rows) if self._holds_permissions else source.rows
        now = outage.now()
        record = Record(rows, now, now, source.index, source.hides, (error.code, error.message) if error else ())
        is_restrictive = self._is_restrictive(previous)
        if excess := self._owner.excess_of(self):
            record = Record({}, now, now, source.index, error=(TooLarge.code, excess))
            if previous is not None and previous.error == record.error:
                self._apply(Result())
                return
        if previous is not None:
            record.used_at = previous.used_at
            if not (outage.phase is Phase.CURRENT and source.is_current):
                record.confirmed_at = previous.confirmed_at
        self.file.put(self.key, record, is_restrictive=is_restrictive)
        if self._holds_permissions and is_restrictive:
            self._owner.permissions_changed()
        result = Result(rows if source.is_ready else None, error)
        if (is_restrictive or self._holds_permissions) and not self.file.is_committed:
            self._wait_for(self._apply_when_committed(result))
        else:
            self._apply(result)

    def _is_restrictive(self, previous: Record | None) -> bool:
        source = self.source
        if self._holds_permissions:
            return previous is None or self._differs_from(previous)
        if previous is None or source.refusal:
            return bool(source.refusal)
        return source.hides and previous.rows is not source.rows and not previous.rows.keys() <= source.rows.keys()

    async def _apply_when_committed(self, result: Result) -> None:
        with conditions.contain(self._owner.part):  # a bug in storing must not keep a deny from the proxies
            await self.file.commit()
        self._waiting = None
        self._apply(result)
        if self._is_behind:
            self._source_changed()

    def _apply(self, result: Result) -> None:
        self._live = result
        self._restored = None
        self._show(self._to_show())

    # -- to the readers -------------------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Reconsider what to show. Call this when the outage, the time or the owner's amendments have changed."""
        result = self._to_show()
        is_same = result.rows is self._shown.rows or result.rows == self._shown.rows
        is_shared = result.rows is self.source.rows
        was_shared = self._shown.rows is self.source.rows
        if not is_same or is_shared != was_shared or str(result.error) != str(self._shown.error):
            self._show(result)

    def _to_show(self) -> Result:
        is_offline = self._owner.outage.phase >= Phase.CUT_OFF
        if self._live is not None:
            result = (is_offline and self.is_idle and self._if_too_old()) or self._live
        elif self._restored and self._restored is not self.file.records.get(self.key, self._restored):
            return self._shown  # its successor is being committed
        elif is_offline or self._restored or self._is_in_doubt:
            result = self._if_too_old() or self._restore()
        else:
            result = Result(error=None if self._source_error() else self.source.error)
        return self._owner.amend(self, result)

    def _if_too_old(self) -> Result | None:
        """Return an error that explains the age limit if the record is past it, and otherwise None."""
        owner = self._owner
        record = self.file.records.get(self.key)
        if record is None or owner.outage.age_s(record) <= owner.limit.seconds:
            return None
        self._restored = None
        problem = owner.limit.explain(record.confirmed_at)
        conditions.report(owner.part, problem, RETURN_REMEDY, is_critical=True, for_s=PROBLEM_S)
        return Result(error=NoLeader(problem))

    def _restore(self) -> Result:
        record = self.file.records.get(self.key)
        if record is None and self.held:
            self._report_missing()
        is_uncommitted = self._restored is None and self._waiting is not None and not self.file.is_committed
        if record is None or is_uncommitted or not self._owner.may_restore(self.token):
            self._restored = None
            return Result()
        self._restored = record
        return Result(record.rows if record.index else None, from_wire(*record.error) if record.error else None)

    def _report_missing(self) -> None:
        records = self.file.records
        hashes = {key.token_hash for key in records}
        is_stored_for_other = any(self.key._replace(token_hash=other) in records for other in hashes)
        if is_stored_for_other and self.key.token_hash not in hashes:
            problem = f"the results in {self.file.path} cannot be used, because they were read with another ACL token"
            remedy = f"Set the previous token again, or bring the servers back. {REPLACED}"
            conditions.report(self._owner.part, problem, remedy, for_s=PROBLEM_S)
        elif records:
            self._owner.report_missing(self.key)

    def _show(self, result: Result) -> None:
        self._shown = result
        self.rows = {} if result.rows is None else result.rows
        self.keys = self.source.keys if self.rows is self.source.rows else sorted(self.rows)
        self.index = self.source.index
        self.is_ready = result.rows is not None
        self.error = result.error
        self.refusal = result.error if isinstance(result.error, Denied) else None
        if self.is_ready or self.error:
            self._ready_or_error.set()
        else:
            self._ready_or_error.clear()
        self.version = next(_versions)
        self._tell()
