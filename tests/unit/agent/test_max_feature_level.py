"""The agent's side of `max_feature_level`."""

from types import SimpleNamespace

import pytest

from rostra.agent.config import ConfigErrors, load
from rostra.agent.front.host import Host
from rostra.wire.errors import Conflict
from rostra.wire.feature_level import HELD_LEVEL_MIN, LEVEL


@pytest.mark.parametrize("level", [-1, 0, HELD_LEVEL_MIN - 1, LEVEL + 1])
def test_level_that_cannot_be_held_is_refused(level):
    with pytest.raises(ConfigErrors, match=f"max_feature_level: cannot be {level}"):
        load(["-dev", f"-hcl=max_feature_level = {level}"])


async def test_held_agent_does_not_attach_to_consul():
    parts = SimpleNamespace(agent=SimpleNamespace(config=load(["-dev", "-node=c1", "-max-feature-level=5"])))
    with pytest.raises(Conflict, match="needs level 6, and c1 has max_feature_level = 5"):
        await Host.attached(parts, None, {}, is_preview=False)
