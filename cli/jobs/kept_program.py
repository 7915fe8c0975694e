"""The program of `rostra lock`, as that command controls it through the keeper (`keeper.py`)."""

import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable

from rostra.cli.jobs import keeper
from rostra.cli.jobs.descendants import Descendants
from rostra.cli.output import note


class KeptProgram:
    """A program that runs from `start` until its deadline or `stop`. Any thread may give orders.

    The keeper starts at once, so that it is ready when the lock is. It exits unused at the end of the `with` block.
    """

    def __init__(self, argv: list[str], *, passes_stdin: bool, waits_for_background: bool) -> None:
        self._descendants = Descendants()  # they are ours if the keeper is killed
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        # A separate process group cannot read a terminal. On a terminal, the program shares ours.
        options = (theirs.fileno(), not os.isatty(0), waits_for_background)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the keeper inherits the mask
        try:
            self._keeper = subprocess.Popen(
                [sys.executable, "-P", "-m", keeper.__name__, *map(str, options), *argv],
                stdin=None if passes_stdin else subprocess.DEVNULL,
                pass_fds=(theirs.fileno(),),
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            theirs.close()

    def __enter__(self) -> KeptProgram:
        return self

    def __exit__(self, *error: object) -> None:
        self._socket.shutdown(socket.SHUT_RDWR)  # the descriptor stays valid for other threads
        self._keeper.wait()

    def start(self, index: int, until: float) -> None:
        """Start the program with a fencing number, and a deadline on the monotonic clock."""
        self._order(keeper.START, f"{index} {until}")

    def extend(self, until: float) -> None:
        self._order(keeper.UNTIL, until)

    def stop(self, reason: str) -> None:
        self._order(keeper.STOP, reason)

    def signal(self, number: int) -> None:
        self._order(keeper.SIGNAL, int(number))

    def wait(self, on_stopping: Callable[[str], None]) -> int | None:
        """Wait for all of its processes, and return its status. Return None if it did not start or has lost its keeper.

        `on_stopping` gets the reason that was given to `stop`, or "" if the deadline has passed.
        """
        status = None
        for word, text in iter(self._next_report, ("", "")):
            if word == keeper.STOPPING:
                on_stopping(text)
            elif word == keeper.STATUS:
                status = int(text)
            else:
                note(text)
        if code := self._keeper.wait():
            note(f"The process that watches the child has died (status {code}), terminating the child")
            self._descendants.end(note)
        return status

    def _order(self, word: str, text: object) -> None:
        keeper.send(self._socket.fileno(), word, text)

    def _next_report(self) -> tuple[str, str]:
        with keeper.readable_at_signals() as woken:
            while select.select([self._socket.fileno(), woken], [], [])[0] == [woken]:
                os.read(woken, 64)
        return keeper.receive(self._socket.fileno())
