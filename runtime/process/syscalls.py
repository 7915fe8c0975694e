"""Linux system calls that Python's `os` module lacks, always or in some builds.

Portable builds, such as conda's and uv's, are compiled against the headers of an old Linux. Their `os` and `fcntl`
omit newer calls and constants, even though the running kernel has them. Every function here raises OSError.
"""

# ruff: noqa: TID251

import fcntl
import os
from collections.abc import Callable
from functools import cache

MFD_CLOEXEC = 1
MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_SEAL_SHRINK = 2
# glibc has no function for these before 2.36. Their numbers are the same on all architectures but Alpha and MIPS.
_SYS_PIDFD_OPEN = 434
_SYS_PIDFD_GETFD = 438


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Create an anonymous file in memory, and return its descriptor."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return call_libc("memfd_create", os.fsencode(name), flags)


def forbid_shrinking(memfd: int) -> None:
    """Seal a file that was created with MFD_ALLOW_SEALING, so that no process can make it shorter."""
    fcntl.fcntl(memfd, _F_ADD_SEALS, _F_SEAL_SHRINK)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that refers to a process, and becomes readable when the process exits."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return call_libc("syscall", _SYS_PIDFD_OPEN, pid, 0)


def pidfd_getfd(pidfd: int, descriptor: int) -> int:
    """Return a duplicate of another process's descriptor. This needs permission to trace that process."""
    return call_libc("syscall", _SYS_PIDFD_GETFD, pidfd, descriptor, 0)


def call_libc(function: str, *arguments: int | bytes) -> int:
    """Call a function of the C library that returns a negative number and sets errno if it fails."""
    import ctypes  # imported late: most processes do not need it

    converted = [ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in arguments]
    result = _libc_function(function)(*converted)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


@cache
def _libc_function(name: str) -> Callable[..., int]:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)[name]
