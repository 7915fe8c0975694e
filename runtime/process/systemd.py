"""Notifies systemd of readiness, reloads, shutdown and liveness (sd_notify(3)), and stores file descriptors.

A unit with `Type=notify` counts as started once the program reports that it is ready. With `WatchdogSec=`, systemd ends
a program whose event loop hangs. Without systemd, this module does nothing.

No notification blocks its caller. While systemd's queue is full, messages wait in a backlog, which a thread sends in
order.

Importing this module removes systemd's variables from the environment, so that child processes cannot use them. Import
it before starting any child process.
"""

import atexit
import faulthandler
import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

_address = os.environ.pop("NOTIFY_SOCKET", "")
_watchdog_us = os.environ.pop("WATCHDOG_USEC", "")
_watchdog_pid = os.environ.pop("WATCHDOG_PID", "")
_PING_EVERY_S = 1.0
_restarts_in_place = False
_FIRST_FD = 3  # sd_listen_fds(3)
_PING = "WATCHDOG=1"
#: How long an exit waits for the backlog.
DRAIN_S = 3.0
#: The limit of the backlog, in messages. The oldest is dropped first.
_BACKLOG_MAX = 256
#: A process with a limited watchdog ends itself this long after systemd should have.
_OWN_WATCHDOG_LAG_S = 0.5

_lock = threading.Lock()
_backlog: deque[tuple[str, list[int]]] = deque()  # each message has its own copies of its descriptors
_sender: threading.Thread | None = None


def _given() -> dict[str, int]:
    """Return the file descriptors that systemd has passed, by name."""
    names, count, pid = (os.environ.pop(f"LISTEN_{each}", "") for each in ("FDNAMES", "FDS", "PID"))
    if pid != str(os.getpid()) or not count.isdecimal():
        return {}
    fds = range(_FIRST_FD, _FIRST_FD + int(count))
    for fd in fds:
        os.set_inheritable(fd, False)
    return dict(zip(names.split(":"), fds))


PASSED_FDS = _given()
#: Returns the longest timeout that the watchdog may have now.
_limit_s: Callable[[], float] | None = None
#: The watchdog's timeout, or 0 until `run_watchdog` has started.
_timeout_s = 0.0
#: The monotonic time at which the process exits at the latest: see `exit_within`.
_exit_at = math.inf
#: Where the timer of that exit writes its traceback, or -1 while there is no timer.
_null_fd = -1


def ready(status: str = "") -> None:
    """Report that the program is serving. `systemctl status` shows `status`."""
    _tell(f"READY=1\nSTATUS={status}" if status else "READY=1")


def reloading() -> None:
    """Report that the configuration is being reloaded. Call `ready` afterwards."""
    _tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")


def stopping() -> None:
    if not _restarts_in_place:
        _tell("STOPPING=1")


def restarting_in_place() -> None:
    """Report the coming shutdown as a reload, because systemd kills a process that stays after `stopping`."""
    global _restarts_in_place
    _restarts_in_place = True
    reloading()


def prepare_exec() -> dict[str, str]:
    """Give the next program in this process the watchdog's full timeout, and return the variables that it needs."""
    if _watchdog_us:
        _tell(f"WATCHDOG_USEC={_watchdog_us}")
    _drain()
    return {"NOTIFY_SOCKET": _address, "WATCHDOG_USEC": _watchdog_us, "WATCHDOG_PID": _watchdog_pid}


def store_fd(name: str, fd: int) -> None:
    """Let systemd keep a descriptor open until the unit stops. After a restart, it is in `PASSED_FDS`."""
    _tell(f"FDSTORE=1\nFDNAME={name}", fd)


def remove_fd(name: str) -> None:
    _tell(f"FDSTOREREMOVE=1\nFDNAME={name}")


def limit_watchdog(limit_s: Callable[[], float]) -> None:
    """Keep the watchdog's timeout at or below `limit_s()`. A unit without a watchdog does not get one.

    The function is called before each ping. Call this again to apply a lower result at once. systemd suspends the
    watchdog when it begins to stop a unit, so the process also enforces such a limit itself.
    """
    global _limit_s
    _limit_s = limit_s
    if _timeout_s and (limit_s() < _timeout_s or _null_fd < 0):
        _ping()


