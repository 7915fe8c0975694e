"""Requests of every kind, most of them wrong, to every route. `make fuzz-api` sends a million."""

from __future__ import annotations

import pytest

from tests.fuzz.api import fuzz
from tests.support.processes import Processes

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.timeout(300)]


def test_every_route_answers_whatever_it_is_sent(processes: Processes) -> None:
    told = fuzz(processes.dev("fuzzed"), seed=1, count=5000)
    assert {"200", "400", "404", "405", "500"} < told.keys()
