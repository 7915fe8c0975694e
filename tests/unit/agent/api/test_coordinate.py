"""Coordinates over HTTP, and lists in the order of `near`."""

from typing import Any

import pytest

from rostra.server.rpc.arguments import coordinate_in
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.coordinate import UpdateCoordinates
from tests.support.api.reads import parked

VEC = 8 * [0.0]


@pytest.fixture
def located(api: Any) -> Any:
    def update(args: dict[str, Any]) -> Any:
        return api.servers.apply(UpdateCoordinates((coordinate_in(args),)))

    api.servers.replies["coordinate.update"] = update
    return api


async def put(api: Any, node: str, at: float) -> Any:
    return await api.put("/v1/coordinate/update", {"Node": node, "Coord": {"Vec": [at, *VEC[1:]], "Height": 1e-5}})


async def test_a_coordinate_is_kept_as_it_was_given(located: Any) -> None:
    assert (await put(located, "S1", 0.25)).status == 200
    shown = {"Vec": [0.25, *VEC[1:]], "Error": 0, "Adjustment": 0, "Height": 1e-5}
    expected = [{"Node": "s1", "Segment": "", "Coord": shown}]
    for path in ("nodes", "node/s1", "node/S1"):
        assert (await located.get(f"/v1/coordinate/{path}")).json == expected
    located.servers.apply(Register("s1", "127.0.0.1", service={"id": "consul", "name": "consul"}))
    (datacenter,) = (await located.get("/v1/coordinate/datacenters")).json
    assert datacenter == {"Datacenter": "dc1", "AreaID": "wan", "Coordinates": expected}
    assert (await located.get("/v1/coordinate/node/nope")).status == 404


@pytest.mark.parametrize(
    ("coordinate", "status", "text"),
    [
        (None, 400, "Request decode failed: Coord must have"),  # of which Consul's connection dies
        ({"Vec": 8 * ["x"]}, 400, "Request decode failed: Coord must have"),
        ({"Vec": VEC, "Height": "x"}, 400, "Request decode failed: Coord must have"),
        ({"Vec": [1]}, 500, "incompatible coordinate"),
    ],
)
async def test_invalid_coordinate_is_refused(located: Any, coordinate: Any, status: int, text: str) -> None:
    reply = await located.put("/v1/coordinate/update", {"Node": "s1", "Coord": coordinate})
    assert reply.status == status
    assert reply.text.partition(" a list")[0] == text


async def test_lists_sort_nearest_first_and_wake_only_for_their_rows(located: Any) -> None:
    for node, at in (("n1", 0.5), ("n2", 0.3), ("n3", 0.2)):
        located.servers.apply(Register(node, "a", service={"id": "web", "name": "web", "tags": ("t",)}))
        await put(located, node, at)

    async def order(path: str) -> list[str]:
        return [row["Node"] for row in (await located.get(f"/v1/catalog/{path}")).json]

    assert await order("service/web?near=n2&tag=t") == ["n2", "n3", "n1"]
    assert await order("service/web?near=N3&filter=Node!=n2") == ["n3", "n1"]
    assert await order("service/none?near=n3") == []
    assert await order("nodes?near=n1") == ["n1", "n2", "n3", "s1"]
    await put(located, "s1", 0.0)
    assert await order("nodes?near=_agent") == ["s1", "n3", "n2", "n1"]
    index = (await located.get("/v1/catalog/service/web?near=n1")).index
    waiting = await parked(located, f"/v1/catalog/service/web?near=n1&index={index}&wait=30s")
    await put(located, "n2", 0.0)
    located.servers.apply(Register("n4", "a", service={"id": "web", "name": "web"}))
    assert [row["Node"] for row in (await waiting).json] == ["n1", "n3", "n2", "n4"]
