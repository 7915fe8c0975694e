"""The encoding of a command in the Raft log. Every later version must be able to read this format.

Each command is a msgpack array:

    [1, cluster_id, [client_id, sequence, first_outstanding], at_ms, actor, source, kind, {field: value}]

(client_id, sequence) identifies one write for deduplication, however often the write is proposed. `first_outstanding`
is the lowest sequence number that the client may still retry. `at_ms`, `actor` and `source` are for display only. The
actor's format is in `actor.py`.

Commands are batched: one Raft entry is a msgpack array of encoded commands, each as a byte string.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgpack

FORMAT = 1

#: Encodes the tuple of an entry's parts.
pack_entry: Callable[[tuple[object, ...]], bytes] = msgpack.Packer(use_bin_type=True).pack
_unpack = msgpack.unpackb


class UnknownEntry(Exception):
    """A log entry that this version cannot apply. The process must stop, or its state would diverge from other
    servers'.
    """


class Entry(NamedTuple):
    cluster_id: str
    client_id: str  # "": never retried, so not deduplicated
    sequence: int
    first_outstanding: int
    at_ms: int
    actor: str
    source: str
    kind: str
    args: dict[str, object]


def read_entry(data: bytes) -> tuple[str, tuple[str, int, int], int, str, str, dict[str, object]]:
    """Decode a log entry into the plain tuple (cluster_id, client, at_ms, actor, kind, args).

    This is a faster variant of `decode_entry`, used when the log is applied. Raises UnknownEntry.
    """
    try:
        format_, cluster_id, client, at_ms, actor, _, kind, args = _unpack(data, use_list=False, strict_map_key=False)
        client_id, sequence, first = client
    except Exception:
        raise _refused(data) from None
    if format_ != FORMAT or type(client_id) is not str or type(sequence) is not int or type(first) is not int:
        raise _refused(data)
    return cluster_id, client, at_ms, actor, kind, args


def decode_entry(data: bytes) -> Entry:
    """Decode a log entry. Raises UnknownEntry for anything but the known format."""
    try:
        parts = _unpack(data, use_list=False, strict_map_key=False)
    except Exception as e:
        raise UnknownEntry(f"a log entry is no msgpack message: {type(e).__name__}") from None
    if type(parts) is not tuple or not parts or parts[0] != FORMAT:
        shown = parts[0] if type(parts) is tuple and parts else type(parts).__name__
        raise UnknownEntry(f"a log entry has format {shown!r}, this version knows {FORMAT}: a newer version wrote it")
    try:
        _, cluster_id, (client_id, sequence, first_outstanding), at_ms, actor, source, kind, args = parts
    except ValueError, TypeError:
        raise UnknownEntry("a log entry of format 1 does not have the parts of format 1") from None
    if type(client_id) is not str or type(sequence) is not int or type(first_outstanding) is not int:
        raise UnknownEntry("a log entry names its client in an unknown way")
    return Entry(cluster_id, client_id, sequence, first_outstanding, at_ms, actor, source, kind, args)


def _refused(data: bytes) -> UnknownEntry:
    """Return the error that `decode_entry` raises for an unreadable entry."""
    try:
        entry = decode_entry(data)
    except UnknownEntry as e:
        return e
    raise AssertionError(f"an entry that can be read: {entry.kind}")
