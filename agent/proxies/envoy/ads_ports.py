"""The ADS listeners of the agent. They are bound at startup; `ads.py` is imported at the first connection."""

import asyncio
import importlib
import os
import socket
import ssl
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType

from rostra.agent.proxies.envoy.admin import ADS_SOCKET, short_path
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.xds.program import user_ids
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.network import listeners
from rostra.runtime.network.accept import until_readable


async def load_ads() -> ModuleType:
    """Import `ads.py` in a thread and return it. The import takes a few tenths of a second and 15 MB."""
    return await in_essential_thread(importlib.import_module, "rostra.agent.proxies.envoy.ads")


class AdsPorts:
    """The ADS sockets and the tasks that serve them. Create and use it on the event loop."""

    def __init__(self, envoys: Envoys) -> None:
        self._envoys = envoys
        self._sockets: list[socket.socket] = []
        self._tasks = Tasks("agent.ads")
        self._tasks.supervise("ADS for this host's Envoys", self._serve_own)

    def listen(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Listen for Envoys that are started by hand. `host` may be unix://PATH. Raises OSError."""
        if host.startswith("unix://"):
            sock = _unix(host.removeprefix("unix://"), int(self._envoys.config().unix_mode, 8))
        else:
            sock = listeners.listen(host, port)
        self._sockets.append(sock)
        self._tasks.supervise(f"ADS on {host}:{port}", partial(self._serve, sock, tls, is_own=False))

    async def stop(self) -> None:
        await self._tasks.stop()
        for sock in self._sockets:
            sock.close()

    async def _serve_own(self) -> None:
        await self._envoys.is_in_use.wait()
        with short_path(self._envoys.directory / ADS_SOCKET) as path:
            sock = _unix(path, 0o600)
            if os.geteuid() == 0:
                os.chown(path, *user_ids())
        with sock:
            await self._serve(sock, None, is_own=True)

    async def _serve(self, sock: socket.socket, tls: ssl.SSLContext | None, *, is_own: bool) -> None:
        loop = asyncio.get_running_loop()
        if not is_own:
            await until_readable(sock)
        ads = (await load_ads()).Ads(self._envoys, is_own)
        try:
            if tls is not None:
                from rostra.runtime.tls import listener

                await listener.serve(sock, tls, ads.protocol)
            else:
                with closing(await loop.create_server(ads.protocol, sock=sock.dup())):
                    await asyncio.Event().wait()
        finally:
            ads.hang_up()


def _unix(path: str, mode: int) -> socket.socket:
    if Path(path).is_socket():
        os.unlink(path)
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.bind(path)
        os.chmod(path, mode)
        sock.listen(128)
    except OSError:
        sock.close()
        raise
    return sock
