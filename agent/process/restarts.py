"""Decides how long clients may wait for a starting agent, if systemd has kept no sockets.

A lock holder keeps working while its request waits, and a new agent cannot tell when the servers last heard from its
node. So clients wait only if none can hold a lock, or if the previous agent has stopped with fresh leases. That agent
notes the deadline after its process ID in `agent.lock`, where the next agent overwrites it.

This module runs before the large imports (`agent/main.py`).
"""

import ipaddress
import os
import re
import time
from contextlib import suppress

from rostra.agent.config import Config
from rostra.runtime.process import stored_sockets
from rostra.wire.conventions.lock_timing import CLOSED_S, RESTART_S

_NOTE = re.compile(rb"\d+\nuntil (\d{1,12})\n")  # monotonic milliseconds; it fits into `LOCK_PID_BYTES`
_NOTE_BYTES_MAX = 32
_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK


def clients_may_wait_s(config: Config) -> float:
    """Return for how many more seconds clients may wait. Call this before the data directory is locked."""
    if config.dev:
        return stored_sockets.STARTUP_S
    try:
        with open(os.open(_lock_path(config), os.O_RDONLY | _FLAGS), "rb") as file:
            note = _NOTE.match(file.read(_NOTE_BYTES_MAX) or b"")
    except FileNotFoundError:
        return 0.0 if _may_have_lost_data(config) else stored_sockets.STARTUP_S
    except OSError:
        return 0.0
    left_s = int(note[1]) / 1000 - time.monotonic() if note else 0.0
    return min(left_s, RESTART_S) if 0 < left_s <= CLOSED_S else 0.0  # a later time is from before a reboot


def note_deadline(config: Config, in_s: float) -> None:
    """Tell the next agent that clients may wait for it during the next `in_s` seconds."""
    if config.dev:
        return
    until_ms = int((time.monotonic() + in_s) * 1000)
    with suppress(OSError), open(os.open(_lock_path(config), os.O_WRONLY | _FLAGS), "wb") as file:
        file.write(f"{os.getpid()}\nuntil {until_ms}\n".encode())


def _lock_path(config: Config) -> str:
    return os.path.join(config.data_dir, "agent.lock")


def _may_have_lost_data(config: Config) -> bool:
    """Return whether an agent with a new data directory may replace one that was in a cluster of several hosts."""
    joins = config.retry_join or config.start_join or config.join_sources or config.join_token.reveal()
    return bool(joins) and not ipaddress.ip_address(config.bind_addr).is_loopback
