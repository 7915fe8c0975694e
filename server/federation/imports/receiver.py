"""The importer's end of one stream: it turns the exporter's messages into validated batches that fit the quota."""

from collections import Counter
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.slices import in_slices, next_slice
from rostra.server.federation.imports.protocol import (
    CHUNK_ROWS,
    NAME_CHARS_MAX,
    SILENCE_S,
    Quota,
    digest_messages,
    digests_in,
    messages_of,
)
from rostra.server.federation.imports.validation import Received, validated
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.imported import STATE, Place, tag_count
from rostra.server.state.tables import Tables
from rostra.wire.errors import BadRequest, TooLarge
from rostra.wire.rpc import CHUNK_BYTES, ByteStream
from rostra.wire.transport.frames import pack

#: Larger messages are validated in a thread, because decoding entries is slow.
INLINE_BYTES_MAX = 4096
#: The limit on the messages of one batch.
MESSAGES_MAX = 8192
#: The limit on the invalid rows that a stream remembers for its status.
INVALID_MAX = 64
#: The names in one "want" message. A character takes at most four bytes.
_NAMES_AT_ONCE = CHUNK_BYTES // (4 * NAME_CHARS_MAX + 64)


class Batch(NamedTuple):
    """The rows that differ from the stored ones, with the deletions last, and the number of withheld services."""

    rows: list[Received]
    withheld: int


class Receiver:
    """Reads one stream. Raises BadRequest for malformed messages, TooLarge beyond the quota, and else RostraError."""

    def __init__(self, site: str, stream: ByteStream, node: ServerNode, quota: Quota) -> None:
        self._site = site
        self._stream = stream
        self._node = node
        self._quota = quota
        self._messages = messages_of(site, stream.next)
        self._offered: dict[int, Place] = {}  # the stored rows by digest, until the first batch is complete
        self._wanted: set[str] = set()  # as the exporter knows them
        #: Why some rows were skipped, by place.
        self.invalid: dict[Place, str] = {}

    async def open(self) -> None:
        """Tell the exporter which rows are stored and which services are wanted."""
        tables = self._node.tables
        for topic in await self._node.read(lambda tables: list(tables.imported_of.get(self._site, ()))):
            async for keys in in_slices(await self._node.read(partial(_keys_of, topic))):
                for row in filter(None, (tables.imported.get((*topic, *key)) for key in keys)):
                    self._offered[row.digest] = row[1:5]
            await next_slice()
        await self._send(digest_messages("have", list(self._offered)))
        await self.send_wants()
        await self._send([pack(("start",))])

    async def send_wants(self) -> None:
        """Tell the exporter how the wanted services have changed since the previous call."""
        before = self._wanted
        self._wanted = await self._node.read(lambda tables: set(tables.wanted_of.get(self._site, ())))
        added = sorted(self._wanted - before)
        removed = sorted(before - self._wanted)
        step = _NAMES_AT_ONCE
        await self._send(pack(("want", (), removed[at : at + step])) for at in range(0, len(removed), step))
        await self._send(pack(("want", added[at : at + step], ())) for at in range(0, len(added), step))

    async def _send(self, messages: Iterable[bytes]) -> None:
        for message in messages:
            if not await self._stream.send(message):
                return  # reading the stream raises the reason

    async def next_batch(self) -> Batch:
        rows: dict[Place, Received] = {}
        quota = self._quota
        began_bytes = self._messages.received_bytes
        places_max = 2 * (quota.rows + quota.services)  # every row may be replaced by another
        for _ in range(MESSAGES_MAX):
            match await self._messages.next(SILENCE_S):
                case ("rows", tuple(given)) if len(given) <= CHUNK_ROWS:
                    is_small = len(pack(given)) <= INLINE_BYTES_MAX
                    found = validated(given) if is_small else await in_essential_thread(validated, given)
                    rows.update((row.place, row) for row in found)
                case ("drop", bytes(digests)):
                    for place in filter(None, map(self._offered.get, digests_in(digests))):
                        rows.setdefault(place, Received(place, None))
                case ("end", int(withheld), *_) if 0 <= withheld < 1 << 31:
                    self._offered = {}
                    return Batch(await self._differences(rows.values()), int(withheld))
                case _:
                    raise BadRequest("a message is unknown or invalid")
            if len(rows) > places_max or self._messages.received_bytes - began_bytes > 2 * quota.size_bytes + (1 << 20):
                break
        raise self._over_quota()

    async def _differences(self, rows: Iterable[Received]) -> list[Received]:
        """Return the rows that differ from the stored ones. Raises TooLarge if storing them would exceed the quota."""
        site = self._site
        tables = self._node.tables
        changed: list[Received] = []
        deleted: list[Received] = []
        usage = await self._node.read(partial(_usage_of, site))
        async for part in in_slices(rows):
            for row in part:
                self.invalid.pop(row.place, None)
                if row.problem and len(self.invalid) < INVALID_MAX:
                    self.invalid[row.place] = row.problem
                old = tables.imported.get((site, *row.place))
                if (old.digest if old else None) == (row.digest if row.data is not None else None):
                    continue
                (deleted if row.data is None else changed).append(row)
                usage["services" if row.place[0] == STATE else "rows"] += (row.data is not None) - (old is not None)
                if row.place[0] != STATE:
                    usage["bytes"] += len(row.data or b"") - (len(old.data) if old else 0)
                    usage["tags"] += tag_count(row.place[0], row.data) - (tag_count(old.part, old.data) if old else 0)
        if any(used > limit for used, limit in zip(usage.values(), self._quota)):
            raise self._over_quota()
        return changed + deleted

    def _over_quota(self) -> TooLarge:
        return TooLarge(f"it sent more than the quota of a link, which is {self._quota}")


def _keys_of(topic: tuple[str, str, str], tables: Tables) -> list[tuple[str, str]]:
    return list(tables.imported_in.get(topic, ()))


def _usage_of(site: str, tables: Tables) -> Counter[str]:
    return Counter({what: tables.import_usage[site, what] for what in ("services", "rows", "bytes", "tags")})
