"""Remembers the other servers' process starts and acknowledged entries, to detect a server that has lost data.

A server picks a random ID each time it starts (`server/members/incarnation.py`). On each connection, a peer sends its
latest start IDs and its last durable log index. If the list lacks the ID that this server last saw from that peer, the
peer is running on an older copy of its data directory. Further restarts of the peer do not hide this. If the peer's log
ends before an entry that the peer acknowledged, the peer has lost entries.

Start IDs are stored on disk; acknowledgements are kept only in memory. A server that is removed from the cluster is
forgotten.
"""

import json
from collections.abc import Collection
from contextlib import closing
from pathlib import Path

from rostra.runtime.observability import log as logging
from rostra.runtime.storage.damaged_files import set_aside
from rostra.server.raft.messages import Message
from rostra.server.raft.persistence.disk import SNAPSHOT, Disk

log = logging.get("raft")

FILE_NAME = "witness.json"
FORMAT = 1


class PeerHistory:
    """Remembers each peer's last seen process start and highest acknowledged log index, by the hash of the
    peer's key.
    """

    def __init__(self, disk: Disk | None) -> None:
        self._disk = disk
        self._seen: dict[str, tuple[int, str]] = {}  # (number of starts, ID of the last start)
        self._acknowledged: dict[str, int] = {}
        self._is_writing = self._is_due = False
        if disk is not None:
            self._load(disk)

    def acknowledged(self, key_hash: str, index: int) -> None:
        """Record that the peer has acknowledged all entries up to `index`, which are committed."""
        if index > self._acknowledged.get(key_hash, 0):
            self._acknowledged[key_hash] = index

    def problem(self, key_hash: str, message: Message) -> str:
        """Check a peer's "lived" message, which has its recent start IDs and its last log index, for signs of lost
        data.

        Return a description of the loss. If nothing was lost, record the peer's current start ID and return "".
        """
        starts = message["starts"]
        lineage = message["lineage"]
        seen_starts, seen_process = self._seen.get(key_hash, (0, ""))
        # If this server was down for long, the start that it saw last may be too old to be listed.
        if seen_process not in lineage and seen_starts > starts - len(lineage):
            return f"its data records {starts} starts, but not the one seen here as number {seen_starts}"
        acknowledged = self._acknowledged.get(key_hash, 0)
        if message["last_index"] < acknowledged:
            return f"its log ends with entry {message['last_index']}, and it has acknowledged entry {acknowledged}"
        if lineage[-1] != seen_process:
            self._seen[key_hash] = (starts, lineage[-1])
            self._save()
        return ""

    def forget_all_but(self, key_hashes: Collection[str]) -> None:
        """Forget every peer whose key hash is not in `key_hashes`."""
        gone = [key for key in (*self._seen, *self._acknowledged) if key not in key_hashes]
        for key in gone:
            self._seen.pop(key, None)
            self._acknowledged.pop(key, None)
        if gone:
            self._save()

    # -- the file

    def _load(self, disk: Disk) -> None:
        if FILE_NAME not in disk.names():
            return
        try:
            with closing(disk.open(FILE_NAME, read_only=True)) as file:
                data = json.loads(file.read(0, file.size))
            if data["format"] <= FORMAT:
                self._seen = {str(key): (int(starts), str(process)) for key, (starts, process) in data["seen"].items()}
        except Exception:
            set_aside(Path(disk.path, FILE_NAME), "it cannot be read or parsed")

    def _save(self) -> None:
        if self._disk is None:
            return
        self._is_due = self._is_writing
        if not self._is_writing:
            self._is_writing = True
            disk = self._disk
            data = json.dumps({"format": FORMAT, "seen": self._seen}).encode()
            disk.submit(SNAPSHOT, lambda: disk.create(FILE_NAME, data).close(), self._saved)

    def _saved(self, _result: object, error: Exception | None) -> None:
        self._is_writing = False
        if error is not None:
            log.warn("cannot write the record of other servers' restarts", error=str(error))
        elif self._is_due:
            self._save()
