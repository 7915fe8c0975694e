"""Earlier releases, to run beside this version. Each comes from its commit, or from a wheel in `tests/releases/`.

See docs/contributing/releasing.md.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.wire.feature_level import HELD_LEVEL_MIN, LEVEL

RELEASES = Path(__file__).resolve().parents[1] / "releases"
#: All tests share one copy of each release, because compiling its modules takes seconds.
UNPACKED = RELEASES.parents[1] / "build/kept-releases"
#: The releases that run in one cluster with this version, oldest first, each with its feature level.
LEVELS = {
    "0.1.0": 2,
    "0.2.0.dev0": 3,
    "0.2.0": 4,
    "0.3.0.dev0": 5,
    "0.3.0": 6,
    "0.4.0.dev0": 6,
    "0.4.0": 7,
    "0.5.0.dev0": 7,
    "0.5.0.dev1": 8,
    "0.5.0": 9,
    "0.6.0": 10,
    "0.7.0": 11,
}
#: The commits of the releases that have no wheel here. Tests that run one skip if the checkout lacks its commit.
COMMITS = {
    "0.4.0.dev0": "454b349206b7d74b55f4927ae866e1573be35d6e",
    "0.4.0": "b94f681cc671c23feee356ad62f8758fdfbf3acd",
    "0.5.0.dev0": "783695638ee59419901827ef1813af5094233a50",
    "0.5.0.dev1": "de6a38f2b89733be05858cdc3049be01c85b8a8c",
    "0.5.0": "32d9e892195e84f485c5862daf00e2406f35407b",
    "0.6.0": "8188ffbb56ff8a92d80f184712f77f44fe0ae21d",
    "0.7.0": "d4864fa505f6258dc98561263efddd1dcdf288d0",
}
VERSIONS = list(LEVELS)
#: The first release of the feature level before this version's. `VERSIONS[-1]` may have this version's level.
PREVIOUS_LEVEL_VERSION = next(version for version, level in LEVELS.items() if level == LEVEL - 1)
#: The releases to which a cluster with `max_feature_level` can return.
HELD_VERSIONS = [version for version, level in LEVELS.items() if level >= HELD_LEVEL_MIN]
#: The build with feature level 1. It also calls itself 0.1.0, so its wheel is in a directory of this name.
LEVEL_1 = "level-1"


def versions_with_long(*in_ci: str, among: list[str] = VERSIONS) -> list[Any]:
    """Return releases as the parameters of an expensive test. All but those `in_ci` are marked `long`."""
    return [pytest.param(version, marks=() if version in in_ci else pytest.mark.long) for version in among]


def release(version: str, into: Path) -> dict[str, str]:
    """Install a release in a directory. Returns the environment in which `rostra` and its child processes run it."""
    if not (hasattr(os, "memfd_create") and hasattr(os, "pidfd_open")):
        pytest.skip("releases up to 0.3.0 refuse this build of Python")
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
    directory = UNPACKED / COMMITS.get(version, version)
    if not directory.exists():
        UNPACKED.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=UNPACKED) as staging:
            staged = Path(staging, version)
            if version in COMMITS:
                _extract_commit(COMMITS[version], staged)
            else:
                _extract_wheel(version, staged)
            with suppress(OSError):  # a parallel test has unpacked it meanwhile
                staged.rename(directory)
    return directory.resolve(strict=True)


def _extract_commit(commit: str, into: Path) -> None:
    """Copy a commit's package as its wheel would have it, with directories in place of the symlinks."""
    git = ["git", f"--git-dir={RELEASES.parents[1] / '.git'}"]
    if not shutil.which("git") or subprocess.run([*git, "cat-file", "-e", commit], capture_output=True).returncode:
        pytest.skip("this release is built from its commit, which needs git and a clone with the full history")
    archive = subprocess.check_output([*git, "archive", commit])
    with tempfile.TemporaryDirectory() as source:
        subprocess.run(["tar", "-xf", "-", "-C", source], input=archive, check=True)
        shutil.copytree(Path(source, "src/rostra"), into / "rostra")


def _extract_wheel(version: str, into: Path) -> None:
    (wheel,) = RELEASES.glob(f"{LEVEL_1}/*.whl" if version == LEVEL_1 else f"rostra-{version}-*.whl")
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(into)
