"""Read the segments of a journal and rebuild the log, term and vote, at startup and for `rostra recover`."""

from contextlib import closing

from msgspec import Struct, field

from rostra.server.raft.configuration import MEMBERSHIP, Members, decode_members
from rostra.server.raft.persistence.disk import Disk
from rostra.server.raft.persistence.journal_format import (
    BASE,
    COMMIT,
    COMMIT_STRUCT,
    ENTRY,
    ENTRY_STRUCT,
    FRAME_STRUCT,
    HEADER_BYTES,
    INDEX_STRUCT,
    META,
    META_STRUCT,
    NOTE,
    OPENING_RECORDS,
    RESET,
    RESET_STRUCT,
    START_POSITION,
    TRUNC_FROM,
    UNCHANGED,
    DamagedJournal,
    Entry,
    Header,
    NewerFormat,
    Position,
    WrongJournal,
    decode_header,
    frames,
    segment_name,
    segment_numbers,
    synced_beyond,
)
from rostra.server.raft.pysyncobj_adapter import NO_OP
from rostra.wire.errors import Internal


class Segment(Struct):
    """A segment file of the journal.

    `first` is the index of its first entry that is still valid, or of the next entry if it has none. `end` is the
    number of bytes in use.
    """

    number: int
    first: int
    end: int


class Replay:
    """The Raft log, term and vote as rebuilt from the journal's segment files, up to the first damaged record."""

    def __init__(self) -> None:
        self.header: Header | None = None  # of the last segment read
        self.entries: list[Entry] = []
        self.term = 0
        self.vote: str | None = None
        self.commit_index = 1
        self.segments: list[Segment] = []
        self.torn_bytes = 0
        self.unconfirmed = b""  # the end of the last segment, which no record proves to be durable
        self.leftovers: list[int] = []  # segments before a gap, which nothing needs
        self._needed: int | None = None  # the log begins with this entry

    @property
    def position(self) -> Position:
        return (self.segments[-1].number, self.segments[-1].end) if self.segments else START_POSITION

    def read(self, disk: Disk, *, cluster_id: str | None = None, node_id: str | None = None) -> None:
        """Replay the journal's segment files into this object.

        Raises DamagedJournal, NewerFormat or WrongJournal. After an exception, the object still holds what was read up
        to the error.
        """
        numbers = segment_numbers(disk)
        first = len(numbers) - 1
        while first > 0 and numbers[first - 1] == numbers[first] - 1:
            first -= 1
        self.leftovers = numbers[:first]
        for number in numbers[first:]:
            path = f"{disk.path}/{segment_name(number)}"
            with closing(disk.open(segment_name(number), read_only=True)) as file:
                data = file.read(0, file.size)
            header = decode_header(path, data, number)
            if cluster_id is not None and (header.cluster_id, header.node_id) != (cluster_id, node_id):
                raise WrongJournal(
                    f"{path} belongs to node {header.node_id!r} of cluster {header.cluster_id!r}, and this is node "
                    f"{node_id!r} of {cluster_id!r}"
                )
            if self.segments and self.segments[-1].end != header.previous_end:
                raise DamagedJournal(
                    f"{disk.path}/{segment_name(number - 1)} is damaged at byte {self.segments[-1].end}: "
                    f"{segment_name(number)} proves that it was once intact up to byte {header.previous_end}."
                    f" {UNCHANGED}"
                )
            self.header = header
            self._segment(path, data, header, is_last=number == numbers[-1])
        if self._needed is not None and (not self.entries or self.entries[0][1] > self._needed):
            missing = f"{disk.path}/{segment_name(self.segments[0].number - 1)}"
            raise DamagedJournal(
                f"{missing} is missing: the log has to begin with entry {self._needed}, and the first one in "
                f"{segment_name(self.segments[0].number)} (byte {HEADER_BYTES}) is "
                f"{self.entries[0][1] if self.entries else 'not there'}. {UNCHANGED}"
            )

    def _segment(self, path: str, data: bytes, header: Header, *, is_last: bool) -> None:
        next_index = self.entries[-1][1] + 1 if self.entries else 0
        segment = Segment(header.number, next_index, HEADER_BYTES)
        self.segments.append(segment)
        frame_count = 0
        confirmed = HEADER_BYTES
        for at, body in frames(data, header.salt):
            kind = body[0]
            if frame_count < len(OPENING_RECORDS) and header.format > 1:
                if kind != OPENING_RECORDS[frame_count]:
                    raise DamagedJournal(f"{path} does not begin as a segment does, at byte {at}. {UNCHANGED}")
                confirmed = at + FRAME_STRUCT.size + len(body)
            elif kind == COMMIT:
                confirmed = max(confirmed, COMMIT_STRUCT.unpack_from(body)[2])
            self._record(path, at, body)
            segment.end = at + FRAME_STRUCT.size + len(body)
            frame_count += 1
        if not is_last:
            return  # the next segment's header says where this one must end
        junk = data[segment.end :].rstrip(b"\0")
        witness = synced_beyond(data, segment.end, segment.end + len(junk), header.salt) if junk else None
        if witness is not None or (header.format > 1 and frame_count < len(OPENING_RECORDS)):
            proof = f"the record at {witness} proves" if witness is not None else "the file format implies"
            raise DamagedJournal(
                f"{path} is damaged at byte {segment.end}: {proof} that it was once intact. {UNCHANGED}"
            )
        self.torn_bytes = len(junk)
        self.unconfirmed = data[confirmed : segment.end]

    def _record(self, path: str, at: int, body: bytes) -> None:
        entries = self.entries
        kind = body[0]
        if kind == ENTRY:
            _, index, term = ENTRY_STRUCT.unpack_from(body)
            if not entries:
                self._rebase(index)
            elif index != entries[-1][1] + 1:
                raise DamagedJournal(f"{path}: at byte {at} entry {index} follows entry {entries[-1][1]}. {UNCHANGED}")
            entries.append((body[ENTRY_STRUCT.size :], index, term))
        elif kind == TRUNC_FROM:
            first = INDEX_STRUCT.unpack_from(body)[1]
            if entries:
                del entries[max(0, first - entries[0][1]) :]
            if self._needed is not None and first <= self._needed:
                self._needed = None
            for segment in self.segments:
                segment.first = min(segment.first, first)
            self.commit_index = min(self.commit_index, max(1, first - 1))
        elif kind == META:
            self.term = META_STRUCT.unpack_from(body)[1]
            self.vote = body[META_STRUCT.size :].decode() or None
        elif kind == COMMIT:
            self.commit_index = COMMIT_STRUCT.unpack_from(body)[1]
        elif kind == BASE:
            first = INDEX_STRUCT.unpack_from(body)[1]
            if first == 0:
                entries.clear()
                self._needed = None
                self.commit_index = 1
            else:
                if entries:
                    del entries[: max(0, first - entries[0][1])]
                self._needed = first
        elif kind == RESET:
            _, index, term = RESET_STRUCT.unpack_from(body)
            self.entries[:] = [(NO_OP, index, term)]
            self._rebase(index)
            self._needed = self.commit_index = index
        elif kind != NOTE:
            raise NewerFormat(
                f"{path}: record type {kind} at byte {at} is of a later release. Nothing was changed. "
                "Start the release that wrote it, or a later one"
            )

    def _rebase(self, index: int) -> None:
        """Set the first live index of every segment to `index`, because the log was emptied and restarts at
        that entry.
        """
        for segment in self.segments:
            segment.first = index


