import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.cli.commands.cluster import snapshot_agent
from rostra.cli.commands.cluster.snapshot_agent import due_in, save
from rostra.server.state.key_value.kv import SetKey
from tests.support.agent.fake import Agent
from tests.support.snapshots import snapshot_of
from tests.support.state.log import FOUNDING, Log

SNAPSHOT = "/v1/snapshot"


@pytest.fixture
def log() -> Log:
    log = Log()
    log.do(FOUNDING)
    log.do(SetKey("a", b"1"))
    return log


@pytest.fixture
def data(log: Log, agent: Agent) -> bytes:
    """Return the snapshot that the fake agent serves."""
    data = snapshot_of(log.store)
    agent.on("GET", SNAPSHOT, data)
    return data


def test_save_verifies_and_says_so(rostra_cli: Any, data: bytes, log: Log, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    done = rostra_cli("snapshot", "save", str(file))
    assert done.status == 0
    assert done.out == f"Saved and verified snapshot to index {log.store.index}\n"
    assert "1 kv" in done.err
    assert "does not include the CAs" in done.err
    assert file.read_bytes() == data


def test_save_replaces_no_device_and_no_directory(rostra_cli: Any, data: bytes, tmp_path: Path) -> None:
    for where in ("/dev/null", str(tmp_path)):
        done = rostra_cli("snapshot", "save", where)
        assert done.status == 1
        assert done.err == f"Error saving snapshot: {where}: it is neither a regular file nor a pipe\n"


def test_a_disk_that_fills_up_leaves_no_partial_file_and_the_older_one_whole(data: bytes, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    file.write_bytes(b"of yesterday")
    room = len(data) // 2  # the kernel takes that much of a write, and refuses the rest, as on a full disk
    code = f"import resource as r; r.setrlimit(r.RLIMIT_FSIZE, ({room}, {room})); import rostra.cli.main as m"
    argv = [sys.executable, "-BP", "-c", f"{code}; raise SystemExit(m.main())", "snapshot", "save", str(file)]
    done = subprocess.run(argv, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stdout == ""
    assert done.stderr == f"Error saving snapshot: {file}: File too large\n"
    assert {one: one.read_bytes() for one in tmp_path.iterdir()} == {file: b"of yesterday"}


def test_save_and_read_errors_are_one_line(rostra_cli: Any, agent: Agent, data: bytes, tmp_path: Path) -> None:
    gone = tmp_path / "gone" / "a.snap"
    wrong = tmp_path / "wrong"
    wrong.write_bytes(b"hello")
    for words, why in (
        (("save",), "Missing FILE argument"),
        (("save", str(gone)), f"Error saving snapshot: {gone}: No such file or directory"),
        (("restore", str(gone)), f"Error opening snapshot file: {gone}: No such file or directory"),
        (("inspect", str(wrong)), f"Error verifying snapshot: {wrong}: this is not a snapshot, or it is damaged: "),
        (("restore", "-preview", str(wrong)), f"Error verifying snapshot: {wrong}: this is not a snapshot"),
        (("restore", str(wrong)), "Error restoring snapshot: Unexpected response code: 404 (not found)"),
        (("agent", "-interval=often"), '"often" for flag -interval: time: invalid duration "often"'),
        (("agent", "-interval=-1s"), "for flag -interval: it must be 0 or more"),
        (("agent", f"-local-path={gone}"), f"-local-path={gone}: there is no such directory"),
    ):
        done = rostra_cli("snapshot", *words)
        assert done.status == 1
        assert why in done.err
        assert done.out == ""
        assert done.err.count("\n") == 1
    agent.on("GET", SNAPSHOT, b"No cluster leader", 500)
    done = rostra_cli("snapshot", "save", str(tmp_path / "a.snap"))
    assert done.err == "Error saving snapshot: Unexpected response code: 500 (No cluster leader)\n"
    assert list(tmp_path.iterdir()) == [wrong]


def test_inspect_shows_consuls_fields_and_the_cluster(rostra_cli: Any, data: bytes, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    file.write_bytes(data)
    done = rostra_cli("snapshot", "inspect", str(file))
    assert done.status == 0
    names = [line.split()[0] for line in done.out.splitlines()]
    assert names == ["ID", "Size", "Index", "Term", "Version", "Saved", "Cluster", "Rows", "Recovery"]


def test_restore_sends_the_file_and_what_to_keep(rostra_cli: Any, agent: Agent, log: Log, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    file.write_bytes(snapshot_of(log.store))
    agent.on("PUT", SNAPSHOT, b"")
    done = rostra_cli("snapshot", "restore", "-keep=ca,acl", str(file))
    assert done.status == 0
    assert done.out == "Restored snapshot\n"
    assert agent.asked[-1].query == {"keep": "ca,acl"}


def test_restore_first_lists_the_services_that_lose_their_token(
    rostra_cli: Any, agent: Agent, data: bytes, tmp_path: Path
) -> None:
    file = tmp_path / "a.snap"
    file.write_bytes(data)
    losses = [{"Node": "n1", "ServiceID": name, "AccessorID": "t", "Certain": bool(name)} for name in ("web", "")]
    agent.on("PUT", f"{SNAPSHOT}/preview", {"Sites": [], "TokenLosses": losses, "TokenLossCount": 3})
    agent.on("PUT", SNAPSHOT, b"")
    done = rostra_cli("snapshot", "restore", str(file))
    assert done.out == "Restored snapshot\n"
    assert [asked.path for asked in agent.asked] == [f"{SNAPSHOT}/preview", SNAPSHOT]
    assert agent.asked[-1].body == data
    assert done.err.splitlines()[1::2] == [
        "  web on n1 (token t)",
        "  the agent on n1 (token t)",
        "To keep the current tokens and policies, restore with -keep=acl.",
    ]
    assert rostra_cli("snapshot", "restore", "-preview", str(file)).out.endswith(done.err)


def test_a_preview_changes_nothing(rostra_cli: Any, agent: Agent, data: bytes, log: Log, tmp_path: Path) -> None:
    file = tmp_path / "a.snap"
    log.do(SetKey("b", b"1"))
    file.write_bytes(snapshot_of(log.store))
    sites = [{"Datacenter": name, "Lost": [], "Returning": ["token t"], "Waits": False} for name in ("dc1", "dc2")]
    agent.on("PUT", f"{SNAPSHOT}/preview", {"NeedsForce": True, "KeepsDataOf": "", "Sites": sites})
    done = rostra_cli("snapshot", "restore", "-preview", str(file))
    assert "In dc1, dc2, these would appear or come back:\n  token t\n" in done.out
    assert "needs -force" in done.err
    assert done.out.splitlines()[:2] == ["kv: 1 added", "  + b"]
    assert [(asked.method, asked.path) for asked in agent.asked] == [("GET", SNAPSHOT), ("PUT", f"{SNAPSHOT}/preview")]
    done = rostra_cli("snapshot", "restore", "-preview", "-keep=all", str(file))
    assert done.err.endswith("keep takes acl, ca, operator, and not 'all'\n")


# -- snapshot agent -----------------------------------------------------------------------------------------------


def test_the_next_snapshot_is_due_an_interval_after_the_newest(tmp_path: Path) -> None:
    assert due_in(tmp_path, 60, 1000) == 0
    for at, name in ((500, "rostra-20260101T000000Z.snap"), (900, "rostra-20260101T000001Z.snap"), (999, "mine.snap")):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (at, at))
    assert due_in(tmp_path, 300, 1000) == 200
    assert due_in(tmp_path, 60, 1000) == 0
    assert due_in(tmp_path, 300, 800) == 0  # the clock was set back
    assert due_in(tmp_path, 300, 600) == 200


def test_snapshot_from_the_future_does_not_displace_the_new_one(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "rostra-29990101T000000Z.snap").touch()
    save(SimpleNamespace(follow=lambda path: iter([data])), tmp_path, retain=1)
    assert len(list(tmp_path.glob("rostra-*.snap"))) == 2


def test_retention_removes_only_old_snapshots(rostra_cli: Any, data: bytes, tmp_path: Path) -> None:
    old = [tmp_path / f"rostra-2020010{day}T000000Z.snap" for day in range(1, 6)]
    left = tmp_path / ".rostra-20200101T000000Z.snap.abcdefgh"  # of one that was killed
    mine = tmp_path / "rostra-before-upgrade.snap"
    for file in (*old, left, mine):
        file.touch()
    assert rostra_cli("snapshot", "agent", "-interval=0", "-retain=3", f"-local-path={tmp_path}").status == 0
    *kept, new, last = sorted(tmp_path.iterdir())
    assert kept == old[-2:]
    assert last == mine
    assert new.read_bytes() == data


def test_while_leading_saves_only_on_the_leader(rostra_cli: Any, agent: Agent, data: bytes, tmp_path: Path) -> None:
    words = ("snapshot", "agent", "-interval=0", f"-local-path={tmp_path}")
    agent.on("GET", "/v1/status/leader", b'"10.0.0.11:8300"')
    done = rostra_cli(*words, "-while-leading=10.0.0.12")
    assert done.status == 0
    assert done.out == "Skipped: the leader is 10.0.0.11, and only the leader saves\n"
    assert not list(tmp_path.iterdir())
    assert rostra_cli(*words, "-while-leading=10.0.0.11").status == 0
    assert len(list(tmp_path.iterdir())) == 1
    agent.on("GET", "/v1/status/leader", b'""')
    done = rostra_cli(*words, "-while-leading=10.0.0.11")
    assert done.status == 1
    assert done.err == "No cluster leader: nothing was saved\n"


def test_a_save_that_fails_is_tried_again_and_a_signal_ends_it(
    rostra_cli: Any, agent: Agent, log: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    agent.on("GET", SNAPSHOT, b"No cluster leader", 500)
    waited: list[float] = []

    def sleep(seconds: float) -> None:
        waited.append(seconds)
        if len(waited) == 4:
            agent.on("GET", SNAPSHOT, snapshot_of(log.store))
        if len(waited) == 6:
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(snapshot_agent.time, "sleep", sleep)
    former = signal.getsignal(signal.SIGTERM)
    try:
        done = rostra_cli("snapshot", "agent", "-interval=1h", f"-local-path={tmp_path}")
    finally:
        signal.signal(signal.SIGTERM, former)
    assert done.status == 0
    assert waited[:4] == [0, 5, 0, 10]
    assert waited[5] == pytest.approx(3600, abs=60)
    assert done.err.count("Error saving snapshot, retrying in") == 2
    assert done.out.startswith(f"Saved and verified snapshot to index {log.store.index}")
    assert len(list(tmp_path.iterdir())) == 1


def test_a_single_save_that_is_interrupted_fails(rostra_cli, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_agent, "save", lambda *_: signal.raise_signal(signal.SIGTERM))
    former = signal.getsignal(signal.SIGTERM)
    try:
        done = rostra_cli("snapshot", "agent", "-interval=0", f"-local-path={tmp_path}")
    finally:
        signal.signal(signal.SIGTERM, former)
    assert done.status == 130


def test_command_after_a_save_gets_the_snapshot_and_its_failure_is_reported(rostra_cli, agent, data, tmp_path):
    agent.on("PUT", "/v1/agent/backup-result", b"true")
    (tmp_path / "copies").mkdir()
    words = ("snapshot", "agent", "-interval=0", f"-local-path={tmp_path}")

    failed = rostra_cli(*words, "-after-save=(exit 7) | cat")

    (saved,) = tmp_path.glob("*.snap")
    problem = f"{saved.name} was saved, but the command of -after-save exited with status 7"
    assert (failed.status, failed.err) == (2, f"Error: {problem}\n")
    assert json.loads(agent.asked[-1].body) == {"Directory": str(tmp_path), "Error": problem}
    copy = f'cat > {tmp_path}/copies/"$ROSTRA_SNAPSHOT_NAME" && test -f "$ROSTRA_SNAPSHOT"'
    assert rostra_cli(*words, f"-after-save={copy}").status == 0
    assert [file.read_bytes() for file in (tmp_path / "copies").iterdir()] == [data]
    assert json.loads(agent.asked[-1].body)["Error"] == ""


def test_failed_command_is_retried_without_further_snapshots(rostra_cli, agent, data, tmp_path, monkeypatch):
    results = iter(["failed", "failed", ""])
    waited = []

    def sleep(seconds):
        waited.append(seconds)
        if seconds > 1000:
            raise KeyboardInterrupt

    monkeypatch.setattr(snapshot_agent.time, "sleep", sleep)
    monkeypatch.setattr(snapshot_agent.signal, "signal", lambda *_: None)
    monkeypatch.setattr(snapshot_agent, "run_after_save", lambda command, file: next(results))

    rostra_cli("snapshot", "agent", f"-local-path={tmp_path}", "-after-save=upload")

    assert waited[:3] == [0, 5, 10]
    assert next(results, None) is None
    assert [asked.path for asked in agent.asked].count(SNAPSHOT) == 1


def test_command_that_hangs_is_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot_agent, "AFTER_SAVE_S", 0.01)
    (tmp_path / "a.snap").touch()

    assert "did not end within" in snapshot_agent.run_after_save("sleep 600", tmp_path / "a.snap")
