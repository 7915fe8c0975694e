"""The messages of a replication stream, and the digests with which two sites find their differences.

The secondary opens a byte stream with `("dc", primary, "replicate", digests, is_preview)`. A row's key assigns it to a
*bucket*, and `digests` has a hash of each of the secondary's buckets. The primary then sends msgpack arrays:

    ["hello", federation ID, epoch, feature level, differing, the sender's primary, its `Lineage` as a map]
    ["rows", changes]                         part of a batch, as `pack_change` encodes it
    ["end", index, request, changed, terms]   the end of a batch, which may be empty

"hello" is sent once, and `differing` has one byte per bucket. `changed` is the index of the primary's last change.
`terms` are those of the lineage, and are omitted if they are those of the previous batch. A preview with a third
argument, the caller's `membership_proofs`, is served by secondaries too.

The first batch has all rows of the differing buckets, so the secondary deletes its other rows in them. Later batches
have only the changed rows. An empty batch is sent every HEARTBEAT_S.

The secondary uploads reports: (request, stored index). It raises `request` to ask for a batch that includes every write
that the primary has acknowledged so far. "end" repeats the highest request that the batch satisfies.
"""

import struct
from collections.abc import Iterable, Mapping
from functools import reduce
from hashlib import blake2b
from itertools import chain
from operator import xor
from typing import Any
from zlib import crc32

from rostra.runtime.concurrency.slices import in_slices
from rostra.server.federation.row_streams import in_chunks
from rostra.server.state.engine.transaction import Key
from rostra.server.state.federation.replication import REPLICATED, Change, is_replicated, pack_change, table_of
from rostra.server.state.tables import Tables

VERB = "replicate"
HEARTBEAT_S = 1.0
#: The secondary gives up a stream on which nothing arrives for this long.
SILENCE_S = 10.0
DIGEST_BYTES = 8
BUCKETS_MAX = 4096
#: The size at which a "rows" message or a command is full. A larger row is sent alone.
CHUNK_ROWS = 100
CHUNK_BYTES = 64 << 10
#: The limit of one row.
ROW_BYTES_MAX = (1 << 20) + (64 << 10)
#: The limits of one batch, or of all replicated rows together.
ROWS_MAX = 1_000_000
BATCH_BYTES_MAX = 256 << 20
REPORT = struct.Struct(">QQ")

#: Rows by the name of their table and their key.
Rows = Mapping[str, Mapping[Key, Any]]
#: Changed rows by (table, key). None is a deletion.
Changes = dict[tuple[str, Key], Any]


class Stopped(Exception):
    """Replication cannot continue until an operator acts. The text says why.

    `public` is the text for callers without `acl:read`, if the full one names policies or tokens.
    """

    def __init__(self, text: str, public: str = "") -> None:
        super().__init__(text)
        self.public = public or text


class Ahead(Stopped):
    """Replication has stopped because it would replace data that the primary lacks."""


def copy_rows(tables: Tables) -> dict[str, dict[Key, Any]]:
    """Return a shallow copy of the replicated tables, including the rows that stay at this site."""
    return {name: table_of(tables, name).rows.copy() for name in REPLICATED}


class Buckets:
    """A site's replicated rows, divided into buckets by key."""

    def __init__(self, count: int) -> None:
        self.rows: list[list[Change]] = [[] for _ in range(count)]
        self._digests = [0] * count

    @classmethod
    async def of(cls, rows: Rows, count: int = 0) -> Buckets:
        """Divide and hash the rows, without blocking the event loop. By default, a bucket has about eight rows."""
        buckets = cls(count or min(BUCKETS_MAX, 1 + sum(map(len, rows.values())) // 8))
        for name, table in rows.items():
            async for part in in_slices(table.items()):
                for key, row in part:
                    if is_replicated(name, key, row):
                        buckets._add(name, key, row)
        return buckets

    def _add(self, name: str, key: Key, row: object) -> None:
        at = crc32(pack_change(name, key, None)) % len(self.rows)
        self.rows[at].append((name, key, row))
        self._digests[at] ^= int.from_bytes(blake2b(pack_change(name, key, row), digest_size=DIGEST_BYTES).digest())

    def digests(self) -> bytes:
        return struct.pack(f">{len(self._digests)}Q", *self._digests)

    def digest(self) -> bytes:
        """Return one digest of all rows, which does not depend on the number of buckets."""
        return reduce(xor, self._digests, 0).to_bytes(DIGEST_BYTES)

    def differing(self, digests: bytes) -> bytes:
        """Return one byte per bucket, which is 1 if the other site's digest differs."""
        others = struct.unpack(f">{len(self._digests)}Q", digests)
        return bytes(own != other for own, other in zip(self._digests, others))

    def rows_in(self, differing: bytes) -> Iterable[Change]:
        return chain.from_iterable(rows for rows, differs in zip(self.rows, differing) if differs)


def chunks(changes: Iterable[Change]) -> Iterable[bytes]:
    """Encode changes in chunks of at most CHUNK_ROWS rows and, unless a single row is larger, CHUNK_BYTES."""
    packed = (pack_change(*change) for change in changes)
    return map(b"".join, in_chunks(packed, len, CHUNK_ROWS, CHUNK_BYTES))
