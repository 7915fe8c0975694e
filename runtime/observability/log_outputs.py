"""Copies of the process log in a rotated file and in syslog.

An agent and its server process write to the same file. Each appends whole lines, and rotates the file under a lock. If
the other process or logrotate has renamed the file, writing continues in a new file of the configured name. A failing
output never stops the process: one warning goes to standard error, and the output is retried later. The lines that
any output misses are counted, and reported as a condition.
"""

import errno
import fcntl
import os
import re
import socket
import stat
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from typing import NamedTuple

from rostra.runtime.observability import conditions, log_queue
from rostra.runtime.observability import log as logging

log = logging.get("log")

#: The names are Consul's, so that log shippers and syslog filters keep matching.
FILE_NAME = "consul.log"
SYSLOG_TAG = "consul"
SYSLOG_SOCKET = "/dev/log"
RETRY_S = 10.0
_SYSTEM_FACILITIES = [
    "KERN",
    "USER",
    "MAIL",
    "DAEMON",
    "AUTH",
    "SYSLOG",
    "LPR",
    "NEWS",
    "UUCP",
    "CRON",
    "AUTHPRIV",
    "FTP",
]
FACILITIES = {name: code for code, name in enumerate(_SYSTEM_FACILITIES)} | {f"LOCAL{n}": 16 + n for n in range(8)}
#: Consul logs its info level as NOTICE, and debug as INFO.
_SEVERITIES = {"trace": 7, "debug": 6, "info": 5, "warn": 4, "err": 3}
_REMEDIES = {
    "log_file": "Check that the file system of `log_file` responds, has free space and is writable for this user.",
    "syslog": f"Check that the syslog daemon reads {SYSLOG_SOCKET}, or disable `enable_syslog`.",
}


class LogOutputs(NamedTuple):
    """The settings of the log file and syslog.

    `max_files` rotated files are kept (0: all, -1: none). An empty `file` or `syslog_facility` disables that output.
    """

    file: str = ""
    rotate_bytes: int = 0
    rotate_s: float = 86_400.0
    max_files: int = 0
    syslog_facility: str = ""


def open_outputs(outputs: LogOutputs) -> None:
    """Send all further lines of this process to these outputs, besides standard error."""
    log_queue.on_drop = _report_dropped
    copies: list[Callable[[str, str], None]] = []
    if outputs.file:
        queue = log_queue.LogQueue("log_file", LogFile(outputs).write_lines)
        copies.append(lambda _level, line: queue.put(_encoded(f"{line}\n")))
    if outputs.syslog_facility:
        copies.append(Syslog(outputs.syslog_facility))
    logging.copy_to(copies)


def _report_dropped(output: str, total: int) -> None:
    conditions.record(
        f"log output {output}",
        f"{total} lines were dropped since the process started, because the output was blocked or failed",
        _REMEDIES.get(output, "Check the program that reads it, such as journald or a log shipper, and its disk."),
        for_s=conditions.EVENT_S,
    )


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "backslashreplace")


