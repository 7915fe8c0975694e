"""Network coordinates of nodes in several sites, each of which has its own server."""

import asyncio
import math
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.membership.coordinate import KEPT, CoordinateUpdater, located, measure_s
from rostra.wire.errors import NoLeader
from rostra.wire.values.coordinate import Coordinate, round_trip_s
from tests.support.ports import kept_port

#: Milliseconds between the servers of three sites.
SITES = {"a": (0.1, 20, 50), "b": (20, 0.1, 60), "c": (50, 60, 0.1)}


def at(site: str, own_ms: float = 0.2) -> Coordinate:
    return located([(ms + own_ms) / 1000 for ms in SITES[site]], None)


def test_nodes_of_one_site_are_nearest_to_each_other_and_sites_as_far_as_their_servers() -> None:
    for one in SITES:
        ways = {other: round_trip_s(at(one), at(other, 0.4)) for other in SITES}
        assert sorted(ways, key=ways.__getitem__) == sorted(SITES, key=dict(zip(SITES, SITES[one])).__getitem__)
        for other, expected_ms in zip(SITES, SITES[one], strict=True):
            assert ways[other] * 1000 == pytest.approx(expected_ms, rel=0.25, abs=0.5)


def test_coordinate_is_stable_until_the_node_moves() -> None:
    before = at("a")
    assert at("a", 0.25) != before
    assert located([(ms + 0.25) / 1000 for ms in SITES["a"]], before) is before
    assert located([ms / 1000 for ms in SITES["b"]], before) != before


async def test_latency_is_measured_by_connecting_and_is_infinite_if_unreachable() -> None:
    port = kept_port()
    server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", port)
    async with server:
        assert 0 < await measure_s(ServerAddress(host="127.0.0.1", port=port)) < 1
    assert await measure_s(ServerAddress(host="127.0.0.1", port=port)) == math.inf
    assert await measure_s(ServerAddress(host="", port=0)) == math.inf


async def test_lost_server_is_ignored_after_some_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    ways = {"k1": 0.001, "k2": 0.02}
    told: list[dict[str, Any]] = []

    async def call(kind: str, args: dict[str, Any], **how: Any) -> None:
        assert kind == "coordinate.update"
        told.append(args)
        raise NoLeader

    async def measure(server: ServerAddress) -> float:
        return ways[server.key_hash]

    monkeypatch.setattr("rostra.agent.cluster.membership.coordinate.measure_s", measure)
    known: Any = SimpleNamespace(now=[ServerAddress(host="h", port=1, key_hash=key) for key in ways])
    session: Any = SimpleNamespace(call=call)
    place = CoordinateUpdater("n1", session, known)
    await place.report()
    first = told[-1]
    assert first["node"] == "n1"
    assert len(first["vec"]) == 8
    assert first["vec"][1] == pytest.approx(0.02 / math.sqrt(2), rel=1e-3)
    ways["k2"] = math.inf
    for _ in range(KEPT - 1):
        assert not await place.report()
        assert told[-1] == first
    await place.report()
    assert told[-1]["vec"][1] == 0
