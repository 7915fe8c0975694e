"""The leader's memory of proxy counters is limited."""

from typing import Any

import pytest

from rostra.server.methods.node_reports import (
    CANARY_KEPT_S,
    CANARY_OF_NODE_MAX,
    CANARY_ROWS_MAX,
    CanaryStats,
    checked_canary_stats,
)
from rostra.wire.errors import BadRequest

ROW = ("api", "v2", "shared", (3, 1))


def test_report_is_kept_until_it_expires_or_is_evicted() -> None:
    stats = CanaryStats()
    stats.take("n", checked_canary_stats((ROW,)), 0)
    assert stats.of("API", 1) == [("n", *ROW[1:])]
    assert stats.of("api", CANARY_KEPT_S) == []
    for n in range(CANARY_ROWS_MAX // CANARY_OF_NODE_MAX + 1):
        stats.take(str(n), (("other", *ROW[1:]),) * CANARY_OF_NODE_MAX, 0)
    assert stats.of("api", 1) == []


@pytest.mark.parametrize("rows", [None, (ROW,) * 257, (ROW[1:],), ((*ROW[:3], (-1,)),), (("x" * 256, *ROW[1:]),)])
def test_malformed_report_is_refused(rows: Any) -> None:
    with pytest.raises(BadRequest):
        checked_canary_stats(rows)
