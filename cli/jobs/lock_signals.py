"""Keeps the program of `rostra lock` from running on after a signal has ended, killed or suspended `rostra lock`."""

from __future__ import annotations

import fcntl
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from rostra.runtime.process.signals import FATAL, JOB_CONTROL


@contextmanager
def fatal_signals_deferred() -> Iterator[None]:
    """Treat SIGQUIT, SIGSEGV and the like as SIGTERM during the block, and die of such a signal after it.

    Enter the block before any thread starts. A thread waits for the signals: with a handler, a real fault would repeat
    forever. The kernel still ends a process whose fault causes a blocked signal.
    """
    deferred = {number for number in FATAL if signal.getsignal(number) == signal.SIG_DFL}
    received: list[int] = []
    main_thread = threading.get_ident()

    def wait() -> None:
        while True:
            received.append(signal.sigwait(deferred))
            signal.pthread_kill(main_thread, signal.SIGTERM)

    before = signal.pthread_sigmask(signal.SIG_BLOCK, deferred)
    threading.Thread(target=wait, name="fatal signals", daemon=True).start()
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        if received:
            signal.raise_signal(received[0])


@contextmanager
def fatal_signals_unblocked() -> Iterator[None]:
    """Unblock the deferred signals while a child is started, which would inherit the mask."""
    before = signal.pthread_sigmask(signal.SIG_UNBLOCK, FATAL)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextmanager
def terminated_at_exit(target: int) -> Iterator[None]:
    """Have the kernel send SIGTERM to `target` if this process dies during the block, or after an exception in it.

    `target` is a process ID, or a negated process group ID. This process holds both ends of a pipe. The kernel closes
    them one by one, and signals the owner of the remaining end. PR_SET_PDEATHSIG would reach only the program's shell.
    """
    ends = os.pipe()
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETOWN, target)
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGTERM)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
    yield
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETFL, 0)
    for end in ends:
        os.close(end)


@contextmanager
def suspended_together(send: Callable[[int], None], is_held: Callable[[], bool]) -> Iterator[None]:
    """Suspend the program whenever job control suspends this process, which then no longer renews its session.

    `send` signals the program. When this process continues, the program continues if `is_held()`, and is killed if not.
    """

    def suspend(number: int, _frame: object) -> None:
        with suppress(ProcessLookupError, PermissionError):
            send(signal.SIGSTOP)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, suspend)
        with suppress(ProcessLookupError, PermissionError):
            send(signal.SIGCONT if is_held() else signal.SIGKILL)

    handled = [number for number in JOB_CONTROL if signal.getsignal(number) == signal.SIG_DFL]
    for number in handled:
        signal.signal(number, suspend)
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)
