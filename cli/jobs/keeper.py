"""The keeper: a process between `rostra lock` and its program, which ends the program unless told to go on.

So the program also stops if `rostra lock` is killed or frozen. The keeper runs with its signals blocked, and takes
orders from a socket (`kept_program.py` is the other end). It exits with status 0 once the program's last process has.

    python -m rostra.cli.jobs.keeper SOCKET HAS_GROUP WAITS_FOR_BACKGROUND PROGRAM...
"""

import fcntl
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from rostra.cli.jobs.descendants import Descendants

# Each message is one of these words, and a text. Orders:
START = "start"  # the fencing number, and the first value of UNTIL
UNTIL = "until"  # the monotonic time at which the program must be ended
STOP = "stop"  # the reason
SIGNAL = "signal"  # the number of a signal for all processes of the program
# Reports:
STOPPING = "stopping"  # the reason of the order to stop, or none if the time is over
NOTE = "note"  # a line for the user
STATUS = "status"  # the program's exit status, or the negated signal that ended it

_MESSAGE_BYTES_MAX = 4096
#: Background processes that exit this soon after the program are not mentioned.
_QUIET_S = 2.0
_BACKGROUND = (
    "The child has exited, but the lock is held until {} has exited too. To leave a daemon running, give"
    " -wait-background=false"
)


def send(socket: int, word: str, text: object = "") -> None:
    """Send a message, unless the other process is gone or has long stopped reading."""
    with suppress(OSError):
        os.write(socket, f"{word} {text}".encode(errors="replace")[:_MESSAGE_BYTES_MAX])


def receive(socket: int) -> tuple[str, str]:
    """Read a message from a readable socket. Its word is empty if the other process is gone."""
    try:
        message = os.read(socket, _MESSAGE_BYTES_MAX)
    except ConnectionResetError:  # it left messages unread; those that it sent come next
        return receive(socket)
    word, _, text = message.decode(errors="replace").partition(" ")
    return word, text


@contextmanager
def readable_at_signals() -> Iterator[int]:
    """Yield a descriptor that becomes readable at each handled signal. One just before `select` does not end that."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    try:
        yield reader
    finally:
        signal.set_wakeup_fd(-1)
        os.close(reader)
        os.close(writer)


def _keep(socket: int, argv: list[str], *, has_group: bool, waits_for_background: bool) -> None:
    descendants = Descendants()
    select.select([socket], [], [])
    word, text = receive(socket)
    if word != START:
        return
    index, until = text.split()
    try:
        program = subprocess.Popen(
            argv,
            env={**os.environ, "CONSUL_LOCK_HELD": "true", "ROSTRA_LOCK_INDEX": index},
            process_group=0 if has_group else None,
            preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ()),  # safe with one thread
        )
    except OSError as e:
        send(socket, NOTE, f"Error starting handler: {argv[0]}: {e.strerror}")
        return
    descendants.program = program.pid
    with _terminated_at_exit(-program.pid if has_group else program.pid):
        os.setsid()  # out of reach of a signal to the caller's whole group
        reason = _wait(socket, descendants, float(until), waits_for_background)
        if reason is not None:
            send(socket, STOPPING, reason)
            if not descendants.end(lambda line: send(socket, NOTE, line)):
                descendants.status = -int(signal.SIGKILL)
    send(socket, STATUS, descendants.status)
    program.returncode = descendants.status  # it is reaped, so its finalizer must not wait for it


def _wait(socket: int, descendants: Descendants, until: float, waits_for_background: bool) -> str | None:
    """Obey orders until the program is done, and return None, or until it must be ended, and return the reason."""
    signal.signal(signal.SIGCHLD, lambda *_: None)
    mention_at = None
    with readable_at_signals() as woken:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGCHLD})
        while descendants.reap() and (descendants.program or waits_for_background):
            now = time.monotonic()
            if not descendants.program and mention_at is None:
                mention_at = now + _QUIET_S
            if mention_at is not None and now >= mention_at:
                mention_at = float("inf")
                send(socket, NOTE, _BACKGROUND.format(descendants.named()))
            ready, _, _ = select.select([socket, woken], [], [], max(0.0, min(until, mention_at or until) - now))
            if woken in ready:
                os.read(woken, _MESSAGE_BYTES_MAX)
            if socket in ready:
                word, text = receive(socket)
                if word == UNTIL:
                    until = float(text)
                elif word == SIGNAL:
                    descendants.send(int(text))
                else:
                    return text
            elif time.monotonic() >= until:
                return ""
    return None


@contextmanager
def _terminated_at_exit(target: int) -> Iterator[None]:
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


if __name__ == "__main__":
    _keep(int(sys.argv[1]), sys.argv[4:], has_group=sys.argv[2] == "True", waits_for_background=sys.argv[3] == "True")
