"""Takes snapshots, sends them to followers that need compacted entries, and installs received snapshots.

File I/O runs on a worker thread, so it never blocks the event loop. To take a snapshot, the server stops applying
entries while it copies the state tables; a shallow copy suffices because rows are immutable. The copy is then encoded
and written in small steps. To send a snapshot, the leader keeps one chunk in flight per follower, and each response
gives the offset of the next chunk. To install a snapshot, the follower verifies the complete file, loads it in small
steps, and then replaces its log, indexes, members and state at once. pysyncobj's own snapshots are unsafe and are not
used (hazards H3, H9 and H22 in docs/internals/raft.md).
"""

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, Protocol

from msgspec import Struct

from rostra.runtime.observability import log as logging
from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.message_filter import BrokenInvariant
from rostra.server.raft.messages import Message
from rostra.server.raft.persistence.disk import SNAPSHOT, Disk, Done, File
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.persistence.journal_format import DamagedJournal
from rostra.server.raft.persistence.snapshots import (
    Incoming,
    Snapshot,
    SnapshotWriter,
    chunks,
    newest,
    open_snapshot,
    remove_older,
)
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter
from rostra.server.raft.replication import Replication
from rostra.wire.errors import Conflict

log = logging.get("raft")

#: Less applied log than this is replayed so quickly that a restart needs no snapshot.
RESTART_REPLAY_BYTES = 1 << 20


#: Limit on snapshot data that waits to be written.
BACKLOG_BYTES_MAX = 8 << 20
#: Maximum number of entries that are dropped from memory in one step of the loop.
TRIM_ENTRIES = 8192
#: Chunks of a snapshot that are read ahead while one is being loaded.
LOAD_CHUNKS = 4
#: A snapshot that could not be written (a full disk) is tried again after this long.
RETRY_S = 5.0
#: A full log is reported only after this long, because under load it fills and is compacted all the time.
FULL_NOTICE_S = 1.0
#: The leader asks a silent follower for its snapshot offset after this long.
ASK_AGAIN_S = 5.0


class StateLoader(Protocol):
    def feed(self, chunk: bytes) -> None:
        """Load the next chunk. Raises ValueError if it is invalid."""

    def finish(self) -> Callable[[], None]:
        """Return a quick function that replaces the current state with the loaded one. Raises ValueError."""


class StateMachine(Protocol):
    """The replicated state machine to which the log applies its entries."""

    def apply(self, entries: Sequence[bytes]) -> Sequence[object]:
        """Apply proposals in log order, and return their results. Called on every server, and again after a restart."""

    def capture(self) -> Iterator[bytes | None]:
        """Yield the state, as it is when iteration starts, in encoded chunks.

        While the tables are still being copied, the iterator yields None. The caller must apply no entries until it
        gets the first chunk.
        """

    def loader(self) -> StateLoader: ...


class Limits(Struct, frozen=True):
    """Size limits of the log and of snapshots, in bytes.

    A snapshot is due after `snapshot_log_bytes` of applied entries. When the log in memory reaches `log_bytes_max`,
    writes wait until a snapshot has compacted it.
    """

    segment_bytes: int = 16 << 20
    snapshot_log_bytes: int = 24 << 20
    log_bytes_max: int = 64 << 20
    chunk_bytes: int = 256 << 10


class _Sending(Struct):
    """A snapshot transfer to one follower."""

    snapshot: Snapshot
    file: File
    spoke_s: float
    is_reading: bool = False
    offset: int = 0


