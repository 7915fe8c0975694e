"""Clients wait for a starting agent only if none can hold a lock, or until the previous agent's deadline."""

import time
from pathlib import Path

import pytest

from rostra.agent.config import Config
from rostra.agent.process.restarts import clients_may_wait_s, note_deadline
from rostra.runtime.process.stored_sockets import STARTUP_S
from rostra.runtime.storage.data_directory import LOCK_PID_BYTES, DataDirectory
from rostra.wire.conventions.lock_timing import RESTART_S


@pytest.mark.parametrize(
    ("settings", "expected_s"),
    [
        ({"bind_addr": "10.0.0.1"}, STARTUP_S),
        ({"bind_addr": "127.0.0.1", "retry_join": ("127.0.0.2",)}, STARTUP_S),
        ({"bind_addr": "10.0.0.1", "retry_join": ("10.0.0.2",)}, 0),
    ],
)
def test_clients_wait_for_a_first_start_unless_it_may_replace_a_member(tmp_path: Path, settings, expected_s) -> None:
    assert clients_may_wait_s(Config(data_dir=str(tmp_path / "new"), **settings)) == expected_s


def test_deadline_applies_to_one_start(tmp_path: Path) -> None:
    config = Config(data_dir=str(tmp_path))
    with DataDirectory.lock(tmp_path, "agent.lock"):
        note_deadline(config, 18)  # as release 0.7.0 notes it
    assert 0 < clients_may_wait_s(config) <= RESTART_S
    assert (tmp_path / "agent.lock").stat().st_size == LOCK_PID_BYTES  # the stamps follow

    DataDirectory.lock(tmp_path, "agent.lock").release()
    assert clients_may_wait_s(config) == 0


@pytest.mark.parametrize("in_s", [-1, 3600], ids=["expired", "before a reboot"])
def test_outdated_deadline_is_ignored(tmp_path: Path, in_s: int) -> None:
    (tmp_path / "agent.lock").write_text(f"1\nuntil {int(time.monotonic() + in_s) * 1000}\n")
    assert clients_may_wait_s(Config(data_dir=str(tmp_path))) == 0
