"""Serves streams of imports to linked sites. Any server of the exporter can serve one.

A stream begins with a read barrier, and repeats it at each heartbeat. So a server that has lost its leader stops
serving, and the importer knows that its copy is no longer current.
"""

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import closing
from typing import Any

from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.concurrency.tasks import on_failure, wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.imports.export_feed import Changes, ExportFeed
from rostra.server.federation.imports.protocol import (
    CHUNK_DATA_BYTES,
    CHUNK_ROWS,
    HEARTBEAT_S,
    NAME_CHARS_MAX,
    SILENCE_S,
    Quota,
    digest_messages,
    digest_of,
    digests_in,
    messages_of,
)
from rostra.server.federation.row_streams import Messages, in_chunks, send_batch
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.outcomes import settle
from rostra.server.state.federation.imported import WANTED_MAX
from rostra.server.state.federation.link import ACCEPTED, LinkRow
from rostra.wire.errors import BadRequest, Denied, Internal, NoLeader, RostraError
from rostra.wire.rpc import Served, ServedBytes
from rostra.wire.transport.frames import pack

log = get("imports")

#: The limit on one site's streams at one server. A further stream ends the oldest, such as a previous leader's.
STREAMS_MAX = 2
#: The minimum time between two batches of a stream, and between two changes of the wanted services.
BATCH_EVERY_S = 0.025
#: The minimum time between the starts of one site's streams, each of which evaluates all exported services.
START_EVERY_S = 0.5


class Exporter:
    """The exporter's end of all streams of imports on one server."""

    def __init__(self, node: ServerNode, spawn: Spawn) -> None:
        self._node = node
        self._spawn = spawn
        self._streams: dict[str, dict[ServedBytes, asyncio.Task[object]]] = {}  # by site, oldest first
        self._started: dict[str, float] = {}
        self._logged = RateLimited(log, 600.0)

    def serve(self, served: Served, request_id: int, arguments: Sequence[Any]) -> None:
        """Start a stream to the site at the other end of the connection. Raises BadRequest or Denied."""
        site = served.peer.link
        quota = _quota(arguments)
        self._link(site)
        streams = self._streams.setdefault(site, {})
        for old in list(streams)[: 1 - STREAMS_MAX]:
            old.fail(NoLeader("a newer stream of imports has replaced this one"))
            streams.pop(old).cancel()
        stream = served.open_bytes(request_id)
        task = streams[stream] = self._spawn(settle(stream.end, stream.fail, lambda: self._run(stream, site, quota)))
        stream.on_cancel = task.cancel
        task.add_done_callback(lambda _: streams.pop(stream, None))

    def _link(self, site: str) -> LinkRow:
        link = self._node.tables.links.get(site)
        if link is None or link.state not in ACCEPTED:
            raise Denied(f"datacenter {self._node.datacenter} has no accepted link to the site that asks")
        return link

    async def _run(self, stream: ServedBytes, site: str, quota: Quota) -> None:
        node = self._node
        while (wait_s := self._started.get(site, -math.inf) + START_EVERY_S - node.clock()) > 0:
            await asyncio.sleep(wait_s)
        self._started[site] = node.clock()
        await node.barrier("default")
        link = self._link(site)
        messages = messages_of(site, stream.taken.next)
        with closing(ExportFeed(node, site, quota)) as feed:
            stored = await self._read_opening(messages, feed, link)
            await feed.start()
            await _send_differences(stream, await self._take(stream, feed), stored, feed.withheld)
            del stored
            reading = on_failure(
                self._spawn(self._read_wants(stream, messages, feed, link)),
                lambda: stream.fail(Internal("exports: unexpected error")),
            )
            try:
                await self._send_changes(stream, feed, link, quota)
            finally:
                reading.cancel()

    async def _take(self, stream: ServedBytes, feed: ExportFeed) -> Changes:
        """Return the feed's changes. If evaluating them takes long, keep the importer from giving up meanwhile."""
        taking = asyncio.create_task(feed.take(), name="exported rows")
        try:
            while not (await asyncio.wait([taking], timeout=HEARTBEAT_S))[0]:
                await stream.send_bytes(pack(("rows", ())))
            self._link(stream.served.peer.link)
            return taking.result()
        finally:
            taking.cancel()

    async def _read_opening(self, messages: Messages, feed: ExportFeed, link: LinkRow) -> set[int]:
        """Read the messages up to "start", and return the digests of the rows that the importer has."""
        stored: set[int] = set()
        for _ in range(256):
            match await messages.next(SILENCE_S):
                case ("have", bytes(digests)) if len(stored) <= 2 * (Quota().rows + Quota().services):
                    stored.update(digests_in(digests))
                case ("start", *_):
                    return stored
                case message:
                    _note_wants(message, feed, link)
        raise BadRequest("a stream of imports has too many messages before its start")

    async def _read_wants(self, stream: ServedBytes, messages: Messages, feed: ExportFeed, link: LinkRow) -> None:
        try:
            while True:
                _note_wants(await messages.next(None), feed, link)
                await asyncio.sleep(BATCH_EVERY_S)
        except RostraError as e:
            stream.fail(e)

    async def _send_changes(self, stream: ServedBytes, feed: ExportFeed, link: LinkRow, quota: Quota) -> None:
        node = self._node
        withheld = 0
        heartbeat_at = node.clock() + HEARTBEAT_S
        while not stream.cancelled:
            if feed.withheld and not withheld:
                event = "exports exceed the quota of a link; some services are withheld"
                self._logged.warn(event, key=link.name, site=link.name, services=feed.withheld, quota=str(quota))
            withheld = feed.withheld
            await asyncio.sleep(BATCH_EVERY_S)
            await wait_at_most(heartbeat_at - node.clock(), feed.wake.wait())
            feed.wake.clear()
            if is_heartbeat := node.clock() >= heartbeat_at - BATCH_EVERY_S:
                await node.barrier("default")
                heartbeat_at = node.clock() + HEARTBEAT_S
                feed.retry_withheld()
            changes = await self._take(stream, feed)
            now = self._link(link.name)
            if node.tables is not feed.tables or (now.create_index, now.grants) != (link.create_index, link.grants):
                raise NoLeader(f"the state of {node.datacenter} or the link was replaced")
            if changes or is_heartbeat or feed.withheld != withheld:
                await _send_batch(stream, changes, (), feed.withheld)


