"""Output that never blocks its writer: lines wait in a limited queue, and a daemon thread writes them.

A thread works for every kind of output. O_NONBLOCK has no effect on a file, and would change a pipe or terminal for all
processes that share it. A full queue drops its oldest lines, so the last lines before an exit are kept.

Every long-running program calls `protect_streams` first, and `exit_now` in place of `os._exit`. This module imports
neither asyncio nor logging, because the built-in proxy must stay small.
"""

import atexit
import io
import math
import os
import select
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from rostra.runtime.observability.tracebacks import format_traceback

QUEUE_BYTES_MAX = 512 << 10
#: An exit does not wait for an output whose current write has taken this long.
BLOCKED_S = 0.4
#: How long an exit waits for a slow output. It then waits once more, for only the last `TAIL_BYTES`.
DRAIN_S = 0.4
TAIL_BYTES = 16 << 10
DROPPED = "log lines were dropped, because the output was blocked or failed"

#: Renders the line that tells an output how many lines it has missed. The process's logger replaces it.
render_notice: Callable[[int], str] = (DROPPED + ": lines={}").format
#: Is called with an output's name and its total after each drop, on any thread. It must not log.
on_drop: Callable[[str, int], object] | None = None

_dropped: Counter[str] = Counter(stderr=0)
_queues: dict[str, LogQueue] = {}


class LogQueue:
    """The lines for one output. `write` gets whole lines, may block, and returns whether it has written them."""

    def __init__(self, name: str, write: Callable[[bytes], bool]) -> None:
        self._name = name
        self._write = write
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()
        self._bytes = 0
        self._missed = 0  # dropped lines that the output has not been told about
        self._writing_since = math.inf
        self._has_thread = False
        _queues[name] = self

    def start(self) -> bool:
        """Start the thread if necessary, and return whether it runs."""
        with self._changed, suppress(RuntimeError):  # the next line tries again
            if not self._has_thread:
                threading.Thread(target=self._work, name=f"log to {self._name}", daemon=True).start()
                self._has_thread = True
        return self._has_thread

    def put(self, lines: bytes) -> None:
        """Queue one or more lines, each with its newline. Safe on any thread."""
        if not lines or sys.is_finalizing():  # a daemon thread may have ended with the lock
            return
        self.start()
        with self._changed:
            self._lines.extend(lines.splitlines(keepends=True))
            self._bytes += len(lines)
            self._changed.notify_all()
        self.trim(QUEUE_BYTES_MAX)

    def trim(self, bytes_max: int) -> None:
        """Drop the oldest lines, until at most `bytes_max` are queued."""
        count = 0
        with self._changed:
            while self._lines and self._bytes > bytes_max:
                self._pop()
                count += 1
            self._missed += count
        if count:
            count_dropped(self._name, count)

    def wait(self, deadline: float) -> None:
        """Wait until all lines are written, the output is blocked, or the monotonic time `deadline`."""
        with self._changed:
            while self._lines or self._writing_since < math.inf:
                left_s = min(deadline, self._writing_since + BLOCKED_S) - time.monotonic()
                if left_s <= 0:
                    return
                self._changed.wait(left_s)

    def _pop(self) -> bytes:
        line = self._lines.popleft()
        self._bytes -= len(line)
        return line

    def _work(self) -> None:
        unreported = 0
        while True:
            with self._changed:
                self._writing_since = math.inf
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines)
                # A pipe does not mix a write of up to PIPE_BUF bytes with those of other processes.
                batch = self._pop()
                while self._lines and len(batch) + len(self._lines[0]) <= select.PIPE_BUF:
                    batch += self._pop()
                unreported += self._missed
                self._missed = 0
                self._writing_since = time.monotonic()
            if unreported and self._write(f"{render_notice(unreported)}\n".encode()):
                unreported = 0
            if not self._write(batch):
                count = len(batch.splitlines())
                unreported += count
                count_dropped(self._name, count)


def protect_streams(*, stdout: bool = False) -> None:
    """Send `sys.stderr`, and optionally `sys.stdout`, through their queues. A replaced stream is left alone.

    From now on, the tracebacks of uncaught exceptions also omit their messages, which may contain secrets.
    """
    if sys.stderr is sys.__stderr__ and STDERR.start():
        sys.stderr = _text_stream(STDERR, 2)
        sys.excepthook = lambda _kind, error, _traceback: _print_traceback(error)
        sys.unraisablehook = lambda args: _print_traceback(args.exc_value)
        threading.excepthook = lambda args: _print_traceback(args.exc_value)
    if stdout and sys.stdout is sys.__stdout__ and STDOUT.start():
        sys.stdout = _text_stream(STDOUT, 1)


def count_dropped(output: str, lines: int) -> None:
    """Count lines that an output has missed. The caller must hold no lock that logging needs."""
    _dropped[output] += lines
    if on_drop is not None:
        on_drop(output, _dropped[output])


def dropped() -> dict[str, int]:
    """Return the number of lines that each output has missed since this process started."""
    return dict(_dropped)


@atexit.register
def drain() -> None:
    """Give the outputs that work a moment to write their lines."""
    for bytes_max in (QUEUE_BYTES_MAX, TAIL_BYTES):
        deadline = time.monotonic() + DRAIN_S
        queues = list(_queues.values())
        for queue in queues:
            queue.trim(bytes_max)
        for queue in queues:
            queue.wait(deadline)


def exit_now(status: int) -> NoReturn:
    """End the process like `os._exit`, after `drain`."""
    try:
        drain()
    finally:
        os._exit(status)


def write_fully(fd: int, data: bytes) -> bool:
    """Write all of `data`, however long that takes. Return False after an error."""
    while data:
        try:
            data = data[os.write(fd, data) :]
        except BlockingIOError:  # another process has set O_NONBLOCK
            writable = select.poll()
            writable.register(fd, select.POLLOUT)
            writable.poll()
        except OSError:
            return False
    return True


STDOUT = LogQueue("stdout", partial(write_fully, 1))
STDERR = LogQueue("stderr", partial(write_fully, 2))


def _text_stream(queue: LogQueue, fd: int) -> io.TextIOWrapper:
    class Queued(io.RawIOBase):
        name = fd

        def writable(self) -> bool:
            return True

        def fileno(self) -> int:
            return fd

        def isatty(self) -> bool:
            return os.isatty(fd)

        def write(self, data: Any) -> int:
            queue.put(bytes(data))
            return len(data)

    return io.TextIOWrapper(Queued(), "utf-8", "backslashreplace", line_buffering=True)


def _print_traceback(error: BaseException | None) -> None:
    if error is not None:
        sys.stderr.write(f"{format_traceback(error)}\n")
