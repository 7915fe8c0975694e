"""Resolve the host names of a gateway's endpoints in a thread of their own.

Another site chooses some of these names, so a slow lookup must delay neither connections nor the next snapshot. A name
keeps its last address while lookups fail.
"""

from __future__ import annotations

import socket
import threading
from typing import Final

from rostra.connect_proxy.log import Log

REFRESH_S: Final = 30.0
RETRY_S: Final = 2.0


class HostNames:
    """The addresses of host names. Call its methods from one thread."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._names: tuple[str, ...] = ()
        self._addresses: dict[str, str] = {}
        self._changed = threading.Event()
        self._is_started = self._is_stopped = False

    def follow(self, names: tuple[str, ...]) -> None:
        """Keep these names resolved, and no others."""
        if names != self._names:
            self._names = names
            self._changed.set()
            if not self._is_started:
                self._is_started = True
                threading.Thread(target=self._run, name="host names", daemon=True).start()

    def address_of(self, host: str) -> str:
        """Return the address of `host`, or `host` itself if it is an address or is not resolved."""
        return self._addresses.get(host, host)

    def stop(self) -> None:
        self._is_stopped = True
        self._changed.set()

    def _run(self) -> None:
        queue: dict[str, None] = {}  # the name whose last lookup is oldest comes first
        while not self._is_stopped:
            self._changed.clear()
            names = self._names
            wait_s = REFRESH_S
            self._addresses = {name: self._addresses[name] for name in names if name in self._addresses}
            queue = dict.fromkeys(
                [*(one for one in names if one not in queue), *(one for one in queue if one in names)]
            )
            for name in list(queue):
                if self._changed.is_set():
                    break  # a new name must not wait for the remaining lookups
                queue[name] = queue.pop(name)
                try:
                    self._addresses[name] = str(socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)[0][4][0])
                except (OSError, UnicodeError) as error:
                    wait_s = RETRY_S
                    self._log.limited("warn", "host name cannot be resolved", "", host=name, error=error)
            self._changed.wait(wait_s)
