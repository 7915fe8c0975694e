"""When near instances share their requests with far ones."""

from __future__ import annotations

from rostra.agent.mesh.tiers import in_tiers
from rostra.connect_proxy.snapshot import Endpoint

NEAR, FAR, SPARE = Endpoint("near", 1), Endpoint("far", 1), Endpoint("spare", 1, weight=0)


def test_a_tier_spills_over_when_less_than_half_of_it_is_healthy() -> None:
    half = [(0, SPARE), (2, FAR), (0, NEAR), (0, None)]
    assert in_tiers(half) == ((NEAR,), (FAR,), (SPARE,))
    assert in_tiers([*half, (0, None)]) == ((NEAR, FAR), (SPARE,))
    assert in_tiers([(0, None)]) == ()
