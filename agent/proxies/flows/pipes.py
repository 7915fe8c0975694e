"""The FIFOs into which this host's Envoys write their access logs, one for each Envoy.

Envoy writes from a separate thread, so no request waits for the agent. Lines that are written while the agent is down
are lost. If the agent hangs, Envoy buffers the lines. Envoy keeps its FIFO open, so a restarted agent reads from the
same FIFO.
"""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

from rostra.agent.proxies.xds.program import user_ids

_READ_BYTES = 64 << 10


class Pipes:
    """Reader of a set of FIFOs on the event loop. `on_lines` receives whole lines, each with its line break."""

    def __init__(self, on_lines: Callable[[bytes], None]) -> None:
        self._heard = on_lines
        self._open: dict[Path, int] = {}
        self._begun: dict[int, bytes] = {}

    def follow(self, wanted: set[Path]) -> None:
        """Open the FIFOs in `wanted`, creating any that are missing, and close all others. Raises OSError.

        Call this before configuring Envoy to write to one of the paths.
        """
        for path in self._open.keys() - wanted:
            self._close(path)
        for path in wanted - self._open.keys():
            if not path.is_fifo():
                path.unlink(missing_ok=True)
                os.mkfifo(path, 0o600)
            if os.geteuid() == 0:  # otherwise Envoy has the same user, and the systemd units forbid chown
                os.chown(path, *user_ids())
            # also open for writing, so it never reads EOF
            fd = self._open[path] = os.open(path, os.O_RDWR | os.O_NONBLOCK)
            asyncio.get_running_loop().add_reader(fd, self._read, fd)

    def _close(self, path: Path) -> None:
        fd = self._open.pop(path)
        asyncio.get_running_loop().remove_reader(fd)
        self._begun.pop(fd, None)
        os.close(fd)

    def _read(self, fd: int) -> None:
        try:
            data = self._begun.get(fd, b"") + os.read(fd, _READ_BYTES)
        except BlockingIOError:
            return
        end = data.rfind(b"\n") + 1
        self._begun[fd] = data[end : end + _READ_BYTES]
        if end:
            self._heard(data[:end])
