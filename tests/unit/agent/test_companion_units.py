"""A starting agent waits for the units that ran beside its predecessor."""

import os
import socket
from contextlib import ExitStack

import pytest

from rostra.agent.proxies.supervision import companion_units
from rostra.agent.proxies.supervision.companion_units import (
    PROXIES_FILE,
    PROXIES_LOCK,
    SERVER_MARK,
    note_server_unit,
    wait_for_units,
)
from rostra.runtime.storage.data_directory import DataDirectory


@pytest.fixture
def pauses(monkeypatch):
    """Return the list of actions to run, one in each of the agent's pauses. Any further pause is an error."""
    events = []
    monkeypatch.setattr(companion_units.time, "sleep", lambda _: events.pop(0)())
    return events


def test_agent_does_not_wait_on_a_host_without_units(tmp_path, pauses):
    pauses.append(pytest.fail)

    wait_for_units(str(tmp_path), is_server=True)

    assert pauses


def test_agent_waits_for_both_units_to_return(tmp_path, pauses, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    note_server_unit(".")
    (tmp_path / "server").mkdir()
    (tmp_path / PROXIES_FILE).touch()
    with ExitStack() as stack:
        pauses.append(lambda: stack.enter_context(socket.create_server("server/core.sock", family=socket.AF_UNIX)))
        pauses.append(lambda: stack.enter_context(DataDirectory.lock(tmp_path, PROXIES_LOCK)))

        assert wait_for_units(".", is_server=True) == "server/core.sock"

    assert not pauses
    assert (tmp_path / SERVER_MARK).exists()


def test_agent_attaches_to_a_server_unit_that_fails_after_each_start(tmp_path, pauses):
    (tmp_path / "server").mkdir()
    (tmp_path / "server/core.sock").touch()
    note_server_unit(str(tmp_path))
    os.utime(tmp_path / SERVER_MARK, (0, 0))
    pauses.append(lambda: note_server_unit(str(tmp_path)))

    assert wait_for_units(str(tmp_path), is_server=True) == str(tmp_path / "server/core.sock")


def test_agent_waits_only_once_for_a_server_unit_that_is_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(companion_units, "WAIT_S", 0.0)
    note_server_unit(str(tmp_path))

    assert wait_for_units(str(tmp_path), is_server=True) == ""

    assert not (tmp_path / SERVER_MARK).exists()
