"""A program that is run for somebody else: a watch's handler, or what `rostra exec` asked for.

It gets a process group of its own, which `end_all` ends with all that is in it. What it leaves behind after its own end
lives on, for a handler may start a service.
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

_PIECE_BYTES = 1 << 16
#: Of what was written just before the end.
_REST_PIECES = 64

#: Held while a program is started, and while the file of one is written: nobody can run what a child has open.
#: `end_all` keeps it, so that none is started after it.
starting = threading.Lock()
_groups: set[int] = set()


def by_shell(line: str) -> list[str]:
    """The program that runs a line of the shell."""
    return [os.environ.get("SHELL") or "/bin/sh", "-c", line]


@contextmanager
def started(argv: Sequence[str], *, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> Iterator[Program]:
    """Raises OSError or ValueError where it cannot be started. One that still runs at the end of the block is ended."""
    with tempfile.TemporaryFile() as file:
        file.write(stdin)
        file.seek(0)
        with starting:
            process = subprocess.Popen(
                argv,
                stdin=file,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={**os.environ, **(env or {})},
                process_group=0,
            )
            _groups.add(process.pid)
    try:
        yield Program(process)
    finally:
        if process.poll() is None:
            _kill(process.pid, signal.SIGKILL)
            process.wait()
        _groups.discard(process.pid)
        assert process.stdout is not None
        process.stdout.close()


class Program:
    """One that runs."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def output(self, within_s: float) -> Iterator[bytes]:
        """What it writes, as it comes, until it has ended; b"" where it wrote nothing for so long."""
        assert self._process.stdout is not None
        out, ended = self._process.stdout.fileno(), os.pidfd_open(self._process.pid)
        poll = select.poll()
        poll.register(out, select.POLLIN)
        poll.register(ended, select.POLLIN)
        try:
            while ended not in (ready := [fd for fd, _ in poll.poll(within_s * 1000)]):
                data = os.read(out, _PIECE_BYTES) if out in ready else b""
                if ready and not data:
                    poll.unregister(out)
                yield data
        finally:
            os.close(ended)
        os.set_blocking(out, False)
        with suppress(BlockingIOError):  # something else may have it open yet
            for _ in range(_REST_PIECES):
                if not (data := os.read(out, _PIECE_BYTES)):
                    break
                yield data

    def wait(self) -> int:
        """The exit status as shells tell it: 128 and the number of the signal that ended it."""
        code = self._process.wait()
        return code if code >= 0 else 128 - code


def end_all(grace_s: float) -> None:
    """SIGTERM to every program that runs, and SIGKILL to what is left after the grace. This process must end then."""
    until = time.monotonic() + grace_s
    starting.acquire(timeout=grace_s)
    for number in (signal.SIGTERM, signal.SIGKILL):
        for group in list(_groups):
            _kill(group, number)
        while _groups and time.monotonic() < until:
            time.sleep(0.02)


def _kill(group: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)