class Snapshots:
    """Takes, sends and installs the snapshots of one server.

    `send(peer_id, message)` queues a message, and `schedule()` asks the Raft driver to run again. Before calling
    `attach`, set two callbacks: `is_idle()` returns True if no entry is partly applied, and `on_installed()` runs after
    a received snapshot is installed.
    """

    def __init__(
        self,
        disk: Disk | None,
        *,
        journal: Journal,
        membership: Membership,
        state: StateMachine,
        cluster_id: str,
        node_id: str,
        limits: Limits,
        send: Callable[[str, Message], None],
        schedule: Callable[[], None],
        failed: Callable[[Exception], None],
    ) -> None:
        self._disk = disk
        self._journal = journal
        self._membership = membership
        self._state = state
        self._cluster_id = cluster_id
        self._node_id = node_id
        self._limits = limits
        self._send = send
        self._schedule = schedule
        self._failed = failed
        self.is_idle: Callable[[], bool]
        self.on_installed: Callable[[], None]
        self._syncobj: SyncObjAdapter
        self._replication: Replication
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self.newest: Snapshot | None = None
        #: While true nothing may be applied: the tables are being copied, or replaced.
        self.holds_apply = False
        self._taking: asyncio.Future[Snapshot | None] | None = None
        self._is_taking = False
        self._applied_bytes = self._taken_bytes = 0  # log bytes since the last snapshot; in the one being taken
        self._retry_s = 0.0
        self._had_room_s = self._loop.time()
        self._told_full = False
        self._full = logging.RateLimited(log, 60.0, now=self._loop.time)
        self._sending: dict[str, _Sending] = {}
        self._incoming: Incoming | None = None
        self._is_writing = False
        self._installing = False
        self._taken = self._sent = self._received = 0
        self._log_bytes_peak = 0

    # -- at the start

    async def restore(self) -> None:
        """Load the newest snapshot at startup. Raises DamagedJournal.

        The log is discarded if it ends before the snapshot's last entry or conflicts with that entry.
        """
        if self._disk is None:
            return
        disk = self._disk
        journal = self._journal
        found, problems = await self._in_lane(lambda: newest(disk, self._cluster_id))
        for problem in problems:
            log.err("a snapshot cannot be used", problem=problem)
        first = journal.first_index if len(journal) else 1
        found = require_snapshot(disk, first, found, problems)
        if found is None:
            return
        try:
            loader = self._state.loader()
            await self._load(found, loader)
            loader.finish()()
        except ValueError as e:
            raise DamagedJournal(
                f"{disk.path}/{found.name} cannot be read by this release: {e}. Nothing was changed. Start the release"
                " that wrote it"
            ) from None
        if not len(journal) or journal.term_at(found.index) != found.term:
            # H3: discard the log only if it is shorter than the snapshot, or conflicts with it.
            journal.reset_to(found.index, found.term)
        if journal.getCurrentTerm() < found.term:  # the power failed after the file was written, before the term was
            journal.setCurrentTerm(found.term, None)
        self._adopt(found)

    def attach(self, syncobj: SyncObjAdapter, replication: Replication) -> None:
        self._syncobj = syncobj
        self._replication = replication
        if self.newest is not None:
            syncobj.set_applied_index(self.newest.index)
            if syncobj.commit_index() < self.newest.index:
                syncobj.set_commit_index(self.newest.index)
            self._start(self._trim())  # the process may have exited between a snapshot and its compaction

    def _adopt(self, snapshot: Snapshot) -> None:
        self.newest = snapshot
        self._applied_bytes = 0
        tail = [self._journal.entry(i) for i in range(snapshot.index + 1, self._journal.last_index + 1)]
        self._membership.replaced(snapshot.members_index, snapshot.members, tail)

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.stop_sending()
        if self._taking is not None and not self._taking.done():
            self._taking.cancel()

    # -- taking

    def note_applied(self, log_bytes: int) -> None:
        self._applied_bytes += log_bytes

    @property
    def has_room(self) -> bool:
        """True if the log in memory is below its size limit. The first entry is not counted, because it cannot be
        dropped.
        """
        journal = self._journal
        kept = journal.log_bytes - journal.cost(journal.first_index)
        return kept < self._limits.log_bytes_max or self._keeps_all

    @property
    def _keeps_all(self) -> bool:
        """True if this server has followers but no disk, as in tests and benchmarks.

        Without a disk there is no snapshot to send to a lagging follower, so the log must never be compacted.
        """
        return self._disk is None and bool(self._replication.followers)

    @property
    def is_taking(self) -> bool:
        return self._is_taking

    def take_if_due(self) -> None:
        limits = self._limits
        self._log_bytes_peak = max(self._log_bytes_peak, self._journal.log_bytes)
        if self._taking is not None or self._applied_bytes == 0 or self._keeps_all:
            return
        is_due = self._applied_bytes >= limits.snapshot_log_bytes or self._journal.log_bytes >= limits.log_bytes_max
        if is_due and self._loop.time() >= self._retry_s:
            self.take()

    async def take_before_restart(self, timeout_s: float) -> None:
        """Take a snapshot if the next start would otherwise replay many entries. Wait for at most `timeout_s`."""
        if self._disk is not None and self._applied_bytes >= RESTART_REPLAY_BYTES:
            self.take()
        if self._taking is not None:
            await asyncio.wait([self._taking], timeout=timeout_s)

    def take(self) -> asyncio.Future[Snapshot | None]:
        """Start taking a snapshot, unless one is already being taken, and return a future of that snapshot.

        The future's result is None if the snapshot could not be written.
        """
        if self._taking is None:
            self._taking = self._loop.create_future()
            self._start(self._take(self._taking))
        return self._taking

    async def _take(self, outcome: asyncio.Future[Snapshot | None]) -> None:
        snapshot: Snapshot | None = None
        try:
            await self._begin_taking()
            snapshot = await (self._take_file() if self._disk is not None else self._take_nothing())
        except OSError as e:
            log.err(
                "cannot write a snapshot: this server stops accepting writes when the Raft log reaches its size limit",
                error=str(e),
                log_bytes=self._journal.log_bytes,
                bound=self._limits.log_bytes_max,
            )
            self._retry_s = self._loop.time() + RETRY_S
            self._applied_bytes += self._taken_bytes  # else a full log would wait for entries that cannot come
        finally:
            self.holds_apply = self._is_taking = False
            self._taking = None
            if not outcome.done():
                outcome.set_result(snapshot)
            self._schedule()
        await self._trim()

    async def _begin_taking(self) -> None:
        while not self.is_idle() or self._installing or self._is_taking:
            await asyncio.sleep(0.001)
        self._is_taking = True

    async def copied[T](self, capture: Iterator[T | None]) -> Iterator[T | None]:
        """Advance `capture` until it has copied the state tables, and return an iterator of the remaining chunks.

        This is for state copies other than Raft snapshots. It first waits until no entry is partly applied and no
        snapshot is being taken or installed. No entries are applied during the copy.
        """
        await self._begin_taking()
        try:
            return await self._copied(capture)
        finally:
            self.holds_apply = self._is_taking = False
            self._schedule()

    async def _copied[T](self, capture: Iterator[T | None]) -> Iterator[T | None]:
        """Advance `capture` until it has copied the state tables, and return an iterator of the remaining chunks.

        No entries are applied during the copy.
        """
        self.holds_apply = True
        for chunk in capture:
            if chunk is not None:
                break
            await asyncio.sleep(0)
        self.holds_apply = False
        self._schedule()
        return itertools.chain((chunk,), capture)

    async def _take_nothing(self) -> None:
        """Skip the snapshot. A single server without a disk needs none, because it has no followers and restores
        nothing.
        """
        self._applied_bytes = 0

    async def _take_file(self) -> Snapshot:
        assert self._disk is not None
        syncobj = self._syncobj
        journal = self._journal
        index = syncobj.applied_index()
        term = journal.term_at(index)
        members_index, members = self._membership.at(index)
        if term is None:
            raise BrokenInvariant(f"applied entry {index} is not in the log")
        self._taken_bytes, self._applied_bytes = self._applied_bytes, 0
        capture = await self._copied(self._state.capture())
        writer = SnapshotWriter(
            self._disk,
            cluster_id=self._cluster_id,
            node_id=self._node_id,
            index=index,
            term=term,
            members=members,
            members_index=members_index,
        )
        finished: asyncio.Future[Snapshot] = self._loop.create_future()
        try:
            for chunk in capture:
                if chunk is not None:
                    writer.add(chunk)
                await asyncio.sleep(0)
                while writer.backlog_bytes > BACKLOG_BYTES_MAX:
                    await asyncio.sleep(0.002)
        except BaseException:
            writer.abandon()
            raise
        writer.finish(lambda result, error: _settle(finished, result, error))
        snapshot = await finished
        if self.newest is None or self.newest.index <= snapshot.index:
            self.newest = snapshot
            self._membership.forget_before(snapshot.index)
        disk = self._disk
        keep = self.newest
        await self._in_lane(lambda: remove_older(disk, keep))
        self._taken += 1
        log.debug("snapshot taken", index=index, bytes=snapshot.size)
        return snapshot

    async def _trim(self) -> None:
        """Compact the log in memory, but keep trailing entries for followers that lag a little."""
        journal = self._journal
        syncobj = self._syncobj
        kept = self._limits.log_bytes_max // 3
        while journal.log_bytes > kept:
            if self._disk is None:
                floor = syncobj.applied_index()
            elif self.newest:
                floor = self.newest.index
            else:
                floor = 0
            if journal.log_bytes < self._limits.log_bytes_max:
                for sending in self._sending.values():  # these followers resume from there
                    floor = min(floor, sending.snapshot.index)
            first = journal.first_index
            base = first
            size = journal.log_bytes
            while base < min(floor, first + TRIM_ENTRIES) and size > kept:
                size -= journal.cost(base)
                base += 1
            if base == first:
                return
            journal.set_base(base)
            await asyncio.sleep(0)

    # -- sending

    def send_to(self, peer_id: str) -> None:
        """Start sending the newest snapshot to a follower that needs compacted entries."""
        if self._disk is None or self.newest is None:
            raise BrokenInvariant(f"the log begins at {self._journal.first_index} and there is no snapshot to send")
        follower = self._replication.followers[peer_id]
        snapshot = self.newest
        follower.streaming = snapshot.id
        self._drop_sending(peer_id)
        self._start(self._begin_sending(peer_id, snapshot))

    async def _begin_sending(self, peer_id: str, snapshot: Snapshot) -> None:
        disk = self._disk
        assert disk is not None
        try:
            file = await self._in_lane(lambda: open_snapshot(disk, snapshot))
        except OSError as e:  # a newer snapshot has replaced it
            log.debug("snapshot is gone before it was sent", error=str(e))
            self._stop_waiting(peer_id, snapshot.id)
            return
        follower = self._replication.followers.get(peer_id)
        is_wanted = follower is not None and follower.streaming == snapshot.id and self._syncobj.is_leader()
        if not is_wanted or peer_id in self._sending:
            self._close(file)
            return
        self._sending[peer_id] = _Sending(snapshot, file, self._loop.time())
        log.info("sending a snapshot", to=peer_id, index=snapshot.index, bytes=snapshot.size)
        self._send_chunk(peer_id, self._sending[peer_id], 0, b"")

    def _stop_waiting(self, peer_id: str, snapshot_id: str) -> None:
        follower = self._replication.followers.get(peer_id)
        if follower is not None and follower.streaming == snapshot_id:
            follower.streaming = ""

    def _send_chunk(self, peer_id: str, sending: _Sending, offset: int, data: bytes) -> None:
        snapshot = sending.snapshot
        sending.spoke_s = self._loop.time()
        self._send(
            peer_id,
            {
                "type": "snapshot",
                "term": self._syncobj.term(),
                "r": self._replication.round,
                "id": snapshot.id,
                "index": snapshot.index,
                "snap_term": snapshot.term,
                "size": snapshot.size,
                "offset": offset,
                "data": data,
            },
        )
        self._schedule()

    def on_answer(self, peer_id: str, message: Message) -> None:
        """Handle a follower's response: send the chunk that it asks for, or finish the transfer."""
        sending = self._sending.get(peer_id)
        if sending is None or sending.snapshot.id != message["id"]:
            return
        if message["done"]:
            self._drop_sending(peer_id)
            self._sent += 1
            self._replication.has_snapshot(peer_id, message["index"])
            self._schedule()
            return
        offset = message["offset"]
        size = sending.snapshot.size
        if sending.is_reading or offset >= size:
            return
        if offset == 0 and sending.offset + self._limits.chunk_bytes >= size > self._limits.chunk_bytes:
            log.err("a follower found a snapshot damaged, taking another", to=peer_id, snapshot=sending.snapshot.name)
            self._drop_sending(peer_id)
            self._stop_waiting(peer_id, sending.snapshot.id)
            self.take()
            return
        sending.is_reading = True
        sending.offset = offset
        count = min(self._limits.chunk_bytes, size - offset)

        def read(data: bytes | None, error: Exception | None) -> None:
            sending.is_reading = False
            if self._sending.get(peer_id) is not sending:
                self._close(sending.file)
            elif error is not None or not data:
                log.warn("a snapshot cannot be read, trying another", to=peer_id, error=str(error))
                self._drop_sending(peer_id)
                self._stop_waiting(peer_id, sending.snapshot.id)
            elif self._syncobj.is_leader():
                self._send_chunk(peer_id, sending, offset, data)

        assert self._disk is not None
        self._disk.submit(SNAPSHOT, lambda: sending.file.read(offset, count), self._or_fail(read))

    def stop_sending(self, peer_id: str = "") -> None:
        """Cancel the snapshot transfer to `peer_id`, or all transfers if it is empty."""
        for each in [peer_id] if peer_id else list(self._sending):
            self._drop_sending(each)

    def _drop_sending(self, peer_id: str) -> None:
        sending = self._sending.pop(peer_id, None)
        if sending is not None and not sending.is_reading:
            self._close(sending.file)

    def _close(self, file: File) -> None:
        """Close `file` on the worker thread, because the last close of a deleted file frees its blocks, which
        is slow.
        """
        assert self._disk is not None
        self._disk.submit(SNAPSHOT, file.close, lambda _result, _error: None)

    def check(self) -> None:
        """Log an error if the Raft log stays full, and ask followers with a stalled snapshot transfer where to resume.

        Called on a timer.
        """
        now = self._loop.time()
        self._watch_room(now)
        for peer_id, sending in self._sending.items():
            if now - sending.spoke_s > ASK_AGAIN_S and not sending.is_reading:
                self._send_chunk(peer_id, sending, 0, b"")

    def _watch_room(self, now: float) -> None:
        if self.has_room:
            if self._told_full:
                log.warn("the Raft log accepts entries again", seconds=round(now - self._had_room_s, 1))
            self._had_room_s = now
            self._told_full = False
        elif now - self._had_room_s > FULL_NOTICE_S and not self._told_full:
            self._told_full = self._full.err(
                "the Raft log is full: it accepts no entries until a snapshot has compacted it",
                applied=self._syncobj.applied_index(),
                last=self._journal.last_index,
                log_bytes=self._journal.log_bytes,
                bound=self._limits.log_bytes_max,
            )

    def progress(self, peer_id: str) -> float | None:
        """Return the fraction of a snapshot that was sent to `peer_id`, or None if there is no transfer."""
        sending = self._sending.get(peer_id)
        return None if sending is None else sending.offset / max(1, sending.snapshot.size)

    # -- receiving

    def on_chunk(self, peer_id: str, message: Message) -> None:
        """Store a chunk of the leader's snapshot, or tell the leader how many bytes of the snapshot this server has."""
        assert self._disk is not None
        if message["index"] <= self._syncobj.commit_index():  # we already have all that it covers
            self._answer(message, message["size"], done=True)
            return
        if self._installing or self._is_writing:
            return
        incoming = self._incoming
        if incoming is None or incoming.id != message["id"]:
            if incoming is not None:
                incoming.abandon()
            try:
                incoming = self._incoming = Incoming(
                    self._disk,
                    self._cluster_id,
                    message["id"],
                    message["index"],
                    message["snap_term"],
                    message["size"],
                )
            except OSError as e:
                self._incoming = None
                log.err("cannot store a snapshot from the leader; this server stays behind", error=str(e))
                return
        if incoming.offset >= incoming.size:
            self._finish(incoming, message)
        elif message["data"] and message["offset"] == incoming.offset:
            self._is_writing = True

            def written(_: object, error: Exception | None) -> None:
                self._is_writing = False
                if self._incoming is not incoming:
                    return
                if error is not None:
                    why = f"cannot be written: {error}"
                    log.err("could not store a snapshot from the leader; this server stays behind", reason=why)
                    incoming.abandon()
                    self._incoming = None
                elif incoming.offset >= incoming.size:
                    self._finish(incoming, message)
                else:
                    self._answer(message, incoming.offset)

            incoming.write(message["offset"], message["data"], self._or_fail(written))
        else:
            self._answer(message, incoming.offset)

    def _finish(self, incoming: Incoming, message: Message) -> None:
        self._installing = True

        def verified(snapshot: Snapshot | None, error: Exception | None) -> None:
            self._incoming = None
            if snapshot is None:
                self._installing = False  # the leader will ask again, and restart from offset 0
                log.warn("a received snapshot is damaged; requesting it again", error=str(error))
            else:
                self._start(self._install(snapshot, message))

        incoming.finish(self._or_fail(verified))

    async def _install(self, snapshot: Snapshot, message: Message) -> None:
        """Load a verified, durable snapshot file and replace the state with it.

        If the process crashes meanwhile, the next start restores the state from that file.
        """
        try:
            while self._is_taking:
                await asyncio.sleep(0.001)
            syncobj = self._syncobj
            journal = self._journal
            if snapshot.index > syncobj.commit_index():
                try:
                    loader = self._state.loader()
                    await self._load(snapshot, loader)
                    swap = loader.finish()
                except ValueError as e:
                    # Most likely a snapshot of a later release. The server's own log and state are unchanged.
                    log.err("a snapshot of the leader cannot be read by this release", error=str(e))
                    assert self._disk is not None
                    await self._in_lane(partial(self._disk.remove, snapshot.name))
                    return
                while not self.is_idle():
                    await asyncio.sleep(0)
                if snapshot.index > syncobj.commit_index():
                    if journal.term_at(snapshot.index) != snapshot.term:
                        journal.reset_to(snapshot.index, snapshot.term)
                    swap()
                    syncobj.set_commit_index(snapshot.index)
                    syncobj.set_applied_index(snapshot.index)
                    self._adopt(snapshot)
                    self._received += 1
                    log.info("installed a snapshot of the leader", index=snapshot.index, bytes=snapshot.size)
                    self.on_installed()
            if self.newest is None or self.newest.index < snapshot.index:
                self.newest = snapshot
            disk = self._disk
            keep = self.newest
            assert disk is not None
            await self._in_lane(lambda: remove_older(disk, keep))
            await self._trim()
        finally:
            self._installing = False
        self._answer(message, snapshot.size, done=True)

    async def _load(self, snapshot: Snapshot, loader: StateLoader) -> None:
        disk = self._disk
        assert disk is not None
        pieces = chunks(disk, snapshot)
        while block := await self._in_lane(lambda: list(itertools.islice(pieces, LOAD_CHUNKS))):
            for chunk in block:
                loader.feed(chunk)
                await asyncio.sleep(0)

    def _answer(self, message: Message, offset: int, *, done: bool = False) -> None:
        """Tell the current leader how much of the snapshot in `message` is stored here.

        A new leader ignores the response unless it is sending a snapshot with the same ID.
        """
        leader_id = self._syncobj.leader_id()
        if leader_id is None or self._syncobj.is_leader():
            return
        self._send(
            leader_id,
            {
                "type": "snapshot_answer",
                "term": self._syncobj.term(),
                "r": message["r"] if message["term"] == self._syncobj.term() else 0,
                "id": message["id"],
                "index": message["index"],
                "offset": offset,
                "done": done,
            },
        )
        self._schedule()

    def metrics(self) -> dict[str, object]:
        journal = self._journal
        newest = self.newest
        return {
            "first_index": journal.first_index,
            "log_bytes": journal.log_bytes,
            "log_bytes_peak": self._log_bytes_peak,
            "log_bytes_max": self._limits.log_bytes_max,
            "snapshot_index": newest.index if newest else 0,
            "snapshot_bytes": newest.size if newest else 0,
            "snapshots_taken": self._taken,
            "snapshots_sent": self._sent,
            "snapshots_installed": self._received,
        }

    # -- work beside the loop

    async def _in_lane[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the snapshot worker thread, and return its result or raise its exception."""
        assert self._disk is not None
        future: asyncio.Future[T] = self._loop.create_future()
        self._disk.submit(SNAPSHOT, work, lambda result, error: _settle(future, result, error))
        return await future

    def _or_fail(self, done: Done) -> Done:
        """Wrap the disk callback `done` so that an exception in it ends the process (hazard H8)."""

        def run(result: object, error: Exception | None) -> None:
            try:
                done(result, error)
            except Exception as e:
                self._failed(e)

        return run

    def _start(self, work: Coroutine[object, object, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error if isinstance(error, Exception) else Conflict(repr(error)))


def _settle[T](future: asyncio.Future[T], result: Any, error: Exception | None) -> None:
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)


def require_snapshot(disk: Disk, first: int, found: Snapshot | None, problems: list[str]) -> Snapshot | None:
    """Return the snapshot from `newest` if a log that begins at entry `first` continues it.

    Otherwise return None, or raise DamagedJournal if the log needs a snapshot.
    """
    if found is not None and found.index >= first:
        return found
    if first > 1:
        raise DamagedJournal(
            f"{disk.path}: the log begins at entry {first} and the snapshot before it is missing or damaged"
            f"{': ' + '; '.join(problems) if problems else ''}. Nothing was changed"
        )
    return None
