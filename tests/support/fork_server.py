"""Forks the agents of tests from a process that has imported the agent once, which saves over a second of CPU each.

The fork server runs this file as a program. It forks twice, so that the test process adopts the agent as its child.
A forked agent still starts its server process and proxies by exec. It differs from other agents in these ways:

- Its modules are already imported, so it starts sooner, and its resident memory is counted differently.
- It shares the hash seed, and whatever modules compute on import, with the other forked agents.
- /proc/PID/cmdline ends in padding, and /proc/PID/environ is that of the fork server.
"""

import atexit
import contextlib
import ctypes
import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

PR_SET_NAME = 15
PR_SET_CHILD_SUBREAPER = 36
PR_GET_CHILD_SUBREAPER = 37
#: The room for an agent's command line, which overwrites that of the fork server.
COMMAND_BYTES = 4096
#: These variables change from test to test, and no module reads them on import.
_PER_TEST = ("TMPDIR", "XDG_STATE_HOME", "PYTEST_CURRENT_TEST")
_INHERITED_STATUS = re.compile(r"^(?:Umask|Uid|Gid|Groups|SigBlk|SigIgn|Cap|NoNewPrivs|Seccomp|Cpus_allowed).*", re.M)

_libc = ctypes.CDLL(None, use_errno=True)


# -- in the test process ---------------------------------------------------------------------------------------------


class Forked:
    """A forked agent, with the part of the interface of `subprocess.Popen` that tests use."""

    def __init__(self, args: list[str], pid: int) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self.returncode is None:
                try:
                    pid, status = os.waitpid(self.pid, os.WNOHANG)
                except ChildProcessError:  # another `Processes` has reaped it; Popen reports 0 as well
                    pid, status = self.pid, 0
                self.returncode = os.waitstatus_to_exitcode(status) if pid else None
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.poll() is None:
            waiter = threading.Thread(target=self._wait_for_exit, daemon=True)  # waitid has no timeout
            waiter.start()
            waiter.join(timeout)
        if (status := self.poll()) is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return status

    def _wait_for_exit(self) -> None:
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)


class ForkServer:
    """Starts the fork server on first need, and again whenever an agent would inherit something else from it."""

    def __init__(self) -> None:
        self._namespaces = _namespaces()
        self._lock = threading.Lock()
        self._process: subprocess.Popen[str] | None = None
        self._inherited: object = None
        atexit.register(self.stop)

    @property
    def pid(self) -> int:
        return self._process.pid if self._process else 0

    def can_fork(self, argv: Sequence[str]) -> bool:
        """Return False in a test's own namespaces, which the fork server would keep alive after that test."""
        fits = len(_command_line([sys.executable, *argv])) < COMMAND_BYTES
        return fits and Path(argv[0]).name == "rostra" and _namespaces() == self._namespaces

    def fork(self, argv: list[str], log_path: Path, env: Mapping[str, str]) -> Forked:
        """Run the console script as a child in its own session, and append its output to a file."""
        common_env = {name: value for name, value in env.items() if name not in _PER_TEST}
        with self._lock:
            server = self._running(common_env)
            with _adopting():
                print(json.dumps([argv, str(log_path), dict(env)]), file=server.stdin, flush=True)
                pid = server.stdout.readline().strip()
        assert pid, "the fork server has failed; see its standard error"
        return Forked(argv, int(pid))

    def stop(self) -> None:
        if self._process:
            with self._process:
                self._process.kill()
            self._process = None

    def _running(self, env: dict[str, str]) -> subprocess.Popen[str]:
        status = _INHERITED_STATUS.findall(Path("/proc/thread-self/status").read_text())
        inherited = [env, os.getcwd(), status, Path("/proc/self/limits").read_text()]
        if self._process is None or self._process.poll() is not None or inherited != self._inherited:
            self.stop()
            argv = [sys.executable, "-P", __file__, " " * COMMAND_BYTES]
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(argv, stdin=pipe, stdout=pipe, env=env, text=True, start_new_session=True)
            self._inherited = inherited
        return self._process


def _namespaces() -> set[str]:
    return {os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt", "user", "uts", "pid_for_children")}


def _command_line(argv: Sequence[str]) -> bytes:
    return b"\0".join(map(os.fsencode, argv))


@contextlib.contextmanager
def _adopting() -> Iterator[None]:
    before = ctypes.c_int()
    _libc.prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    _libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        _libc.prctl(PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


# -- in the fork server ----------------------------------------------------------------------------------------------


def main() -> int:
    """Fork an agent for each line of input, and print its pid once it has its session and its new parent."""
    from rostra.runtime.process import tuning

    tuning.begin_imports()
    import rostra.agent.main
    import rostra.agent.run
    import rostra.agent.wiring.running
    import rostra.cli.commands.setup.agent
    import rostra.cli.main

    for line in sys.stdin:
        reader, writer = os.pipe()
        if not (middle := os.fork()):
            if os.fork():
                os._exit(0)
            _become_agent(*json.loads(line))
            os.write(writer, str(os.getpid()).encode())
            os.close(reader)
            os.close(writer)
            return rostra.cli.main.main()
        os.close(writer)
        os.waitpid(middle, 0)
        with open(reader) as pid:
            print(pid.read(), flush=True)
    return 0


def _become_agent(argv: list[str], log_path: str, env: dict[str, str]) -> None:
    os.setsid()
    with open(os.devnull, "rb") as nothing, open(log_path, "ab") as log:
        os.dup2(nothing.fileno(), 0)
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ.update({name: env[name] for name in _PER_TEST if name in env})
    sys.argv = argv
    sys.orig_argv = [sys.executable, *argv]  # the agent executes this again when its address changes
    _libc.prctl(PR_SET_NAME, b"rostra", 0, 0, 0)
    start, end = map(int, Path("/proc/self/stat").read_text().split()[47:49])  # arg_start and arg_end in proc(5)
    ctypes.memmove(start, _command_line(sys.orig_argv).ljust(end - start, b"\0"), end - start)


if __name__ == "__main__":
    sys.exit(main())
