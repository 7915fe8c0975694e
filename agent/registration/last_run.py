"""Tells whether the stored statuses of the checks still describe this host.

They do after a restart of the agent, because the services kept running. The file `last-run` has the kernel's boot ID,
and a running agent keeps its modification time current. These functions block on the disk.
"""

import os
import time
from contextlib import suppress
from enum import Enum
from pathlib import Path
from uuid import UUID

from rostra.agent.registration.wal import this_boot
from rostra.runtime.storage import damaged_files

FILE_NAME = "last-run"
TOUCH_EVERY_S = 30.0
#: After a longer absence the node has failed, so its instances lose nothing by waiting for their checks.
ABSENT_S = 120.0


class Gap(Enum):
    """The kind of gap since the agent's last run. The value is the output of a check without a result."""

    RESTART = ""
    ABSENCE = "No result since the agent started"
    REBOOT = "No result since the host booted"

    def outdates(self, check_type: str) -> bool:
        """Return whether a stored status is void. That of a TTL check expires by itself."""
        return self is not Gap.RESTART and check_type != "ttl"


def read_gap(directory: Path) -> Gap:
    path = directory / FILE_NAME
    try:
        age_s = time.time() - path.stat().st_mtime
    except OSError:  # no run is recorded
        return Gap.RESTART
    with suppress(OSError):
        if damaged_files.read_expendable(path, _parse) == _boot_id():
            return Gap.ABSENCE if age_s > ABSENT_S else Gap.RESTART
    return Gap.REBOOT


def note_boot(directory: Path) -> None:
    with suppress(OSError):
        damaged_files.write_expendable(directory / FILE_NAME, str(_boot_id()).encode(), _parse)
    touch(directory)


def touch(directory: Path) -> None:
    with suppress(OSError):
        os.utime(directory / FILE_NAME)


def _boot_id() -> UUID:
    try:
        return UUID(this_boot())
    except ValueError:  # the kernel does not say
        return UUID(int=0)


def _parse(data: bytes) -> UUID:
    return UUID(data.decode("ascii"))
