"""Removing a link also removes the links that it introduced, and no others."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from rostra.server.federation.admission.withdrawals import ENDED_KEY, SPONSORS_KEY
from rostra.server.state.federation.link import DeleteLink
from rostra.server.state.federation.primary import followed, has_reached_primary
from tests.support.federation.operator import SHARED, Operator, operating
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SITES = ("dc1", "dc2", "dc3", "dc4")


def card(at: Operator, here: str, there: str) -> dict:
    return connections(at.server(here)).received_card(there) or {}


async def all_linked(at: Operator) -> None:
    for site in SITES:
        await at.reaches(site, **{other: "active" for other in SITES if other != site})


async def reported_to(at: Operator, primary: str, *secondaries: str) -> None:
    await eventually(lambda: all(len(card(at, primary, one).get(SPONSORS_KEY) or ()) == 3 for one in secondaries))
    await eventually(lambda: all(at.sites.row(primary, one).primary == primary for one in secondaries))


@pytest.fixture
async def at(tmp_path: Path) -> AsyncIterator[Operator]:
    """The primary dc1, which has introduced three secondaries to each other."""
    async with operating(tmp_path, **dict.fromkeys(SITES, SHARED | {"primary_datacenter": "dc1"})) as at:
        for site in SITES[1:]:
            await at.link("dc1", site)
        await all_linked(at)
        await eventually(lambda: all(has_reached_primary(at.server(site).node.tables) for site in SITES[1:]))
        await reported_to(at, "dc1", *SITES[1:])
        yield at


async def test_removal_reaches_a_secondary_that_returns_and_a_new_link_undoes_it(at: Operator) -> None:
    at.sites.cut("dc1", "dc2")
    at.sites.cut("dc1", "dc4")
    await eventually(lambda: connections(at.server("dc1")).rtt_s("dc4") is None)
    effects = await at.call("dc1", "link.remove", name="dc2", force=False)
    await at.reaches("dc3", dc1="active", dc4="active")
    assert effects["removed"] == ("The link between dc2 and dc3 is removed with it.",)
    assert "may remain until dc4 is reachable again" in effects["remaining"][0]
    at.sites.heal("dc1", "dc4")
    await at.reaches("dc4", dc1="active", dc3="active")
    at.sites.heal("dc1", "dc2")
    await at.reaches("dc2", dc1="terminated")

    await at.link("dc1", "dc2")
    await all_linked(at)


async def test_removed_site_gives_up_its_link_to_a_secondary_that_is_cut_off(at: Operator) -> None:
    at.sites.cut("dc1", "dc2")
    at.sites.cut("dc1", "dc3")
    await at.remove("dc1", "dc2")
    at.sites.heal("dc1", "dc2")
    await at.reaches("dc2", dc1="terminated")
    await eventually(lambda: "dc2" not in at.states("dc3"))


async def test_removal_at_the_secondary_keeps_only_the_link_that_an_operator_asked_for(at: Operator) -> None:
    await at.join("dc2", "dc4")
    await at.remove("dc2", "dc1", force=True)
    await at.reaches("dc3", dc1="active", dc4="active")
    await eventually(lambda: card(at, "dc4", "dc1")[ENDED_KEY])
    assert not at.server("dc4").parts.federation.linking.withdrawals.due()
    await at.reaches("dc2", dc4="active")


async def test_new_primary_withdraws_what_the_previous_one_introduced(at: Operator) -> None:
    await at.call("dc2", "primary.promote", force=False)
    await reported_to(at, "dc2", "dc1", "dc3", "dc4")
    await at.remove("dc1", "dc4")
    await at.reaches("dc4", dc1="terminated", dc2="active", dc3="active")

    effects = await at.call("dc2", "link.remove", name="dc3", force=False)
    await at.reaches("dc4", dc1="terminated", dc2="active")
    await at.reaches("dc3", dc1="active", dc2="terminated")
    assert "run `rostra link remove dc3` in dc1" in effects["remaining"][0]


async def test_secondaries_stay_linked_if_the_primary_forgets_one_or_is_lost(at: Operator) -> None:
    before = at.sites.row("dc3", "dc4").create_index
    at.sites.cut("dc1", "dc4")
    await at.server("dc1").node.own_write(DeleteLink("dc4"))  # as after a rebuild from an older snapshot
    at.sites.heal("dc1", "dc4")
    await at.reaches("dc4", dc1="terminated", dc2="active", dc3="active")

    for site in SITES[1:]:
        at.sites.cut("dc1", site)
        await at.remove(site, "dc1", force=True)
    await at.call("dc2", "primary.promote", force=True)
    await eventually(lambda: followed(at.server("dc3").node.tables) == "dc2")
    await at.reaches("dc3", dc2="active", dc4="active")
    assert at.sites.row("dc3", "dc4").create_index == before


async def test_site_that_joined_by_the_shared_secret_leaves_all_and_can_join_again(tmp_path: Path) -> None:
    async with operating(tmp_path, **dict.fromkeys(SITES, SHARED)) as at:
        for site in SITES[1:]:
            await at.join(site, "dc1")
        await all_linked(at)
        await at.remove("dc1", "dc2")
        await at.reaches("dc2", dc1="terminated")
        await at.reaches("dc3", dc1="active", dc4="active")
        await at.reaches("dc4", dc1="active", dc3="active")
        await at.join("dc2", "dc1")
        await all_linked(at)
