"""Compares the lineages of two sites, to find lost changes and rows that were never shared."""

import pytest

from rostra.server.state.federation.lineage import Lineage, LineageRow, discarded, unshared_since_rebuild

PRIMARY = ("dc1", "federation", 1)
#: Its last change has the index 20, in the term that began at the time 200.
SECONDARY = Lineage((PRIMARY, 20), terms=((1, 100, 10), (1, 200, 20), (1, 300, 0)))


@pytest.mark.parametrize(
    ("terms", "is_superseded"),
    [
        pytest.param(((1, 200, 25),), True, id="the term went on"),
        pytest.param(((1, 200, 20), (1, 400, 30)), True, id="a new leader"),
        pytest.param((), True, id="an older release"),
        pytest.param(((2, 400, 30),), True, id="promoted under an older release"),
        pytest.param(((1, 200, 15), (1, 400, 30)), False, id="the end of the term is lost"),
        pytest.param(((1, 100, 10), (1, 400, 30)), False, id="the whole term is lost"),
        pytest.param(((1, 0, 0),), False, id="all terms are lost"),
    ],
)
def test_lost_change_is_superseded_only_with_consent(terms, is_superseded):
    primary = Lineage((PRIMARY, 30), ((PRIMARY, 0, 30, None),), terms=terms)
    assert primary.supersedes(SECONDARY, "dc2") == is_superseded
    assert primary._replace(spans=(discarded(SECONDARY.position, "dc2"),)).supersedes(SECONDARY, "dc2")


def test_rows_of_a_rebuilt_primary_are_unshared_only_above_what_its_successor_had():
    rebuilt = LineageRow((PRIMARY, 20), ((PRIMARY, 0, 20, None),), first_index=1000)
    promoted = (("dc2", "federation", 2), 50, 5000, None)

    assert unshared_since_rebuild(rebuilt, Lineage(spans=((PRIMARY, 0, 30, None), promoted))) == 1000
    assert unshared_since_rebuild(rebuilt, Lineage(spans=((PRIMARY, 1000, 1200, None), promoted))) == 1200
    assert unshared_since_rebuild(rebuilt, Lineage(spans=(promoted,))) is None