def exit_within(seconds: float) -> None:
    """End this process after `seconds`, whatever it is doing then. Without systemd, do nothing."""
    global _exit_at
    if _address:
        _exit_at = time.monotonic() + seconds
        _set_exit_timer(math.inf)


async def run_watchdog() -> None:
    """Ping systemd's watchdog until cancelled. Pings are frequent, so that only a stall near the timeout is fatal."""
    import asyncio  # here, because proxies do not load asyncio

    global _timeout_s
    _timeout_s = _timeout_s or _unit_timeout_s()
    try:
        while _timeout_s:
            _ping()
            await asyncio.sleep(min(_timeout_s / 2, _PING_EVERY_S))
    finally:
        _set_exit_timer(math.inf)
    await asyncio.Event().wait()


def _unit_timeout_s() -> float:
    return int(_watchdog_us) / 1e6 if _watchdog_us.isdecimal() and _watchdog_pid in ("", str(os.getpid())) else 0.0


def _ping() -> None:
    global _timeout_s
    limit_s = _limit_s() if _limit_s else math.inf
    wanted_s = min(_unit_timeout_s(), limit_s)
    if wanted_s != _timeout_s:
        _timeout_s = wanted_s
        _tell(f"WATCHDOG_USEC={round(wanted_s * 1e6)}")
    _tell(_PING)
    _set_exit_timer(limit_s + _OWN_WATCHDOG_LAG_S)


def _set_exit_timer(in_s: float) -> None:
    """Exit after `in_s` or at `_exit_at`, unless this is called again. The timer needs neither the GIL nor stderr."""
    global _null_fd
    in_s = min(in_s, _exit_at - time.monotonic())
    with suppress(OSError, RuntimeError):  # no descriptor or thread is left; the next ping tries again
        if in_s < math.inf:
            _null_fd = _null_fd if _null_fd >= 0 else os.open(os.devnull, os.O_WRONLY)
            faulthandler.dump_traceback_later(max(in_s, 0.001), exit=True, file=_null_fd)
        elif _null_fd >= 0:
            faulthandler.cancel_dump_traceback_later()
            os.close(_null_fd)
            _null_fd = -1


@atexit.register
def _drain() -> None:
    """Wait until the backlog is sent, but at most `DRAIN_S`."""
    if sender := _sender:
        sender.join(DRAIN_S)


def _tell(state: str, *fds: int) -> None:
    """Send a message, or add it to the backlog if systemd's queue is full. This never blocks."""
    if not _address:
        return
    with _lock, suppress(OSError):
        if _sender is None and not _backlog:
            with suppress(BlockingIOError):
                _send(state, fds, is_blocking=False)
                return
        _postpone(state, fds)


def _postpone(state: str, fds: Sequence[int]) -> None:
    global _sender
    # One ping must wait too: without it, systemd would find the watchdog expired when it continues.
    if state != _PING or (_PING, []) not in _backlog:
        _backlog.append((state, [os.dup(fd) for fd in fds]))
    if len(_backlog) > _BACKLOG_MAX:
        _close(_backlog.popleft()[1])
    if _sender is None:
        with suppress(RuntimeError):  # no thread can start now; the next message tries again
            sender = threading.Thread(target=_send_backlog, name="systemd", daemon=True)
            sender.start()
            _sender = sender


def _send_backlog() -> None:
    global _sender
    while True:
        with _lock:
            if not _backlog:
                _sender = None
                return
            state, fds = _backlog.popleft()
        with suppress(OSError):
            _send(state, fds, is_blocking=True)
        _close(fds)


def _send(state: str, fds: Sequence[int], *, is_blocking: bool) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as line:
        line.setblocking(is_blocking)
        line.connect("\0" + _address[1:] if _address.startswith("@") else _address)
        socket.send_fds(line, [state.encode()], fds) if fds else line.send(state.encode())


def _close(fds: Sequence[int]) -> None:
    for fd in fds:
        os.close(fd)
