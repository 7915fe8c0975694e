"""Routine events while Rostra is the home of a live migration. `migration/events.py` has the events."""

from __future__ import annotations

import pytest

from tests.programs.migration.forms import MARKS, run_events

pytestmark = MARKS


# Each phase has its own run, because the event `own-ports` happens only once in a run.
@pytest.mark.parametrize("phase", ["writing-behind", "final"])
def test_routine_events_break_neither_locks_nor_dns_nor_the_way_back(phase):
    run_events(phase)
