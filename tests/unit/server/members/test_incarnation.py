"""The losses that a server's incarnation records detect, and the states that they accept."""

import gc
import json
import threading
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.storage.data_directory import UnusableData
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import generate_secret
from rostra.server.members import incarnation
from rostra.server.members.bootstrap_file import Membership, ServerInfo, Stored
from rostra.server.members.incarnation import Incarnation, accept, noted_places, paths, read_incarnation
from rostra.server.raft.messages import LINEAGE_MAX

CLUSTER = "6b1e1c5e-0000-4000-8000-000000000000"


class Directory:
    """A data directory in which a server has been started as often as `starts` says."""

    def __init__(self, path: Path, starts: int = 1) -> None:
        self.path = path
        (path / "server").mkdir(parents=True)
        self.identity = NodeIdentity.open(path, "s1", [generate_secret()])
        me = ServerInfo(self.identity.node_id, "s1", "127.0.0.1", 8300, self.identity.key_hash)
        self.stored = Stored(committed=Membership(CLUSTER, "dc1", (me,)), started=True)
        for _ in range(starts):
            self.start()

    def read_incarnation(self, stored: Stored | None = None, *, has_log: bool = True) -> Incarnation:
        return read_incarnation(self.path, stored or self.stored, has_log=has_log)

    def start(self) -> Incarnation:
        life = self.read_incarnation()
        life.begin(CLUSTER, self.identity.node_id, "s1", self.identity.key_hash)
        return life

    @property
    def notes(self) -> tuple[Path, Path]:
        return paths(self.path)


def refusal(directory: Directory, stored: Stored | None = None, **options: Any) -> str:
    with pytest.raises(UnusableData) as refused:
        directory.read_incarnation(stored, **options)
    message = refused.value.message
    assert "\n" not in message
    assert str(directory.path) in message
    assert "rostra operator raft remove-peer" in message
    return message


def test_directory_without_records_is_accepted(tmp_path: Path) -> None:
    life = Directory(tmp_path, starts=0).read_incarnation()
    assert life.starts == 1
    assert life.place == (0, 0)
    assert len(life.lineage) == 1


def test_lineage_keeps_only_the_latest_processes(tmp_path: Path) -> None:
    directory = Directory(tmp_path, starts=0)
    names = [directory.start().lineage[-1] for _ in range(LINEAGE_MAX + 3)]
    found = directory.read_incarnation()
    assert found.starts == LINEAGE_MAX + 4
    assert found.lineage[:-1] == tuple(names[1 - LINEAGE_MAX :])


def test_starts_are_counted_and_the_position_never_decreases(tmp_path: Path) -> None:
    directory = Directory(tmp_path, starts=2)
    life = directory.start()
    life.reached((2, 700))
    life.reached((1, 900))  # a thread that was late
    found = directory.read_incarnation()
    assert found.starts == 4
    assert found.place == (2, 700)
    assert found.lineage[:3] == life.lineage
    assert noted_places(tmp_path) == [(2, 700)] * 2


