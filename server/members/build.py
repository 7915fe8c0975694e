"""Identifies the code that a server runs. Only servers of one build compare their checksums."""

from __future__ import annotations

import functools
import os
import platform
from hashlib import blake2b
from pathlib import Path

import rostra


@functools.cache
def build_id() -> str:
    """Return the versions of Rostra and Python, and a hash of Rostra's source, because many commits share a version.

    Call this at the start of the process, before an upgrade can replace the files.
    """
    return f"{rostra.__version__} {platform.python_version()} {source_hash(Path(rostra.__file__).parent)}"


def source_hash(package: Path) -> str:
    """Return a hash of the package's Python files, wherever it is installed. Without readable files, it is random."""
    names = sorted(
        f"{directory}/{name}"
        for directory, _, files in os.walk(package, followlinks=True)  # a checkout has symlinks
        for name in files
        if name.endswith(".py")
    )
    digest = blake2b(b"" if names else os.urandom(16), digest_size=8)
    for name in names:
        digest.update(os.fsencode(name.removeprefix(str(package))) + b"\0")
        try:
            with open(name, "rb", buffering=0) as file:
                digest.update(file.read())
        except OSError:
            digest.update(os.urandom(16))
    return digest.hexdigest()
