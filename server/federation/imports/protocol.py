"""The messages of a stream of imports, and the quota of a link.

The importer opens a byte stream with `("import", quota)`. Both directions carry msgpack arrays. The importer sends:

    ["have", digests]           the digests of rows that it has stored
    ["want", added, removed]    changes to the lower-case names of the wanted services
    ["start"]                   once, after all "have" messages

The exporter then sends batches, and an empty one every HEARTBEAT_S:

    ["rows", [[part, name, key, key, data or nil], ...]]   changed rows, or none as a sign of life; nil deletes
    ["drop", digests]                                       in the first batch: the importer's rows that are obsolete
    ["end", withheld]                                       the number of services that do not fit into the quota

The first batch omits the rows that the importer has, so a reconnect sends only differences.
"""

import struct
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from typing import NamedTuple

from rostra.server.federation.row_streams import Messages, Read
from rostra.server.state.federation.imported import Place
from rostra.wire.errors import BadRequest
from rostra.wire.transport.frames import pack

VERB = "import"
HEARTBEAT_S = 2.0
#: A stream is given up if an expected message does not arrive within this time.
SILENCE_S = 15.0
#: The size at which a "rows" message or a command is full. A larger row is sent alone.
CHUNK_ROWS = 128
CHUNK_DATA_BYTES = 48 << 10
ROW_BYTES_MAX = 128 << 10
#: The limit of a service's name, and of each part of a row's key.
NAME_CHARS_MAX = 256
_MESSAGE_BYTES_MAX = ROW_BYTES_MAX + CHUNK_ROWS * 16 * NAME_CHARS_MAX
_DIGESTS_AT_ONCE = 4096


class Quota(NamedTuple):
    """The limits of one link's imports. `rows` counts instances, mesh endpoints, gateways and entries.

    `tags` counts the tags of instances. Rows are stored encoded, but tags are also indexed, at about 100 bytes each.
    """

    services: int = 4096
    rows: int = 50_000
    size_bytes: int = 32 << 20
    tags: int = 1_000_000

    def __str__(self) -> str:
        size = f"{self.size_bytes / (1 << 20):g} MiB"
        return f"{self.services} services, {self.rows} instances and entries, {self.tags} tags, and {size}"


def digest_of(place: Place, data: bytes) -> int:
    return int.from_bytes(blake2b(pack(place) + data, digest_size=8).digest(), "big", signed=True)


def digest_messages(kind: str, digests: Sequence[int]) -> Iterator[bytes]:
    """Encode digests as messages of the kind "have" or "drop", each of which fits into one chunk of a stream."""
    for at in range(0, len(digests), _DIGESTS_AT_ONCE):
        part = digests[at : at + _DIGESTS_AT_ONCE]
        yield pack((kind, struct.pack(f">{len(part)}q", *part)))


def digests_in(data: bytes) -> tuple[int, ...]:
    """Decode the digests of a message. Raises BadRequest."""
    if not 0 < len(data) <= 8 * _DIGESTS_AT_ONCE or len(data) % 8:
        raise BadRequest("a list of digests is malformed")
    return struct.unpack(f">{len(data) // 8}q", data)


def messages_of(site: str, read: Read) -> Messages:
    return Messages(site, read, _MESSAGE_BYTES_MAX, BadRequest, max_array_len=1024, max_map_len=0)
