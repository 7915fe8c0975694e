"""JSON files in the agent's data directory: registrations, check states and sidecar ports.

Each file has mode 0600 and is replaced atomically. `save` and `remove` are durable when they return (see `wal.py`), and
concurrent calls share one fsync. `save_soon` is for state that changes often: the last value wins, and is written in
the background without fsync. One worker thread does all disk work, in order. Without a directory nothing is stored.

Only `save` fails if the disk is full or read-only. Every other change is retried until it is stored. If such a change
takes an instance out of service, its file is left empty meanwhile. An empty file needs no space, and the next start
treats it like any damaged file: it fails closed.

If the disk hangs, a caller waits only for a grace period. Its change then applies, and is stored later.
"""

import asyncio
import hashlib
import os
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple, get_type_hints

from rostra.agent.definitions.fields import frozen
from rostra.agent.registration.wal import WriteAheadLog, folder_name, remove_file, write_whole
from rostra.mesh.fields import Json
from rostra.runtime import fast_json
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.observability import conditions
from rostra.runtime.storage import background_writer, damaged_files
from rostra.wire.errors import Internal

CLOSE_S = 0.5
RETRY_S = 2.0
_PART = "local registrations"
_OVERDUE_PART = "writes of local registrations"
#: A directory of empty files. One is renamed if a full disk refuses to create a file.
_SPARE = "spare"
SPARE_FILES = 16
#: The kind that `save_soon` writes. It stays out of the write-ahead log, whose replay would restore an older state.
STATES = "checks/state"


class _Change(NamedTuple):
    """The new content of a file. If `data` is None, the file is deleted."""

    data: bytes | None
    is_retried: bool = True
    fails_closed: bool = False


#: Gets the errors of a batch by path, or None if the batch is overdue.
_Waiter = asyncio.Future[dict[str, OSError] | None]