def _quota(arguments: Sequence[Any]) -> Quota:
    """Return the importer's quota, but no more than this version's, which also limits the exporter's memory."""
    match arguments:
        case ((int(services), int(rows), int(size_bytes), int(tags), *_), *_):
            return Quota(*map(min, (services, rows, size_bytes, tags), Quota()))
    raise BadRequest("a stream of imports needs a quota")


def _note_wants(message: object, feed: ExportFeed, link: LinkRow) -> None:
    match message:
        case ("want", tuple(added), tuple(removed), *_) if all(map(_is_name, added + removed)):
            if not link.is_datacenter:
                raise Denied("a peer gets only the services that `exported-services` names for it")
            feed.want(added, removed)
            if len(feed.wanted) > WANTED_MAX:
                raise BadRequest(f"a datacenter may want at most {WANTED_MAX} services")
        case _:
            raise BadRequest("a message of a stream of imports is unknown or invalid")


def _is_name(name: object) -> bool:
    return type(name) is str and 0 < len(name) <= NAME_CHARS_MAX and name == name.lower() and name != "*"


async def _send_differences(stream: ServedBytes, rows: Changes, stored: set[int], withheld: int) -> None:
    """Send the first batch: the rows that the importer lacks, and the digests of its other rows."""
    missing: Changes = {}
    async for part in in_slices(rows.items()):
        for place, data in part:
            if data is not None and (digest := digest_of(place, data)) in stored:
                stored.remove(digest)
            elif data is not None:
                missing[place] = data
    await _send_batch(stream, missing, digest_messages("drop", list(stored)), withheld)


async def _send_batch(stream: ServedBytes, changes: Changes, drops: Iterable[bytes], withheld: int) -> None:
    for message in drops:
        await stream.send_bytes(message)
    rows = ((*place, data) for place, data in changes.items())
    chunks = in_chunks(rows, lambda row: len(row[-1] or b""), CHUNK_ROWS, CHUNK_DATA_BYTES)
    await send_batch(stream, chunks, pack(("end", withheld)))