class _Output:
    """A log output, which is called with the level and text of each line, on any thread."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._lock = threading.RLock()
        self._retry_at: float | None = None  # None while it works

    def __call__(self, level: str, line: str) -> None:
        self._try_write(level, _encoded(line))

    def _try_write(self, level: str, line: bytes) -> bool:
        with self._lock:
            if self._retry_at is not None and self._now() < self._retry_at:
                return False
            try:
                is_written = self._write(level, line)
                self._retry_at = None
                return is_written
            except OSError as e:
                is_new = self._retry_at is None
                self._retry_at = self._now() + RETRY_S
                reason = e.strerror or str(e)
        if is_new:
            self._warn(reason)
        return False

    def _write(self, level: str, line: bytes) -> bool:
        raise NotImplementedError

    def _warn(self, reason: str) -> None:
        raise NotImplementedError


class LogFile(_Output):
    """A rotated log file: `NAME.log` is the current one, and `NAME-NANOSECONDS.log` are the older ones."""

    def __init__(self, outputs: LogOutputs, now: Callable[[], float] = time.monotonic) -> None:
        super().__init__(now)
        self._outputs = outputs
        self._file: tuple[int, int] | None = None  # device and inode of the file that was written last
        self._since = 0.0

    def write_lines(self, lines: bytes) -> bool:
        """Append lines, each with its newline, and return whether that succeeded. Blocks if the file system hangs."""
        return self._try_write("", lines.removesuffix(b"\n"))

    @cached_property
    def _path(self) -> str:
        given = self._outputs.file
        is_directory = given.endswith("/") or os.path.isdir(given)
        return os.path.abspath(os.path.join(given, FILE_NAME) if is_directory else given)

    def _write(self, level: str, line: bytes) -> bool:
        # Opening it for each line costs a few microseconds, and needs no signal after another process has renamed it.
        for may_rotate in (True, False):
            is_new = not os.path.exists(self._path)
            fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK | os.O_NOCTTY, 0o640)
            try:
                if is_new:  # whatever the umask is, a log shipper in the agent's group can read it
                    with suppress(OSError):
                        os.fchmod(fd, 0o640)
                about = os.fstat(fd)
                if self._file != (about.st_dev, about.st_ino) or not about.st_size:
                    self._file = (about.st_dev, about.st_ino)
                    self._since = self._now()
                if not (may_rotate and self._is_due(about) and self._rotate(fd, about)):
                    return os.write(fd, line + b"\n") > len(line)
            finally:
                os.close(fd)
        return False

    def _is_due(self, about: os.stat_result) -> bool:
        is_full = 0 < self._outputs.rotate_bytes <= about.st_size
        is_old = 0 < self._outputs.rotate_s <= self._now() - self._since
        return (is_full or is_old) and stat.S_ISREG(about.st_mode) and not os.path.islink(self._path)

    def _rotate(self, fd: int, about: os.stat_result) -> bool:
        """Rotate the log file. Return False if another process is rotating it now; the line then goes to the
        old file.
        """
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        with suppress(FileNotFoundError):
            if os.path.samestat(about, os.stat(self._path)):
                stem, suffix = os.path.splitext(self._path)
                os.rename(self._path, f"{stem}-{time.time_ns()}{suffix or '.log'}")
                self._prune(stem, suffix or ".log")
        return True

    def _prune(self, stem: str, suffix: str) -> None:
        if not self._outputs.max_files:
            return
        directory, name = os.path.split(stem)
        rotated = re.compile(rf"{re.escape(name)}-\d{{19}}{re.escape(suffix)}")
        newest_first = sorted(filter(rotated.fullmatch, os.listdir(directory)), reverse=True)
        for old in newest_first[max(0, self._outputs.max_files) :]:
            os.unlink(os.path.join(directory, old))

    def _warn(self, reason: str) -> None:
        log.warn(
            "cannot write log_file; the log still goes to standard error",
            file=self._path,
            reason=reason,
            fix="free disk space, or make its directory writable for this user;"
            " under systemd, add it to the unit's ReadWritePaths=",
        )


class Syslog(_Output):
    """The local syslog daemon. Logging never blocks: lines that the daemon does not take are dropped and counted."""

    def __init__(self, facility: str, path: str = SYSLOG_SOCKET, now: Callable[[], float] = time.monotonic) -> None:
        super().__init__(now)
        self._facility = FACILITIES[facility]
        self._path = path
        self._stream: socket.socket | None = None
        self._dropped = 0
        self._reported = 0
        self._report_at = 0.0

    def __call__(self, level: str, line: str) -> None:
        if not self._try_write(level, _encoded(line)):
            log_queue.count_dropped("syslog", 1)
        if self._dropped > self._reported and self._now() >= self._report_at:
            self._reported = self._dropped
            self._report_at = self._now() + RETRY_S
            log.warn("syslog is too slow and has missed lines; standard error has them", total=self._dropped)

    def _write(self, level: str, line: bytes) -> bool:
        head = f"<{self._facility * 8 + _SEVERITIES[level]}>{time.ctime()[4:19]} {SYSLOG_TAG}[{os.getpid()}]: "
        try:
            self._send(head.encode() + line)
        except BlockingIOError:
            self._dropped += 1
            return False
        return True

    def _send(self, message: bytes) -> None:
        """Send a datagram, or a line if the daemon listens on a stream socket."""
        if self._stream is not None:
            with suppress(ConnectionError):
                if self._stream.send(message + b"\n") > len(message):
                    return
            # The daemon has restarted, or has taken only a part of the line.
            self._stream.close()
            self._stream = None
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
                sender.sendto(message, self._path)
        except OSError as error:
            if error.errno != errno.EPROTOTYPE:
                raise
            with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as stream:
                stream.connect(self._path)
                stream.sendall(message + b"\n")
                self._stream = stream.dup()

    def _warn(self, reason: str) -> None:
        log.warn("cannot write to syslog; the log still goes to standard error", socket=self._path, reason=reason)
