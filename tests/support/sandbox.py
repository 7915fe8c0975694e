"""Restrictions of a process: the one that the systemd units set on memory, and the limit on core dumps."""

import ctypes
from pathlib import Path

import pytest

_PR_SET_MDWE = 65
_PR_GET_MDWE = 66
_prctl = ctypes.CDLL(None).prctl

needs_mdwe = pytest.mark.skipif(_prctl(_PR_GET_MDWE, 0, 0, 0, 0) < 0, reason="PR_SET_MDWE needs Linux 6.3")


def deny_write_execute() -> None:
    """Apply `MemoryDenyWriteExecute=yes` to this process and its children, if the kernel has PR_SET_MDWE."""
    _prctl(_PR_SET_MDWE, 1, 0, 0, 0)


def has_core_dumps_disabled(pid: int) -> bool:
    """Return whether the soft limit is 1, which also stops a piped `core_pattern`, or this host cannot set that."""
    return _core_limits(pid)[0] == "1" or _core_limits("self")[1] == "0"


def _core_limits(process: int | str) -> list[str]:
    limits = Path(f"/proc/{process}/limits").read_text()
    return limits.partition("Max core file size")[2].split()[:2]
