"""Restarts this program in its own process, so that no service manager is needed and the process ID stays the same."""

import json
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NoReturn

from rostra.runtime.observability import log_queue
from rostra.runtime.process import signals, syscalls, systemd

_STATE_FD = "ROSTRA_REEXEC_FD"
#: How long the new program waits for the children of the previous one, which hold ports and locks.
CHILDREN_S = 5.0


def reexec(state: Mapping[str, object]) -> NoReturn:
    """Run this program's command line again. `state` is passed in memory, so it may hold secrets. Raises OSError."""
    with open(syscalls.memfd_create("state", 0), "w", encoding="utf-8") as file:
        json.dump(state, file)
        file.seek(0)
        signals.ignore_until_restarted()
        environment = {**os.environ, **systemd.prepare_exec(), _STATE_FD: str(file.fileno())}
        log_queue.drain()
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)  # noqa: S606 - this program


def resume() -> dict[str, Any]:
    """Return the state that `reexec` passed, or {} at an ordinary start. Call it before starting any child."""
    fd = os.environ.pop(_STATE_FD, "")
    if not fd.isdecimal():
        return {}
    deadline = time.monotonic() + CHILDREN_S
    with suppress(ChildProcessError):
        while time.monotonic() < deadline:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(0.02)
    with open(int(fd), encoding="utf-8") as file:
        return dict(json.load(file))
