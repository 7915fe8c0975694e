"""After a crash of the machine the agent's files are what was acknowledged, whatever the disk had of them."""

import json
import os
import random
import shutil
from pathlib import Path

import pytest

from rostra.agent.registration import wal
from rostra.agent.registration.wal import WriteAheadLog


def change(directory: Path, log: WriteAheadLog, **files: int | None) -> None:
    """As `agent/registration/local_files.py` does it: the files first."""
    changed = {directory / "services" / f"{name}.json": value for name, value in files.items()}
    for path, value in changed.items():
        path.parent.mkdir(exist_ok=True)
        path.unlink(missing_ok=True) if value is None else path.write_text(json.dumps(value))
    log.note({str(path): None if value is None else json.dumps(value).encode() for path, value in changed.items()})


def kept(directory: Path) -> dict[str, int]:
    return {path.stem: json.loads(path.read_text()) for path in (directory / "services").glob("*.json")}


@pytest.mark.parametrize("seed", range(8))
def test_replay_restores_files_after_machine_crash(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(wal, "BYTES_MAX", 600)  # it is rewritten every few changes
    chance = random.Random(seed)
    expected: dict[str, int | None] = {}
    for boot in range(4):
        log = WriteAheadLog(tmp_path, boot_id=str(boot))
        log.replay()
        if boot:
            assert kept(tmp_path) == expected
        for _ in range(chance.randrange(40)):
            name = f"s{chance.randrange(6)}"
            value = chance.choice([None, chance.randrange(1000)])
            change(tmp_path, log, **{name: value})
            expected[name] = value
        expected = {name: value for name, value in expected.items() if value is not None}
        log.close()
        for path in map(Path, log._changed):  # the disk may have nothing, the beginning, or what was there before
            match chance.randrange(4):
                case 0:
                    path.unlink(missing_ok=True)
                case 1:
                    path.write_bytes(b"")
                case 2:
                    path.write_text("999999")
        with (tmp_path / "recent").open("ab") as file:  # a change that was on its way
            file.write(b'0123abcd {"file":"services/s1.json","da'[: chance.randrange(40)])


def test_replay_is_skipped_within_same_boot(tmp_path: Path) -> None:
    log = WriteAheadLog(tmp_path, boot_id="one")
    change(tmp_path, log, a=1, b=2)
    log.close()
    (tmp_path / "services" / "a.json").write_text("3")
    (tmp_path / "services" / "b.json").unlink()
    again = WriteAheadLog(tmp_path, boot_id="one")
    again.replay()
    assert kept(tmp_path) == {"a": 3}
    change(tmp_path, again, c=4)
    again.close()
    WriteAheadLog(tmp_path, boot_id="two").replay()
    assert kept(tmp_path) == {"a": 3, "c": 4}


def test_clean_shutdown_removes_log(tmp_path: Path) -> None:
    log = WriteAheadLog(tmp_path, boot_id="one")
    log.replay()
    change(tmp_path, log, a=1, b=2)
    log.end()
    (tmp_path / "services" / "a.json").write_text("3")
    (tmp_path / "services" / "b.json").unlink()
    WriteAheadLog(tmp_path, boot_id="two").replay()
    assert kept(tmp_path) == {"a": 3}


def test_replay_needs_no_fsync_and_is_repeatable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = WriteAheadLog(tmp_path, boot_id="one")
    change(tmp_path, log, a=1, b=2)
    log.close()
    with monkeypatch.context() as without_disk:
        without_disk.setattr(os, "fsync", lambda fd: pytest.fail("it waits for the disk"))
        for boot in ("two", "three"):
            (tmp_path / "services" / "a.json").unlink()
            WriteAheadLog(tmp_path, boot_id=boot).replay()
            assert kept(tmp_path) == {"a": 1, "b": 2}


def test_removed_directory_is_tolerated(tmp_path: Path) -> None:
    log = WriteAheadLog(tmp_path, boot_id="one")
    change(tmp_path, log, a=1)
    log.close()
    shutil.rmtree(tmp_path / "services")
    again = WriteAheadLog(tmp_path, boot_id="one")
    again.replay()
    other = tmp_path / "checks" / "c.json"
    other.parent.mkdir()
    other.write_text("1")
    again.note({str(other): b"1"})
    again.close()


def test_log_size_stays_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "BYTES_MAX", 1000)
    log = WriteAheadLog(tmp_path)
    for i in range(300):
        change(tmp_path, log, **{f"s{i}": i, f"s{i - 1}": None})
    assert (tmp_path / "recent").stat().st_size < 1500
    assert (tmp_path / "recent").stat().st_mode & 0o777 == 0o600
    log.close()
