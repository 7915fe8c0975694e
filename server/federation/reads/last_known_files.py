"""The files of last known results: `server/last-known/<hash of the link>/<hash of the query and the token>`.

    file := MAGIC, SHA-256 of the rest, msgpack header, msgpack lists of (key, row) pairs

The files are a cache. They are not synced, and one that is damaged or has another format counts as missing. Call all
methods but `is_empty` in a thread, because they block.
"""

import os
import shutil
import threading
from collections import OrderedDict
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from itertools import islice
from pathlib import Path

import msgpack

from rostra.runtime.storage.damaged_files import read_expendable
from rostra.server.federation.reads.remote_query import LinkId, RemoteResult
from rostra.server.federation.reads.remote_rows import RESULT_BYTES_MAX

DIRECTORY = "server/last-known"
#: The last byte is the version of the format.
MAGIC = b"rostra last known\n\x01"
#: The limits per link. The files that were written longest ago are deleted first.
BYTES_MAX = 128 << 20
FILES_MAX = 8192
#: The rows per msgpack call, which holds the interpreter's lock.
_SLICE_ROWS = 100


class ResultFiles:
    """The last known results in the data directory `directory`."""

    def __init__(self, directory: Path) -> None:
        self._root = directory / DIRECTORY
        self._sizes: dict[Path, OrderedDict[str, int]] = {}  # by directory and file name, oldest first
        self._lock = threading.Lock()  # a write goes on after its task was cancelled

    def is_empty(self) -> bool:
        """Return True if there is no directory of results, or if it cannot be examined."""
        try:
            return not self._root.is_dir()
        except OSError:
            return True

    def read(self, link: LinkId, key: str) -> RemoteResult | None:
        try:
            return read_expendable(self._directory(link) / key, partial(_decode, key), 2 * RESULT_BYTES_MAX)
        except OSError:
            return None

    def write(self, link: LinkId, key: str, result: RemoteResult | None) -> None:
        """Replace the file of a result, or delete it if `result` is None. Raises OSError."""
        directory = self._directory(link)
        with self._lock:
            if result is None:
                (directory / key).unlink(missing_ok=True)
                self._sizes.get(directory, OrderedDict()).pop(key, None)
                return
            self._root.mkdir(mode=0o700, exist_ok=True)
            directory.mkdir(mode=0o700, exist_ok=True)
            sizes = self._sizes_in(directory)
            body = _encode(key, result)
            temporary = directory / ".new"
            try:
                with open(temporary, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
                    file.writelines((MAGIC, sha256(body).digest(), body))
                temporary.replace(directory / key)
            except OSError:
                temporary.unlink(missing_ok=True)  # on a full disk, the Raft log needs the space
                raise
            sizes.pop(key, None)
            sizes[key] = len(body)
            excess_bytes = sum(sizes.values()) - BYTES_MAX
            while excess_bytes > 0 or len(sizes) > FILES_MAX:
                oldest, size = sizes.popitem(last=False)
                (directory / oldest).unlink(missing_ok=True)
                excess_bytes -= size

    def keep_only(self, links: Iterable[LinkId]) -> None:
        """Delete the results of all other links."""
        kept = {self._directory(link) for link in links}
        with self._lock, suppress(OSError):
            for directory in set(self._root.iterdir()) - kept:
                self._sizes.pop(directory, None)
                shutil.rmtree(directory, ignore_errors=True)
            self._root.rmdir()  # only if it is empty

    def _directory(self, link: LinkId) -> Path:
        return self._root / sha256("/".join(link).encode()).hexdigest()[:32]

    def _sizes_in(self, directory: Path) -> OrderedDict[str, int]:
        if directory not in self._sizes:
            results = (path for path in directory.iterdir() if "." not in path.name)
            found = sorted((path.stat().st_mtime, path.name, path.stat().st_size) for path in results)
            self._sizes[directory] = OrderedDict((name, size) for _, name, size in found)
        return self._sizes[directory]


def _encode(key: str, result: RemoteResult) -> bytes:
    pack = msgpack.Packer().pack
    rows = iter(result.rows.items())
    parts = [pack((key, result.index, result.hides, result.size_bytes, result.confirmed_ms, result.was_known))]
    while part := list(islice(rows, _SLICE_ROWS)):
        parts.append(pack(part))
    return b"".join(parts)


def _decode(key: str, data: bytes) -> RemoteResult:
    body = data[len(MAGIC) + sha256().digest_size :]
    if not data.startswith(MAGIC + sha256(body).digest()):
        raise ValueError("wrong checksum")
    parts = msgpack.Unpacker(use_list=False, max_buffer_size=2 * RESULT_BYTES_MAX)
    parts.feed(body)
    stored_key, *fields = next(parts)
    if stored_key != key:
        raise ValueError("the result of another query")
    result = RemoteResult({}, *fields)
    for part in parts:
        result.rows.update(part)
    return result
