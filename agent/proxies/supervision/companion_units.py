"""Lets a starting agent wait for `rostra server` and `rostra connect proxies`, if systemd is about to restart them.

An agent that finds neither runs the server process and the proxies itself. The server's unit would then fail at every
start, and the next restart of the agent would close all mesh connections.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from rostra.agent.cluster.connection.server_process import last_socket_path, socket_of_running_server
from rostra.runtime.observability import log as logging
from rostra.runtime.storage.data_directory import is_locked

log = logging.get("agent")

#: This empty file says that the server process last ran as its own unit. The unit touches it at each start.
SERVER_MARK = "server-unit"
#: The lock of the proxies' unit, and the file in which an agent tells that unit which proxies to run.
PROXIES_LOCK = "proxies.lock"
PROXIES_FILE = "proxies.json"
#: The units' `RestartSec=2`, and a start on a busy host. Clients wait longer for an announced restart of the agent.
WAIT_S = 8.0
POLL_S = 0.1
#: The agent's unit comes first, so that systemd stops it before it starts the other.
HAND_BACK = "the agent runs the server process itself; to hand it back, run `systemctl restart rostra rostra-server`"


def note_server_unit(data_dir: str) -> None:
    with suppress(OSError):
        Path(data_dir, SERVER_MARK).touch(0o600)


def has_agent_taken_over(data_dir: str) -> bool:
    """Return whether the server process runs as the child of an agent, so that its own unit cannot start."""
    directory = Path(data_dir)
    with suppress(OSError):
        is_running = is_locked(directory / "server", "lock") and is_locked(directory, "agent.lock")
        return is_running and not (directory / SERVER_MARK).exists()
    return False


def wait_for_units(data_dir: str, *, is_server: bool) -> str:
    """Block until the units that ran beside the previous agent run again, or for at most `WAIT_S`.

    Return the socket of the server's unit, or "". The agent must attach to it even if that unit has failed again.
    """
    directory = Path(data_dir)
    deadline = time.monotonic() + WAIT_S
    server_socket = ""
    with suppress(OSError):  # the parts that use these files report it
        if is_server and (directory / SERVER_MARK).exists():
            server_socket = _wait_for_server(data_dir, deadline)
        if (directory / PROXIES_FILE).exists():
            _wait("rostra connect proxies", partial(is_locked, directory, PROXIES_LOCK), deadline)
    return server_socket


def _wait_for_server(data_dir: str, deadline: float) -> str:
    mark = Path(data_dir, SERVER_MARK)
    last_start_ns = mark.stat().st_mtime_ns

    def has_started() -> bool:
        return bool(socket_of_running_server(data_dir)) or mark.stat().st_mtime_ns != last_start_ns

    if _wait("rostra server", has_started, deadline):
        return last_socket_path(data_dir)
    mark.unlink()
    return ""


def _wait(command: str, is_running: Callable[[], bool], deadline: float) -> bool:
    while not is_running():
        if time.monotonic() > deadline:
            log.warn(f"`{command}` has not started again, so this agent does its work", waited_s=WAIT_S)
            return False
        time.sleep(POLL_S)
    return True
