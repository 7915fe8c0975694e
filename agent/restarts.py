"""Decides how long clients may wait for a starting agent, if systemd has kept no sockets.

A lock holder keeps working while its request waits, and a new agent cannot tell when the servers last heard from its
node. So clients wait only if none can hold a lock, or if the servers have acknowledged the restart. The previous agent
notes that acknowledgement after its process ID in `agent.lock`, where the next agent overwrites it.

This module runs before the large imports (`agent/main.py`).
"""

from __future__ import annotations

import ipaddress
import os
import re
import time
from contextlib import suppress

from rostra.agent.config import Config
from rostra.runtime.process import stored_sockets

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
    return left_s if 0 < left_s <= stored_sockets.ANNOUNCED_S else 0.0  # a later time is from before a reboot


def note_acknowledged(config: Config) -> None:
    """Tell the next agent that the servers expect this restart."""
    if config.dev:
        return
    until_ms = int((time.monotonic() + stored_sockets.ANNOUNCED_S) * 1000)
    with suppress(OSError), open(os.open(_lock_path(config), os.O_WRONLY | _FLAGS), "wb") as file:
        file.write(f"{os.getpid()}\nuntil {until_ms}\n".encode())


def _lock_path(config: Config) -> str:
    return os.path.join(config.data_dir, "agent.lock")


def _may_have_lost_data(config: Config) -> bool:
    """Return whether an agent with a new data directory may replace one that was in a cluster of several hosts."""
    joins = config.retry_join or config.start_join or config.join_sources or config.join_token.reveal()
    return bool(joins) and not ipaddress.ip_address(config.bind_addr).is_loopback
