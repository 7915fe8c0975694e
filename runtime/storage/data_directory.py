"""Locks a data directory, and checks its format version and the ownership of its files.

The format version is stored in the file `<data_dir>/format`.
"""

import fcntl
import json
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Self

from rostra.runtime.storage.damaged_files import UnusableData as UnusableData
from rostra.runtime.storage.damaged_files import read_essential, set_aside
from rostra.runtime.storage.data_files import FILES, classify
from rostra.runtime.storage.files import write_durably
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.values.shell import shell_words

#: The version of the data directory that this program writes.
FORMAT = 1
#: The same layout while the host has denies, which an older release would ignore.
FORMAT_WITH_DENIES = 2
#: A lock file starts with its holder's process ID. What follows is kept: see `agent/offline/state_file.py`.
LOCK_PID_BYTES = 32
#: Entries checked per directory at startup; a node may have thousands of registered services.
ENTRIES_LOOKED_AT = 200
#: If another user owns one of these, it is probably intact, and setting it aside would lose a registration.
_REGISTRATIONS = ("services/*.json", "checks/*.json")
_HAS_KIND = {"file": os.path.isfile, "directory": os.path.isdir, "socket": Path.is_socket}


class NewerFormat(UnusableData):
    """The directory was written by a newer version. Nothing in it was touched."""


