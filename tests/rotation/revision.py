"""The name of the version of the source that is under test."""

from __future__ import annotations

import hashlib
import subprocess
from contextlib import suppress
from pathlib import Path


def revision(root: Path) -> str:
    """Return the commit of a clone, or a hash of the product's and the tests' Python files in an export."""
    # Without --git-dir, an export inside another repository would get that repository's commit.
    command = ["git", f"--git-dir={root / '.git'}", "rev-parse", "--verify", "HEAD"]
    with suppress(OSError, subprocess.CalledProcessError):
        return subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL).strip()
    digest = hashlib.sha256()
    for directory in sorted([*root.glob("src/rostra/*/"), root / "tests"]):
        for path in sorted(directory.rglob("*.py")):
            if "node_modules" not in path.parts:
                digest.update(path.read_bytes())
    return digest.hexdigest()
