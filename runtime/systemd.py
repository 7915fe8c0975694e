"""What systemd is told of this program: that it is ready, reads its files, stops, and still lives (sd_notify(3)).

A unit with `Type=notify` counts as started once it is ready. With `WatchdogSec=` systemd ends a program whose loop
stands still. With `FileDescriptorStoreMax=` it keeps listening sockets while the program is restarted: what comes
meanwhile waits, and is not refused. Elsewhere all this does nothing. What systemd says in the environment is taken out
of it here, so that no child speaks for its parent: a program imports this before it starts any.
"""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress

_address = os.environ.pop("NOTIFY_SOCKET", "")
_watchdog_us, _watchdog_pid = os.environ.pop("WATCHDOG_USEC", ""), os.environ.pop("WATCHDOG_PID", "")
_FIRST_FD = 3  # sd_listen_fds(3)


def _given() -> dict[str, int]:
    """The sockets that systemd has kept, by name."""
    names, count, pid = (os.environ.pop(f"LISTEN_{each}", "") for each in ("FDNAMES", "FDS", "PID"))
    if pid != str(os.getpid()) or not count.isdecimal():
        return {}
    fds = range(_FIRST_FD, _FIRST_FD + int(count))
    for fd in fds:
        os.set_inheritable(fd, False)
    return dict(zip(names.split(":"), fds))


_kept = _given()
#: Whether somebody may have asked while this program was restarted, and wait.
IS_AWAITED = bool(_kept)


def ready(status: str = "") -> None:
    """It serves; `status` is what `systemctl status` shows."""
    _tell(f"READY=1\nSTATUS={status}" if status else "READY=1")


def reloading() -> None:
    """It reads its configuration anew; `ready` follows."""
    _tell(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")


def stopping() -> None:
    _tell("STOPPING=1")


def stored_socket(what: str, host: str, port: int) -> socket.socket | None:
    """The one that this program had there before its restart; `what`: "http", "dns/udp"."""
    fd = _kept.pop(_name(what, host, port), -1)
    return socket.socket(fileno=fd) if fd >= 0 else None


def store_socket(what: str, host: str, port: int, fd: int) -> None:
    """Have a listening socket at the next start, too. A port of 0 is another one each time."""
    if port:
        _tell(f"FDSTORE=1\nFDNAME={_name(what, host, port)}", fd)


def forget_sockets() -> None:
    """Those that nobody has asked for: this program listens elsewhere now."""
    while _kept:
        name, fd = _kept.popitem()
        os.close(fd)
        _tell(f"FDSTOREREMOVE=1\nFDNAME={name}")


def _name(what: str, host: str, port: int) -> str:
    return f"{what} {host} {port}".replace(":", ".")  # a colon stands between names


async def run_watchdog() -> None:
    """Say again and again that the loop turns, as often as the unit wants it. Ends only by cancellation."""
    import asyncio  # which proxies do without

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
