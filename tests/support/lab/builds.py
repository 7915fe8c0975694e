"""Packages of this checkout. The pytest processes of one run build each once, in the directory ROSTRA_BUILDS."""

import atexit
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from tests.support.processes import REPO, run

_BUILD_S = 600


def built(target: str, *variables: str) -> Path:
    """Return the last file that `make` builds, in a directory with the others."""
    directory = _builds() / "-".join((target, *variables)).replace(" ", "_")
    last = directory / "last"
    with locked(REPO / "build/packages"):  # all targets write to build/
        if not last.exists():
            done = run(["make", "-s", "-C", str(REPO), target, *variables], timeout_s=_BUILD_S)
            assert done.status == 0, done.out + done.err
            directory.mkdir(exist_ok=True)
            files = [REPO / word for word in done.out.split() if (REPO / word).is_file()]
            for file in files:
                shutil.copy(file, directory)
            last.symlink_to(files[-1].name)
    return last.resolve()


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep other processes from building the same path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_name(f"{path.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@cache
def _builds() -> Path:
    if shared := os.environ.get("ROSTRA_BUILDS"):
        return Path(shared)
    own = tempfile.mkdtemp(prefix="rostra-builds-")
    atexit.register(shutil.rmtree, own)
    return Path(own)
