"""A saved snapshot is what Consul's tools expect, and not one byte of it can be another one."""

import gzip
import hashlib
import io
import json
import tarfile
from typing import Any

import pytest

from rostra.wire import archive
from rostra.wire.archive import Archive, ArchiveWriter, Origin
from rostra.wire.errors import BadRequest, Internal, TooLarge
from rostra.wire.feature_level import LEVEL

STATE = b"the state " * 100
ORIGIN = Origin(7, 2, len(STATE), 1_700_000_000_123, LEVEL, "1.2.3", "dc1", "cluster")


def written(origin: Origin = ORIGIN, state: bytes = STATE) -> bytes:
    writer = ArchiveWriter(origin)
    return writer.begin() + writer.add(state[:99]) + writer.add(state[99:]) + writer.end()


def read(data: bytes) -> tuple[Origin, bytes]:
    found = Archive(io.BytesIO(data))
    return found.origin, b"".join(found.state())


def made_up(files: dict[str, bytes]) -> bytes:
    """Build a forged archive with a valid seal."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as tar:
        for name, data in files.items():
            about = tarfile.TarInfo(name)
            about.size = len(data)
            tar.addfile(about, io.BytesIO(data))
    data = out.getvalue() + archive._SEAL_HEAD
    return data + hashlib.sha256(data).hexdigest().encode() + archive._SEAL_END


def meta(**changed: Any) -> bytes:
    return json.dumps({"Version": archive.FORMAT, "Rostra": {**ORIGIN._asdict(), **changed}}).encode()


def test_archive_round_trip() -> None:
    assert read(written()) == (ORIGIN, STATE)


def test_tar_extracts_it_with_valid_checksums() -> None:
    with tarfile.open(fileobj=io.BytesIO(written()), mode="r:gz") as tar:
        files = {name: tar.extractfile(name).read() for name in tar.getnames()}  # type: ignore[union-attr]
        assert {member.mode for member in tar.getmembers()} == {0o600}
    assert list(files) == ["meta.json", "state.bin", "SHA256SUMS"]
    sums = "".join(f"{hashlib.sha256(files[name]).hexdigest()}  {name}\n" for name in ("meta.json", "state.bin"))
    assert files["SHA256SUMS"].decode() == sums
    about = json.loads(files["meta.json"])
    assert about["ID"] == "2-7-1700000000123"
    assert about["Index"] == 7
    assert about["Size"] == len(STATE)


def test_any_flipped_byte_is_refused() -> None:
    whole = written()
    for at in range(len(whole)):
        data = bytearray(whole)
        data[at] ^= 1 << at % 8
        with pytest.raises(BadRequest):
            Archive(io.BytesIO(data))


def test_truncated_or_extended_archive_is_refused() -> None:
    whole = written()
    for size in range(len(whole)):
        with pytest.raises(BadRequest):
            Archive(io.BytesIO(whole[:size]))
    with pytest.raises(BadRequest, match="damaged"):
        Archive(io.BytesIO(whole + b"\0"))


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({"meta.json": b'{"Version": 1, "Index": 7}', "state.bin": b""}, "a Consul snapshot"),
        ({"meta.json": meta(level=LEVEL + 1, version="9.0")}, "by Rostra 9.0: use that version"),
        ({"meta.json": meta(version="9.0").replace(b"101", b"102")}, "by Rostra 9.0: use that version"),
        ({"meta.json": meta(at_index="7")}, "'at_index' must be"),
        ({"meta.json": b"[" * 10_000}, "not a snapshot"),
        ({"meta.json": b"x" * 100_000}, "not a snapshot"),
        ({"other": b""}, "'other' in the place of meta.json"),
        ({"meta.json": meta(), "state.bin": STATE + b"more"}, "two different sizes"),
        ({"meta.json": meta()}, "not a snapshot"),
    ],
)
def test_forged_archive_is_refused_with_a_reason(files: dict[str, bytes], why: str) -> None:
    with pytest.raises(BadRequest, match=why):
        read(made_up(files))


def test_other_files_are_no_snapshots() -> None:
    for data in (b"", b"hello", gzip.compress(b""), gzip.compress(b"x" * 1000)):
        with pytest.raises(BadRequest, match="not a snapshot, or it is damaged"):
            Archive(io.BytesIO(data))


def test_state_size_is_limited_and_must_match_the_metadata() -> None:
    with pytest.raises(TooLarge):
        Archive(io.BytesIO(made_up({"meta.json": meta(size=archive.STATE_BYTES_MAX + 1)})))
    with pytest.raises(Internal):
        written(state=STATE[:-1])