class Files:
    """JSON files under one directory, each named by its kind and the hash of its id."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._thread = ThreadPoolExecutor(1, "files") if directory is not None else None
        self._recent = WriteAheadLog(directory) if directory is not None else None
        self._error = ""
        #: The damaged files that `load` has found and left in place, each with the reason.
        self.damaged: dict[str, str] = {}
        self._unstored: dict[str, _Change] = {}  # at most one for each file; only the worker thread changes it
        self._soon: dict[str, _Change] = {}
        self._soon_lock = threading.Lock()
        self._queued: dict[str, _Change] = {}  # the next batch
        self._waiters: list[_Waiter] = []  # for the next batch
        self._batch_waiters: list[_Waiter] = []  # for the current one
        self._batch_began = 0.0
        self._is_overdue = False
        self._is_closed = False
        self._committing: asyncio.Task[None] | None = None

    @property
    def problem(self) -> str:
        """Why some changes are not stored yet, or ""."""
        return background_writer.NO_RESPONSE if self._is_overdue else self._error

    async def save(self, kind: str, name: str, value: object) -> None:
        """Write a file durably. Raises Internal if that fails."""
        await self._commit({(kind, name): _Change(fast_json.dumps(value), is_retried=False)})

    async def save_or_retry(self, kind: str, name: str, value: object, *, fails_closed: bool = False) -> None:
        """Write a file durably, now or when the disk allows it. With `fails_closed`, it is empty until then."""
        await self._commit({(kind, name): _Change(fast_json.dumps(value), fails_closed=fails_closed)})

    async def remove(self, *files: tuple[str, str]) -> None:
        """Delete files, each given as (kind, name), now or when the disk allows it. Missing files are ignored."""
        await self._commit(dict.fromkeys(files, _Change(None)))

    async def keep_retrying(self) -> None:
        """Retry the changes that are not stored yet, and notice a hung disk, until cancelled."""
        retrying: Future[None] | None = None
        while True:
            await next_tick(RETRY_S)
            if self._committing is not None:
                self._release_if_overdue()
            if retrying is not None and retrying.done():
                retrying.result()
                retrying = None
            if self._unstored and self._thread is not None and retrying is None:
                retrying = self._thread.submit(self._retry)

    async def _commit(self, files: dict[tuple[str, str], _Change]) -> None:
        if self._directory is None:
            return
        if self._is_closed:
            raise Internal("The agent is stopping, and the change was not saved: repeat it when the agent runs again")
        if not files:
            return
        changes = {self._path(*file): change for file, change in files.items()}
        for path in changes:
            self._soon.pop(path, None)
        self._queued |= changes
        failed = None
        if not self._is_overdue:
            loop = asyncio.get_running_loop()
            outcome = loop.create_future()
            self._waiters.append(outcome)
            if self._committing is None:
                self._batch_began = time.monotonic()  # `keep_retrying` may look before the task has started
                self._committing = loop.create_task(self._commit_all(), name="files")
            failed = await outcome
        for path, change in changes.items():
            if change.is_retried:
                continue
            if failed is None:  # it applies now, so it must be stored in the end
                await self._commit(dict.fromkeys(files, change._replace(is_retried=True)))
            elif path in failed:
                raise Internal(f"cannot write {path}: {failed[path].strerror or failed[path]}")

    async def _commit_all(self) -> None:
        """Commit the pending writes in batches until none are left."""
        try:
            while self._queued:
                changes, self._queued = self._queued, {}
                self._batch_waiters, self._waiters = self._waiters, []
                self._batch_began = time.monotonic()
                try:
                    failed: dict[str, OSError] = await self._run(self._commit_batch, changes)
                except Exception as error:  # every waiter must get an outcome
                    failed = dict.fromkeys(changes, OSError(str(error)))
                for waiter in self._batch_waiters:
                    if not waiter.done():
                        waiter.set_result(failed)
                if self._is_overdue:
                    self._is_overdue = False
                    conditions.clear(_OVERDUE_PART)
        finally:
            self._committing = None

    def _release_if_overdue(self) -> None:
        """Let the waiting callers go on if the current batch has used up its grace period."""
        if time.monotonic() - self._batch_began < background_writer.DISK_GRACE_S:
            return
        self._is_overdue = True
        problem = f"changes are in effect, but are not stored in {self._directory}: {background_writer.NO_RESPONSE}"
        conditions.report(_OVERDUE_PART, problem, background_writer.REMEDY)
        for waiter in (*self._batch_waiters, *self._waiters):
            if not waiter.done():
                waiter.set_result(None)

    def save_soon(self, name: str, value: object, *, fails_closed: bool = False) -> None:
        """Write a check's state in the background. `fails_closed` is as for `save_or_retry`."""
        if self._thread is None or self._is_closed:
            return
        path = self._path(STATES, name)
        # otherwise the thread could take the previous value in between, and this one would never be written
        with self._soon_lock:
            known = path in self._soon
            self._soon[path] = _Change(fast_json.dumps(value), fails_closed=fails_closed)
        if not known:
            self._thread.submit(self._write_soon, path)

    async def load(self, kind: str, validate: Callable[[Json], object] = dict) -> list[Json]:
        """Return the contents of all files of a kind. A file for which `validate` raises is added to `damaged`."""
        if self._directory is None:
            return []
        loaded: list[Json] = await self._run(self._load, kind, validate)
        return loaded

    def is_damaged(self, kind: str, name: str) -> bool:
        return bool(self.damaged) and self._path(kind, name) in self.damaged

    async def set_aside(self, kind: str, remedy: str = damaged_files.REBUILT) -> None:
        """Set aside the damaged files of a kind that have not been replaced since `load`."""
        if self.damaged:
            await self._run(self._set_aside, kind, remedy)

    async def close(self) -> None:
        """Flush the pending writes and stop the worker thread. Wait at most `CLOSE_S` seconds for the final flush, so
        that a hung disk cannot block shutdown.
        """
        if self._committing is not None:
            await asyncio.wait([self._committing], timeout=background_writer.DISK_GRACE_S)
        self._is_closed = True
        if self._thread is not None and self._recent is not None:
            self._thread.submit(self._retry)
            ended = self._thread.submit(self._recent.end)
            until = time.monotonic() + CLOSE_S
            while not ended.done() and time.monotonic() < until:
                await asyncio.sleep(0.005)
            self._thread.shutdown(wait=False)

    def _path(self, kind: str, name: str) -> str:
        assert self._directory is not None
        return path_of(self._directory, kind, name)

    async def _run[T](self, work: Callable[..., T], *args: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *args)

    # -- in the thread --------------------------------------------------------------------------------------------

    def _load(self, kind: str, validate: Callable[[Json], object]) -> list[Json]:
        def parse(data: bytes) -> Json:
            value: Json = {**fast_json.loads(data)}
            validate(value)
            return value

        assert self._recent is not None
        assert self._directory is not None
        self._recent.replay()
        with suppress(OSError):  # a full disk could not create these later
            for directory in ("checks", STATES, _SPARE):
                (self._directory / directory).mkdir(mode=0o700, exist_ok=True)
            for number in range(SPARE_FILES):
                (self._directory / _SPARE / str(number)).touch(mode=0o600)
        found = []
        for path in sorted((self._directory / kind).glob("*.json")):
            try:
                if (value := damaged_files.read(path, parse)) is not None:
                    found.append(value)
            except damaged_files.Damaged as damage:
                self.damaged[f"{self._directory}/{kind}/{path.name}"] = str(damage)
        return found

    def _set_aside(self, kind: str, remedy: str) -> None:
        for path in [path for path in self.damaged if Path(path).parent.match(kind)]:
            damaged_files.set_aside(Path(path), self.damaged.pop(path), remedy)

    def _commit_batch(self, changes: dict[str, _Change]) -> dict[str, OSError]:
        """Write or delete the files; all but check states durably. Return the error for each one that failed."""
        assert self._recent is not None
        self._recent.replay()
        failed: dict[str, OSError] = {}
        done: dict[str, bytes | None] = {}
        for path, change in changes.items():
            if why := self.damaged.pop(path, ""):
                _make_way(path, why)
            try:
                if change.data is not None:
                    write_whole(path, change.data)
                    done[path] = change.data
                elif remove_file(path) or path in self._unstored:
                    done[path] = None
            except OSError as error:
                failed[path] = error
                if change.fails_closed and self._leave_empty(path):
                    done[path] = b""
        lasting = {path: data for path, data in done.items() if not _is_state(path)}
        try:
            if lasting:
                self._recent.note(lasting)
        except OSError as error:
            failed.update(dict.fromkeys(lasting, error))
        self._track_unstored(changes, failed)
        return failed

    def _leave_empty(self, path: str) -> bool:
        """Try to make `path` an empty file, and return whether that changed it."""
        assert self._directory is not None
        try:
            if _is_empty(path):
                return False
            try:
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600))
            except OSError:
                spare = next((self._directory / _SPARE).iterdir(), None)
                if spare is None or _is_state(path):  # a check without a state is critical by default
                    raise
                spare.rename(path)
        except OSError:
            return False
        return True

    def _track_unstored(self, changes: dict[str, _Change], failed: dict[str, OSError]) -> None:
        for path, change in changes.items():
            if path not in failed:
                self._unstored.pop(path, None)
            elif change.is_retried:
                self._unstored[path] = change
                self._error = failed[path].strerror or "write error"
        if self._unstored:
            problem = f"changes are in effect, but cannot be stored in {self._directory}: {self._error}"
            conditions.report(_PART, problem, "Free space there, or make it writable, before you restart the agent.")
        elif self._error:
            self._error = ""
            conditions.clear(_PART)

    def _retry(self) -> None:
        if self._unstored:
            self._commit_batch(dict(self._unstored))

    def _write_soon(self, path: str) -> None:
        with self._soon_lock:
            change = self._soon.pop(path, None)
        if change is not None:
            self._commit_batch({path: change})


