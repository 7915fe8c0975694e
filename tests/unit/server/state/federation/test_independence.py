"""The raise of an old cluster's feature level records whether its site is independent."""

import pytest

from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.mesh.ca import SetRoot
from rostra.server.state.mesh.intention import SetIntention
from rostra.wire.feature_level import FIRST_LEVEL, OLDEST_LEVEL
from tests.support.state.log import Log
from tests.support.state.samples import ROOT


@pytest.mark.parametrize(
    ("created_at", "later_levels", "is_independent"),
    [(FIRST_LEVEL, (), True), (3, (), True), (4, (5,), True), (5, (), False), (OLDEST_LEVEL, (), False)],
)
def test_empty_cluster_is_independent_only_if_it_is_older_than_links(
    early_log: Log, created_at: int, later_levels: tuple[int, ...], is_independent: bool
) -> None:
    early_log.do(RaiseLevel(created_at))
    early_log.do(SetRoot(ROOT, "KEY"))

    for level in (*later_levels, OLDEST_LEVEL):
        early_log.do(RaiseLevel(level))

    assert bool(early_log.store.tables.independence.rows) == is_independent


def test_raise_frees_a_site_that_recorded_a_primary_but_never_replicated(early_log: Log) -> None:
    early_log.do(RaiseLevel(5))
    early_log.do(SetIntention("web", "db", "allow"))
    early_log.do(SetPrimary("dc2"))
    assert early_log.store.tables.primary.rows

    early_log.do(RaiseLevel(OLDEST_LEVEL))

    assert early_log.store.tables.independence.rows
    assert not early_log.store.tables.primary.rows
