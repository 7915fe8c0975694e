"""The agent's side of `max_feature_level`."""

import pytest

from rostra.agent.config import ConfigErrors, load
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL


@pytest.mark.parametrize("level", [-1, 0, OLDEST_LEVEL - 1, LEVEL + 1])
def test_level_that_cannot_be_held_is_refused(level):
    with pytest.raises(ConfigErrors, match=f"max_feature_level: cannot be {level}"):
        load(["-dev", f"-hcl=max_feature_level = {level}"])


@pytest.mark.parametrize("level", range(OLDEST_LEVEL, LEVEL + 1))
def test_supported_level_can_be_held(level):
    assert load(["-dev", f"-max-feature-level={level}"]).max_feature_level == level
