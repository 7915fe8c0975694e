"""Gives Rostra's programs the signal dispositions of a Go program, which Consul's operators rely on.

A Go program survives SIGUSR1, SIGALRM and most other signals that it has no use for, whereas a Python program dies.
Such signals get a handler here instead of SIG_IGN, because `exec` resets a handler but passes SIG_IGN on to the next
program. Call these functions on the main thread. Every entry point imports this module first, so it must stay small.
"""

import signal
from collections.abc import Callable

TYPE_CHECKING = False
if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

#: These end a Go program with a stack dump, and a Python program without one.
FATAL = frozenset(
    signal.Signals[f"SIG{name}"] for name in ("QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "SEGV", "STKFLT", "SYS")
)
#: These suspend a process.
JOB_CONTROL = frozenset((signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU))
#: These end a Python program, but not a Go program.
HARMLESS = frozenset(
    (
        *(signal.Signals[f"SIG{name}"] for name in ("USR1", "USR2", "ALRM", "VTALRM", "PROF", "XCPU", "IO", "PWR")),
        *range(signal.SIGRTMIN, signal.SIGRTMAX + 1),
    )
)
#: Python ignores these. `subprocess` restores their defaults for a child, but `exec` and `posix_spawn` do not.
IGNORED_BY_PYTHON = (signal.SIGPIPE, signal.SIGXFSZ)
#: If the caller has ignored one of these, it stays without effect here, but a child gets the default. As in Go, an
#: ignored SIGHUP or SIGINT is passed on: `nohup` and a shell's `&` protect a whole job from its terminal with them.
_NOT_PASSED_ON = (*FATAL, signal.SIGTERM, signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH)

_callbacks: dict[int, Callable[[], object]] = {}
_missed: set[int] = set()


def survive(*also: int, except_for: int = 0) -> None:
    """Let this process survive the harmless signals, and those in `also`. Other handlers of harmless signals stay."""
    for number in HARMLESS:
        if signal.getsignal(number) in (signal.SIG_DFL, signal.SIG_IGN):
            signal.signal(number, signal.SIG_DFL if number == except_for else _handle)
    for number in (*also, *(one for one in _NOT_PASSED_ON if signal.getsignal(one) == signal.SIG_IGN)):
        signal.signal(number, _handle)


def unblock() -> None:
    """Unblock the signals that the caller has left blocked, so that this process and its children get them."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def on(number: int, callback: Callable[[], object], loop: AbstractEventLoop | None = None) -> None:
    """Call `callback` at each such signal, and also now if this process has survived that signal before.

    The call is made on `loop`, or else from the signal handler. Unlike the loop's own signal handlers, this one
    stays when the loop closes, so a late signal is harmless too.
    """

    def call() -> None:
        if loop is None:
            callback()
        elif not loop.is_closed():
            loop.call_soon_threadsafe(callback)

    _callbacks[number] = call
    signal.signal(number, _handle)
    if number in _missed:
        _missed.discard(number)
        call()


def ignore_until_restarted() -> None:
    """Ignore the signals that this process survives, before it executes itself. The new program calls `survive`."""
    for number in (signal.SIGHUP, *HARMLESS):
        if signal.getsignal(number) is _handle:
            signal.signal(number, signal.SIG_IGN)


def restore_for_exec() -> None:
    """Stop ignoring the signals that Python ignores, before this process becomes another program."""
    for number in IGNORED_BY_PYTHON:
        signal.signal(number, signal.SIG_DFL)


def _handle(number: int, _frame: object) -> None:
    if callback := _callbacks.get(number):
        callback()
    else:
        _missed.add(number)
