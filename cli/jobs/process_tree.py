"""Signals for a process and its descendants, if they have no process group of their own."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


class ProcessTree:
    """A process and its descendants. A descendant that was signalled once stays a member when its parent exits."""

    def __init__(self, root: int) -> None:
        #: The start time of each member by its PID, which tells it from a later process with that PID.
        self._members = {pid: started for pid, (_, started) in _processes().items() if pid == root}

    def send(self, signal_number: int) -> None:
        """Signal all members, parents first."""
        processes = _processes()
        members = [pid for pid, (_, started) in processes.items() if self._members.get(pid) == started]
        for member in members:  # the list grows by each member's children
            members += [pid for pid, (parent, _) in processes.items() if parent == member and pid not in members]
        self._members = {pid: processes[pid][1] for pid in members}
        for pid in members:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal_number)


def _processes() -> dict[int, tuple[int, int]]:
    """Return the parent's PID and the start time of each process."""
    found = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, IndexError):  # it has exited
            fields = Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()
            found[int(pid)] = int(fields[1]), int(fields[19])
    return found
