"""Opens the listening sockets of the HTTP API. The agent imports this module before any large one."""

import errno
import os
import shutil
import socket
import stat
from contextlib import suppress

from rostra.agent.config import Config
from rostra.runtime.network import listeners
from rostra.runtime.network.keepalive import KEEPALIVE_OPTIONS
from rostra.runtime.process import stored_sockets
from rostra.wire.errors import BadRequest

BACKLOG = 1024


def open_early(config: Config) -> None:
    """Listen on the configured addresses, so that clients wait in the backlog until the HTTP server claims the sockets.

    The data directory is not locked yet, so nothing is taken from a running agent. An address that cannot be opened is
    skipped: the HTTP server finds its socket stored from before a restart, or tries again and reports the error.
    """
    for name, hosts, port in (
        ("http_addrs", config.http_addrs or config.client_addrs, config.http_port),
        ("https_addrs", config.https_addrs, config.https_port),
    ):
        for host in (*hosts, "0.0.0.0") if name in config.implied_ipv4 else hosts:
            with suppress(OSError, BadRequest):
                if not host.startswith("unix://"):
                    if port > 0:
                        stored_sockets.hold("http", host, port, listen_tcp(host, port))
                elif _is_unused(path := host.removeprefix("unix://")):
                    owner = (config.unix_user, config.unix_group)
                    stored_sockets.hold("http", path, 0, listen_unix(path, int(config.unix_mode, 8), owner))


def listen_tcp(host: str, port: int) -> socket.socket:
    """Open a listening socket that stays open across a planned restart. Raises OSError."""
    listener = listeners.listen(host, port, BACKLOG)
    set_connection_options(listener)
    stored_sockets.register("http", host, port, listener.fileno())
    return listener


def set_connection_options(listener: socket.socket) -> None:
    """Enable keepalives and TCP_NODELAY on a listener. The connections that arrive from now on inherit them."""
    for option in (*KEEPALIVE_OPTIONS, (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)):
        listener.setsockopt(*option)


def listen_unix(path: str, mode: int, owner: tuple[str, str]) -> socket.socket:
    """Open a listening Unix socket. A socket at `path` is replaced; any other file is not.

    `owner` is the user and group, by name or number. Raises OSError, or BadRequest if that owner cannot be set.
    """
    with suppress(FileNotFoundError):
        if stat.S_ISSOCK(os.stat(path).st_mode):
            os.unlink(path)
    listener = socket.socket(socket.AF_UNIX)
    before = os.umask(0o777 & ~mode)
    try:
        listener.bind(path)
        if any(owner):
            _set_owner(path, owner)
        listener.listen(BACKLOG)
    except BaseException:
        listener.close()
        raise
    finally:
        os.umask(before)
    return listener


def _set_owner(path: str, owner: tuple[str, str]) -> None:
    user, group = (int(one) if one.isdecimal() else one or None for one in owner)
    try:
        shutil.chown(path, user, group)  # type: ignore[arg-type]
    except LookupError as e:
        raise BadRequest(f"unix_sockets: {e}") from None
    except PermissionError:
        raise BadRequest(
            "unix_sockets: the agent may not set this owner. Another user needs root, a group needs membership,"
            " and a sandboxed systemd unit also needs SystemCallFilter=@chown",
        ) from None


def _is_unused(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(path) in (errno.ENOENT, errno.ECONNREFUSED)
