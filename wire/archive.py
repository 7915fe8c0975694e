"""The snapshot archive format: like Consul's, a gzipped tar of `meta.json`, `state.bin` and `SHA256SUMS`.

The state's encoding is Rostra's own (`server/state/engine/snapshot.py`). gzip and tar do not verify every byte, so the
file ends with a *seal*: an empty gzip member whose comment is the SHA-256 of everything before it. `tar xzf` and
Consul's `snapshot inspect` read such a file normally.
"""

import gzip
import hashlib
import json
import os
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, NamedTuple

from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, Internal, TooLarge
from rostra.wire.feature_level import LEVEL

#: Consul's archives have format 1, and its servers refuse a higher one. Each later format of ours has the same seal.
FORMAT = 101
#: The maximum size of the state in an archive, and of the archive.
STATE_BYTES_MAX = 1 << 30

PIECE_BYTES = 256 << 10
_META = "meta.json"
_STATE = "state.bin"
_SUMS = "SHA256SUMS"
_META_BYTES_MAX = 64 << 10
_BLOCK = 512
#: An empty member of a gzip file, and the SHA-256 in its comment.
_SEAL_HEAD = b"\x1f\x8b\x08\x10\0\0\0\0\0\xffsha256:"
_SEAL_END = b"\0\x03\0" + bytes(8)
_SEAL_BYTES = len(_SEAL_HEAD) + 64 + len(_SEAL_END)


class Origin(NamedTuple):
    """An archive's metadata about the state in it."""

    at_index: int  # the state's index, as in X-Consul-Index
    term: int
    size: int  # of the state, in bytes
    saved_at_ms: int
    level: int  # the cluster's feature level when it was saved
    version: str
    datacenter: str
    cluster_id: str

    @property
    def id(self) -> str:
        """Return the snapshot's ID in Consul's format."""
        return f"{self.term}-{self.at_index}-{self.saved_at_ms}"


class ArchiveWriter:
    """Writes an archive incrementally: call `begin`, `add` for each piece, then `end`. Each returns the next bytes."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._left = origin.size
        self._gzip = zlib.compressobj(wbits=zlib.MAX_WBITS | 16)
        self._state = hashlib.sha256()
        self._all = hashlib.sha256()
        # The fields that Consul's tools show, followed by Rostra's own.
        shown = {"Version": FORMAT, "ID": origin.id, "Index": origin.at_index, "Term": origin.term, "Size": origin.size}
        self._meta = json.dumps({**shown, "Rostra": origin._asdict()}).encode() + b"\n"

    def begin(self) -> bytes:
        return self._packed(self._file(_META, self._meta) + self._head(_STATE, self._origin.size))

    def add(self, data: bytes) -> bytes:
        self._left -= len(data)
        self._state.update(data)
        return self._packed(data)

    def end(self) -> bytes:
        """Return the archive's last bytes. Raises Internal if the state's size differs from the announced one."""
        if self._left:
            raise Internal("the server sent a different number of bytes than it announced")
        sums = f"{hashlib.sha256(self._meta).hexdigest()}  {_META}\n{self._state.hexdigest()}  {_STATE}\n".encode()
        last = self._packed(_padding(self._origin.size) + self._file(_SUMS, sums) + bytes(2 * _BLOCK))
        rest = self._gzip.flush() + _SEAL_HEAD
        self._all.update(rest)
        return last + rest + self._all.hexdigest().encode() + _SEAL_END

    def _file(self, name: str, data: bytes) -> bytes:
        return self._head(name, len(data)) + data + _padding(len(data))

    def _head(self, name: str, size: int) -> bytes:
        import tarfile  # 0.4 MB, and most agents never save a snapshot

        head = tarfile.TarInfo(name)
        head.size = size
        head.mode = 0o600
        head.mtime = self._origin.saved_at_ms // 1000
        return head.tobuf(tarfile.USTAR_FORMAT)

    def _packed(self, data: bytes) -> bytes:
        packed = self._gzip.compress(data)
        self._all.update(packed)
        return packed


class Archive:
    """A verified archive file. Raises BadRequest if any byte is damaged, and TooLarge if its state is too large."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        with _refusing():
            about = _about(self._unpacked())
        ours = about.get("Rostra")
        if not isinstance(ours, dict):
            raise BadRequest(
                "this is a Consul snapshot, which Rostra cannot restore: use `consul kv export` and"
                " `rostra kv import` to copy the keys"
            )
        if not _is_sealed(file):
            raise BadRequest("this snapshot is damaged or incomplete: its checksum does not match")
        self.origin = decode_row(Origin, {name: ours.get(name) for name in Origin._fields}, "this snapshot")
        if about.get("Version") != FORMAT or self.origin.level > LEVEL:
            raise BadRequest(
                f"this snapshot was saved by Rostra {self.origin.version}: use that version, or a newer one"
            )
        if not 0 < self.origin.size <= STATE_BYTES_MAX:
            raise TooLarge(f"the state has {self.origin.size} bytes; the limit is {STATE_BYTES_MAX}")

    def state(self) -> Iterator[bytes]:
        """Yield the state in pieces. Raises BadRequest."""
        unpacked = self._unpacked()
        left = self.origin.size
        with _refusing():
            _about(unpacked)
            if _size_of(unpacked, _STATE) != left:
                raise ValueError("it states two different sizes")
            while left:
                piece = unpacked.read(min(left, PIECE_BYTES))
                if not piece:
                    raise EOFError("it is truncated")
                left -= len(piece)
                yield piece

    def _unpacked(self) -> gzip.GzipFile:
        self._file.seek(0)
        return gzip.GzipFile(fileobj=self._file, mode="rb")


@contextmanager
def _refusing() -> Iterator[None]:
    """Convert the errors that gzip, tar and JSON raise for invalid input into BadRequest."""
    import tarfile

    try:
        yield
    except (gzip.BadGzipFile, EOFError, zlib.error, ValueError, RecursionError, tarfile.HeaderError) as e:
        raise BadRequest(f"this is not a snapshot, or it is damaged: {e}") from None


def _about(unpacked: gzip.GzipFile) -> dict[str, object]:
    """Parse `meta.json`, the archive's first file."""
    size = _size_of(unpacked, _META)
    about = json.loads(unpacked.read(min(size, _META_BYTES_MAX)))
    unpacked.read(len(_padding(size)))
    return about if isinstance(about, dict) else {}


def _size_of(unpacked: gzip.GzipFile, name: str) -> int:
    """Return the size of the archive's next file, which must have this name."""
    import tarfile

    head = tarfile.TarInfo.frombuf(unpacked.read(_BLOCK), "ascii", "strict")
    if head.name != name or head.size < 0:
        raise ValueError(f"it has {ascii(head.name)[:64]} in the place of {name}")
    return head.size


def _is_sealed(file: IO[bytes]) -> bool:
    """Return True if the file ends with the empty gzip member that holds the SHA-256 of all preceding bytes."""
    left = file.seek(0, os.SEEK_END) - _SEAL_BYTES
    found = hashlib.sha256()
    file.seek(0)
    while left > 0 and (piece := file.read(min(left, PIECE_BYTES))):
        left -= len(piece)
        found.update(piece)
    found.update(_SEAL_HEAD)
    return left == 0 and file.read() == _SEAL_HEAD + found.hexdigest().encode() + _SEAL_END


def _padding(size: int) -> bytes:
    return bytes(-size % _BLOCK)
