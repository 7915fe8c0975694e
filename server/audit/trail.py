"""Archives the Raft log's old segment files as the audit log, and signs them so that tampering can be detected.

The journal (the Raft log on disk) releases a segment once a snapshot covers it. The file is then moved to the audit
directory, so nothing is written twice and no write is delayed. `Trail.seal` adds one line per segment to the file
`chain`: the segment's SHA-256, hashed together with the previous line and signed with this server's key. Changing a
segment or a line breaks the chain at that point. Whoever has this server's key could forge a chain, but the forgery
would disagree with the other servers' audit logs.

A damaged `chain` is rebuilt from its well-formed lines, followed by a signed line that records the repair. The segments
that are signed together with that line could have been changed earlier, so `read.py` never shows them as whole.

    <data_dir>/server/audit/journal-00000007    a segment, as the journal wrote it
    <data_dir>/server/audit/chain               one JSON object per segment, oldest first
    <data_dir>/server/audit-length              the number of lines in `chain`, which reveals the loss of its end
"""

import base64
import hashlib
import json
import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rostra.runtime.clocks.timestamps import show_time
from rostra.runtime.observability import conditions
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.files import atomic_file, write_durably

CHAIN = "chain"
#: The file with the number of lines in `chain`. It is beside the directory, so that it survives the directory's loss.
LENGTH = "audit-length"
#: Limit on the total size of the segments. The oldest are deleted, but their lines in `chain` stay.
BYTES_MAX = 256 << 20
#: The `segment` of a line that records a repair: of an interrupted write, and of any other damage.
UNFINISHED = "chain: unfinished last line"
DAMAGED = "chain: damaged"
DISK_REMEDY = "Check the free space and the permissions there, and look for disk errors in `dmesg`."
_REPAIR_REMEDY = "Run `rostra audit verify` on this server, and compare its audit log with those of the other servers."
_FIELDS = ("segment", "at", "sha256", "link", "signature")


class Chain(NamedTuple):
    """The well-formed lines of the file `chain`. `damage` is UNFINISHED, DAMAGED or ""."""

    lines: list[dict[str, str]]
    damage: str = ""

    def expecting(self, line_count: int) -> Chain:
        """Return this chain, marked as damaged if it has fewer than `line_count` lines."""
        is_short = len(self.lines) + (self.damage == UNFINISHED) < line_count
        return Chain(self.lines, DAMAGED) if is_short else self


class Trail:
    """The archive of old Raft log segments. `sign` signs with this server's key; `wall()` returns seconds since
    1970.
    """

    def __init__(self, directory: Path, sign: Callable[[bytes], bytes], wall: Callable[[], float]) -> None:
        self._directory = directory
        self._sign = sign
        self._wall = wall
        self._length_path = directory.with_name(LENGTH)
        self._line_count = 0

    def retire(self, segment: Path) -> None:
        """Move a segment file that the Raft log no longer needs into the archive. Any other kind of file is deleted.

        This runs in the thread that writes the Raft log, so it must be quick. If archiving fails, the error is
        reported and the segment is deleted, because the failure must not stop the server.
        """
        if segment.name.startswith("journal-") and segment.name[8:].isdecimal():
            try:
                self._directory.mkdir(mode=0o700, exist_ok=True)
                os.rename(segment, self._directory / segment.name)
            except OSError as e:
                problem = f"{segment.name} is lost, because it cannot be moved to {self._directory}: {e.strerror}"
                conditions.report("audit log archive", problem, DISK_REMEDY, for_s=conditions.EVENT_S)
        segment.unlink(missing_ok=True)

    def seal(self) -> int:
        """Add a signed line to `chain` for each newly archived segment, and return how many there were. Blocks.

        Even if that fails, the oldest segments are deleted while the archive exceeds BYTES_MAX. Raises OSError.
        """
        kept = segments_in(self._directory)
        try:
            return self._extend_chain(kept)
        finally:
            _prune(kept)

    def _extend_chain(self, segments: list[Path]) -> int:
        stored_count = damaged_files.read_expendable(self._length_path, int) or 0
        lines, damage = read_chain(self._directory).expecting(max(self._line_count, stored_count))
        sealed = {line["segment"] for line in lines}
        new = {path.name: digest(path) for path in segments if path.name not in sealed}
        repair = {damage: digest(self._directory / CHAIN)} if damage else {}
        at = show_time(self._wall())
        for name, sha256 in (repair | new).items():
            if name in new and not sha256:
                damaged_files.report(self._directory / name, "cannot be read, so it is not signed", DISK_REMEDY)
                del new[name]
                continue
            about = {"segment": name, "at": at, "sha256": sha256}
            link = next_link(lines[-1]["link"] if lines else "", about)
            lines.append({**about, "link": link, "signature": base64.b64encode(self._sign(link.encode())).decode()})
        if new or damage:
            self._write_chain(lines, damage)
        self._line_count = len(lines)
        if len(lines) != stored_count:  # after `chain`, so that a crash in between does not look like a loss
            write_durably(self._length_path, b"%d\n" % len(lines))
        return len(new)

    def _write_chain(self, lines: list[dict[str, str]], damage: str) -> None:
        def put(temporary: str, path: Path) -> None:
            if damage and not os.path.lexists(path):
                damaged_files.report(path, "was missing, and was rebuilt", _REPAIR_REMEDY)
            elif damage:  # only now, so that a failed write leaves the evidence in place
                why = "its last line is unfinished" if damage == UNFINISHED else "lines are invalid or missing"
                damaged_files.set_aside(path, why, _REPAIR_REMEDY)
            os.replace(temporary, path)

        self._directory.mkdir(mode=0o700, exist_ok=True)
        with atomic_file(self._directory / CHAIN, put=put) as file:
            file.writelines(json.dumps(line).encode() + b"\n" for line in lines)


