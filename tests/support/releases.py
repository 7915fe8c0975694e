"""The supported releases, to run beside this version. Each comes from its wheel in `tests/releases/`.

See docs/contributing/releasing.md.
"""

import os
import subprocess
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path

from rostra.wire.feature_level import LEVEL

RELEASES = Path(__file__).resolve().parents[1] / "releases"
#: All tests share one copy of each release, because compiling its modules takes seconds.
UNPACKED = RELEASES.parents[1] / "build/kept-releases"
#: The releases that run in one cluster with this version, oldest first, each with its feature level.
LEVELS = {"0.7.0": 11, "0.8.0": 12}
#: The commit of each release. Only the lab needs it, for the Ansible collection, which the wheel lacks.
COMMITS = {"0.7.0": "d4864fa505f6258dc98561263efddd1dcdf288d0", "0.8.0": "117bb2c5beab8ac0b1564c1db69dc895df24e38e"}
VERSIONS = list(LEVELS)
#: The first release of the feature level before this version's. `VERSIONS[-1]` may have this version's level.
PREVIOUS_LEVEL_VERSION = next(version for version, level in LEVELS.items() if level == LEVEL - 1)


def release(version: str, into: Path) -> dict[str, str]:
    """Install a release in a directory. Returns the environment in which `rostra` and its child processes run it."""
    directory = into / f"rostra-{version}"
    if not directory.exists():
        into.mkdir(parents=True, exist_ok=True)
        directory.symlink_to(_unpacked(version))
    # The first process compiles the modules, and all later ones start faster.
    return {"PYTHONPATH": str(directory), "PYTHONDONTWRITEBYTECODE": ""}


def run_in(environment: dict[str, str], script: str, stdin: bytes = b"") -> bytes:
    """Run a Python script that imports the release of `environment`, and return its output."""
    command = [sys.executable, "-P", "-c", script]
    done = subprocess.run(command, input=stdin, capture_output=True, env={**os.environ, **environment}, timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def _unpacked(version: str) -> Path:
    directory = UNPACKED / version
    if not directory.exists():
        UNPACKED.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=UNPACKED) as staging:
            staged = Path(staging, version)
            (wheel,) = RELEASES.glob(f"rostra-{version}-*.whl")
            with zipfile.ZipFile(wheel) as packed:
                packed.extractall(staged)
            with suppress(OSError):  # a parallel test has unpacked it meanwhile
                staged.rename(directory)
    return directory.resolve(strict=True)