class DataDirectory:
    """A data directory that this process has locked, until `release`, the end of a `with` block, or process exit."""

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self._fd = fd

    @classmethod
    def lock(cls, path: str | os.PathLike[str], holder: str = "lock") -> DataDirectory:
        """Lock `path` for this process, creating it if necessary. `holder` is the name of the lock file.

        The agent and the server process share a directory and lock different files. Raises Conflict if another process
        holds the lock, and BadRequest if the directory cannot be used.
        """
        directory = Path(path)
        check_format(directory)  # before anything is touched
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except FileExistsError, NotADirectoryError:
            raise BadRequest(f"data directory {directory}: is not a directory") from None
        except OSError as e:
            raise BadRequest(f"data directory {directory}: cannot be created: {e.strerror}") from None
        try:
            _repair_lock(directory / holder)
            fd = os.open(directory / holder, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except NotADirectoryError:
            raise BadRequest(f"data directory {directory}: is not a directory") from None
        except OSError as e:
            raise BadRequest(f"data directory {directory}: not writable by user {os.geteuid()}: {e.strerror}") from None
        try:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                pid = os.pread(fd, LOCK_PID_BYTES, 0).decode("ascii", "replace").strip() or "unknown"
                raise Conflict(f"data directory {directory} is in use by process {pid}") from None
            with suppress(OSError):  # the lock also works on a full disk
                os.pwrite(fd, f"{os.getpid()}\n".encode().ljust(LOCK_PID_BYTES), 0)
            check_format(directory)  # again: another may have upgraded it before we had the lock
            try:
                if not (directory / "format").exists():
                    write_format(directory, FORMAT)
            except OSError as e:
                raise BadRequest(f"data directory {directory}: {e.strerror}") from None
            check_access(directory.parent if holder == "lock" else directory, directory, os.geteuid())
        except BaseException:
            os.close(fd)
            raise
        return cls(directory, fd)

    def release(self) -> None:
        """Release the lock.

        The lock file is not deleted. Otherwise one process could lock the deleted file while another locks a new file
        of the same name.
        """
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def is_locked(directory: Path, holder: str) -> bool:
    """Return whether any process holds the lock file `holder` in `directory` (see `DataDirectory.lock`)."""
    try:
        with open(directory / holder, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False


def write_format(directory: Path, version: int) -> None:
    write_durably(directory / "format", json.dumps({"format": version}).encode() + b"\n")


def check_format(directory: Path) -> int | None:
    """Return the format of `directory`, if it has one. Raises UnusableData unless this version can use it."""
    path = directory / "format"
    try:
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
    except PermissionError as e:
        raise BadRequest(
            f"data directory {directory}: {e.strerror}: let user {os.geteuid()} read {path}, or start as its owner"
        ) from None
    except OSError:
        pass  # reading it says more
    remedy = f'write {{"format": {FORMAT}}} into it if this version wrote the directory'
    found = read_essential(path, lambda data: int(json.loads(data)["format"]), remedy)
    if found is not None and found > FORMAT_WITH_DENIES:
        raise NewerFormat(
            f"data directory {directory} has format {found} of a newer Rostra;"
            f" this one knows up to {FORMAT_WITH_DENIES}. Nothing was changed; install the newer version that wrote it"
        )
    return found


def check_access(root: Path, directory: Path, uid: int) -> None:
    """Raise if user `uid` cannot read and write the essential files, so that startup fails instead of a later write.

    `directory` is the data directory `root`, or a part of it.
    """
    for path in (directory, *_entries(directory, 2)):
        declared = classify(str(path.relative_to(root))) if path != directory else None
        try:
            about = path.lstat()
        except OSError:  # removed meanwhile, or in an expendable directory that cannot be searched
            continue
        if declared is not None and not declared.is_essential:
            if declared.pattern not in _REGISTRATIONS or about.st_uid == uid:
                continue
        elif declared is not None and not declared.caveat and not _HAS_KIND[declared.kind](path):
            raise UnusableData(f"{path}: damaged (it is not a {declared.kind}); restore it, or move it away")
        if _is_accessible(path, uid):
            continue
        if os.statvfs(path).f_flag & os.ST_RDONLY:
            raise BadRequest(f"data directory {directory}: {path} is on a read-only file system")
        if about.st_uid != uid:
            raise BadRequest(
                f"data directory {directory}: {path} belongs to user {about.st_uid}, but this process runs as {uid}:"
                f" run `chown -R {shell_words(uid)} {shell_words(directory)}`, or start it as that user"
            )
        raise BadRequest(
            f"data directory {directory}: {path} has mode {stat.S_IMODE(about.st_mode):04o}, user {uid} has to read and"
            f" write it; run `chmod u+rwX {shell_words(path)}`"
        )


def is_key_exposed(about: os.stat_result) -> bool:
    """Return whether a key file is open to all users, or to a group that this process is not in."""
    is_own_group = about.st_gid in (os.getegid(), *os.getgroups())
    return bool(about.st_mode & (0o007 if is_own_group else 0o077))


def remove_group_access(root: Path) -> bool:
    """Undo a `chmod -R g+rw`, which Kubernetes applies at each mount for `fsGroup`. Return whether there was one."""
    key = root / "tls" / "node.key"
    try:
        about = key.stat()
    except OSError:
        return False
    if not about.st_mode & 0o070 or about.st_uid != os.geteuid() or is_key_exposed(about):
        return False
    paths = {path for one in FILES if one.kind in ("file", "directory", "lock") for path in root.glob(one.pattern)}
    for path in (*(paths - {key}), key):  # the key is last, so that the next start completes an interrupted run
        with suppress(OSError):
            mode = path.lstat().st_mode
            if not stat.S_ISLNK(mode):
                allowed = (mode & 0o005) << 3  # the group keeps what all users have
                path.chmod(stat.S_IMODE(mode) & ~0o070 | allowed)
    return True


def set_aside_unusable(root: Path, *, of_server: bool) -> None:
    """Set aside the expendable files that have the wrong type or permissions. Their readers judge the content.

    The server process does this for `server/`, and the agent for the rest, each while it holds its lock.
    """
    for declared in FILES:
        if declared.is_essential or declared.caveat or declared.pattern.startswith("server/") != of_server:
            continue
        for path in list(root.glob(declared.pattern)) if declared.kind != "output" else ():
            if classify(str(path.relative_to(root))) is not declared:
                continue
            if declared.kind == "lock":
                _repair_lock(path)
            elif not _HAS_KIND[declared.kind](path):
                set_aside(path, f"it is not a {declared.kind}")
            elif not _is_accessible(path, os.geteuid()):
                set_aside(path, f"user {os.geteuid()} cannot read and write it")


def parse_socket_path(data: bytes) -> str:
    """Parse the file `server/socket`. Raises ValueError."""
    path = os.fsdecode(data).strip()
    if not path.endswith(".sock") or "\0" in path:
        raise ValueError("not the path of a socket")
    return path


def _repair_lock(path: Path) -> None:
    """Make a lock file usable. A regular file is never replaced, because another process may hold its lock."""
    with suppress(OSError):
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            set_aside(path, "it is not a file")
        elif stat.S_ISREG(mode) and mode & 0o600 != 0o600:
            path.chmod(0o600)


def _is_accessible(path: Path, uid: int) -> bool:
    wanted = os.R_OK | os.W_OK | (os.X_OK if path.is_dir() else 0)
    if uid == os.geteuid():
        return os.access(path, wanted, effective_ids=True) or not os.path.lexists(path)
    with suppress(FileNotFoundError):  # `rostra doctor` asks for another user, and tests ownership separately
        return uid == 0 or path.stat().st_mode >> 6 & wanted == wanted
    return True


def _entries(directory: Path, depth: int) -> Iterator[Path]:
    """Yield a sample of the entries of `directory`, and of its subdirectories down to `depth` levels.

    A sample is enough to find wrong ownership: if another user created one file, that user usually created many.
    """
    try:
        found = [Path(entry.path) for entry in islice(os.scandir(directory), ENTRIES_LOOKED_AT)]
    except OSError:
        return
    for path in found:
        yield path
        if depth > 1 and path.is_dir() and not path.is_symlink():
            yield from _entries(path, depth - 1)
