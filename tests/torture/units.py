"""The part of systemd on which Rostra's promises depend: restarts after a failure, readiness and the watchdog.

There is no store of file descriptors, so a restarting agent refuses connections. The lab tests the real units.
"""

import contextlib
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.processes import Process

#: The values of the shipped units.
RESTART_S = 2.0
WATCHDOG_S = 30.0
STOP_S = 30.0
START_S = 90.0
NO_RESTART_STATUS = 78

POLL_S = 0.1


class Unit:
    """One supervised program. `spawn` starts it with the given environment, and `note` reports an exit."""

    def __init__(
        self, name: str, spawn: Callable[[dict[str, str]], Process], socket_path: Path, note: Callable[[str], None]
    ) -> None:
        self.name = name
        self.process: Process | None = None
        self.ready = threading.Event()
        self._spawn = spawn
        self._note = note
        self._env = {"NOTIFY_SOCKET": str(socket_path), "WATCHDOG_USEC": str(round(WATCHDOG_S * 1e6))}
        self._lock = threading.Lock()
        self._restart_at: float | None = None
        self._watchdog_s = WATCHDOG_S
        self._pinged_at = 0.0
        self._is_closed = False
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(socket_path))
        self._socket.settimeout(POLL_S)
        threading.Thread(target=self._supervise, daemon=True).start()

    @property
    def pid(self) -> int:
        """Return the PID of the main process, or 0."""
        process = self.process
        return process.pid if process is not None else 0

    def tree(self) -> list[int]:
        process = self.process
        return process.tree() if process is not None else []

    def start(self) -> None:
        """Start the program unless it runs, and wait until it is ready, has given up or has timed out."""
        with self._lock:
            if self.process is None:
                self._start()
        deadline = time.monotonic() + START_S
        while not self.ready.wait(POLL_S):
            with self._lock:
                if time.monotonic() > deadline or (self.process is None and self._restart_at is None):
                    return

    def stop(self, number: int = signal.SIGTERM) -> None:
        """End the program with this signal, and then whatever it has left. It is not restarted."""
        with self._lock:
            process = self.process
            self.process = None
            self._restart_at = None
            self.ready.clear()
        if process is None:
            return
        if number != signal.SIGKILL:
            process.send(number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.popen.wait(STOP_S)
        if process.popen.poll() is None:
            process.kill_tree()

    def send(self, number: int) -> None:
        process = self.process
        if process is not None:
            process.send(number)

    def close(self) -> None:
        self.stop(signal.SIGKILL)
        self._is_closed = True

    def _start(self) -> None:
        self._restart_at = None
        self._watchdog_s = WATCHDOG_S
        self.process = self._spawn(self._env)

    def _supervise(self) -> None:
        with self._socket:
            while not self._is_closed:
                with contextlib.suppress(TimeoutError):
                    self._handle(self._socket.recv(4096).decode())
                with self._lock:
                    self._check()

    def _handle(self, message: str) -> None:
        for name, _, value in (line.partition("=") for line in message.splitlines()):
            if name in ("READY", "WATCHDOG", "WATCHDOG_USEC"):
                self._pinged_at = time.monotonic()
            if name == "READY" and self.process is not None:
                self.ready.set()
            elif name == "WATCHDOG_USEC":
                self._watchdog_s = int(value) / 1e6

    def _check(self) -> None:
        now = time.monotonic()
        if self.process is None:
            if self._restart_at is not None and now >= self._restart_at:
                self._start()
            return
        if self.ready.is_set() and now - self._pinged_at > self._watchdog_s:
            self._note(f"the watchdog ends {self.name}")
            self.process.kill_tree()
        status = self.process.popen.poll()
        if status is not None:
            self._note(f"{self.name} exited with status {status}")
            self.process = None
            self.ready.clear()
            if status not in (0, NO_RESTART_STATUS):
                self._restart_at = now + RESTART_S
