"""The process between the agent and a check's script, which ensures that the script leaves no processes behind.

It runs as a plain file with few imports, so that it starts quickly: `python -I -S wrapper.py FD TIMEOUT_S BYTES_MAX
PROGRAM ARG…`. The script gets its own process group. The group is killed when the agent's end of FD closes, at the
timeout, and when the script exits. The result is written to FD: a line `<exit code> <timed out 0|1> <total output
bytes>`, then the last BYTES_MAX bytes of the output.
"""

import errno
import os
import select
import signal
import sys

_SYS_PIDFD_OPEN = 434


def main(argv: list[str]) -> None:
    lifeline = int(argv[1])
    timeout_s = float(argv[2])
    keep = int(argv[3])
    program = argv[4:]
    os.set_inheritable(lifeline, False)
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGUSR1):  # those for the agent's whole process group
        signal.signal(number, signal.SIG_IGN)
    out_read, out_write = os.pipe()
    try:
        script = os.posix_spawnp(
            program[0],
            program,
            os.environ,
            file_actions=[(os.POSIX_SPAWN_DUP2, out_write, 1), (os.POSIX_SPAWN_DUP2, out_write, 2)],
            setpgroup=0,
            setsigdef=signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP},
        )
    except (OSError, ValueError) as error:  # ValueError: the program name is empty
        os.write(lifeline, _answer(-1, False, _not_started(program[0], error)))
        return
    os.close(out_write)
    ended = _pidfd_open(script)
    tail, total, timed_out = _watch(lifeline, out_read, ended, timeout_s, keep)
    try:
        os.killpg(script, signal.SIGKILL)
    except ProcessLookupError:
        pass
    _, status = os.waitpid(script, 0)
    try:
        os.write(lifeline, _answer(os.waitstatus_to_exitcode(status), timed_out, tail, total))
    except OSError:
        pass  # the agent is gone


def _pidfd_open(pid: int) -> int:
    """Do the same as `runtime.process.syscalls.pidfd_open`, which a plain file cannot import."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)  # noqa: TID251
    import ctypes

    pidfd: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if pidfd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return pidfd


def _watch(lifeline: int, out: int, ended: int, timeout_s: float, keep: int) -> tuple[bytes, int, bool]:
    """Collect output until the script exits, the timeout expires, or the agent is gone."""
    poll = select.poll()
    for fd in (lifeline, out, ended):
        poll.register(fd, select.POLLIN)
    clock = os.times
    deadline = clock().elapsed + timeout_s
    tail = b""
    total = 0
    timed_out = False
    running = True
    while running:
        left = deadline - clock().elapsed
        events = poll.poll(max(0, int(left * 1000) + 1)) if left > 0 else []
        if not events:
            timed_out = True
            break
        ready = {fd for fd, _ in events}
        if out in ready:
            data = os.read(out, 65536)
            if not data:
                poll.unregister(out)
            total += len(data)
            tail = (tail + data)[-keep:]
        elif ended in ready or lifeline in ready:
            running = False
    os.set_blocking(out, False)
    while True:  # what was written just before the end
        try:
            data = os.read(out, 65536)
        except BlockingIOError:
            break
        if not data or total > 16 * 1024 * 1024:
            break
        total += len(data)
        tail = (tail + data)[-keep:]
    return tail, total, timed_out


def _not_started(program: str, error: OSError | ValueError) -> bytes:
    if program and "/" not in program and isinstance(error, FileNotFoundError):
        return f'exec: "{program}": executable file not found in $PATH'.encode()
    number = error.errno if isinstance(error, OSError) else errno.ENOENT
    return f"fork/exec {program}: {os.strerror(number or 0).lower()}".encode()


def _answer(code: int, timed_out: bool, tail: bytes, total: int | None = None) -> bytes:
    return f"{code} {int(timed_out)} {len(tail) if total is None else total}\n".encode() + tail


if __name__ == "__main__":
    main(sys.argv)
