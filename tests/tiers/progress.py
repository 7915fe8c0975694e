"""The groups that an unfinished run of the release tier has passed.

A pass counts until the group's own file changes. Other changes are listed, and a person decides what to repeat.
"""

import hashlib
import json
import subprocess
from pathlib import Path

from tests.tiers.definitions import Group
from tests.tiers.results import Result


class Progress:
    def __init__(self, file: Path, repo: Path) -> None:
        self.file = file
        self._repo = repo
        if file.exists():
            saved = json.loads(file.read_text())
        else:
            saved = {"first_commit": self._git("rev-parse", "--short", "HEAD").strip(), "elapsed_s": 0, "passed": {}}
        self.first_commit: str = saved["first_commit"]
        self.earlier_s: int = saved["elapsed_s"]
        self._passed: dict[str, str] = saved["passed"]  # the file's digest, the seconds and the CPU seconds

    def passed(self, group: Group) -> Result | None:
        """Return the times of a group whose pass still counts."""
        digest, *times = self._passed.get(str(group), "none").split()
        if digest != self._digest(group):
            return None
        return Result(seconds=float(times[0]), cpu_s=float(times[1]))

    def add(self, group: Group, result: Result) -> None:
        if result.failed or result.flaky:
            self.forget(group)
        else:
            self._passed[str(group)] = f"{self._digest(group)} {result.seconds:.1f} {result.cpu_s:.1f}"

    def forget(self, group: Group) -> None:
        self._passed.pop(str(group), None)

    def save(self, elapsed_s: float) -> None:
        saved = {
            "first_commit": self.first_commit,
            "elapsed_s": self.earlier_s + round(elapsed_s),
            "passed": self._passed,
        }
        partial = self.file.with_suffix(".partial")
        partial.write_text(json.dumps(saved, indent=1, sort_keys=True) + "\n")
        partial.replace(self.file)

    def changed_directories(self) -> list[str]:
        """Return the directories whose code has changed since the run began, apart from the test files."""
        paths = map(Path, self._git("diff", "--name-only", self.first_commit, "--", ".", ":!tests/tiers").splitlines())
        return sorted({str(one.parent) for one in paths if one.suffix != ".md" and not one.name.startswith("test_")})

    def _digest(self, group: Group) -> str:
        return hashlib.sha256((self._repo / group.path).read_bytes()).hexdigest()[:12]

    def _git(self, *arguments: str) -> str:
        """Return the output, which is empty in an export without history."""
        return subprocess.run(["git", *arguments], cwd=self._repo, capture_output=True, text=True, check=False).stdout
