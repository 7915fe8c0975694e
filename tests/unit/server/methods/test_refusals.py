"""The leader's memory of refused registrations."""

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.server.methods.node_reports import KEPT_S, REFUSALS_LISTED_MAX, ROWS_MAX, Refusals, checked_refusals
from rostra.wire.conventions.refusals import OF_NODE_MAX, TEXT_CHARS_MAX
from rostra.wire.errors import BadRequest

ROW = ("web-1", "web", "denied")


def test_report_expires_unless_it_is_repeated() -> None:
    refusals = Refusals()
    refusals.take("c1", (ROW,), 0.0)
    assert refusals.listed(EVERYTHING, "WEB", KEPT_S - 1) == [("c1", *ROW)]
    assert refusals.listed(EVERYTHING, "web", KEPT_S) == []


def test_oldest_reports_are_dropped_at_the_limit() -> None:
    refusals = Refusals()
    for n in range(ROWS_MAX + 1):
        refusals.take(f"c{n}", (ROW,), 0.0)
    listed = refusals.listed(EVERYTHING, "", 0.0)
    assert listed[0][0] == "c1"
    assert len(listed) == REFUSALS_LISTED_MAX


@pytest.mark.parametrize(
    "rows", [None, (ROW[:2],), ((1, 2, 3),), (("a", "b", "c" * (TEXT_CHARS_MAX + 1)),), (ROW,) * (OF_NODE_MAX + 1)]
)
def test_malformed_report_is_refused(rows: object) -> None:
    with pytest.raises(BadRequest):
        checked_refusals(rows)
