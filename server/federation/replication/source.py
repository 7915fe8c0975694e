"""Serves replication streams to the secondaries of this site. Any server of the primary can serve one.

A stream begins with a read barrier, and repeats it at each heartbeat. So a lagging server never sends an older state,
and a server that has lost its leader stops serving instead of claiming to be current.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import Struct

from rostra.mesh.entries import INTENTIONS
from rostra.runtime.concurrency.tasks import on_failure, wait_at_most
from rostra.runtime.observability.log import get
from rostra.server.federation.replication.other_copy import is_member
from rostra.server.federation.replication.protocol import (
    BUCKETS_MAX,
    DIGEST_BYTES,
    HEARTBEAT_S,
    REPORT,
    Buckets,
    Changes,
    Rows,
    chunks,
    copy_rows,
)
from rostra.server.federation.row_streams import send_batch
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.outcomes import settle
from rostra.server.state.access.acl import AclRow, HashKeyRow
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair
from rostra.server.state.engine.transaction import Key, watch_key_index
from rostra.server.state.federation.lineage import Term, lineage_of
from rostra.server.state.federation.link import ACCEPTED, CONFLICT, REPLICATION
from rostra.server.state.federation.primary import PrimaryRow, SetPrimary, followed, has_reached_primary
from rostra.server.state.federation.replication import REPLICATED, is_replicated, table_of
from rostra.server.state.mesh.config_entry import IntentionIndexRow
from rostra.server.state.tables import Tables
from rostra.wire.errors import BadRequest, Conflict, Denied, Internal, NoLeader, RostraError
from rostra.wire.rpc import Served, ServedBytes
from rostra.wire.transport.frames import pack
from rostra.wire.values.shell import shell_words

log = get("replication")

#: The limit on one site's streams at one server. A further stream ends the oldest, such as a previous leader's.
STREAMS_MAX = 2
#: The minimum time between the starts of one site's streams.
START_EVERY_S = 0.25
#: The minimum time between two batches of a stream.
BATCH_EVERY_S = 0.002


class _Stream(Struct, eq=False):
    """One secondary's stream."""

    secondary: str
    bytes: ServedBytes
    is_preview: bool
    proofs: object = None  # of a preview that a secondary serves too
    feed: Feed | None = None
    request: int = 0  # the secondary's newest request for a current batch
    stored: int = 0  # the index that the secondary has reported as stored
    terms: tuple[Term, ...] = ()  # as last sent


