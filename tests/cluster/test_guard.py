"""The guard of a whole cluster: a hold outlives its leader, and the next one ends it."""

from pathlib import Path
from typing import Any

import pytest

from rostra.server.state.discovery.health_guard import SetGuard
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.state.health_guard import instance, report
from tests.support.waiting import eventually

pytestmark = pytest.mark.cluster


async def test_held_instances_are_replicated_and_released_by_next_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:

        async def write(command: Any) -> None:
            """Each of these may be repeated."""

            async def attempt() -> bool:
                return bool(await (await cluster.leading()).node.own_write(command))

            await eventually(attempt)

        def all_hold(*keys: tuple[str, str]) -> bool:
            return all(server.node.tables.held == set(keys) for server in cluster.servers.values())

        await eventually(lambda: {server.node.level.in_force for server in cluster.servers.values()} == {LEVEL})
        for command in (SetGuard(50, window_ms=3_600_000), *map(instance, range(4)), *map(report, range(4))):
            await write(command)
        await eventually(lambda: all_hold(("n3", "i")))
        await cluster.stop((await cluster.leading()).node.name)
        await write(SetGuard(window_ms=1000))
        await eventually(all_hold)
