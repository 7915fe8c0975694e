"""Routine events in the phase `final` of a live migration. `migration/events.py` has the events."""

from tests.programs.migration.forms import MARKS, run_events

pytestmark = MARKS


def test_routine_events_break_neither_locks_nor_dns_nor_the_way_back():
    run_events("final")
