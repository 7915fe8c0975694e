"""Nodes measure their ways to the servers, and the leader logs where they lie."""

import io
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.cluster.membership.coordinate import CoordinateUpdater
from rostra.runtime.observability import log
from rostra.server.leader import duties
from rostra.server.state.discovery.coordinate import Coordinates
from rostra.server.wiring.server import Server
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.cluster


def located(server: Server) -> tuple[list[Any], int]:
    found = server.node.store.evaluate(Coordinates())
    return [key for key, _ in found.rows()], found.index


async def test_coordinates_are_logged_once_and_pings_are_not_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duties, "COORDINATES_EVERY_S", 0.01)
    told = io.StringIO()
    try:
        async with Cluster(tmp_path) as cluster:
            places = []
            for name in ("s1", "s2", "s3"):
                session = cluster.session(cluster.servers[name])
                known = KnownServers(None)
                await known.learn(session)
                assert len(known.now) == 3
                places.append(CoordinateUpdater(name, session, known))
            await eventually(lambda: all(len(c.node.store.tables.nodes.rows) == 3 for c in cluster.servers.values()))
            await eventually(lambda: all(c.node.level.in_force >= 3 for c in cluster.servers.values()))
            log.configure("debug", stream=told)  # not before: the founding ends greetings that it needs no more
            for place in places:
                await eventually(place.report)
            servers = cluster.servers.values()
            await eventually(lambda: all(located(server)[0] == ["s1", "s2", "s3"] for server in servers))
            leader = await eventually(cluster.leader)
            _, index = located(leader)
            leader.parts.leader.locate(leader.node.store.tables.coordinates.rows["s1"])  # again, and it has not moved
            await eventually(lambda: not leader.parts.leader._coordinates)
            assert located(leader) == (["s1", "s2", "s3"], index)
    finally:
        log.configure("info")
    assert "rejected a connection" not in told.getvalue()
