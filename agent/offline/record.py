"""A stored result, and its key."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rostra.agent.cluster.interface import Key
from rostra.runtime.concurrency.slices import next_slice
from rostra.wire.transport.frames import pack, unpack

#: Rows that are encoded in one iteration of the event loop.
CHUNK_ROWS = 200

Rows = dict[Key, Any]


class RecordKey(NamedTuple):
    """The subject of a record, and the token that it was read with. `site` is "" for this datacenter."""

    kind: str
    arguments: bytes
    token_hash: bytes
    site: str = ""


def hash_token(token: str) -> bytes:
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


@dataclass(slots=True, eq=False, repr=False)
class Record:
    """One result. Its rows are encoded and decoded on first use. Times are seconds since 1970."""

    decoded: Rows | None
    confirmed_at: float  # when it was last known to be current
    used_at: float
    index: int = 0
    hides: bool = False  # ACLs hid some rows
    error: Sequence[str] = ()  # the code and message with which the servers refuse the query
    chunks: Sequence[bytes] | None = None

    @property
    def rows(self) -> Rows:
        if self.decoded is None:
            self.decoded = {key: row for chunk in self.chunks or () for key, row in unpack(chunk)}
        return self.decoded

    async def encode(self) -> tuple[object, ...]:
        """Return the constructor's arguments after `decoded`."""
        if self.chunks is None:
            rows = list(self.rows.items())
            chunks = []
            for start in range(0, len(rows), CHUNK_ROWS):
                chunks.append(pack(rows[start : start + CHUNK_ROWS]))
                await next_slice()
            self.chunks = chunks
        return self.confirmed_at, self.used_at, self.index, self.hides, self.error, self.chunks

    @property
    def encoded_bytes(self) -> int:
        return sum(map(len, self.chunks or ()))
