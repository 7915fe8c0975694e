"""Runs `rostra tls`."""

import os
from pathlib import Path

from tests.support.processes import ROSTRA, run


def tls(where: Path, *words: str) -> str:
    done = run([*ROSTRA, "tls", *words], env=dict(os.environ), cwd=where)
    assert done.status == 0, done.err
    return done.out
