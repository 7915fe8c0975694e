"""Archives the Raft log's old segment files as the audit log, and signs them so that tampering can be detected.

The journal (the Raft log on disk) releases a segment once a snapshot covers it. The file is then moved to the audit
directory, so nothing is written twice and no write is delayed. `Trail.seal` adds one line per segment to the file
`chain`: the segment's SHA-256, hashed together with the previous line and signed with this server's key. Changing a
segment or a line breaks the chain at that point. Whoever has this server's key could forge a chain, but the forgery
would disagree with the other servers' audit logs.

    <data_dir>/server/audit/journal-00000007    a segment, as the journal wrote it
    <data_dir>/server/audit/chain               one JSON object per segment, oldest first
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
from collections.abc import Callable
from pathlib import Path

from rostra.runtime.files import sync
from rostra.runtime.log import get
from rostra.runtime.wall_clock import show_time

log = get("audit")

CHAIN = "chain"
#: Limit on the total size of the segments. The oldest are deleted, but their lines in `chain` stay.
BYTES_MAX = 256 << 20


class Trail:
    """The archive of old Raft log segments. `sign` signs with this server's key; `wall()` returns seconds since
    1970.
    """

    def __init__(self, directory: Path, sign: Callable[[bytes], bytes], wall: Callable[[], float]) -> None:
        self._directory = directory
        self._sign = sign
        self._wall = wall

    def retire(self, segment: Path) -> None:
        """Move a segment file that the Raft log no longer needs into the archive. Any other kind of file is deleted.

        This runs in the thread that writes the Raft log, so it must be quick. If archiving fails, the error is logged
        and the segment is deleted, because the failure must not stop the server.
        """
        if segment.name.startswith("journal-") and segment.name[8:].isdecimal():
            try:
                self._directory.mkdir(mode=0o700, exist_ok=True)
                os.rename(segment, self._directory / segment.name)
            except OSError as e:
                log.err("cannot keep a Raft log segment for the audit log", segment=segment.name, reason=str(e))
        segment.unlink(missing_ok=True)

    def seal(self) -> int:
        """Add a signed line to `chain` for each newly archived segment, and return how many there were. Blocks.

        Also deletes the oldest segments while the archive is larger than BYTES_MAX.
        """
        kept = segments_in(self._directory)
        lines = read_chain(self._directory)
        sealed = {line["segment"] for line in lines}
        new = [path for path in kept if path.name not in sealed]
        if new:
            link = str(lines[-1]["link"]) if lines else ""
            with open(os.open(self._directory / CHAIN, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as file:
                for path in new:
                    about = {"segment": path.name, "at": show_time(self._wall()), "sha256": digest(path)}
                    link = next_link(link, about)
                    signature = base64.b64encode(self._sign(link.encode())).decode()
                    file.write(json.dumps({**about, "link": link, "signature": signature}).encode() + b"\n")
                file.flush()
                os.fsync(file.fileno())
            sync(self._directory)
        size = sum(path.stat().st_size for path in kept)
        for path in kept:
            if size <= BYTES_MAX:
                break
            size -= path.stat().st_size
            path.unlink()
        return len(new)


def segments_in(directory: Path) -> list[Path]:
    """List a directory's journal segments in order."""
    return sorted(path for path in directory.glob("journal-*") if path.name[8:].isdecimal())


def read_chain(directory: Path) -> list[dict[str, str]]:
    """Return the lines of the `chain` file. Raises ValueError for a malformed line."""
    try:
        text = (directory / CHAIN).read_text()
    except FileNotFoundError:
        return []
    return [json.loads(line) for line in text.splitlines()]


def next_link(link: str, about: dict[str, str]) -> str:
    """Return a segment's hash in the hash chain.

    `link` is the previous segment's hash in the chain. `about` has this segment's name, time and SHA-256.
    """
    encoded = json.dumps([link, *(about[name] for name in ("segment", "at", "sha256"))])
    return hashlib.sha256(encoded.encode()).hexdigest()


def digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