def test_slow_earlier_write_does_not_replace_the_last(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = Directory(tmp_path)
    life = directory.start()
    write = incarnation.write_durably
    has_begun = threading.Event()
    go_on = threading.Event()

    def slow(path: Path, data: bytes) -> None:
        if not has_begun.is_set():
            has_begun.set()
            assert go_on.wait(60)
        write(path, data)

    monkeypatch.setattr(incarnation, "write_durably", slow)
    earlier = threading.Thread(target=life.reached, args=((1, 100),))
    earlier.start()
    assert has_begun.wait(60)
    last = threading.Thread(target=life.reached, args=((1, 200),))
    last.start()
    last.join(0.2)  # it has every chance to be first
    go_on.set()
    earlier.join()
    last.join()
    assert noted_places(tmp_path) == [(1, 200)] * 2


def test_crash_between_the_two_writes_is_harmless(tmp_path: Path) -> None:
    directory = Directory(tmp_path, starts=1)
    directory.notes[1].unlink()
    assert directory.read_incarnation().starts == 2
    directory = Directory(tmp_path / "again", starts=1)
    kept = directory.notes[1].read_bytes()
    directory.start()
    directory.notes[1].write_bytes(kept)
    assert directory.read_incarnation().starts == 3


def test_only_the_record_beside_the_key_is_required(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    directory.notes[1].write_text("")
    assert directory.read_incarnation().starts == 2
    directory.start()
    directory.notes[0].unlink()
    assert f"{directory.notes[0]} is missing" in refusal(directory)
    directory.notes[0].write_text("{")
    assert f"{directory.notes[0]} is damaged" in refusal(directory)
    directory.notes[1].unlink()
    refusal(directory)


def test_outdated_record_beside_the_key_is_refused(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    kept = directory.notes[0].read_bytes()
    directory.start()
    directory.notes[0].write_bytes(kept)
    assert f"{directory.notes[0]} is older than {directory.notes[1]}" in refusal(directory)


def test_every_recorded_part_is_required(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    assert "server: bootstrap.json and the log in it are gone" in refusal(directory, Stored(), has_log=False)
    assert "server/bootstrap.json: missing" in refusal(directory, Stored())
    assert "server/raft: its log is gone" in refusal(directory, has_log=False)
    assert directory.stored.committed is not None
    other = Membership("another", "dc1", directory.stored.committed.members)
    assert "server/bootstrap.json: of cluster another" in refusal(directory, Stored(committed=other))
    node_id = tmp_path / "node-id"
    kept = node_id.read_text()
    for content in ("", "0b1e1c5e-0000-4000-8000-000000000000\n"):
        node_id.write_text(content)
        assert f"instead of {kept.strip()}" in refusal(directory)
    node_id.write_text(kept)
    directory.read_incarnation()


@pytest.mark.parametrize("starts", [0, 1])
def test_node_key_must_match(tmp_path: Path, starts: int) -> None:
    directory = Directory(tmp_path / "s1", starts)
    other = Directory(tmp_path / "other")
    key = directory.path / "tls" / "node.key"
    key.write_bytes((other.path / "tls" / "node.key").read_bytes())
    assert "not s1's key" in refusal(directory)
    key.write_bytes(b"")
    assert "damaged" in refusal(directory)
    key.unlink()
    assert "the key is gone" in refusal(directory)
    assert not key.exists()


def test_node_id_is_checked_without_records(tmp_path: Path) -> None:
    directory = Directory(tmp_path, starts=0)
    (tmp_path / "node-id").unlink()
    assert "node-id: nothing" in refusal(directory)


def test_mixed_directories_of_two_servers_are_refused(tmp_path: Path) -> None:
    directory = Directory(tmp_path / "s1")
    other = Directory(tmp_path / "other")
    directory.notes[1].write_bytes(other.notes[1].read_bytes())
    assert "copied from another server" in refusal(directory)


def test_recovery_accepts_the_current_log(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    directory.start().reached((3, 1000))
    accept(tmp_path, (3, 2000))
    assert noted_places(tmp_path) == [(3, 1000)] * 2  # what was kept before the recovery can still be put back
    accept(tmp_path, (1, 600))
    assert noted_places(tmp_path) == [(1, 600)] * 2
    assert directory.read_incarnation().starts == 3


def test_newer_record_format_is_refused(tmp_path: Path) -> None:
    directory = Directory(tmp_path)
    note = json.loads(directory.notes[0].read_text())
    directory.notes[0].write_text(json.dumps(note | {"format": 2}))
    with pytest.raises(UnusableData, match="newer Rostra"):
        directory.read_incarnation()


def test_recording_a_position_creates_no_reference_cycle(tmp_path: Path) -> None:
    def encoders() -> int:
        return sum(type(each) is json.JSONEncoder for each in gc.get_objects())

    life = Directory(tmp_path).start()
    gc.collect()
    gc.disable()  # as in a server process
    try:
        before = encoders()
        life.reached((7, 100))
        assert encoders() <= before
    finally:
        gc.enable()
