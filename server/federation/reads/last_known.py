"""The last known results of other datacenters, which answer stale reads and watches while a site is unreachable.

Each server keeps the results that passed through it. Those of discovery queries also go to its disk, outside the Raft
log (`last_known_files.py`), so that they survive a restart of the whole site.
"""

import asyncio
from collections import OrderedDict, deque
from dataclasses import replace
from pathlib import Path

from msgspec import Struct, field

from rostra.runtime.concurrency.tasks import describe_os_error
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.reads.last_known_files import ResultFiles
from rostra.server.federation.reads.remote_query import LinkId, RemoteQuery, RemoteResult
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.effects import Effects, LinkChanged, may_include
from rostra.wire.errors import NoLeader, Timeout

log = get("link.reads")

#: The limits on the results in memory, per link. The least recently used ones are dropped first.
BYTES_MAX = 64 << 20
RESULTS_MAX = 8192
#: The queries whose results are kept on disk. They hold no KV data, sessions or ACLs.
ON_DISK = ("catalog.", "health.", "gateway.instances", "query.run")
#: The delay before the first write after a quiet time.
WRITE_AFTER_S = 0.5
#: The pause between two batches of writes.
WRITE_EVERY_S = 5.0
#: An unchanged result is written again after this time. After a crash, its age is overstated by at most this much.
REWRITE_MS = 300_000


class _Kept(Struct, eq=False):
    result: RemoteResult
    size_bytes: int  # when it was stored; a mirror changes its result in place
    #: (the index, the size, `was_known` and `confirmed_ms`) of the result when it was last queued for the disk
    written: tuple[int, int, bool, int] | None


class _OfLink(Struct, eq=False):
    results: OrderedDict[str, _Kept] = field(default_factory=OrderedDict)  # least recently used first
    size_bytes: int = 0
    site_index: int = 0