def is_kept(directory: Path, kind: str, name: str) -> bool:
    """Return whether this data directory has such a file. An inaccessible file counts as missing."""
    try:
        return Path(path_of(directory, kind, name)).exists()
    except OSError:
        return False


def read_kept[T](kind: type[T], kept: Mapping[str, object]) -> T:
    """Build a row or spec from stored JSON. Unknown fields, which another version may have written, are ignored."""
    return kind(**{name: frozen(value) for name, value in kept.items() if name in kind.__annotations__})


def validate_kept(kind: type, kept: Mapping[str, object]) -> None:
    """Raise TypeError if stored JSON lacks a field of a row or spec, or has a text or number of the wrong type."""
    read_kept(kind, kept)
    for name, accepted in _scalar_fields(kind).items():
        if name in kept and not isinstance(kept[name], accepted):
            raise TypeError(name)


@cache
def _scalar_fields(kind: type) -> dict[str, tuple[type, ...]]:
    accepted: dict[type, tuple[type, ...]] = {str: (str,), int: (int, float), float: (int, float)}
    return {name: accepted[hint] for name, hint in get_type_hints(kind).items() if hint in accepted}


def path_of(directory: Path, kind: str, name: str) -> str:
    return f"{directory}/{kind}/{hashlib.sha256(name.encode()).hexdigest()}.json"


def _is_state(path: str) -> bool:
    return folder_name(path) == "state"


def _is_empty(path: str) -> bool:
    return os.path.isfile(path) and not os.path.getsize(path)


def _make_way(path: str, why: str) -> None:
    """Set aside a damaged file that is about to be replaced. An empty file stays, in case the disk is still full."""
    remedy = "Its check started as critical, or its maintenance mode as enabled: see `rostra maint` and the web UI."
    if _is_empty(path):
        damaged_files.report(Path(path), "was empty, because of a full disk or damage", remedy)
    else:
        damaged_files.set_aside(Path(path), why, remedy)
