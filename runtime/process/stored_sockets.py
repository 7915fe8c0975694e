"""Keeps the agent's listening sockets open across a planned restart, so that clients wait instead of being refused.

A lock holder keeps working while its request waits, so the wait has a limit (`wire/conventions/lock_timing.py`):

1. The sockets enter systemd's store (`FileDescriptorStoreMax=`) only for a planned restart. A crash closes them.
2. The next agent removes them from the store at once, and closes those that it does not serve by the deadline.
3. The deadline is the name of one more stored descriptor, which stays until no client waits. If the store is not empty
   soon after the deadline, no agent is running. The unit's `ExecStopPost=` then makes systemd close the sockets.

At some other starts (`agent/process/restarts.py`), the agent opens its HTTP sockets early, and they wait here in the
same way.
"""

import os
import socket
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from rostra.runtime.process import systemd
from rostra.wire.conventions.lock_timing import RESTART_S

if TYPE_CHECKING:
    import asyncio

#: How long clients wait at a node's first start.
STARTUP_S = 60.0
#: True if sockets were kept across a restart, so that clients may already be waiting.
IS_AWAITED = bool(systemd.PASSED_FDS)
_DEADLINE = "deadline "  # followed by a monotonic time

_lock = threading.Lock()
_unclaimed: dict[str, int] = {}
_listening: dict[str, tuple[int, os.stat_result]] = {}
_serving_loop: asyncio.AbstractEventLoop | None = None
_deadline = 0.0
_has_expired = False
_timer: threading.Timer | None = None


def take_over() -> None:
    """Take the stored sockets from systemd, and enforce their deadline. Call this first, and `finish` when ready."""
    for_s = RESTART_S  # earlier releases store a later deadline, or none
    for name, fd in systemd.PASSED_FDS.items():
        if name.startswith(_DEADLINE):
            for_s = min(for_s, float(name.removeprefix(_DEADLINE)) - time.monotonic())
            os.close(fd)
        else:
            _unclaimed[name] = fd
            systemd.remove_fd(name)
    if IS_AWAITED:
        set_deadline(for_s if _unclaimed else 0.0)  # a deadline without sockets is left by an agent that crashed


def set_deadline(in_s: float) -> None:
    """Close the HTTP sockets that are still unclaimed after `in_s` seconds. Call this at most once."""
    global _deadline, _timer
    _deadline = time.monotonic() + in_s
    _timer = threading.Timer(in_s, _expire)  # a thread, because much of the startup blocks
    _timer.daemon = True
    _timer.start()


def left_s() -> float:
    """Return for how many more seconds clients may wait for this start."""
    return max(0.0, _deadline - time.monotonic())


def hold(what: str, host: str, port: int, listener: socket.socket) -> None:
    """Keep a new listening socket until it is claimed, or until the deadline. A Unix socket has a path and port 0."""
    with _lock:
        if _has_expired:
            listener.close()
        else:
            _unclaimed[_name(what, host, port)] = listener.detach()


def claim(what: str, host: str, port: int) -> socket.socket | None:
    """Return the socket that was stored or opened early, or None. `what` is for example "http" or "dns/udp"."""
    import asyncio  # here, because the agent opens its ports before it loads asyncio

    global _serving_loop
    with _lock:
        fd = _unclaimed.pop(_name(what, host, port), None)
        if fd is None:
            return None
        if what == "http":
            _serving_loop = asyncio.get_running_loop()
    register(what, host, port, fd)
    return socket.socket(fileno=fd)


def register(what: str, host: str, port: int, fd: int) -> None:
    """Note a listening socket for `store`, unless its configured port is 0 and so differs at each start."""
    if port:
        _listening[_name(what, host, port)] = fd, os.fstat(fd)


def finish() -> None:
    """Close the sockets that were never claimed, because the listen addresses have changed, and end the deadline."""
    if _timer is not None:
        _timer.cancel()
    _close_unclaimed("")
    _remove_deadline()


def store(for_s: float) -> None:
    """Hand the listening sockets to systemd. The next agent must serve them within `for_s` seconds.

    With 0, the HTTP ports close with this process.
    """
    for name, (fd, status) in _listening.items():
        if name.startswith("http") and not for_s:
            continue
        with suppress(OSError):  # the listener may have been closed, and its number reused
            if os.path.samestat(os.fstat(fd), status):
                systemd.store_fd(name, fd)
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as placeholder:
        systemd.store_fd(f"{_DEADLINE}{time.monotonic() + for_s:.3f}", placeholder.fileno())


def _expire() -> None:
    global _has_expired
    _has_expired = True
    _close_unclaimed("http")  # DNS clients have their own timeouts
    if _serving_loop is None:
        _remove_deadline()
        return
    with suppress(RuntimeError):  # the loop is closed
        _serving_loop.call_soon_threadsafe(_remove_deadline)  # if the loop hangs, clients still wait


def _close_unclaimed(prefix: str) -> None:
    with _lock:
        for name in [name for name in _unclaimed if name.startswith(prefix)]:
            # The shutdown frees the port even if systemd has not yet closed its descriptor.
            with suppress(OSError), socket.socket(fileno=_unclaimed.pop(name)) as listener:
                listener.shutdown(socket.SHUT_RD)


def _remove_deadline() -> None:
    for name in systemd.PASSED_FDS:
        if name.startswith(_DEADLINE):
            systemd.remove_fd(name)


def _name(what: str, host: str, port: int) -> str:
    return f"{what} {host} {port}".replace(":", ".")  # colons separate descriptor names
