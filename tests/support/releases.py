"""Earlier releases, to run beside this version. Their wheels are in `tests/releases/`; see CONTRIBUTING.md."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path

RELEASES = Path(__file__).resolve().parents[1] / "releases"
#: The releases that run in one cluster with this version, oldest first, each with its feature level.
LEVELS = {"0.1.0": 2, "0.2.0.dev0": 3}
VERSIONS = list(LEVELS)
#: The build with feature level 1. It also calls itself 0.1.0, so its wheel is in a directory of this name.
LEVEL_1 = "level-1"


def release(version: str, into: Path) -> dict[str, str]:
    """Unpack a release, once. Returns the environment in which `rostra` and its child processes run that release."""
    directory = into / f"rostra-{version}"
    if not directory.exists():
        (wheel,) = RELEASES.glob(f"{LEVEL_1}/*.whl" if version == LEVEL_1 else f"rostra-{version}-*.whl")
        with zipfile.ZipFile(wheel) as packed:
            packed.extractall(directory)
    # The first process compiles the modules, and all later ones start faster.
    return {"PYTHONPATH": str(directory), "PYTHONDONTWRITEBYTECODE": ""}


def run_in(environment: dict[str, str], script: str, stdin: bytes = b"") -> bytes:
    """Run a Python script that imports the release of `environment`, and return its output."""
    command = [sys.executable, "-P", "-c", script]
    done = subprocess.run(command, input=stdin, capture_output=True, env={**os.environ, **environment}, timeout=60)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout
