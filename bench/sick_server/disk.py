"""A disk whose syncs can be delayed or held, for any program, including Consul, which `LD_PRELOAD` does not reach.

A seccomp filter makes each `fsync` and `fdatasync` wait until this process lets it continue. Unlike under `strace`,
other system calls keep their speed. It needs Linux 5.5.
"""

import ctypes
import fcntl
import os
import platform
import struct
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from bench.processes import Failure

#: The numbers of `seccomp`, `fsync` and `fdatasync`.
_SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}
_PR_SET_NO_NEW_PRIVS = 38
_SET_MODE_FILTER = 1
_NEW_LISTENER = 8
_LOAD = 0x20
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_ALLOW = 0x7FFF0000
_NOTIFY = 0x7FC00000
_RECEIVE = 0xC0502100
_SEND = 0xC0182101
_NOTIFICATION_BYTES = 80
_CONTINUE = 1
_libc = ctypes.CDLL(None, use_errno=True)


class Disk:
    """The syncs of the processes that `start` has started. `delayed` counts those that had to wait."""

    def __init__(self) -> None:
        self.delayed = 0
        self._delay_s: float | None = 0.0
        self._healed = threading.Event()
        # A filter applies to one thread and its children. The thread must stay, or its children are killed.
        self._thread = ThreadPoolExecutor(1)
        self._listener = self._thread.submit(_install_filter).result()
        threading.Thread(target=self._serve, daemon=True).start()

    def start(self, launch: Callable[[], None]) -> None:
        self._thread.submit(launch).result()

    def delay(self, seconds: float | None) -> None:
        """Delay each sync by `seconds` or, with None, until `heal`."""
        self.delayed = 0
        self._healed = threading.Event()
        self._delay_s = seconds

    def heal(self) -> None:
        self._delay_s = 0.0
        self._healed.set()

    def _serve(self) -> None:
        while True:
            with suppress(FileNotFoundError):  # the caller was interrupted
                call_id = fcntl.ioctl(self._listener, _RECEIVE, bytes(_NOTIFICATION_BYTES))[:8]
                if self._delay_s == 0:
                    self._resume(call_id, 0)
                else:
                    self.delayed += 1
                    threading.Thread(target=self._resume, args=(call_id, self._delay_s), daemon=True).start()

    def _resume(self, call_id: bytes, delay_s: float | None) -> None:
        self._healed.wait(delay_s)
        with suppress(FileNotFoundError):
            fcntl.ioctl(self._listener, _SEND, call_id + struct.pack("qiI", 0, 0, _CONTINUE))


def _install_filter() -> int:
    """Filter the syncs of the calling thread, and return the descriptor on which they are announced."""
    if platform.machine() not in _SYSTEM_CALLS:
        raise Failure(f"syncs can be delayed only on {' and '.join(_SYSTEM_CALLS)}")
    seccomp, fsync, fdatasync = _SYSTEM_CALLS[platform.machine()]
    instructions = [
        (_LOAD, 0, 0, 0),  # the number of the system call
        (_JUMP_IF_EQUAL, 2, 0, fsync),
        (_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _NOTIFY),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *one) for one in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    _libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    listener: int = _libc.syscall(seccomp, _SET_MODE_FILTER, _NEW_LISTENER, program)
    if listener < 0:
        raise Failure(f"cannot delay syncs with seccomp: {os.strerror(ctypes.get_errno())}")
    return listener
