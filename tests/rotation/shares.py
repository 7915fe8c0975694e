"""A pytest plugin that divides the tests marked `nightly` into shares, of which each CI run takes one.

A *group* is a set of tests that run together. The `nightly` tests of a file are one group, because they share fixtures
and may depend on their order. In this directory, each test is a group.
A *share* is a set of groups whose recorded durations add up to at most `SHARE_S`.

A group's share depends only on its name and on `durations.json`, so all stages agree, whatever they collect.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from pathlib import Path

import pytest

DURATIONS = Path(__file__).with_name("durations.json")
#: A lower limit gives shorter runs and more shares. A group that takes longer has a share of its own.
SHARE_S = 360
INDEPENDENT_TESTS = "tests/rotation/"


class Shares:
    """The assignment of every possible group to exactly one share."""

    def __init__(self, durations_s: Mapping[str, float]) -> None:
        self.totals_s = [0.0]
        self._numbers: dict[str, int] = {}
        for group in sorted(durations_s, key=lambda group: (-durations_s[group], group)):
            shortest_s = min(self.totals_s)
            if shortest_s and shortest_s + durations_s[group] > SHARE_S:
                self.totals_s.append(0.0)
            number = self.totals_s.index(min(self.totals_s))
            self.totals_s[number] += durations_s[group]
            self._numbers[group] = number

    def __len__(self) -> int:
        return len(self.totals_s)

    def number_of(self, name: str) -> int:
        """Return the share of a recorded group. A new group or a commit gets its share by a hash."""
        return self._numbers.get(name, zlib.crc32(name.encode()) % len(self))


def recorded_durations() -> dict[str, float]:
    return json.loads(DURATIONS.read_text())


def group_of(node_id: str) -> str:
    return node_id if node_id.startswith(INDEPENDENT_TESTS) else node_id.partition("::")[0]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", type=int, metavar="N", help="omit the `nightly` tests of all other shares")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    shares = Shares(recorded_durations())
    number = config.getoption("share")
    if number not in (None, *range(len(shares))):
        raise pytest.UsageError(f"there is no share {number}: choose from 0 to {len(shares) - 1}")
    omitted = set()
    for item in items:
        if item.get_closest_marker("nightly") and not item.get_closest_marker("long"):
            group = group_of(item.nodeid)
            item.user_properties.append(("group", group))  # for the JUnit file, from which durations are recorded
            if number not in (None, shares.number_of(group)):
                omitted.add(item)
        elif (marker := item.get_closest_marker("replaced_by")) and number in map(shares.number_of, marker.args):
            omitted.add(item)
    config.hook.pytest_deselected(items=list(omitted))
    items[:] = [item for item in items if item not in omitted]
    # These take minutes on one worker. If they started last, the other workers would be idle.
    items.sort(key=lambda item: not item.nodeid.startswith(INDEPENDENT_TESTS))
