"""Tells whether the stored statuses of the checks still describe this host.

They do after a restart of the agent, because the services kept running. The file `last-run` has the kernel's boot ID,
and a running agent keeps its modification time current. These functions block on the disk.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from enum import Enum
from pathlib import Path

from rostra.agent.registration.wal import this_boot

FILE_NAME = "last-run"
TOUCH_EVERY_S = 30.0
#: After a longer absence the node has failed, so its instances lose nothing by waiting for their checks.
ABSENT_S = 120.0


class Gap(Enum):
    """What lies between the agent's last run and this one. The value is the output of a check without a result."""

    RESTART = ""
    ABSENCE = "No result since the agent started"
    REBOOT = "No result since the host booted"

    def outdates(self, check_type: str) -> bool:
        """Return whether a stored status is void. That of a TTL check expires by itself."""
        return self is Gap.REBOOT or (self is Gap.ABSENCE and check_type != "ttl")


def read_gap(directory: Path) -> Gap:
    path = directory / FILE_NAME
    try:
        if path.read_bytes() != this_boot().encode():
            return Gap.REBOOT
        return Gap.ABSENCE if time.time() - path.stat().st_mtime > ABSENT_S else Gap.RESTART
    except OSError:  # an earlier release wrote no such file
        return Gap.RESTART


def note_boot(directory: Path) -> None:
    """Write the file in place, which also works on a full disk."""
    with suppress(OSError), open(os.open(directory / FILE_NAME, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
        file.write(this_boot().encode())
        file.truncate()


def touch(directory: Path) -> None:
    with suppress(OSError):
        os.utime(directory / FILE_NAME)
