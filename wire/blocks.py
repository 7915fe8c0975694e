"""Pack many small rows into compressed blocks, which are stored in files or sent over RPC.

A block is small enough to be encoded or decoded without stalling the event loop. zlib's checksum detects damage.
"""

import zlib
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from rostra.wire.transport.frames import pack, unpack_first

ROWS_MAX = 48
_BYTES_MAX = 128 << 10


def blocks_of(rows: Iterable[object]) -> Iterator[bytes]:
    rest = iter(rows)
    while some := [*islice(rest, ROWS_MAX)]:
        yield zlib.compress(pack(some), 1)


def rows_in(block: bytes) -> tuple[Any, ...]:
    """Decompress and decode the rows of a block. Raises ValueError."""
    inflater = zlib.decompressobj()
    try:
        packed = inflater.decompress(block, _BYTES_MAX)
    except (zlib.error, TypeError) as error:
        raise ValueError(f"a block is damaged: {error}") from None
    rows = unpack_first(packed) if inflater.eof else None
    if type(rows) is not tuple or len(rows) > ROWS_MAX:
        raise ValueError("a block is cut short, or too large")
    return rows
