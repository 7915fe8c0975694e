"""Keep the last accepted version of each resource that an Envoy now rejects, for that Envoy's next process.

The file exists only while something is rejected, and shortly afterwards. It has no private keys of certificates: those
stay in memory.
"""

import asyncio
import json
import time
from collections.abc import Container
from contextlib import suppress
from pathlib import Path

from rostra.agent.proxies.xds.protections import marked, marked_paths
from rostra.agent.proxies.xds.session import Encoded
from rostra.agent.proxies.xds.shapes import Key
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.runtime.observability import log as _log
from rostra.runtime.storage.files import write_durably

#: How long a version outlasts the last sign of a rejection. An acknowledgement alone proves nothing, because a draining
#: process acknowledges every listener without loading it. A stream with a rejection shows it at least once a minute.
KEPT_S = 180.0

#: The key of a stored body that has the paths of its marked fields.
_MARKS = "@protective"

_limited = _log.RateLimited(_log.get("agent.envoy"), 60.0)


class PreviousVersions:
    """The previous versions of one Envoy. Call `load` before using `versions`, and `save` after changing them."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._saved: dict[Key, str] | None = None
        self._lock = asyncio.Lock()
        self._saving: asyncio.Task[None] | None = None
        self._thread = SideThreads(1, "previous-versions")
        self._rejected_at: dict[Key, float] = {}
        self.versions: dict[Key, Encoded] = {}

    def note_rejected(self, keys: Container[Key]) -> None:
        now = time.monotonic()
        self._rejected_at = {key: now if key in keys else self._rejected_at.get(key, now) for key in self.versions}

    def has_expired(self, key: Key) -> bool:
        """Return whether no process has rejected the resource for `KEPT_S`. Call `note_rejected` first."""
        return time.monotonic() >= self._rejected_at[key] + KEPT_S

    async def load(self) -> None:
        async with self._lock:
            if self._saved is None:
                self.versions = await asyncio.to_thread(self._read) if self._path else {}
                self._saved = _version_names(self.versions)

    def save(self) -> None:
        """Store changed versions in the background. A hung disk must not keep a deny from Envoy."""
        if self._path and (self._saving is None or self._saving.done()) and self._has_changes():
            self._saving = asyncio.create_task(self._write_changes(self._path))

    async def _write_changes(self, path: Path) -> None:
        while self._has_changes():
            storable = self._storable()
            self._saved = _version_names(storable)
            try:
                await self._thread.run(_write, path, storable)
            except OSError as error:
                _limited.warn("cannot store the resources that Envoy last accepted", reason=str(error))

    def _storable(self) -> dict[Key, Encoded]:
        return {key: one for key, one in self.versions.items() if not one.is_certificate}

    def _has_changes(self) -> bool:
        return _version_names(self._storable()) != self._saved

    def _read(self) -> dict[Key, Encoded]:
        with suppress(OSError, ValueError, TypeError):
            stored = json.loads(self._path.read_bytes()) if self._path else ()
            return {(kind, name): _loaded(version, body) for kind, name, version, body in stored}
        return {}


def _loaded(version: object, stored: Json) -> Encoded:
    body = dict(stored)
    paths = set(map(tuple, body.pop(_MARKS, ())))
    return Encoded(str(version), b"", body=marked(body, lambda path, _value: path in paths))


def _version_names(versions: dict[Key, Encoded]) -> dict[Key, str]:
    return {key: one.version for key, one in versions.items()}


def _write(path: Path, versions: dict[Key, Encoded]) -> None:
    if versions:
        rows = [[*key, one.version, one.body | {_MARKS: [*marked_paths(one.body)]}] for key, one in versions.items()]
        write_durably(path, json.dumps(rows).encode())
    else:
        path.unlink(missing_ok=True)
