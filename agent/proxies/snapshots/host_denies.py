"""This host's denies (`acl/host_deny.py`), and the file that keeps them.

They are not part of the offline state, which is optional, expires, and is discarded when in doubt. While there are any,
the data directory has a format that older releases refuse, because those would ignore the file. That format also
reveals a missing file.
"""

import asyncio
import hashlib
import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from rostra.acl.host_deny import DENIES_MAX, PART, REMEDY, HostDeny, parse_denies
from rostra.acl.intention import ANY
from rostra.agent.registration.leader_report import LeaderReport
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.background_writer import NO_RESPONSE, BackgroundWriter
from rostra.runtime.storage.data_directory import FORMAT, FORMAT_WITH_DENIES, check_format, write_format
from rostra.runtime.storage.files import sync, write_durably
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.methods.mesh import HOST_DENIES_REPORT

FILE_NAME = "host-denies.json"
FILE_BYTES_MAX = 1 << 18
_FILE_PART = "file of host denies"
_DAMAGE_REMEDY = "As root, repeat each `rostra intention block`, then run `rostra intention unblock '*' '*'`."

log = _log.get("agent.proxycfg")


class HostDenies:
    """The denies in force. `changed` is called after each change of `current`."""

    def __init__(self, changed: Callable[[], None]) -> None:
        self.current: tuple[HostDeny, ...] = ()
        self.report = LeaderReport(HOST_DENIES_REPORT)
        self._changed = changed
        self._path: Path | None = None
        self._writer: BackgroundWriter  # `load` sets it
        self._writing = asyncio.Lock()

    async def load(self, directory: Path) -> None:
        """Read the stored denies, before anything is served. If they are lost, deny every caller."""
        path = self._path = directory / FILE_NAME
        self._writer = BackgroundWriter(path)
        try:
            self._apply(await asyncio.to_thread(_read, path))
        except damaged_files.Damaged as damage:
            self._apply((HostDeny(ANY, ANY),))
            problem = f"this host denies all mesh callers, because {path} is damaged ({damage})"
            conditions.report(_FILE_PART, problem, _DAMAGE_REMEDY, is_critical=True)

    def find(self, source: str, destination: str) -> HostDeny | None:
        return next((deny for deny in self.current if deny.covers(source, destination)), None)

    async def set(self, deny: HostDeny, is_wanted: bool) -> bool:
        """Add or remove a deny durably, and return whether that is a change. This must not be cancelled.

        A new deny applies at once, even if the write fails or hangs. A removal applies only once it is stored. Raises
        BadRequest or Conflict.
        """
        is_change = is_wanted != (deny in self.current)
        if is_wanted:
            self._add(deny)
        async with self._writing:
            if is_wanted:
                self._add(deny)  # an earlier removal may have ended meanwhile
                await self._store(self.current, f"the deny {deny} applies now, but a restart of the agent may end it")
            elif deny in self.current:
                await self._store(self._without(deny), f"the deny {deny} still applies")
                self._apply(self._without(deny))
                log.warn("host deny changed", deny=str(deny), action="removed")
        return is_change

    def _add(self, deny: HostDeny) -> None:
        denies = tuple(sorted({*self.current, deny}))
        if len(denies) > DENIES_MAX:
            raise BadRequest(f"this host has {DENIES_MAX} denies, which is the limit: remove one first")
        if denies != self.current:
            self._apply(denies)
            log.warn("host deny changed", deny=str(deny), action="added")

    def _without(self, deny: HostDeny) -> tuple[HostDeny, ...]:
        return tuple(other for other in self.current if other != deny)

    async def _store(self, denies: tuple[HostDeny, ...], consequence: str) -> None:
        assert self._path is not None
        try:
            is_stored = await self._writer.write(partial(_write, self._path, denies))
            if not is_stored:  # a removal that is refused must not reach the file later
                await self._writer.write(partial(_write, self._path, self.current), grace_s=0.0)
        except OSError as error:
            problem = f"cannot write {self._path} ({error.strerror}): {consequence}"
            remedy = "Fix the error, and repeat the command."
            conditions.report(_FILE_PART, problem, remedy, is_critical=True)
            raise Conflict(f"{problem}. {remedy}") from None
        if not is_stored:
            later = "The denies in force are stored as soon as it responds."
            raise Conflict(f"cannot write {self._path} ({NO_RESPONSE}): {consequence}. {later}")
        conditions.clear(_FILE_PART)

    def _apply(self, denies: tuple[HostDeny, ...]) -> None:
        if denies == self.current:
            return
        self.current = denies
        self._changed()
        self.report.set(map(tuple, denies))
        if denies:
            conditions.report(PART, f"this host denies {', '.join(map(str, denies))}", REMEDY)
        else:
            conditions.clear(PART)


def _checksum(denies: tuple[HostDeny, ...]) -> str:
    return hashlib.sha256(json.dumps(denies).encode()).hexdigest()


def _parse(data: bytes) -> tuple[HostDeny, ...]:
    stored = json.loads(data)
    denies = parse_denies(stored["denies"])
    if stored["sha256"] != _checksum(denies):
        raise ValueError("wrong checksum")
    return denies


def _read(path: Path) -> tuple[HostDeny, ...]:
    denies = damaged_files.read(path, _parse, FILE_BYTES_MAX)
    is_marked = check_format(path.parent) == FORMAT_WITH_DENIES
    if denies is None and is_marked:
        raise damaged_files.Damaged("it is missing")
    if denies and not is_marked:  # a write was interrupted, or the file was kept through a recovery
        with suppress(OSError):
            write_format(path.parent, FORMAT_WITH_DENIES)
    return denies or ()


def _write(path: Path, denies: tuple[HostDeny, ...]) -> None:
    """Store the denies, in an order in which a crash never leaves the format without the file."""
    if denies:
        write_durably(path, json.dumps({"denies": denies, "sha256": _checksum(denies)}).encode() + b"\n")
        write_format(path.parent, FORMAT_WITH_DENIES)
    else:
        write_format(path.parent, FORMAT)
        path.unlink(missing_ok=True)
        sync(path.parent)
