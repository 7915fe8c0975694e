"""The file format of the journal, which stores the Raft log, the term and the vote.

The journal is a series of segment files, `journal-00000001`, `journal-00000002`, ... Each is written once, front to
back, and later deleted whole. A segment has a header and then frames. A frame is `u32 length, u32 crc32(body, seed =
segment salt ^ offset)`, little-endian, and a body that is one record.

The format distinguishes an incomplete last write (a torn tail) from damage. A segment is created atomically, after the
previous segment is durable, and its header records where the previous segment ended. In the last segment, each write
ends with a COMMIT record that holds the offset up to which the file was durable. A bad frame below such an offset is
damage, and the journal refuses to open. Any other bad frame was being written when the power failed: it was never
acknowledged, and is erased.
"""

import re
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from rostra.server.raft.persistence.disk import Disk
from rostra.wire.errors import Conflict, Internal

#: A log entry: (command, index, term). Always a tuple, because pysyncobj compares entries with `!=`.
Entry = tuple[bytes, int, int]

#: The end of a server's journal: (segment number, offset). It only grows, even when the log is truncated.
Position = tuple[int, int]
#: The position of a server that has no journal yet.
START_POSITION: Position = (0, 0)

FORMAT = 2
MAGIC = b"ROSTRA-J"
HEADER_BYTES = 512
RECORD_BYTES_MAX = 8 << 20

# Record types. Stored on disk: never renumber or reuse one. BASE and RESET set the first entry of the log.
ENTRY = 1
TRUNC_FROM = 2
META = 3
COMMIT = 4
BASE = 5
RESET = 6
#: The state machine's note on an applied entry. Only the audit log reads it.
NOTE = 7

HEADER_STRUCT = struct.Struct("<8sIHH")  # magic, format, length of the cluster id, length of the node id
_POSITION = struct.Struct("<QQ")  # since format 2: segment number, end of the previous segment (0 if none)
FRAME_STRUCT = struct.Struct("<II")  # length of the body, crc32 of the body
ENTRY_STRUCT = struct.Struct("<BQQ")  # type, index, term; the command follows
META_STRUCT = struct.Struct("<BQ")  # type, term; the id voted for follows, empty if none
INDEX_STRUCT = struct.Struct("<BQ")  # type, index; in a NOTE, the note follows
COMMIT_STRUCT = struct.Struct("<BQQ")  # type, commit index, offset up to which all of this segment is on disk
RESET_STRUCT = struct.Struct("<BQQ")  # type, index, term
_U32 = struct.Struct("<I")

SEGMENT_NAME = re.compile(r"journal-([0-9]{8,})")

#: Matches a possible start of a frame: a length below 16 MiB and a known record type. The checksum decides.
_FRAME_CANDIDATE = re.compile(rb"(?=.{3}\x00.{4}[\x01-\x07])", re.DOTALL)

#: The records that open each segment since format 2, so that older segments can be deleted.
OPENING_RECORDS = (META, COMMIT, BASE)

#: Ends the message of a `DamagedJournal`. The caller adds the remedy, because it knows the server's ID.
UNCHANGED = "Nothing was changed"


class DamagedJournal(Internal):
    """Data that was known to be durable is damaged or missing. The server must not start (exit status 78)."""


class NewerFormat(Conflict):
    """A file was written by a later release. Nothing was changed."""


class WrongJournal(Conflict):
    """The journal belongs to another cluster or node."""


def has_journal(directory: Path) -> bool:
    """Return whether `directory` holds a journal. If so, the cluster must not be bootstrapped again."""
    return directory.is_dir() and any(SEGMENT_NAME.fullmatch(path.name) for path in directory.iterdir())


def segment_name(number: int) -> str:
    return f"journal-{number:08d}"


def segment_numbers(disk: Disk) -> list[int]:
    return sorted(int(match[1]) for name in disk.names() if (match := SEGMENT_NAME.fullmatch(name)))


def segment_salt(number: int) -> int:
    """Return the checksum salt of segment `number`, which makes a frame valid only in its own file."""
    return zlib.crc32(struct.pack("<Q", number))


class Header(Struct, frozen=True):
    """The first 512 bytes of a segment."""

    cluster_id: str
    node_id: str
    number: int
    previous_end: int
    format: int = FORMAT

    @property
    def salt(self) -> int:
        return segment_salt(self.number) if self.format > 1 else 0

    def encode(self) -> bytes:
        cluster = self.cluster_id.encode()
        node = self.node_id.encode()
        head = HEADER_STRUCT.pack(MAGIC, self.format, len(cluster), len(node))
        if self.format > 1:
            head += _POSITION.pack(self.number, self.previous_end)
        head += cluster + node
        if len(head) > HEADER_BYTES - _U32.size:
            raise Internal(f"cluster id and node id are too long for a journal: {self.cluster_id!r}, {self.node_id!r}")
        head = head.ljust(HEADER_BYTES - _U32.size, b"\0")
        return head + _U32.pack(zlib.crc32(head))


