"""Sites are upgraded one at a time, so this version must link with the supported releases, and only with those."""

import pytest

from rostra.server.federation.link.site_card import card_problem, link_level
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL, OLDEST_LEVEL

#: The `level` in the cards of all releases from 0.3.0. Each accepts that level and its two neighbours.
ANNOUNCED = 6
SERVERS = (("s1", "10.0.0.1", 8300, "0.6.0"),)


@pytest.mark.parametrize("ours", [FIRST_LEVEL, OLDEST_LEVEL, LEVEL])
@pytest.mark.parametrize("theirs", range(OLDEST_LEVEL, LEVEL + 1))
def test_supported_sites_accept_each_other(theirs: int, ours: int) -> None:
    assert card_problem("dc2", {"level": ANNOUNCED, "feature_level": theirs, "servers": ()}, ours) == ""
    assert link_level(theirs) == ANNOUNCED


@pytest.mark.parametrize("level", range(ANNOUNCED, OLDEST_LEVEL))
def test_older_site_is_refused_with_its_release(level: int) -> None:
    card = {"level": ANNOUNCED, "servers": SERVERS} | ({"feature_level": level} if level > ANNOUNCED else {})
    assert card_problem("dc2", card, LEVEL).startswith(f"dc2 runs 0.6.0, at feature level {level}, but")
