"""The recorded times of a suite, in `times/`. Durations order the groups, and CPU times show growth."""

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.tiers.definitions import Group
from tests.tiers.results import Result

#: Shorter groups are not recorded.
RECORDED_MIN_S = 5
_UNRECORDED_S = 2
#: A directory is flagged if it exceeds its recorded figure by this factor and by these seconds.
_GROWTH_FACTOR = 1.25
_GROWTH_S = 10


@dataclass
class Times:
    cpu_s: dict[str, int] = field(default_factory=dict)  # by directory
    seconds: dict[str, int] = field(default_factory=dict)  # by group

    @classmethod
    def of(cls, results: Mapping[Group, Result]) -> Times:
        cpu_s: Counter[str] = Counter()
        for group, result in results.items():
            cpu_s[group.directory] += result.cpu_s
        return cls(
            {directory: round(seconds) for directory, seconds in cpu_s.items()},
            {str(group): round(one.seconds) for group, one in results.items() if one.seconds >= RECORDED_MIN_S},
        )

    @classmethod
    def load(cls, file: Path) -> Times:
        return cls(**json.loads(file.read_text())) if file.exists() else cls()

    def save(self, file: Path) -> None:
        file.write_text(json.dumps(asdict(self), indent=1, sort_keys=True) + "\n")

    def expected_s(self, group: Group) -> int:
        return self.seconds.get(str(group), _UNRECORDED_S)


def cpu_table(measured: Times, recorded: Times) -> str:
    """Return a table of each directory's CPU seconds beside its recorded figure."""
    rows = [(name, seconds, recorded.cpu_s.get(name)) for name, seconds in sorted(measured.cpu_s.items())]
    rows.append(("total", sum(row[1] for row in rows), sum(row[2] or 0 for row in rows) or None))
    lines = [f"{'CPU seconds':30} {'now':>6} {'recorded':>9}"]
    for name, now_s, recorded_s in rows:
        has_grown = recorded_s is not None and now_s > max(recorded_s * _GROWTH_FACTOR, recorded_s + _GROWTH_S)
        lines.append(f"{name:30} {now_s:6} {'-' if recorded_s is None else recorded_s:>9}{'  grown' * has_grown}")
    return "\n".join(lines)
