"""Find the differences from a recording, and match them with the entries that give their reasons."""

import re
import tomllib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tests.replay.facts import PRESENT, Facts
from tests.replay.recordings import Recording
from tests.support.releases import RELEASES

ENTRIES = RELEASES / "differences.toml"


@dataclass(frozen=True)
class Entry:
    scenario: str
    releases: list[str]
    reason: str
    #: A quotation from CHANGELOG.md: what the operator must do, or the change itself if it needs no step.
    step: str
    #: Lines as `differences` returns them, in which `*` stands for any text.
    changes: list[str]


def entries() -> list[Entry]:
    return [Entry(**fields) for fields in tomllib.loads(ENTRIES.read_text())["difference"]]


def differences(recorded: Recording, played: Recording) -> list[str]:
    """Return one line `STEP => FACT: OLD -> NEW` for each recorded fact that is changed or missing."""
    lines = []
    for step, facts in recorded.items():
        if step not in played or (facts and not played[step]):
            lines.append(f"{step} => unknown")
        else:
            lines += [f"{step} => {change}" for change in _changes(facts, played[step])]
    return lines


def problems(found: Sequence[str], listed: Sequence[str]) -> list[str]:
    """Return the differences that are not listed, and the listed changes that no longer occur."""
    unlisted = [line for line in found if not any(matches(change, line) for change in listed)]
    stale = [change for change in listed if not any(matches(change, line) for line in found)]
    return [*(f"no entry: {line}" for line in unlisted), *(f"stale entry: {change}" for change in stale)]


def matches(change: str, line: str) -> bool:
    return re.fullmatch(".*".join(map(re.escape, change.split("*"))), line) is not None


def _changes(old: Facts, new: Facts) -> Iterator[str]:
    """List the changes, without those that only follow from another change."""
    has_other_status = old.get("status") != new.get("status")
    lost_fields: tuple[str, ...] = ()
    for name, value in old.items():
        if name in new and value in (PRESENT, new[name]):
            continue
        if name.startswith("table ") and any(other.startswith(f"{name} | ") for other in new):  # has more columns
            continue
        if name.startswith("as "):
            if name not in new:  # a narrower token has already made the write
                continue
        elif (has_other_status and name != "status") or name.startswith(lost_fields):
            continue
        lost_fields += (f"{name}.", f"{name}[]")
        yield f"{name}: {value} -> {new.get(name, 'missing')}"
