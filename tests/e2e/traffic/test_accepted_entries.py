"""The real Envoy accepts the resources of all config entries that a write accepts."""

from bisect import bisect_left
from pathlib import Path

import pytest

from rostra.mesh.entries import KINDS
from tests.support.mesh.static_envoy import PROXIES, Entries, compiled_for, rejection, static_config
from tests.support.mesh.unusual_entries import unusual_entries
from tests.support.traffic import needs_envoy

pytestmark = needs_envoy
CHANGES = 150


def failure(entries: Entries, directory: Path) -> str:
    proxies = [compiled_for(kind, entries) for kind in PROXIES]
    crashes = [text for one in proxies for text, _ in one.problems if "cannot be configured" in text]
    try:
        return "; ".join(crashes) or rejection(static_config(proxies, entries), directory)
    except ValueError as error:
        return str(error)


@pytest.mark.seeds(0, 1, long=range(2, 10))
def test_envoy_accepts_every_entry_that_a_write_accepts(seed: int, tmp_path: Path) -> None:
    steps = list(unusual_entries(seed, CHANGES))
    assert {kind for kind, _ in steps[-1][1]} == KINDS.keys()

    if failure(steps[-1][1], tmp_path):
        change, entries = steps[bisect_left(steps, True, key=lambda step: bool(failure(step[1], tmp_path)))]
        pytest.fail(f"after {change}\n{failure(entries, tmp_path)}")
