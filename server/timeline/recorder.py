"""Writes this server's timeline entries to its archive, and copies the entries of the other servers.

Copying brings what this server cannot derive from its Raft log: the time before it joined, entries that a snapshot
skipped or a crash lost, and the reports that agents sent to another server. A failing archive never stops the server.
"""

import asyncio
import itertools
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import conditions
from rostra.server.node.server_node import ServerNode
from rostra.server.timeline.archive import BATCH_ROWS, Archive, is_host_error, row_of
from rostra.wire.errors import Internal, RostraError
from rostra.wire.methods.timeline import TIMELINE_COPY
from rostra.wire.rpc import RpcClient

WRITE_EVERY_S = 1.0
COPY_EVERY_S = 10.0
#: How long a read waits for the newest entries of the other servers, and how long one round of copying may take.
READ_WAITS_S = 1.0
COPY_S = 30.0
_WRITES_PER_PRUNING = 60
#: After the file was found intact, errors do not cause another search for damage for this long.
_VERIFY_EVERY_S = 60.0
#: How long a failure stays visible if nothing is written afterwards.
_FAILURE_SHOWN_S = 90.0
_PART = "health history"
_ENTRIES_PART = "health history entries"
_DISK_REMEDY = "Check the free space and the permissions there, and look for disk errors in `dmesg`."


class _DiskFailure(Internal):
    """The same work may succeed later."""


class Recorder:
    """Owns the archive and its thread. `others` returns the name and client of each connected server."""

    def __init__(self, node: ServerNode, archive: Archive, others: Callable[[], list[tuple[str, RpcClient]]]) -> None:
        self._node = node
        self._archive = archive
        self._others = others
        self._thread = ThreadPoolExecutor(1, "timeline")
        self._verify_at = 0.0

    async def use[T](self, work: Callable[[Archive], T]) -> T:
        """Run `work` in the archive's thread, after all earlier work. Raises Internal."""
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, self._run, work)
        except Exception as error:
            failure = f"server {self._node.name} cannot use its health history"
            if is_host_error(error):
                problem = f"cannot use {self._archive.path}: {error}"
                conditions.report(_PART, problem, _DISK_REMEDY, is_critical=True, for_s=_FAILURE_SHOWN_S)
                raise _DiskFailure(f"{failure}: {error}") from None
            conditions.report_defect(_ENTRIES_PART, error, path=str(self._archive.path))
            raise Internal(f"{failure}: see its process log") from None

    def _run[T](self, work: Callable[[Archive], T]) -> T:
        try:
            return work(self._archive)
        except Exception as error:
            if is_host_error(error) or time.monotonic() < self._verify_at:
                raise
            if not self._archive.is_damaged():
                self._verify_at = time.monotonic() + _VERIFY_EVERY_S
                raise
        self._archive.set_aside()
        return work(self._archive)

    async def keep_writing(self) -> None:
        for number in itertools.count():
            await next_tick(WRITE_EVERY_S)
            with suppress(Internal):
                await self._write_pending()
                if number % _WRITES_PER_PRUNING == 0:
                    await self.use(Archive.prune)

    async def keep_copying(self) -> None:
        while True:
            await asyncio.sleep(COPY_EVERY_S)
            await self._copy(COPY_S)

    async def catch_up(self) -> None:
        """Bring the archive up to date for a read. A full disk does not keep the stored entries from being read."""
        with suppress(Internal):
            await self._write_pending()
        await self._copy(READ_WAITS_S)

    async def close(self) -> None:
        with suppress(Internal):
            await self._write_pending()
        with suppress(Internal):
            await self.use(Archive.close)
        self._thread.shutdown(wait=False)

    async def add(self, rows: list[tuple[object, ...]]) -> None:
        """Store rows from `row_of`. Raises Internal."""
        await self._add_encoded(json.dumps(rows))

    async def _add_encoded(self, rows: str) -> None:
        await self.use(lambda archive: archive.add(rows))
        conditions.clear(_PART)

    async def _write_pending(self) -> None:
        queue = self._node.store.timeline.queue
        for _ in range(0, len(queue), BATCH_ROWS):
            batch = self._node.store.timeline.take(self._node.store.index, BATCH_ROWS)
            if not batch:
                return
            rows = []
            for filed in batch:
                with conditions.contain(_ENTRIES_PART):
                    rows.append(json.dumps(row_of(filed)))
            try:
                await self._add_encoded(f"[{','.join(rows)}]")
            except _DiskFailure, asyncio.CancelledError:
                queue.extendleft(reversed(batch))
                raise

    async def _copy(self, within_s: float) -> None:
        await asyncio.gather(*(wait_at_most(within_s, self._copy_from(*other)) for other in self._others()))

    async def _copy_from(self, server: str, client: RpcClient) -> None:
        with suppress(RostraError):  # the next round continues at the cursor
            while await self._copy_batch(server, client):
                await next_slice()

    async def _copy_batch(self, server: str, client: RpcClient) -> bool:
        """Copy one batch, and return whether more follow."""
        cursor = await self.use(lambda archive: archive.cursor_of(server))
        batch = await TIMELINE_COPY.call(client, cursor)
        if batch["next"] != cursor:
            await self.use(lambda archive: archive.add_batch(server, batch))
        return batch["more"]
