"""The shell that runs the command lines of `lock`, `watch` and `exec`."""

import os


def by_shell(line: str) -> list[str]:
    """Return the argv that runs a command line with $SHELL, or /bin/sh."""
    return [os.environ.get("SHELL") or "/bin/sh", "-c", line]
