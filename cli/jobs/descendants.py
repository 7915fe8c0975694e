"""Finds, signals and waits for all descendants of this process, whatever group, session or parent they have."""

import os
import signal
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from rostra.runtime.process import syscalls

#: Time between SIGTERM and SIGKILL.
GRACE_S = 5.0
#: Time between two SIGKILLs.
_KILL_S = 0.5
_POLL_S = 0.01
_NAMED_MAX = 5
_PR_SET_CHILD_SUBREAPER = 36


class _Process(NamedTuple):
    pid: int
    name: str
    parent: int
    group: int


class Descendants:
    """The processes that this process starts from now on, and all that those start.

    This process adopts each whose parent exits. It may have earlier children, such as the `tee` of a shell that it
    has replaced; they and their descendants are no members.
    """

    def __init__(self) -> None:
        syscalls.call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        #: The process group of the caller, which has other members too.
        self._shared_group = os.getpgrp()
        self._earlier = {child.pid for child in _by_parent()[os.getpid()]} if _has_children() else set()
        #: The PID of the program, until it has exited. It is signalled even if /proc does not show it.
        self.program = 0
        #: The program's exit status, or the negated signal that ended it.
        self.status: int | None = None

    def reap(self) -> bool:
        """Collect the children that have exited. Return whether any member is left."""
        try:
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                self._earlier.discard(exited[0])
                if exited[0] == self.program:
                    self.program = 0
                    self.status = os.waitstatus_to_exitcode(exited[1])
        except ChildProcessError:
            return False
        return not self._earlier or bool(self._members())

    def send(self, number: int) -> None:
        """Signal each member once. A signal to a whole group also reaches a process that is just being forked."""
        groups = {member.pid: member.group for member in self._members()}
        if self.program:
            groups[self.program] = os.getpgid(self.program)
        for target in dict.fromkeys(pid if group == self._shared_group else -group for pid, group in groups.items()):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)

    def end(self, report: Callable[[str], None]) -> bool:
        """Send SIGTERM, and SIGKILL after the grace period. Return whether all members exited before that.

        This returns only when they have exited, however late.
        """
        self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)
        wait_s = GRACE_S
        kills = 0
        while not self._exit_within(wait_s):
            if not kills:
                report(f"Killing {self.named()} after the grace period of {GRACE_S:g} s")
            elif kills == 2:  # the second caught any process that was forked during the first
                report(f"Cannot end {self.named()}: it belongs to another user, or hangs in the kernel. Waiting for it")
            self.send(signal.SIGKILL)
            kills += 1
            wait_s = _KILL_S
        return not kills

    def named(self) -> str:
        """Return the first members' PIDs and names."""
        names = [f"{member.pid} ({member.name})" for member in self._members()]
        more = f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else ""
        return f"process {', '.join(names[:_NAMED_MAX])}{more}" if names else "a process that /proc does not show"

    def _exit_within(self, wait_s: float) -> bool:
        until = time.monotonic() + wait_s
        while self.reap():
            if time.monotonic() >= until:
                return False
            time.sleep(_POLL_S)
        return True

    def _members(self) -> list[_Process]:
        """Return the members, parents first."""
        by_parent = _by_parent()
        members = [child for child in by_parent.pop(os.getpid(), ()) if child.pid not in self._earlier]
        for member in members:  # the list grows by each member's children
            members += by_parent.pop(member.pid, ())
        return members


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _by_parent() -> defaultdict[int, list[_Process]]:
    """Return all processes by the PID of their parent. Return none if /proc is missing or is another namespace's."""
    found: defaultdict[int, list[_Process]] = defaultdict(list)
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":
        return found
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError, ValueError), open(f"/proc/{pid}/stat", errors="replace") as stat:  # it may have exited
            name, _, fields = stat.read().partition("(")[2].rpartition(")")
            _, parent, group, *_ = fields.split()
            found[int(parent)].append(_Process(int(pid), name, int(parent), int(group)))
    return found
