"""A disk whose syncs are slow or fail, for real processes: `slow_sync.c`, compiled once and loaded by LD_PRELOAD.

Without a C compiler there is none; callers say so and go without.
"""

import shutil
import subprocess
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")
#: `gnu2x` is C23, under the name that Debian 12's GCC knows too.
_C_OPTIONS = ("-std=gnu2x", "-O1", "-Wall", "-Werror", "-shared", "-fPIC")


class SlowSync:
    """The simulated disk behaviour of a process and its children, which must be started with `env`."""

    def __init__(self, library: Path, control: Path) -> None:
        self._control = control
        self._marks = Path(f"{control}.marks")
        self.env = {"LD_PRELOAD": str(library), "SLOW_SYNC_FILE": str(control)}

    def slow(self, ms: int, errno: int = 0) -> None:
        """Each sync takes `ms` longer, and fails when `errno` is given."""
        self._marks.unlink(missing_ok=True)
        new = self._control.with_suffix(".new")
        new.write_text(f"{ms} {errno}")
        new.rename(self._control)

    def disturbed_syncs(self) -> int:
        """Return how many syncs have begun since the last call of `slow`."""
        return self._marks.stat().st_size if self._marks.exists() else 0

    def normal(self) -> None:
        """End the fault, also for the syncs that are waiting."""
        self._control.unlink(missing_ok=True)


def compiled(directory: Path, source: Path = SOURCE) -> Path | None:
    """The library, made in `directory`; None where there is no C compiler."""
    compiler = shutil.which("gcc") or shutil.which("cc")
    if compiler is None:
        return None
    library = directory / f"{source.stem}.so"
    if not library.exists():
        subprocess.run(
            [compiler, *_C_OPTIONS, "-o", str(library), str(source), "-ldl"],
            check=True,
            timeout=60,
        )
    return library
