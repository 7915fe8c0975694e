"""Every saved snapshot is restorable, and a preview shows what a restore would change."""

import io
import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from rostra.runtime.tls.secret import generate_secret, parse_secret
from rostra.server.backup.verify import Change, changes, look, save
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.mesh.ca import SetRoot
from rostra.wire.errors import BadRequest
from tests.support.ca.roots import root
from tests.support.snapshots import snapshot_of
from tests.support.state.log import FOUNDING, Log


@pytest.fixture
def log() -> Log:
    log = Log()
    log.do(FOUNDING)
    log.do(SetKey("a", b"1"))
    log.do(SetKey("b", b"1"))
    log.register("n1", "web")
    return log


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "x.snap"


def test_saved_snapshot_is_private_and_verified(log: Log, file: Path) -> None:
    data = snapshot_of(log.store)
    saved = save(file, [data[:100], data[100:]])
    assert file.read_bytes() == data
    assert file.stat().st_mode & 0o777 == 0o600
    assert saved.tables.kv.rows == log.store.tables.kv.rows
    assert saved.bytes == len(data)
    assert saved.rows == "2 kv, 1 nodes, 1 services"
    assert dict(saved.describe())["Index"] == str(log.store.index)


def test_unrestorable_snapshot_is_not_saved(log: Log, file: Path) -> None:
    data = snapshot_of(log.store)
    for pieces in ([data[:-1]], [b"No cluster leader"], []):
        with pytest.raises(BadRequest):
            save(file, pieces)
        assert list(file.parent.iterdir()) == []
    save(file, [data])
    with pytest.raises(BadRequest):
        save(file, [data[:-1]])
    assert file.read_bytes() == data
    assert list(file.parent.iterdir()) == [file]


def test_full_disk_leaves_no_partial_snapshot(log: Log, file: Path) -> None:
    former = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, former[1]))  # the system refuses to write more than that
    try:
        with pytest.raises(OSError, match="too large"):
            save(file, [b"x" * 50_000] * 10)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, former)
    assert list(file.parent.iterdir()) == []


def test_interrupted_download_leaves_no_file(log: Log, file: Path) -> None:
    def pieces() -> Iterator[bytes]:
        yield snapshot_of(log.store)[:100]
        raise ConnectionResetError

    with pytest.raises(ConnectionResetError):
        save(file, pieces())
    assert list(file.parent.iterdir()) == []


def test_a_preview_says_what_a_restore_changes_by_resource(log: Log) -> None:
    before = snapshot_of(log.store)
    log.do(SetKey("a", b"2"))
    log.do(DeleteKey("b"))
    log.do(SetKey("new\n", b""))
    log.register("n1", "api")
    log.do(Register("n2", "10.0.0.2"))
    found = changes(look(io.BytesIO(snapshot_of(log.store))).tables, look(io.BytesIO(before)).tables)
    assert [line for change in found for line in change.describe()] == [
        "kv: 1 added, 1 removed, 1 changed",
        "  + b",
        "  - 'new\\n'",
        "  ~ a",
        "nodes: 1 removed",
        "  - n2",
        "services: 1 removed",
        "  - n1/api",
    ]


def test_preview_omits_kept_parts(log: Log) -> None:
    now = snapshot_of(log.store)
    log.do(SetRoot(root("a"), "KEY"))
    other = snapshot_of(log.store, [parse_secret(generate_secret())])
    for keep, kinds in ((), ["roots", "ca"]), (("ca", "acl"), []):
        found = changes(look(io.BytesIO(now)).tables, look(io.BytesIO(other), keep).tables)
        assert [change.kind for change in found if list(change.describe())] == kinds


def test_many_names_are_counted_and_not_shown() -> None:
    lines = list(Change("kv", [f"{i:02}" for i in range(30)], [], []).describe())
    assert len(lines) == 12
    assert lines[0] == "kv: 30 added"
    assert lines[-1] == "  + and 20 more"
