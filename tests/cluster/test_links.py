"""The connections of links: they come up, survive failures and rotations, and report their state."""

import asyncio
import re
from itertools import pairwise
from pathlib import Path

import pytest

from rostra.server.ca.issue import create_cluster_ca
from rostra.server.federation.link import channel, dialer, link_status
from rostra.server.state.federation.link import ACTIVE, CONFLICT, FAILING, TERMINATED, WAITING, DeleteLink, SetLink
from rostra.server.state.federation.link_identity import LINK_CA_KEY
from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.membership.cluster_ca import BeginClusterCa, GoOnWithClusterCa
from rostra.server.wiring.server import Server
from tests.support.ports import kept_port
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

TWO = {"dc1": 1, "dc2": 1}


@pytest.fixture
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the intervals of links. Silence is still noticed only after a second, because the machine may be busy."""
    monkeypatch.setattr(channel, "BEAT_S", 0.05)
    monkeypatch.setattr(channel, "SILENT_BEATS", 20)
    monkeypatch.setattr(dialer, "RETRY_MAX_S", 0.1)
    monkeypatch.setattr(dialer, "LEADERLESS_S", 0.1)
    monkeypatch.setattr(link_status, "LOWER_RTT_EVERY_S", link_status.RTT_EVERY_S)
    monkeypatch.setattr(link_status, "FAILING_AFTER_S", 0.2)


def only(sites: Sites, datacenter: str) -> Server:
    return sites[datacenter].servers["s1"]


async def beats_pass(server: Server, datacenter: str, count: int) -> None:
    (oldest, *_) = connections(server)._links[datacenter].channels
    until = oldest._beats + count
    await eventually(lambda: oldest._beats >= until or oldest.reason)
    assert not oldest.reason


async def test_one_reachable_site_is_enough(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, {"dc1": 3, "dc2": 1}) as sites:
        sites.block("dc1", "dc2")
        await sites.link("dc1", "dc2")
        (direct,) = [one for one in sites["dc1"].servers.values() if connections(one).client("dc2")]
        assert await connections(direct).client("dc2").call("ping") == ()
        assert await connections(only(sites, "dc2")).client("dc1").call("ping") == ()
        for server in set(sites["dc1"].servers.values()) - {direct}:
            assert [one for one, _ in connections(server).neighbours("dc2")] == [direct.node.node_id]
            assert connections(server).received_card("dc2")["datacenter"] == "dc2"

        # The connected server loses contact with its leader, and the other site moves to another one.
        direct.node.contact = lambda: (False, 0)
        await eventually(lambda: connections(direct).client("dc2") is None and connections(direct).neighbours("dc2"))
        del direct.node.contact

        await sites["dc1"].stop((await sites["dc1"].leading()).node.name)
        await sites["dc1"].leading()
        await sites.connected("dc1", "dc2")
        assert sites.row("dc1", "dc2").state == ACTIVE
        assert sites.row("dc1", "dc2").reason == ""


async def test_steady_link_writes_nothing_and_silent_cut_is_noticed(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, TWO, delay_s=0.01) as sites:
        await sites.link("dc1", "dc2")
        here = only(sites, "dc1")
        there = only(sites, "dc2")
        seen = []
        connections(here).on_card(lambda datacenter, card: 1 / 0)  # a failing hook affects nothing else
        connections(here).on_card(lambda datacenter, card: seen.append((datacenter, card)))
        before = sites.row("dc1", "dc2")
        connections(there).card_keys["note"] = lambda datacenter: f"for {datacenter}"
        await beats_pass(here, "dc2", 12)
        assert seen[-1][0] == "dc2"
        assert seen[-1][1]["note"] == "for dc1"
        assert all(earlier != later for earlier, later in pairwise(seen))  # the trust bundle may change it too
        assert sites.row("dc1", "dc2") == before
        assert before.rtt_us >= 18_000
        metrics = {name: value for name, value, _, _ in here.metrics(here.node.tables)["federation"]}
        assert metrics["link.up"] == 1
        assert metrics["link.bytes_sent"]
        assert metrics["link.rtt"] >= 0.018

        sites.cut("dc1", "dc2", silently=True)
        await eventually(lambda: sites.row("dc1", "dc2").state == FAILING)
        assert re.search("nothing was received|timed out", sites.row("dc1", "dc2").reason)
        assert connections(here).client("dc2") is None
        assert connections(here).rtt_s("dc2") is None
        sites.heal("dc1", "dc2")
        await sites.connected("dc1", "dc2")


async def test_link_survives_restart_at_new_addresses(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, TWO) as sites:
        await sites.link("dc1", "dc2")
        await sites["dc2"].stop("s1")
        port = kept_port()
        await sites["dc2"].start("s1", rpc_port=port, advertise="127.0.0.2")
        await eventually(lambda: sites.row("dc1", "dc2").servers == (("s1", "127.0.0.2", port, "test"),))
        await sites["dc2"].stop("s1")
        await sites["dc2"].start("s1", advertise_wan="wan.invalid")
        await eventually(lambda: sites.row("dc1", "dc2").servers == (("s1", "wan.invalid", port, "test"),))

        # The announced address is unreachable, but one from the making of the link is tried too.
        sites.cut("dc1", "dc2")
        await only(sites, "dc1").node.own_write(SetLink("dc2", {"addresses": (("127.0.0.1", port),)}))
        await eventually(lambda: connections(only(sites, "dc1")).client("dc2") is None)
        sites.heal("dc1", "dc2")
        sites.block("dc2", "dc1")
        await sites.connected("dc1", "dc2")


async def rotate(server: Server) -> None:
    """Rotate the cluster CA without waiting for the nodes, and wait for the new link CA."""
    node = server.node
    before = server.node.tables.link_ca.rows[""]
    await node.own_write(BeginClusterCa(*create_cluster_ca(node.wall_ms())))
    await node.own_write(GoOnWithClusterCa(False))
    await node.own_write(GoOnWithClusterCa(True))
    await eventually(lambda: node.tables.link_ca.rows[""].lineage[1:] == before.lineage)


async def test_link_follows_rotations_that_it_missed(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, TWO) as sites:
        await sites.link("dc1", "dc2")
        one = only(sites, "dc1")
        two = only(sites, "dc2")

        def is_pinned() -> bool:
            pinned = sites.row("dc1", "dc2").ca_pems, sites.row("dc2", "dc1").ca_pems
            return pinned == tuple(server.node.tables.link_ca.rows[""].lineage[:1] for server in (two, one))

        await rotate(two)
        await eventually(is_pinned)
        sites.cut("dc1", "dc2")
        for server in (one, two, two):
            await rotate(server)
        sites.heal("dc1", "dc2")
        await eventually(is_pinned)
        await sites.connected("dc1", "dc2")
        assert LINK_CA_KEY not in two.node.tables.secrets.of_users()  # so no saved snapshot has it


async def test_refusals_say_why(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, {**TWO, "twin": 1}, {"twin": {"datacenter": "dc1"}}) as sites:

        async def says(here: str, text: str) -> None:
            await eventually(lambda: text in connections(only(sites, here))._links["dc2"].problem, what=text)

        await sites.introduce("dc1", "dc2")
        await eventually(lambda: "dc2 has no link to this datacenter" in sites.row("dc1", "dc2").reason)
        await sites.introduce("dc2", "dc1", state=WAITING)
        await says("dc1", "waiting for an operator of dc2 to run `rostra link accept dc1`")
        await sites.introduce("twin", "dc2")
        await says("twin", "dc2 is linked to another cluster that is also named dc1")
        elsewhere = (("s1", "127.0.0.1", only(sites, "twin").rpc_port, ""),)
        await only(sites, "dc1").node.own_write(SetLink("dc2", {"servers": elsewhere}))
        await says("dc1", "another cluster uses this address")


@pytest.mark.parametrize("is_connected", [True, False])
async def test_removal_terminates_the_other_side(tmp_path: Path, fast: None, is_connected: bool) -> None:
    async with Sites(tmp_path, TWO) as sites:
        await sites.link("dc1", "dc2")
        if is_connected:
            # A connection that is closed during a new link's first requests can be reset before the notice is read.
            await beats_pass(only(sites, "dc1"), "dc2", 3)
            sites.block("dc1", "dc2")  # so only the open connection can tell it
        else:
            sites.cut("dc1", "dc2")
        await only(sites, "dc2").node.own_write(DeleteLink("dc1"))
        if not is_connected:
            sites.heal("dc1", "dc2")
        await eventually(lambda: sites.row("dc1", "dc2").state == TERMINATED)
        assert "dc2 has removed the link" in sites.row("dc1", "dc2").reason
        await eventually(lambda: not connections(only(sites, "dc1"))._tasks)
        await sites.link("dc1", "dc2")


async def test_two_primaries_keep_only_the_control_connection(tmp_path: Path, fast: None) -> None:
    async with Sites(tmp_path, TWO) as sites:
        await sites.link("dc1", "dc2")
        for name in TWO:
            await only(sites, name).node.own_write(SetPrimary(name, name, 1))
        await eventually(lambda: sites.row("dc1", "dc2").state == sites.row("dc2", "dc1").state == CONFLICT)
        own = connections(only(sites, "dc1"))
        assert own.client("dc2") is None
        assert await own.control("dc2").call("ping") == ()
        await only(sites, "dc2").node.own_write(SetPrimary("dc1", "dc1", 1))
        await eventually(lambda: own.client("dc2") and sites.row("dc1", "dc2").primary == "dc1")


async def test_node_networks_do_not_restrict_links(tmp_path: Path) -> None:
    async with Sites(tmp_path, TWO, {"dc1": {"node_networks": ("192.0.2.0/24",)}}) as sites:
        sites.block("dc1", "dc2")
        await sites.link("dc1", "dc2")
        server = only(sites, "dc1")
        sites["dc1"].session(server, "c1")
        await eventually(lambda: server.endpoint.rejected)
        assert "c1" not in server.node.tables.members.rows


async def test_wan_networks_restrict_links(tmp_path: Path) -> None:
    async with Sites(tmp_path, TWO, {"dc1": {"wan_networks": ("192.0.2.0/24",)}}) as sites:
        sites.block("dc1", "dc2")
        await sites.link("dc1", "dc2", wait=False)
        await eventually(lambda: only(sites, "dc1").endpoint.rejected >= 2)
        assert connections(only(sites, "dc2")).client("dc1") is None


@pytest.mark.long
async def test_slow_network_and_large_transfers_raise_no_false_alarm(tmp_path: Path) -> None:
    async with Sites(tmp_path, TWO, delay_s=0.15) as sites:
        await sites.link("dc1", "dc2")
        here = only(sites, "dc1")
        connections(only(sites, "dc2")).verbs["take"] = lambda served, request_id, _: served.reply(request_id, ())
        client = connections(here).client("dc2")

        async def upload() -> None:
            for _ in range(10):
                await asyncio.gather(*(client.call("take", bytes(1 << 20)) for _ in range(20)))

        await asyncio.gather(upload(), beats_pass(here, "dc2", 12))
        assert client.open
        assert connections(here).rtt_s("dc2") >= 0.29


async def test_links_close_when_their_task_fails_and_return_when_it_restarts(tmp_path, fast, monkeypatch):
    async with Sites(tmp_path, TWO) as sites:
        await sites.link("dc1", "dc2")
        here = connections(only(sites, "dc1"))
        link = here._links["dc2"]
        monkeypatch.setattr(link, "follow", lambda row: 1 / 0)
        await eventually(lambda: link.is_closed)
        await sites.connected("dc1", "dc2")
        assert await here.client("dc2").call("ping") == ()
