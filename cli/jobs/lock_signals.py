"""Lets `rostra lock` stop or suspend its program before a signal ends or suspends `rostra lock` itself."""

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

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
def suspended_together(send: Callable[[int], None]) -> Iterator[None]:
    """Suspend the program whenever job control suspends this process. `send` signals the program."""

    def suspend(number: int, _frame: object) -> None:
        send(signal.SIGSTOP)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        signal.signal(number, suspend)
        send(signal.SIGCONT)

    handled = [number for number in JOB_CONTROL if signal.getsignal(number) == signal.SIG_DFL]
    for number in handled:
        signal.signal(number, suspend)
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)