class Source:
    """The primary's end of replication streams."""

    def __init__(self, node: ServerNode, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        self._feeds: Feeds | None = None
        self._streams: dict[_Stream, asyncio.Task[object]] = {}  # oldest first
        self._started: dict[str, float] = {}  # by secondary
        self._reported = asyncio.Event()

    def serve(self, served: Served, request_id: int, secondary: str, arguments: Sequence[Any]) -> None:
        """Start a stream to the datacenter `secondary`. Raises if that site may not follow this one."""
        digests, is_preview, *more = arguments
        proofs = more[0] if more and is_preview is True else None
        if (
            type(digests) is not bytes
            or len(digests) % DIGEST_BYTES
            or not 0 < len(digests) <= BUCKETS_MAX * DIGEST_BYTES
        ):
            raise BadRequest(f"replication needs the digests of 1 to {BUCKETS_MAX} buckets")
        self._check(secondary, is_preview is True, proofs)
        for old in [one for one in self._streams if one.secondary == secondary][: 1 - STREAMS_MAX]:
            old.bytes.fail(NoLeader("a newer replication stream has replaced this one"))
            self._streams.pop(old).cancel()
        stream = _Stream(secondary, served.open_bytes(request_id), is_preview is True, proofs)
        task = self._spawn(settle(stream.bytes.end, stream.bytes.fail, lambda: self._run(stream, digests)))
        self._streams[stream] = task
        stream.bytes.on_cancel = task.cancel
        task.add_done_callback(lambda _: self._streams.pop(stream, None))

    def wake(self) -> None:
        """Make every stream check that it may continue, and send a batch."""
        for stream in self._streams:
            if stream.feed is not None:
                stream.feed.wake.set()

    async def secondaries_at(self, index: int, wait_s: float) -> list[str]:
        """Return the secondaries that this server serves and that have stored `index`, after waiting for the others."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._node.at_least(index)
                self.wake()
                while any(one.stored < index and not one.is_preview for one in self._streams):
                    await self._reported.wait()
        return sorted({one.secondary for one in self._streams if one.stored >= index})

    def _check(self, secondary: str, is_preview: bool, proofs: object = None) -> None:
        node = self._node
        link = node.tables.links.get(secondary)
        if link is None or link.state not in ACCEPTED or REPLICATION not in link.grants:
            raise Denied(f"datacenter {node.datacenter} has not granted `{REPLICATION}` to {secondary}")
        if has_reached_primary(node.tables) and is_member(node.tables, link.cluster_id, proofs):
            return
        if node.followed == secondary and has_reached_primary(node.tables):  # briefly, during a handover
            raise NoLeader(
                f"{node.datacenter} follows {secondary}; if that lasts, run `rostra link promote` in one of them"
            )
        if primary := node.followed or followed(node.tables):
            raise Conflict(
                f"{node.datacenter} is not a primary, it follows {primary}: run"
                f" `rostra link follow {shell_words(primary)}` in {secondary}"
            )
        if link.state == CONFLICT and not is_preview:
            raise NoLeader(f"datacenter {node.datacenter} refuses requests from {secondary}: {link.reason}")

    async def _run(self, stream: _Stream, digests: bytes) -> None:
        node = self._node
        await asyncio.sleep(max(0.0, self._started.get(stream.secondary, -math.inf) + START_EVERY_S - node.clock()))
        self._started[stream.secondary] = node.clock()
        await node.barrier("default")
        self._check(stream.secondary, stream.is_preview, stream.proofs)
        primary = await self._be_primary(stream)
        feeds = await node.read(self._feeds_of, once=True)
        feed = stream.feed = Feed(feeds.tables)
        reading = on_failure(
            self._spawn(self._read_reports(stream, feed)),
            lambda: stream.bytes.fail(Internal("replication: unexpected error")),
        )
        try:
            feeds.open.add(feed)
            await self._send_differences(stream, feed, primary, digests)
            if not stream.is_preview:
                await self._send_changes(stream, feed, primary)
        finally:
            feeds.open.discard(feed)
            reading.cancel()

    def _feeds_of(self, tables: Tables) -> Feeds:
        if self._feeds is None or self._feeds.tables is not tables:
            self._feeds = Feeds(tables)
        return self._feeds

    async def _be_primary(self, stream: _Stream) -> PrimaryRow:
        """Return this site's record as a primary. An independent site becomes one when it is first followed."""
        node = self._node
        first = PrimaryRow(node.datacenter, node.store.cluster_id, 1)
        if not node.tables.primary.rows and not stream.is_preview:
            await node.own_write(SetPrimary(*first, if_unset=True))
            await node.barrier("default")
            self._check(stream.secondary, False)
            log.info("this datacenter is now a primary", follower=stream.secondary)
        return node.tables.primary.get("") or first

    async def _send_differences(self, stream: _Stream, feed: Feed, primary: PrimaryRow, digests: bytes) -> None:
        tables = feed.tables
        rows = await self._node.read(everything)
        self._check(stream.secondary, stream.is_preview, stream.proofs)
        lineage = lineage_of(tables, self._node.store.index)._asdict()
        del lineage["terms"]  # "end" has them
        end = self._end_of_batch(stream, 0)
        buckets = await Buckets.of(rows, len(digests) // DIGEST_BYTES)
        differing = buckets.differing(digests)
        await stream.bytes.send_bytes(
            pack(("hello", primary.federation_id, primary.epoch, tables.level, differing, primary.datacenter, lineage))
        )
        await send_batch(stream.bytes, chunks(buckets.rows_in(differing)), end)

    def _end_of_batch(self, stream: _Stream, request: int) -> bytes:
        store = self._node.store
        position, _, _, terms = lineage_of(store.tables, store.index)
        message: list[object] = ["end", store.index, request]
        if position is not None:
            message.append(position[1])
            if terms != stream.terms:
                message.append(terms)
                stream.terms = terms
        return pack(message)

    async def _send_changes(self, stream: _Stream, feed: Feed, primary: PrimaryRow) -> None:
        node = self._node
        level = node.tables.level
        satisfied = 0
        barrier_at = node.clock() + HEARTBEAT_S
        while not stream.bytes.cancelled:
            await wait_at_most(barrier_at - node.clock(), feed.wake.wait())
            feed.wake.clear()
            if stream.request != satisfied or node.clock() >= barrier_at - BATCH_EVERY_S:
                satisfied = stream.request
                barrier_at = node.clock() + HEARTBEAT_S
                await node.barrier("default")
            taken = await node.read(feed.take, once=True)
            self._check(stream.secondary, False)
            if node.tables.level != level:
                raise NoLeader(f"{node.datacenter} has a new feature level")  # which the next hello announces
            if node.tables is not feed.tables or node.tables.primary.get("") != primary:
                raise NoLeader(f"the state of {node.datacenter} was replaced")
            changes = ((name, key, row) for (name, key), row in taken.items())
            await send_batch(stream.bytes, chunks(changes), self._end_of_batch(stream, satisfied))
            await asyncio.sleep(BATCH_EVERY_S)

    async def _read_reports(self, stream: _Stream, feed: Feed) -> None:
        with suppress(RostraError):  # the stream has ended
            while (data := await stream.bytes.taken.next()) is not None:
                if len(data) < REPORT.size:
                    stream.bytes.fail(BadRequest("a replication report is too short"))
                    return
                request, stream.stored = REPORT.unpack_from(data)
                if request != stream.request:
                    stream.request = request
                    feed.wake.set()
                self._reported.set()
                self._reported.clear()
                await asyncio.sleep(BATCH_EVERY_S)


# Collects the changes of the replicated tables at a server of the primary, for the streams that it serves.
#
# The tables are observed only from the first stream on, so a site without secondaries pays nothing. The cost of a
# change does not depend on the size of the tables.


class Feed:
    """The changes that one stream has not sent yet. `wake` is set when there are new ones."""

    def __init__(self, tables: Lookups) -> None:
        self.tables = tables
        self.wake = asyncio.Event()
        self._changes: Changes = {}
        self._destinations: set[str] = set()  # of the service-intentions entries that have a new index

    def take(self, tables: Tables) -> Changes:
        """Return the changes since the previous call. Between two commands, they lead to a consistent state."""
        changes, self._changes = self._changes, {}
        for name in self._destinations:
            changes["intention_indexes", name] = _intention_index(tables, name)
        self._destinations.clear()
        return changes

    def note(self, name: str, key: Key, row: object) -> None:
        self._changes[name, key] = row
        if name == "intentions" or (name == "entries" and key[0] == INTENTIONS):
            self._destinations.add(key[1].lower())
        self.wake.set()

    def note_index(self, destination: str) -> None:
        self._destinations.add(destination)
        self.wake.set()


class Feeds:
    """The open feeds of one state. A restore replaces the state, and so needs a new object."""

    def __init__(self, tables: Tables) -> None:
        self.tables: Lookups = tables
        self.open: set[Feed] = set()
        tables.acl.observe(self._acl_changed)
        tables.denies.observe(self._deny_changed)
        for name in REPLICATED.keys() - {"intention_indexes"}:
            table_of(tables, name).observe(partial(self._changed, name))

    def _acl_changed(self, key: str, old: AclRow | None, new: AclRow | None) -> None:
        if new is not None:
            self._changed("hash_keys", new.key, None, HashKeyRow(new.key))

    def _deny_changed(self, key: Pair, old: object, new: object) -> None:
        """A local deny is not replicated, but it raises the index of its destination's service-intentions entry."""
        for feed in self.open:
            feed.note_index(key[1])

    def _changed(self, name: str, key: Key, old: Any, new: Any) -> None:
        if self.open and is_replicated(name, key, old if new is None else new):
            for feed in self.open:
                feed.note(name, key, new)


def everything(tables: Tables) -> Rows:
    """Return all rows as a secondary should have them."""
    rows = copy_rows(tables)
    if followed(tables):
        return rows | {"hash_keys": {}}  # only a primary hands out keys
    rows["hash_keys"] |= {state.key: HashKeyRow(state.key) for state in tables.acl.rows.values()}
    rows["intention_indexes"] = {name: _intention_index(tables, name) for name in tables.intentions_for}
    return rows


def _intention_index(tables: Tables, destination: str) -> IntentionIndexRow | None:
    if destination not in tables.intentions_for:
        return None
    return IntentionIndexRow(destination, watch_key_index(tables, f"intention:{destination}"))
