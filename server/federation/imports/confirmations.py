"""When each site's imports were last known to be current.

An idle stream writes nothing to the Raft log. So every server keeps these times itself, in case it becomes the leader
while the other site is unreachable. Its file is a cache: without it, the age of stale imports is overstated.
"""

import asyncio
import json
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from rostra.runtime.storage.damaged_files import read_expendable
from rostra.runtime.storage.files import write_durably
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.imported import ImportStatusRow

FILE = "server/imports-confirmed.json"
FILE_BYTES_MAX = 64 << 10
SAVE_EVERY_S = 60.0


class _Times(NamedTuple):
    recorded_ms: int  # `confirmed_ms` of the site's status in the Raft log; it identifies that status
    latest_ms: int  # when the imports were last known to be current under that status


class Confirmations:
    """This server's times. Without a data directory, they are only in memory."""

    def __init__(self, node: ServerNode, directory: Path | None) -> None:
        self._node = node
        self._path = directory / FILE if directory is not None else None
        stored = read_expendable(self._path, _parse, FILE_BYTES_MAX) if self._path is not None else None
        self._times = stored or {}
        self._changed = asyncio.Event()

    def note(self, status: ImportStatusRow, at_ms: int) -> None:
        """Remember that the imports with this status were still current at `at_ms`."""
        if status.is_current and at_ms > self.latest_ms(status):
            if status.site not in self._times:
                self._times = {site: one for site, one in self._times.items() if site in self._node.tables.links.rows}
            self._times[status.site] = _Times(status.confirmed_ms, at_ms)
            self._changed.set()

    def latest_ms(self, status: ImportStatusRow) -> int:
        """Return when the imports with this status were last known to be current."""
        recorded_ms, at_ms = self._times.get(status.site, (0, 0))
        return at_ms if status.is_current and recorded_ms == status.confirmed_ms else status.confirmed_ms

    async def run(self) -> None:
        """Save the times periodically, and when the server stops."""
        try:
            while True:
                await self._changed.wait()
                await asyncio.sleep(SAVE_EVERY_S)
                self._changed.clear()
                if self._path is not None:
                    await asyncio.to_thread(_write, self._path, dict(self._times))
        finally:
            if self._path is not None and self._changed.is_set():
                _write(self._path, self._times)


def _write(path: Path, times: dict[str, _Times]) -> None:
    with suppress(OSError):
        write_durably(path, json.dumps(times).encode())


def _parse(data: bytes) -> dict[str, _Times]:
    return {site: _Times(int(recorded_ms), int(at_ms)) for site, (recorded_ms, at_ms) in json.loads(data).items()}
