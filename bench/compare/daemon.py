"""Runs a program in the background for the duration of a block."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.processes import ENVIRONMENT, descendants, send


@contextmanager
def daemon(command: Sequence[str | Path], log: Path, environment: Mapping[str, str] = ENVIRONMENT) -> Iterator[int]:
    """Give the program's PID, and kill it and its descendants afterwards. An error prints the end of its log."""
    with open(log, "wb") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, start_new_session=True
        )
    try:
        yield process.pid
    except Exception:
        print(f"-- {log.stem}", *log.read_text(errors="replace").splitlines()[-5:], sep="\n", file=sys.stderr)
        raise
    finally:
        for pid in descendants(process.pid):
            send(pid, signal.SIGKILL)
        process.kill()
        process.wait()
