"""JSON files in the agent's data directory: registrations, check states and sidecar ports.

Each file has mode 0600 and is replaced atomically. `save` and `remove` are durable when they return (see `wal.py`), and
concurrent calls share one fsync. `save_soon` is for state that changes often: the last value wins, and is written in
the background without fsync. One worker thread does all disk work, in order. Without a directory nothing is stored.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeVar

import orjson

from rostra.agent.definitions.fields import frozen
from rostra.agent.registration.wal import WriteAheadLog, write_whole
from rostra.mesh.fields import Json
from rostra.runtime import log as _log
from rostra.wire.errors import Internal

log = _log.get("agent.files")

T = TypeVar("T")

CLOSE_S = 0.5
#: The kind that `save_soon` writes. It stays out of the write-ahead log, whose replay would restore an older state.
STATES = "checks/state"


class _Wanted(NamedTuple):
    """A pending write. If `data` is None, the file is deleted."""

    path: Path
    data: bytes | None
    done: asyncio.Future[None]


class Files:
    """JSON files under one directory, each named by its kind and the hash of its id."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._thread = ThreadPoolExecutor(1, "files") if directory is not None else None
        self._recent = WriteAheadLog(directory) if directory is not None else None
        self._soon: dict[Path, bytes] = {}
        self._soon_lock = threading.Lock()
        self._wanted: list[_Wanted] = []
        self._is_closed = False
        self._committing: asyncio.Task[None] | None = None

    async def save(self, kind: str, name: str, value: object) -> None:
        """Write a file durably. Raises Internal if that fails."""
        await self._commit({(kind, name): orjson.dumps(value)})

    async def remove(self, *files: tuple[str, str]) -> None:
        """Delete files, each given as (kind, name). Missing files are ignored."""
        await self._commit(dict.fromkeys(files))

    async def _commit(self, files: dict[tuple[str, str], bytes | None]) -> None:
        if self._directory is None:
            return
        if self._is_closed:
            raise Internal("The agent is stopping, and the change was not saved: repeat it when the agent runs again")
        loop = asyncio.get_running_loop()
        waited: list[asyncio.Future[None]] = []
        for (kind, name), data in files.items():
            path = self._path(kind, name)
            self._soon.pop(path, None)
            done: asyncio.Future[None] = loop.create_future()
            self._wanted.append(_Wanted(path, data, done))
            waited.append(done)
        if self._committing is None:
            self._committing = loop.create_task(self._commit_all(), name="files")
        for outcome in await asyncio.gather(*waited, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def _commit_all(self) -> None:
        """Commit the pending writes in batches until none are left."""
        try:
            while self._wanted:
                batch, self._wanted = self._wanted, []
                newest = {wanted.path: wanted.data for wanted in batch}
                try:
                    failed: dict[Path, OSError] = await self._run(self._commit_batch, newest)
                except Exception as error:  # every waiter must get an outcome
                    failed = dict.fromkeys(newest, OSError(str(error)))
                for wanted in batch:
                    if wanted.done.done():
                        continue
                    why = failed.get(wanted.path)
                    if why is None:
                        wanted.done.set_result(None)
                    else:
                        wanted.done.set_exception(Internal(f"cannot write {wanted.path}: {why.strerror or why}"))
        finally:
            self._committing = None

    def save_soon(self, name: str, value: object) -> None:
        """Write a check's state in the background. Errors are only logged, since they should not fail a request."""
        if self._thread is None or self._is_closed:
            return
        path = self._path(STATES, name)
        # otherwise the thread could take the previous value in between, and this one would never be written
        with self._soon_lock:
            known = path in self._soon
            self._soon[path] = orjson.dumps(value)
        if not known:
            self._thread.submit(self._write_soon, path)

    async def load(self, kind: str) -> list[Json]:
        """Return the contents of all files of a kind. Unreadable files are logged and left in place."""
        if self._directory is None:
            return []
        loaded: list[Json] = await self._run(self._load, kind)
        return loaded

    async def close(self) -> None:
        """Flush the pending writes and stop the worker thread. Wait at most `CLOSE_S` seconds for the final flush, so
        that a hung disk cannot block shutdown.
        """
        if self._committing is not None:
            await asyncio.gather(self._committing, return_exceptions=True)
        self._is_closed = True
        if self._thread is not None and self._recent is not None:
            ended = self._thread.submit(self._recent.end)
            until = time.monotonic() + CLOSE_S
            while not ended.done() and time.monotonic() < until:
                await asyncio.sleep(0.005)
            self._thread.shutdown(wait=False)

    def _path(self, kind: str, name: str) -> Path:
        assert self._directory is not None
        return _path(self._directory, kind, name)

    async def _run(self, work: Callable[..., T], *args: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *args)

    # -- in the thread --------------------------------------------------------------------------------------------

    def _load(self, kind: str) -> list[Json]:
        assert self._recent is not None
        self._recent.replay()
        return list(_read_all(self._directory, kind))

    def _commit_batch(self, files: dict[Path, bytes | None]) -> dict[Path, OSError]:
        """Write or delete the files durably. Return the error for each one that failed."""
        assert self._recent is not None
        self._recent.replay()
        failed: dict[Path, OSError] = {}
        done: dict[Path, bytes | None] = {}
        for path, data in files.items():
            try:
                if data is None:
                    path.unlink()
                else:
                    write_whole(path, data)
                done[path] = data
            except FileNotFoundError as error:
                if data is not None:
                    failed[path] = error
            except OSError as error:
                failed[path] = error
        try:
            if lasting := {path: data for path, data in done.items() if path.parent.name != Path(STATES).name}:
                self._recent.note(lasting)
        except OSError as error:
            failed.update(dict.fromkeys(done, error))
        return failed

    def _write_soon(self, path: Path) -> None:
        with self._soon_lock:
            data = self._soon.pop(path, None)
        if data is None:
            return
        try:
            write_whole(path, data)
        except OSError as error:
            log.warn("cannot save the state of a check", path=str(path), error=str(error))


def is_kept(directory: Path, kind: str, name: str) -> bool:
    """Return whether this data directory has such a file. An inaccessible file counts as missing."""
    try:
        return _path(directory, kind, name).exists()
    except OSError:
        return False


def read_kept(kind: type[T], kept: Mapping[str, object]) -> T:
    """Build a row or spec from stored JSON. Unknown fields, which another version may have written, are ignored."""
    return kind(**{name: frozen(value) for name, value in kept.items() if name in kind.__annotations__})


def _path(directory: Path, kind: str, name: str) -> Path:
    return directory / kind / (hashlib.sha256(name.encode()).hexdigest() + ".json")


def _read_all(directory: Path | None, kind: str) -> Iterator[Json]:
    assert directory is not None
    for path in sorted((directory / kind).glob("*.json")):
        try:
            value = orjson.loads(path.read_bytes())
        except (OSError, orjson.JSONDecodeError) as error:
            log.err("cannot read a file, it is left as it is", path=str(path), error=str(error))
            continue
        if isinstance(value, dict):
            yield value
