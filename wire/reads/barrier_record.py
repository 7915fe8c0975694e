"""The barrier record: what a server process would reply to a read barrier, in memory that it shares with its agent.

`server/rpc/shared_barrier.py` writes the record, and `agent/cluster/connection/shared_barrier.py` reads it. Python has
no atomic memory operations, so a reader may see parts of two records. A checksum detects this, in whatever order the
processor makes the bytes visible.
"""

import struct
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

#: The field of a server's hello that identifies its record. Another layout of the record needs another field name.
HELLO_FIELD = "barrier_record_2"
#: The socket that hands out the memory. It is in the same directory as the server's RPC socket.
SOCKET_NAME = "lease.sock"

_FIELDS = struct.Struct("<5q?q")
SIZE_BYTES = _FIELDS.size + 4
#: The content while there is no record. Its checksum is wrong.
WITHDRAWN = bytes(SIZE_BYTES)
#: A time that is never reached.
NEVER = (1 << 63) - 1


class BarrierRecord(NamedTuple):
    """Times in nanoseconds are on the lease clock (CLOCK_BOOTTIME)."""

    index: int  # type: ignore[assignment]  # the state's index
    stale_until_ns: int  # until then, the record answers stale barriers
    default_until_ns: int  # until then, it answers default barriers
    token_expiry_ms: int  # the Unix time at which the first stored ACL token expires, or NEVER
    leader_heard_ns: int  # when this server last heard from a leader, or NEVER if it is the leader
    known_leader: bool
    permissions_index: int  # no existing token's permissions have changed after this index


def pack_record(record: BarrierRecord) -> bytes:
    fields = _FIELDS.pack(*record)
    return fields + crc32(fields).to_bytes(4, "little")


def read_record(data: bytes) -> BarrierRecord | None:
    """Decode a copy of the shared memory. Return None if the record is withdrawn, or was copied during a change."""
    fields = data[: _FIELDS.size]
    if crc32(fields).to_bytes(4, "little") != data[_FIELDS.size :]:
        return None
    return BarrierRecord._make(_FIELDS.unpack(fields))


def greeting(record_id: str) -> bytes:
    """Return the message that accompanies the memory. The agent uses the memory only if it computes the same message.

    The message names the record and this process's clock offsets, which differ between time namespaces.
    """
    try:
        offsets = Path("/proc/self/timens_offsets").read_bytes()
    except FileNotFoundError:  # a kernel without time namespaces
        offsets = b""
    return record_id.encode() + b"\n" + offsets
