"""The connections of links: they come up, survive failures and rotations, and report their state."""

from __future__ import annotations

from pathlib import Path

import pytest

from rostra.server.state.link import ACTIVE
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def test_one_reachable_site_is_enough(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 3, "dc2": 1}) as sites:
        sites.block("dc1", "dc2")
        await sites.link("dc1", "dc2")
        (direct,) = [one for one in sites["dc1"].servers.values() if connections(one).client("dc2")]
        assert await connections(direct).client("dc2").call("ping") == ()
        assert await connections(sites["dc2"].servers["s1"]).client("dc1").call("ping") == ()
        for server in set(sites["dc1"].servers.values()) - {direct}:
            assert [one for one, _ in connections(server).neighbours("dc2")] == [direct.node.node_id]
            assert connections(server).received_card("dc2")["datacenter"] == "dc2"

        await sites["dc1"].stop(direct.node.name)
        await eventually(lambda: any(connections(one).client("dc2") for one in sites["dc1"].servers.values()))
        await sites.connected("dc1", "dc2")
        assert (sites.row("dc1", "dc2").state, sites.row("dc1", "dc2").reason) == (ACTIVE, "")