def decode_header(path: str, data: bytes, number: int) -> Header:
    """Decode the header of segment `number`. Raises DamagedJournal or NewerFormat."""
    if len(data) < HEADER_BYTES or data[: len(MAGIC)] != MAGIC:
        raise DamagedJournal(f"{path} is not a journal of this program: it is damaged at byte 0. {UNCHANGED}")
    _, version, cluster_bytes, node_bytes = HEADER_STRUCT.unpack_from(data, 0)
    if version > FORMAT:
        raise NewerFormat(
            f"{path} has journal format {version} and this release reads up to {FORMAT}. "
            "Nothing was changed. Start the release that wrote it, or a later one"
        )
    head = data[: HEADER_BYTES - _U32.size]
    if zlib.crc32(head) != _U32.unpack_from(data, HEADER_BYTES - _U32.size)[0]:
        raise DamagedJournal(f"{path}: the checksum of the header (byte 0) is wrong. {UNCHANGED}")
    at = HEADER_STRUCT.size
    found = 1
    previous_end = 0
    if version > 1:
        found, previous_end = _POSITION.unpack_from(head, at)
        at += _POSITION.size
    if found != number:
        raise DamagedJournal(f"{path} says at byte {HEADER_STRUCT.size} that it is segment {found}. {UNCHANGED}")
    cluster = head[at : at + cluster_bytes].decode()
    node = head[at + cluster_bytes :][:node_bytes].decode()
    return Header(cluster, node, found, previous_end, version)


def crc_seed(salt: int, offset: int) -> int:
    return salt ^ (offset & 0xFFFFFFFF)


def encode_frame(body: bytes, offset: int, salt: int = 0) -> bytes:
    """Return the frame for `body` at file offset `offset`."""
    return FRAME_STRUCT.pack(len(body), zlib.crc32(body, crc_seed(salt, offset))) + body


def body_at(data: bytes, at: int, salt: int) -> bytes | None:
    """Return the body of the frame that starts at the given offset in `data`, or None if the frame is invalid."""
    size = len(data)
    if at + FRAME_STRUCT.size > size:
        return None
    length, crc = FRAME_STRUCT.unpack_from(data, at)
    if not 0 < length <= RECORD_BYTES_MAX or at + FRAME_STRUCT.size + length > size:
        return None
    body = data[at + FRAME_STRUCT.size : at + FRAME_STRUCT.size + length]
    return body if zlib.crc32(body, crc_seed(salt, at)) == crc else None


def frames(data: bytes, salt: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, body) of each frame, up to the first invalid one."""
    at = HEADER_BYTES
    while (body := body_at(data, at, salt)) is not None:
        yield at, body
        at += FRAME_STRUCT.size + len(body)


def logged(path: str, data: bytes, number: int) -> Iterator[tuple[int, int, bytes]]:
    """Yield (record type, index, command or note) of each ENTRY, TRUNC_FROM, RESET, COMMIT and NOTE of a segment.

    This is for reading old segments that the journal no longer uses. Raises DamagedJournal if anything but zeros
    follows the last frame.
    """
    end = HEADER_BYTES
    salt = decode_header(path, data, number).salt
    for at, body in frames(data, salt):
        end = at + FRAME_STRUCT.size + len(body)
        if body[0] in (ENTRY, TRUNC_FROM, RESET, COMMIT):
            yield body[0], INDEX_STRUCT.unpack_from(body)[1], body[ENTRY_STRUCT.size :] if body[0] == ENTRY else b""
        elif body[0] == NOTE:
            yield NOTE, INDEX_STRUCT.unpack_from(body)[1], body[INDEX_STRUCT.size :]
    if data[end:].strip(b"\0"):
        raise DamagedJournal(f"{path} is damaged at byte {end}")


def synced_beyond(data: bytes, bad_at: int, junk_end: int, salt: int) -> int | None:
    """Search `data` after the bad frame at offset `bad_at` for a COMMIT record that says the frame was once durable.

    Return that record's offset, or None. Such a record shows that the bad frame is damage and not an incomplete last
    write.
    """
    at = bad_at + 1
    while at < junk_end:
        match = _FRAME_CANDIDATE.search(data, at, junk_end)
        if match is None:
            return None
        at = match.start()
        body = body_at(data, at, salt)
        if body is None:
            at += 1
            continue
        if body[0] == COMMIT and len(body) == COMMIT_STRUCT.size and COMMIT_STRUCT.unpack(body)[2] > bad_at:
            return at
        at += FRAME_STRUCT.size + len(body)
    return None


def opening_records(header: Header, term: int, vote: str | None, commit_index: int, base: int) -> bytes:
    """Encode the first records of a segment: term and vote, commit index, and the first index of the log."""
    data = b""
    for body in (
        META_STRUCT.pack(META, term) + (vote or "").encode(),
        COMMIT_STRUCT.pack(COMMIT, commit_index, HEADER_BYTES),
        INDEX_STRUCT.pack(BASE, base),
    ):
        data += encode_frame(body, HEADER_BYTES + len(data), header.salt)
    return data