def segments_in(directory: Path) -> list[Path]:
    """List a directory's journal segments in order."""
    return sorted(path for path in directory.glob("journal-*") if path.name[8:].isdecimal() and path.is_file())


def read_chain(directory: Path) -> Chain:
    """Read the file `chain`, however it is damaged."""
    try:
        texts = damaged_files.read(directory / CHAIN, lambda data: data.splitlines(keepends=True))
    except damaged_files.Damaged:
        return Chain([], DAMAGED)
    if texts is None:
        return Chain([])
    parsed = [_parse_line(text) for text in texts]
    lines = [line for line in parsed if line]
    if texts and all(parsed):
        return Chain(lines)
    is_unfinished = bool(texts) and all(parsed[:-1]) and _is_cut_short(directory, texts[-1])
    return Chain(lines, UNFINISHED if is_unfinished else DAMAGED)


def next_link(link: str, about: dict[str, str]) -> str:
    """Return a segment's hash in the hash chain.

    `link` is the previous segment's hash in the chain. `about` has this segment's name, time and SHA-256.
    """
    encoded = json.dumps([link, *(about[name] for name in ("segment", "at", "sha256"))])
    return hashlib.sha256(encoded.encode()).hexdigest()


def digest(path: Path) -> str:
    """Return the SHA-256 of a file, or "" if it cannot be read."""
    with suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                return hashlib.file_digest(file, "sha256").hexdigest()
    return ""


def _prune(segments: list[Path]) -> None:
    size = sum(path.stat().st_size for path in segments)
    for path in segments:
        if size <= BYTES_MAX:
            break
        size -= path.stat().st_size
        path.unlink()


def _parse_line(text: bytes) -> dict[str, str] | None:
    try:
        line: dict[str, str] = json.loads(text)
        base64.b64decode(line["signature"])
        return line if all(isinstance(line[name], str) for name in _FIELDS) else None
    except ValueError, KeyError, TypeError, RecursionError:
        return None


def _is_cut_short(directory: Path, text: bytes) -> bool:
    """Return whether an interrupted write explains `text`: it begins a line, and contradicts no segment."""
    if text.endswith(b"\n") or not text.startswith(b"{"):
        return False
    found = re.match(rb'{"segment": "(journal-[0-9]+)", "at": "[^"]*", "sha256": "([0-9a-f]*)', text)
    return found is None or digest(directory / found[1].decode()).startswith(found[2].decode())
