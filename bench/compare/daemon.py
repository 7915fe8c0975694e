"""Runs a program in the background for the duration of a block."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench.processes import ENVIRONMENT
from tests.support.processes import start


@contextmanager
def daemon(command: Sequence[str | Path], log: Path, environment: Mapping[str, str] = ENVIRONMENT) -> Iterator[int]:
    """Give the program's PID, and kill it and its descendants afterwards. An error prints the end of its log."""
    log.unlink(missing_ok=True)
    process = start(command, log, environment)
    try:
        yield process.pid
    except Exception:
        print(f"-- {log.stem}", *log.read_text(errors="replace").splitlines()[-5:], sep="\n", file=sys.stderr)
        raise
    finally:
        process.kill_tree()
