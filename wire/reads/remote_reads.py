"""The wire format of reads and watches of another datacenter. It is the same on every hop.

    [id, "dc", datacenter, "read", kind, args, caller, mode, validator, site_index]
    [id, "dc", datacenter, "watch", kind, args, caller, min_index, offer, site_index]

Both open a row stream (`wire/rpc.py`) whose watch keys have no meaning. It may also carry *status chunks*, which have
the flag STATUS, no rows, and a `Status` in place of the watch keys.

A read is conditional. Its *validator* is an opaque name of the result that the requester already has, or b"". The
response begins with a status chunk. Either that has the flag UNCHANGED and ends the stream, or the rows follow.

In a watch, a status chunk tells whether the rows are current. If it precedes the initial result, it describes that
result. With the flag MISSING, the datacenter is unreachable and there is no result to send; the stream stays open.
A status with `last_contact_ms` but no `age_ms` means that the other site's server has been without a leader so long.

`site_index` is the highest index of that datacenter that the requester has seen. A server with an older state responds
only after a leader has confirmed it.

Between the servers of one site, the mode LAST_KNOWN asks for the last known result and never crosses the link.
"""

from typing import NamedTuple

from rostra.wire.errors import Internal
from rostra.wire.rpc import Chunk, pack_rows

STATUS = 32
UNCHANGED = 64
MISSING = 128
MODES = ("default", "consistent", "stale")
LAST_KNOWN = "last-known"
VALIDATOR_BYTES = 16
PROBLEM_CHARS_MAX = 1024
_MS_MAX = 1 << 48


class Status(NamedTuple):
    """The validator, leader status and age of a result. New fields go at the end."""

    validator: bytes = b""
    known_leader: bool = True  # as the other datacenter's server reports it
    last_contact_ms: int = 0
    age_ms: int | None = None  # set if this is the last known result of an unreachable datacenter
    problem: str = ""  # why the datacenter is unreachable
    was_known: bool = False  # for LAST_KNOWN: see `RemoteResult.was_known`

    def packed(self, flags: int = 0, index: int = 0) -> bytes:
        """Encode this status as a chunk for `ServedStream.send`."""
        return pack_rows(STATUS | flags, index, self, (), ())


def read_status(chunk: Chunk, datacenter: str) -> Status:
    """Validate and return the status of a status chunk. Raises Internal."""
    fields: object = chunk.watch_keys
    if type(fields) is tuple and len(fields) >= len(Status._fields):
        status = Status(*fields[: len(Status._fields)])
        if (
            type(status.validator) is bytes
            and len(status.validator) <= VALIDATOR_BYTES
            and type(status.known_leader) is type(status.was_known) is bool
            and _is_ms(status.last_contact_ms)
            and (status.age_ms is None or _is_ms(status.age_ms))
            and type(status.problem) is str
            and len(status.problem) <= PROBLEM_CHARS_MAX
        ):
            return status
    raise Internal(f"datacenter {datacenter} sent a malformed status of a result")


def _is_ms(value: object) -> bool:
    return type(value) is int and 0 <= value < _MS_MAX