# -- for people and for recovery -------------------------------------------------------------------------------------


class Inspection(Struct):
    """The readable content of a stopped server's journal.

    `damage` describes a problem that would keep the server from starting, or is "". `torn_bytes` is the size of an
    incomplete last write, which the server would erase. Indexes are 0 if there is no entry. `members` is the last
    member list in the log, or None.
    """

    cluster_id: str = ""
    node_id: str = ""
    term: int = 0
    vote: str | None = None
    commit_index: int = 0
    entries: list[Entry] = field(default_factory=list)
    members: Members | None = None
    members_index: int = 0
    segments: list[Segment] = field(default_factory=list)
    torn_bytes: int = 0
    damage: str = ""

    @property
    def first_index(self) -> int:
        return self.entries[0][1] if self.entries else 0

    @property
    def last_index(self) -> int:
        return self.entries[-1][1] if self.entries else 0

    @property
    def last_term(self) -> int:
        return self.entries[-1][2] if self.entries else 0

    @property
    def position(self) -> Position:
        return (self.segments[-1].number, self.segments[-1].end) if self.segments else START_POSITION

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if it is not in the log."""
        return self.entries[index - self.first_index][2] if self.first_index <= index <= self.last_index else None


def inspect_journal(disk: Disk) -> Inspection:
    """Read a journal without changing it. Damage is reported in `damage`, not raised."""
    found = Replay()
    damage = ""
    try:
        found.read(disk)
    except (DamagedJournal, NewerFormat, OSError) as e:
        damage = str(e)
    inspection = Inspection(
        term=found.term,
        vote=found.vote,
        commit_index=min(found.commit_index, found.entries[-1][1]) if found.entries else 0,
        entries=found.entries,
        segments=found.segments,
        torn_bytes=found.torn_bytes,
        damage=damage,
    )
    if found.header is not None:
        inspection.cluster_id = found.header.cluster_id
        inspection.node_id = found.header.node_id
    for command, index, _ in reversed(found.entries):
        if command[:1] == MEMBERSHIP:
            try:
                inspection.members = decode_members(command)
                inspection.members_index = index
            except Internal as e:
                inspection.damage = inspection.damage or f"entry {index}: {e}"
            break
    return inspection
