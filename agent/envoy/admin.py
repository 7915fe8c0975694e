"""Client for the admin API of this host's Envoys. Each has its admin socket in its own directory under `envoy/`."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

from rostra.runtime.http_client import Fetched, Unreachable, fetch
from rostra.runtime.side_threads import SideThreads
from rostra.wire.errors import Timeout

ADS_SOCKET = "ads.sock"
ADMIN_SOCKET = "admin.sock"
ANSWER_S = 5.0
ANSWER_BYTES_MAX = 32 << 20
#: Envoys that hang must not occupy the few threads that the rest of the agent uses.
_THREADS = SideThreads(64, "envoy-admin")


@contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because a Unix socket path is limited to 107 bytes. Raises OSError."""
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def any_listens(directory: Path) -> bool:
    """Return whether an Envoy listens at its admin socket in a subdirectory of `directory`."""
    for path in directory.glob(f"*/{ADMIN_SOCKET}"):
        with suppress(OSError), short_path(path) as short, socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            probe.connect(short)
            return True
    return False


async def ask_admin(
    directory: Path, page: str, method: str = "GET", *, socket_name: str = ADMIN_SOCKET, **query: str
) -> bytes:
    """Send a request to the admin API of the Envoy that runs in `directory`, and return the response body.

    Raises Timeout for every failure, including a status other than 200. The error's message gives the cause.
    """
    url = f"http://envoy/{page}?{urlencode(query)}"
    posted = "" if method == "POST" else None

    def send() -> Fetched:
        with short_path(directory / socket_name) as path:
            return fetch(url, "", {}, posted, timeout_s=ANSWER_S, bytes_max=ANSWER_BYTES_MAX, unix_socket=path)

    try:
        async with asyncio.timeout(ANSWER_S):
            response = await _THREADS.run(send)
    except (OSError, Unreachable) as error:
        raise Timeout(f"Envoy does not answer at its admin socket: {str(error) or 'timed out'}") from None
    if response.status != 200:
        raise Timeout(f"Envoy's admin API responds to /{page} with status {response.status}")
    return response.body
