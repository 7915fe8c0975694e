"""Notifies systemd of readiness, reloads, shutdown and liveness (sd_notify(3)), and stores listening sockets.

A unit with `Type=notify` counts as started once the program reports that it is ready. With `WatchdogSec=`, systemd ends
a program whose event loop hangs. With `FileDescriptorStoreMax=`, systemd keeps listening sockets open across a restart,
so clients wait instead of being refused. Without systemd, this module does nothing.

Importing this module removes systemd's variables from the environment, so that child processes cannot use them. Import
it before starting any child process.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress

_address = os.environ.pop("NOTIFY_SOCKET", "")
_watchdog_us = os.environ.pop("WATCHDOG_USEC", "")
_watchdog_pid = os.environ.pop("WATCHDOG_PID", "")
_FIRST_FD = 3  # sd_listen_fds(3)


def _given() -> dict[str, int]:
    """Return the file descriptors that systemd has passed, by name."""
    names, count, pid = (os.environ.pop(f"LISTEN_{each}", "") for each in ("FDNAMES", "FDS", "PID"))
    if pid != str(os.getpid()) or not count.isdecimal():
        return {}
    fds = range(_FIRST_FD, _FIRST_FD + int(count))
    for fd in fds:
        os.set_inheritable(fd, False)
    return dict(zip(names.split(":"), fds))


_kept = _given()
#: True if sockets were kept across a restart, so that clients may already be waiting.
IS_AWAITED = bool(_kept)


def ready(status: str = "") -> None:
    """Report that the program is serving. `systemctl status` shows `status`."""
    _tell(f"READY=1\nSTATUS={status}" if status else "READY=1")


def reloading() -> None:
    """Report that the configuration is being reloaded. Call `ready` afterwards."""
    _tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")


def stopping() -> None:
    _tell("STOPPING=1")


def stored_socket(what: str, host: str, port: int) -> socket.socket | None:
    """Return the socket that was stored before the restart, or None. `what` is for example "http" or "dns/udp"."""
    fd = _kept.pop(_name(what, host, port), -1)
    return socket.socket(fileno=fd) if fd >= 0 else None


def store_socket(what: str, host: str, port: int, fd: int) -> None:
    """Hand a listening socket to systemd, which keeps it open across a restart.

    Does nothing if the configured port is 0, because the actual port then differs at each start.
    """
    if port:
        _tell(f"FDSTORE=1\nFDNAME={_name(what, host, port)}", fd)


def forget_sockets() -> None:
    """Close the sockets that systemd kept but `stored_socket` never claimed, and remove them from systemd's store.

    Such sockets remain if the listen addresses have changed since the last start.
    """
    while _kept:
        name, fd = _kept.popitem()
        os.close(fd)
        _tell(f"FDSTOREREMOVE=1\nFDNAME={name}")


def _name(what: str, host: str, port: int) -> str:
    return f"{what} {host} {port}".replace(":", ".")  # colons separate descriptor names


async def run_watchdog() -> None:
    """Ping systemd's watchdog at half the unit's interval, until cancelled."""
    import asyncio  # here, because proxies do not load asyncio

    every_s = int(_watchdog_us) / 1e6 / 2 if _watchdog_us.isdecimal() and _watchdog_pid in ("", str(os.getpid())) else 0
    while every_s:
        _tell("WATCHDOG=1")
        await asyncio.sleep(every_s)
    await asyncio.Event().wait()


def _tell(state: str, *fds: int) -> None:
    if not _address:
        return
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as line:
        line.connect("\0" + _address[1:] if _address.startswith("@") else _address)
        socket.send_fds(line, [state.encode()], fds) if fds else line.send(state.encode())