class LastKnown:
    """This server's last known results. `directory` is None if it has no disk."""

    def __init__(self, node: ServerNode, directory: Path | None) -> None:
        self._node = node
        self._files = None if directory is None else ResultFiles(directory)
        self._links: dict[LinkId, _OfLink] = {}
        #: The results to write, or None for those to delete. `_writing` is the batch that a thread is working on.
        self._unwritten: dict[tuple[LinkId, str], RemoteResult | None] = {}
        self._writing: dict[tuple[LinkId, str], RemoteResult | None] = {}
        self._has_work = asyncio.Event()
        self._has_new_links = True
        self._problems = RateLimited(log, 600.0)
        node.observers.add("last known results", self._on_effects)

    def in_memory(self, asked: RemoteQuery) -> RemoteResult | None:
        of_link = self._links.get(asked.link)
        if of_link is None or (kept := of_link.results.get(asked.key)) is None:
            return None
        of_link.results.move_to_end(asked.key)
        return kept.result

    async def get(self, asked: RemoteQuery) -> RemoteResult | None:
        """Return the last known result from memory or from the disk. The caller must check the token."""
        name = asked.link, asked.key
        if (found := self.in_memory(asked)) is not None or self._files is None or not _is_for_disk(asked):
            return found
        if name not in self._unwritten and name not in self._writing:
            found = await asyncio.to_thread(self._files.read, *name)
        found = self.in_memory(asked) or self._unwritten.get(name, self._writing.get(name, found))
        if found is not None:
            self._keep(asked, _Kept(found, found.size_bytes, _edition(found)))
        return found

    def site_index(self, asked: RemoteQuery, seen: int = 0) -> int:
        """Raise the highest index that was seen of the query's datacenter to `seen`, and return it."""
        if not self._exists(asked.link):
            return seen
        of_link = self._links.setdefault(asked.link, _OfLink())
        of_link.site_index = max(of_link.site_index, seen)
        return of_link.site_index

    def put(self, asked: RemoteQuery, result: RemoteResult, *, is_final: bool = False) -> None:
        """Store a new, changed or confirmed result. With `is_final`, its exact age goes to the disk too."""
        if not self._exists(asked.link):
            return
        old = self._links.setdefault(asked.link, _OfLink()).results.get(asked.key)
        if old is not None:
            result.was_known |= old.result.was_known
            if old.result.index > result.index and old.result.confirmed_ms > result.confirmed_ms:
                return  # an overlapping read was faster
        written = old.written if old is not None else None
        edition = _edition(result)
        is_due = written is None or written[:3] != edition[:3] or edition[3] - written[3] > REWRITE_MS
        if (is_due or (is_final and written != edition)) and self._files is not None and _is_for_disk(asked):
            self._unwritten[asked.link, asked.key] = result
            written = edition
            self._has_work.set()
        self._keep(asked, _Kept(result, result.size_bytes, written))

    def forget(self, asked: RemoteQuery) -> None:
        """Delete a result, because the other site has refused its token."""
        of_link = self._links.get(asked.link)
        # Requests with made-up tokens may fill the queue, but must not prevent the deletion of a real result.
        has_room = len(self._unwritten) < RESULTS_MAX or self._is_in_memory(asked.link, asked.key)
        if of_link is not None and (old := of_link.results.pop(asked.key, None)) is not None:
            of_link.size_bytes -= old.size_bytes
        if self._files is not None and _is_for_disk(asked) and has_room:
            self._unwritten[asked.link, asked.key] = None
            self._has_work.set()

    def _keep(self, asked: RemoteQuery, kept: _Kept) -> None:
        of_link = self._links.setdefault(asked.link, _OfLink())
        of_link.site_index = max(of_link.site_index, kept.result.index)
        old = of_link.results.pop(asked.key, None)
        of_link.results[asked.key] = kept
        of_link.size_bytes += kept.size_bytes - (old.size_bytes if old is not None else 0)
        while of_link.size_bytes > BYTES_MAX or len(of_link.results) > RESULTS_MAX:
            key, dropped = of_link.results.popitem(last=False)
            of_link.size_bytes -= dropped.size_bytes
            if self._unwritten.get((asked.link, key)) is not None:  # or a slow disk would keep it in memory
                del self._unwritten[asked.link, key]

    def _is_in_memory(self, link: LinkId, key: str) -> bool:
        return link in self._links and key in self._links[link].results

    def _exists(self, link: LinkId) -> bool:
        row = self._node.tables.links.get(link[0])
        return row is not None and row.is_datacenter and row.cluster_id == link[1]

    def _on_effects(self, effects: Effects) -> None:
        if may_include(effects, {LinkChanged}):
            self._has_new_links = True
            self._has_work.set()

    async def run(self) -> None:
        """Write changed results in batches, and delete those of removed links."""
        try:
            while True:
                if self._has_new_links:
                    await self._drop_removed_links()
                await self._has_work.wait()
                self._has_work.clear()
                if self._unwritten:
                    await asyncio.sleep(WRITE_AFTER_S)
                    await self.flush()
                    await asyncio.sleep(WRITE_EVERY_S)
        finally:
            await self.flush()

    async def flush(self) -> None:
        """Write the changed results now. After a disk error, the rest waits for the next batch."""
        if self._files is None or not self._unwritten:
            return
        batch = self._writing = {name: one for name, one in self._unwritten.items() if self._exists(name[0])}
        self._unwritten = {}
        left = deque(sorted(batch, key=lambda name: batch[name] is not None))  # deletions work on a full disk too
        try:
            while left:
                result = batch[left[0]]
                copy = result and replace(result, rows=result.rows.copy())
                await asyncio.to_thread(self._files.write, *left[0], copy)
                left.popleft()
        except OSError as e:
            self._problems.warn("cannot store the last known results of other datacenters", reason=describe_os_error(e))
            left.rotate(-1)  # so that one bad file does not hold up the others
            kept = {name: batch[name] for name in left if batch[name] is None or self._is_in_memory(*name)}
            self._unwritten = kept | self._unwritten
        except asyncio.CancelledError:
            self._unwritten = batch | self._unwritten
            raise
        finally:
            self._writing = {}

    async def _drop_removed_links(self) -> None:
        self._has_new_links = False
        if self._files is not None and not self._files.is_empty():
            # While the Raft log is replayed, a link may be missing only because its entry has not been applied yet.
            try:
                await self._node.barrier("default")
            except NoLeader, Timeout:
                self._has_new_links = True
                asyncio.get_running_loop().call_later(WRITE_EVERY_S, self._has_work.set)
                return
            links = [(row.name, row.cluster_id) for row in self._node.tables.links.rows.values() if row.is_datacenter]
            await asyncio.to_thread(self._files.keep_only, links)
        self._links = {link: of_link for link, of_link in self._links.items() if self._exists(link)}


def _is_for_disk(asked: RemoteQuery) -> bool:
    return asked.query.kind.startswith(ON_DISK)


def _edition(result: RemoteResult) -> tuple[int, int, bool, int]:
    return result.index, result.size_bytes, result.was_known, result.confirmed_ms
