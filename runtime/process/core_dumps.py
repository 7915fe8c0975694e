"""Disables core dumps for processes that hold keys: the agent, the server, the proxies, the CLI, and their children.

The soft RLIMIT_CORE is set to 1 byte, not 0. If core_pattern pipes dumps to a helper program, Linux ignores a limit of
0 and skips the helper only for a limit of 1. The hard limit is unchanged, so that an operator can still enable a dump.
PR_SET_DUMPABLE is not used, because it would also hide /proc/self from the process's own user and from debuggers, and
every exec resets it.
"""

import contextlib
import resource


def disable() -> None:
    """Disable core dumps for this process and its children."""
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_CORE, (0 if hard == 0 else 1, hard))
