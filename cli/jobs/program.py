"""Child processes for watch handlers and `rostra exec` jobs.

Each child gets its own process group, which `end_all` terminates as a whole. Processes that a child leaves behind after
it exits keep running, because a handler may start a service.
"""

import os
import select
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from rostra.runtime.process import syscalls

_PIECE_BYTES = 1 << 16
#: Limit of chunks that are read after the program has exited.
_REST_PIECES = 64

#: Held while a program is started or a script is written: a file that a forked child has open cannot be executed.
#: `end_all` never releases it, so nothing starts afterwards.
starting = threading.Lock()
_groups: set[int] = set()


@contextmanager
def started(argv: Sequence[str], *, stdin: bytes = b"", env: Mapping[str, str] | None = None) -> Iterator[Program]:
    """Start a program, and kill it if it outlives the block. Raises OSError or ValueError if it cannot be started."""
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
    """A running child process."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def output(self, within_s: float) -> Iterator[bytes]:
        """Yield the program's output until it exits. Yield b"" whenever it has been silent for `within_s` seconds."""
        assert self._process.stdout is not None
        out = self._process.stdout.fileno()
        ended = syscalls.pidfd_open(self._process.pid)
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
        with suppress(BlockingIOError):  # its children may still have the pipe open
            for _ in range(_REST_PIECES):
                if not (data := os.read(out, _PIECE_BYTES)):
                    break
                yield data

    def wait(self) -> int:
        """Wait for the program and return its exit status. As in shells, a fatal signal gives 128 plus its number."""
        code = self._process.wait()
        return code if code >= 0 else 128 - code


def end_all(grace_s: float) -> None:
    """Send SIGTERM to all running programs, and SIGKILL after `grace_s`. This process must exit afterwards."""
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
