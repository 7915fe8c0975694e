"""The leader's duty for one link: it keeps a stream from the exporter open, and proposes each batch to the Raft log."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.tasks import on_failure, wait_at_most
from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.runtime.observability.tracebacks import describe
from rostra.server.federation.imports.confirmations import Confirmations
from rostra.server.federation.imports.protocol import CHUNK_DATA_BYTES, CHUNK_ROWS, Quota
from rostra.server.federation.imports.receiver import Batch, Receiver
from rostra.server.federation.row_streams import in_chunks
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.protocols import Command
from rostra.server.state.federation.imported import ClaimImports, SetImportStatus, StoreImports, is_claimed
from rostra.wire.errors import BadRequest, Denied, NoLeader, RostraError, TooLarge
from rostra.wire.rpc import ByteStream, Lost
from rostra.wire.values.text import printable

log = get("imports")

#: A link may cause this many Raft entries at once.
WRITES_BURST = 1000
#: After the burst, it may cause this many per second.
WRITES_PER_S = 50
#: An entry counts once more each time its rows take this many bytes.
WRITE_BYTES = 16 << 10
#: The pause before the next stream doubles from this value.
RETRY_S = 0.05
#: The longest pause after an interruption.
RETRY_MAX_S = 1.0
#: The longest pause if the exporter refuses the stream or violates the protocol.
STOPPED_RETRY_MAX_S = 30.0
#: Imports are recorded as stale once there has been no stream for this long, so that a reconnect writes nothing.
STALE_AFTER_S = 2.0
#: The minimum time between two batches, even empty ones.
BATCH_EVERY_S = 0.002


class LinkImporter:
    """Imports from one site until its task is cancelled.

    `open_stream` raises NoLeader if there is no connection, and `routes_changed` returns when there may be one again.
    """

    def __init__(
        self,
        node: ServerNode,
        site: str,
        quota: Quota,
        confirmations: Confirmations,
        *,
        open_stream: Callable[[], ByteStream],
        routes_changed: Callable[[], Awaitable[None]],
        spawn: Spawn,
    ) -> None:
        self._node = node
        self._site = site
        self._quota = quota
        self._spawn = spawn
        self._open_stream = open_stream
        self._routes_changed = routes_changed
        self._confirmations = confirmations
        #: Set this when the wanted services have changed.
        self.wants_changed = asyncio.Event()
        self.rows_stored = 0
        self._stream_id = ""  # "" if the next stream needs a new claim
        # When the last batch arrived.
        self._confirmed_ms = 0
        self._confirmed_at = node.clock()
        self._backoff = Backoff(2 * RETRY_S, RETRY_MAX_S, jitter=NO_JITTER)
        self._writes = TokenBucket(rate=WRITES_PER_S, burst=WRITES_BURST)
        self._logged = RateLimited(log, 60.0)

    async def run(self) -> None:
        site = self._site
        while True:
            is_stopped = True
            problem = ""
            try:
                await self._import()
            except (BadRequest, Denied, TooLarge) as e:
                problem = f"imports from {site} have stopped: {printable(e.message)}"
            except Lost:
                is_stopped = False
                problem = f"there is no connection to {site}"
            except RostraError as e:
                is_stopped = False
                problem = printable(e.message)
            except Exception as e:  # the imports must be marked as stale
                conditions.report_defect(f"imports from {site}", e)
                problem = f"unexpected error: {describe(e)}"
            if is_stopped or self._node.clock() - self._confirmed_at >= STALE_AFTER_S:
                with suppress(RostraError):  # the next attempt repeats it
                    await self._record_stale(problem, is_stopped)
            if is_stopped:
                self._backoff.last_s = max(self._backoff.last_s, RETRY_MAX_S / 2)
                await asyncio.sleep(self._backoff.next_s(STOPPED_RETRY_MAX_S))
            else:
                await asyncio.sleep(RETRY_S)
                await wait_at_most(self._backoff.next_s(), self._routes_changed())

    async def _import(self) -> None:
        node = self._node
        site = self._site
        with closing(self._open_stream()) as stream:
            await node.barrier("default")
            if not self._stream_id or not is_claimed(node.tables, site, self._stream_id):
                stream_id = str(uuid.uuid4())
                await self._write(ClaimImports(site, stream_id))
                self._stream_id = stream_id
            receiver = Receiver(site, stream, node, self._quota)
            sending = on_failure(self._spawn(self._send(receiver)), stream.close)
            try:
                while True:
                    await self._store(await receiver.next_batch(), receiver)
                    await asyncio.sleep(BATCH_EVERY_S)
            finally:
                sending.cancel()

    async def _send(self, receiver: Receiver) -> None:
        with suppress(RostraError):  # reading the stream raises the reason
            await receiver.open()
            while True:
                await self.wants_changed.wait()
                self.wants_changed.clear()
                await receiver.send_wants()

    async def _store(self, batch: Batch, receiver: Receiver) -> None:
        node = self._node
        site = self._site
        stream_id = self._stream_id
        arrived_ms = node.wall_ms()
        self._stream_id = ""  # after an error, a command may still be in flight
        for chunk in in_chunks(batch.rows, lambda row: len(row.data or b""), CHUNK_ROWS, CHUNK_DATA_BYTES):
            rows = tuple((*row.place, row.data, row.digest) for row in chunk if row.data is not None)
            deleted = tuple(row.place for row in chunk if row.data is None)
            size_bytes = sum(len(row.data or b"") + sum(map(len, row.place)) for row in chunk)
            await self._write(StoreImports(site, stream_id, rows, deleted), size_bytes)
            self.rows_stored += len(chunk)
        self._stream_id = stream_id
        self._backoff.reset()
        self._confirmed_ms = arrived_ms
        self._confirmed_at = node.clock()
        await self._record_current(batch.withheld, next(iter(receiver.invalid.values()), ""))

    async def _record_current(self, withheld: int, invalid: str) -> None:
        site = self._site
        old = self._node.tables.import_status.get(self._site)
        if old is None:
            raise NoLeader(f"the link to {site} has changed")
        problem = f"{site} sent invalid rows, which were skipped: the leader's log names one" if invalid else ""
        if withheld:
            problem = f"{site} exports more than the quota of a link ({self._quota}): export fewer services there"
        is_same = (old.is_current, old.withheld, old.problem) == (True, withheld, problem)
        if is_same:
            self._confirmations.note(old, self._confirmed_ms)
            return
        await self._write(SetImportStatus(site, True, self._confirmed_ms, withheld, problem))
        if problem and problem != old.problem:
            self._logged.warn("imports are incomplete", key=site, site=site, problem=problem, invalid_row=invalid)
        elif not old.is_current and old.confirmed_ms:
            self._logged.info("imports are current again", key=site, site=site)

    async def _record_stale(self, problem: str, is_stopped: bool) -> None:
        """Record why the imports are not current. The changing reasons of one outage are not all recorded."""
        await self._node.barrier("default")  # a new leader may not have applied the latest status yet
        site = self._site
        old = self._node.tables.import_status.get(self._site)
        if old is not None and (old.is_current or not old.problem or (is_stopped and problem != old.problem)):
            confirmed_ms = self._confirmed_ms or self._confirmations.latest_ms(old)
            await self._write(SetImportStatus(site, False, confirmed_ms, old.withheld, problem, is_stopped))
            self._logged.warn("imports are stale; keeping the last known ones", key=site, site=site, problem=problem)

    async def _write(self, command: Command[None], size_bytes: int = 0) -> None:
        """Propose a command, after waiting until the link's rate of writes allows it."""
        if wait_s := self._writes.borrow(self._node.clock(), 1 + size_bytes / WRITE_BYTES):
            await asyncio.sleep(wait_s)
        await self._node.own_write(command, hold_s=2)
