"""Keep the parts of a bundle between builds, in `build/cache` or in ROSTRA_BUILD_CACHE.

A part is named after a digest of its inputs and of the builder, so a stale one is never used. Builds may run at once.
"""

import fcntl
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPO = HERE.parents[1]
CACHE = Path(os.environ.get("ROSTRA_BUILD_CACHE") or REPO / "build/cache").resolve()
#: The versions of the tools.
CONSTRAINTS = REPO / "constraints.txt"
_BUILDER = [HERE / f"{name}.py" for name in ("build_cache", "bundle", "elf", "interpreter", "wheels")]
_UNUSED_S = 7 * 86400


def part(name: str, inputs: Iterable[Path], make: Callable[[Path], object]) -> Path:
    """Return the directory of a part, which callers must not change. If it is missing, `make` fills an empty one."""
    directory = CACHE / "parts" / f"{name}-{digest([*_BUILDER, CONSTRAINTS, *inputs], REPO)}"
    directory.parent.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            partial = directory.with_name(f"{name}-partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            make(partial)
            for path in (partial, *partial.rglob("*")):
                path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
            partial.rename(directory)
        os.utime(directory)
        for other in directory.parent.glob(f"{name}-{'?' * 12}"):
            if other.stat().st_mtime < time.time() - _UNUSED_S:
                shutil.rmtree(other.rename(other.with_name(f"{other.name}-unused")))
    return directory


def digest(files: Iterable[Path], root: Path) -> str:
    """Return 12 hexadecimal digits that depend on the contents of the files, and on their paths below `root`."""
    total = hashlib.sha256()
    for file in sorted(files):
        total.update(bytes(file.relative_to(root)) + b"\0" + hashlib.sha256(file.read_bytes()).digest())
    return total.hexdigest()[:12]


def files_in(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.is_file())
