"""Client for the admin API of this host's Envoys. Each has its admin socket in its own directory under `envoy/`."""

import asyncio
import json
import os
import re
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

from rostra.runtime.clients.http_client import Fetched, Unreachable, fetch
from rostra.runtime.concurrency.side_threads import SideThreads
from rostra.wire.errors import Timeout

ADS_SOCKET = "ads.sock"
ADMIN_SOCKET = "admin.sock"
ANSWER_S = 5.0
ANSWER_BYTES_MAX = 32 << 20
_ACTIVE = re.compile(r"^listener\.(.+)\.downstream_(?:pre_)?cx_active: [1-9]", re.MULTILINE)
_NO_LISTENER = re.compile(r"admin|.*\.(?:worker_\d+|main_thread)")
#: Envoys that hang must not occupy the few threads that the rest of the agent uses.
_THREADS = SideThreads(64, "envoy-admin")


@contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because a Unix socket path is limited to 107 bytes. Raises OSError.

    Serve a socket that was bound to the alias with `create_server`. `create_unix_server` would look the alias up when
    it is no longer valid, and later remove the file that it then names.
    """
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def any_listens(directory: Path) -> bool:
    """Return whether an Envoy listens at its admin socket in a subdirectory of `directory`."""
    return any(map(processes_in, directory.glob("*/")))


def processes_in(directory: Path) -> dict[str, int]:
    """Return the pid of each process of one Envoy, draining or not, by the name of its admin socket. 0 is unknown."""
    found = {}
    for path in list(directory.glob("restart_*_admin")) or [directory / ADMIN_SOCKET]:
        try:
            with short_path(path) as short, socket.socket(socket.AF_UNIX) as probe:
                probe.setblocking(False)
                probe.connect(short)
                found[path.name] = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
        except FileNotFoundError, ConnectionRefusedError:
            continue
        except OSError:
            found[path.name] = 0
    return found


async def active_listeners(directory: Path) -> set[str] | None:
    """Return the names of an Envoy's listeners, or None if it is not ready or does not respond.

    Readiness is checked because a starting Envoy lists its listeners before it accepts connections on them.
    """
    with suppress(Timeout):
        await ask_admin(directory, "ready")
        page = await ask_admin(directory, "listeners", format="json")
        return {one["name"] for one in json.loads(page).get("listener_statuses", ())}
    return None


async def busy_listeners(directory: Path) -> set[str] | None:
    """Return the stat names of the listeners with connections in any process of an Envoy, or None if unknown."""
    found = set[str]()
    for name in processes_in(directory):
        try:
            page = await ask_admin(directory, "stats", socket_name=name, filter=r"^listener\.", type="Gauges")
        except Timeout:
            return None
        found.update(_ACTIVE.findall(page.decode(errors="replace")))
    return {one for one in found if not _NO_LISTENER.fullmatch(one)}


def is_stat_of(stat: str, addresses: Iterable[tuple[str, int]]) -> bool:
    """Return whether a name from `busy_listeners` has the port, or else the socket path, of one of these addresses."""
    return any(stat.endswith(f"_{port}" if port else path.replace(":", "_")) for path, port in addresses)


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
