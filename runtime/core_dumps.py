"""Disables core dumps for the processes that hold keys: the agent, the server, the proxies, and their children.

The limit is 1 byte, not 0, because a core_pattern that is a pipe ignores 0, and Linux skips its helper only at 1.
PR_SET_DUMPABLE would also hide /proc/self from the process's own user and from debuggers, and is reset by every exec.
The hard limit stays, so that an operator can still enable a dump.
"""

from __future__ import annotations

import contextlib
import resource


def disable() -> None:
    """Disable core dumps for this process and its children."""
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_CORE, (0 if hard == 0 else 1, hard))
