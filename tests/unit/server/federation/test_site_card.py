"""Sites are upgraded one at a time, so this version must link with the releases."""

from __future__ import annotations

import pytest

from rostra.server.federation.link.site_card import level_problem, link_level
from rostra.wire.feature_level import LEVEL

#: The level that each release with links announces to other sites. It accepts that level and its two neighbours.
ANNOUNCED = {"0.3.0.dev0": 5, "0.3.0": 6, "0.4.0": 6, "0.5.0.dev1": 6}


@pytest.mark.parametrize("version", ANNOUNCED)
def test_this_version_and_a_release_accept_each_other(version: str) -> None:
    assert level_problem("dc2", ANNOUNCED[version], LEVEL) == ""
    assert abs(link_level(LEVEL) - ANNOUNCED[version]) <= 1
