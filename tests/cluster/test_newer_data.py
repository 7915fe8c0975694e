"""No restore, promotion or change of primary replaces a site's newer data without the operator's consent."""

import asyncio
import shutil
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from rostra.server.federation.link import link_status
from rostra.server.federation.replication import source
from rostra.server.federation.requests import router
from rostra.server.state.federation.link import CONFLICT, TERMINATED, DeleteLink
from rostra.server.state.federation.primary import SetPrimary
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}
PROMOTE = "operator/primary/promote"
FOLLOW = "operator/primary/follow"
WEB_TO_DB = "connect/intentions/exact?source=web&destination=db"
TOKEN = "6a1253d2-1785-24fd-91c2-f8e78c745511"
REVOKED = ["intention web => db (allow)", f"token {TOKEN}"]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(router, "RECONNECT_S", 0.1)
    monkeypatch.setattr(link_status, "FAILING_AFTER_S", 0.1)


@asynccontextmanager
async def federation(directory, *secondaries):
    """Yield the sites and the API of each. All have a token and an allow, which `revoke` deletes."""
    async with AsyncExitStack() as stack:
        names = ("dc1", *secondaries)
        sites = await stack.enter_async_context(Following(directory, dict.fromkeys(names, 1)))
        apis = [await stack.enter_async_context(sites.api(name)) for name in names]
        await eventually(lambda: tables(sites, "dc1").accessors)
        await manage(apis[0], "PUT", "acl/token", {"AccessorID": TOKEN})
        await manage(apis[0], "PUT", WEB_TO_DB, {"Action": "allow"})
        await asyncio.gather(*map(sites.follow, secondaries))
        if len(secondaries) == 2:
            await sites.link(*secondaries)
        await eventually(lambda: all(sites.row("dc1", name).federation_id for name in secondaries))
        yield sites, *apis


def tables(sites, name):
    return sites[name].leader().node.tables


def primary_of(sites, name):
    return tables(sites, name).primary.rows[""].datacenter


def is_revoked(sites, name):
    return TOKEN not in tables(sites, name).tokens.rows and not tables(sites, name).intentions.rows


def returning(result):
    return {site["Datacenter"]: site["Returning"] for site in result["Sites"]}


async def revoke(api):
    await manage(api, "DELETE", f"acl/token/{TOKEN}")
    await manage(api, "DELETE", WEB_TO_DB)


async def save(api):
    return (await api.call("GET", "/v1/snapshot", None, MANAGER)).body


@pytest.mark.smoke
async def test_secondary_stays_with_a_working_primary_when_another_is_promoted(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, dc1, dc2, _):
        sites.cut("dc1", "dc2")
        await revoke(dc1)

        result = await manage(dc2, "POST", PROMOTE, {"Force": True})

        assert primary_of(sites, "dc3") == "dc1"
        assert any("dc3 stays with dc1" in warning for warning in result["Warnings"])
        sites.cut("dc1", "dc3")  # nor does a later outage of the primary roll it back
        assert TOKEN in await sites.problem("dc3", "newer data than dc2")
        assert primary_of(sites, "dc3") == "dc1"
        assert is_revoked(sites, "dc3")


async def test_removed_site_is_no_successor_of_its_previous_primary(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, _, dc2, _):
        await sites["dc1"].leader().node.own_write(DeleteLink("dc2"))
        await eventually(lambda: sites.row("dc2", "dc1").state == TERMINATED)

        await manage(dc2, "POST", PROMOTE, {"Force": True})

        assert primary_of(sites, "dc3") == "dc1"
        promoted, secondary = (tables(sites, name).primary.rows[""] for name in ("dc2", "dc3"))
        assert promoted.federation_id != secondary.federation_id


async def test_forced_promotion_rolls_back_a_secondary_that_it_listed(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, dc1, dc2, _):
        sites.cut("dc1", "dc2")
        await revoke(dc1)
        await sites.converged("dc3")
        sites.cut("dc1", "dc3")

        preview = await manage(dc2, "POST", PROMOTE)
        assert not preview["Done"]
        assert returning(preview) == {"dc3": REVOKED}

        assert returning(await manage(dc2, "POST", PROMOTE, {"Force": True})) == {"dc3": REVOKED}
        await sites.converged("dc3", "dc2")


async def test_secondary_that_is_only_behind_catches_up_after_a_handover(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, dc1, dc2, _):
        sites.cut("dc1", "dc3")
        sites.cut("dc2", "dc3")
        await revoke(dc1)
        assert (await manage(dc2, "POST", PROMOTE))["HandedOver"]
        await manage(dc2, "PUT", "acl/policy", {"Name": "new"})

        sites.heal("dc2", "dc3")

        await sites.converged("dc3", "dc2")


async def test_previous_primary_and_its_secondary_need_force_to_undo_revocations(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, dc1, dc2, dc3):
        sites.cut("dc1", "dc2")
        await manage(dc2, "POST", PROMOTE, {"Force": True})
        await revoke(dc1)
        sites.heal("dc1", "dc2")
        await eventually(lambda: sites.row("dc1", "dc2").state == CONFLICT)

        preview = await manage(dc1, "POST", FOLLOW, {"Datacenter": "dc2"})
        assert not preview["Done"]
        assert returning(preview) == {"dc1": REVOKED, "dc3": REVOKED}
        assert primary_of(sites, "dc1") == "dc1"

        await manage(dc1, "POST", FOLLOW, {"Datacenter": "dc2", "Force": True})
        await sites.converged("dc1", "dc2")
        await sites.problem("dc3", "newer data than dc2")
        assert not (await manage(dc3, "POST", FOLLOW, {"Datacenter": "dc2"}))["Done"]
        assert is_revoked(sites, "dc3")
        await manage(dc3, "POST", FOLLOW, {"Datacenter": "dc2", "Force": True})
        await sites.converged("dc3", "dc2")


async def test_restore_at_a_primary_needs_force_and_names_its_secondaries(tmp_path):
    async with federation(tmp_path, "dc2") as (sites, dc1, _):
        snapshot = await save(dc1)
        assert (await dc1.call("PUT", "/v1/snapshot", snapshot, MANAGER)).status == 200  # nothing differs yet
        await revoke(dc1)
        await sites.converged("dc2")

        refused = await dc1.call("PUT", "/v1/snapshot", snapshot, MANAGER)
        assert refused.status == 409
        assert all(text in refused.text for text in ("dc1, dc2", *REVOKED))
        preview = await dc1.call("PUT", "/v1/snapshot/preview?keep=acl", snapshot, MANAGER)
        assert returning(preview.json) == {"dc1": REVOKED[:1], "dc2": REVOKED[:1]}
        assert is_revoked(sites, "dc1")

        assert (await dc1.call("PUT", "/v1/snapshot?force", snapshot, MANAGER)).status == 200
        await sites.converged("dc2")
        assert not is_revoked(sites, "dc2")


async def test_restore_without_secondaries_warns_and_spares_a_site_that_is_linked_again(tmp_path):
    async with federation(tmp_path, "dc2") as (sites, dc1, _):
        snapshot = await save(dc1)
        await revoke(dc1)
        await sites.converged("dc2")
        await sites["dc1"].leader().node.own_write(DeleteLink("dc2"))
        await eventually(lambda: sites.row("dc2", "dc1").state == TERMINATED)

        restored = await dc1.call("PUT", "/v1/snapshot", snapshot, MANAGER)
        assert restored.status == 200
        assert TOKEN in restored.headers["X-Rostra-Warnings"]

        await sites.link("dc1", "dc2")
        await sites.problem("dc2", "newer data than dc1")
        assert is_revoked(sites, "dc2")


async def test_restore_at_a_secondary_keeps_what_the_primary_owns(tmp_path):
    async with federation(tmp_path, "dc2") as (sites, dc1, dc2):
        local = await manage(dc2, "PUT", "acl/token", {"Local": True})
        snapshot = await save(dc2)
        await revoke(dc1)
        await sites.converged("dc2")
        sites.cut("dc1", "dc2")
        await manage(dc2, "PUT", "kv/later", b"1")

        assert (await dc2.call("PUT", "/v1/snapshot", snapshot, MANAGER)).status == 200
        assert is_revoked(sites, "dc2")
        assert not tables(sites, "dc2").kv.rows

        await manage(dc2, "DELETE", f"acl/token/{local['AccessorID']}")
        refused = await dc2.call("PUT", "/v1/snapshot", snapshot, MANAGER)
        assert refused.status == 409
        assert local["AccessorID"] in refused.text
        assert TOKEN not in refused.text


@asynccontextmanager
async def lost_afterwards(sites, directory):
    """Yield the API of dc1, which then restarts from an image of its disk that lacks the block's changes."""
    await sites["dc1"].stop("s1")
    shutil.copytree(directory / "dc1", directory / "image", ignore=shutil.ignore_patterns("*.sock"))
    await sites["dc1"].start("s1")
    async with sites.api("dc1") as dc1:
        yield dc1
    await sites["dc1"].stop("s1")
    shutil.rmtree(directory / "dc1")
    (directory / "image").rename(directory / "dc1")
    await sites["dc1"].start("s1")


@pytest.mark.parametrize("primary", ["dc1", "dc3"], ids=["same primary", "after a handover"])
async def test_deny_that_the_primary_lost_stays_although_later_writes_pass_its_index(tmp_path, primary):
    async with federation(tmp_path, "dc2", "dc3") as (sites, _, dc2, dc3):
        sites.cut("dc1", "dc3")
        sites.cut("dc2", "dc3")
        async with lost_afterwards(sites, tmp_path) as dc1:
            await manage(dc1, "PUT", "connect/intentions/exact?source=web&destination=pay", {"Action": "deny"})
            await sites.converged("dc2")
            sites.cut("dc1", "dc2")
            lost_index = sites["dc1"].leader().node.store.index
        async with sites.api("dc1") as dc1:
            while sites["dc1"].leader().node.store.index <= lost_index:
                await manage(dc1, "PUT", "kv/filler", b"1")
            await manage(dc1, "PUT", "acl/policy", {"Name": "later"})
        sites.heal("dc1", "dc3")
        await sites.converged("dc3")  # it never had the deny
        if primary == "dc3":
            assert (await manage(dc3, "POST", PROMOTE))["HandedOver"]

        sites.heal("dc2", primary)

        assert "intention web => pay" in await sites.problem("dc2", f"newer data than {primary}")
        assert len(tables(sites, "dc2").intentions.rows) == 2
        await manage(dc2, "POST", FOLLOW, {"Datacenter": primary, "Force": True})
        await sites.converged("dc2", primary)


async def test_secondary_stops_if_its_primary_returns_with_an_older_disk(tmp_path):
    async with federation(tmp_path, "dc2", "dc3") as (sites, _, dc2, _):
        async with lost_afterwards(sites, tmp_path) as dc1:
            await revoke(dc1)
            await asyncio.gather(sites.converged("dc2"), sites.converged("dc3"))

        for name in ("dc2", "dc3"):
            problem = await sites.problem(name, "newer data than dc1")
            assert problem.index("link promote") < problem.index("link follow dc1")
            assert TOKEN in problem
        assert TOKEN not in (await dc2.call("GET", "/v1/acl/replication")).text

        await manage(dc2, "POST", PROMOTE, {"Force": True})
        await eventually(lambda: sites.row("dc1", "dc2").state == CONFLICT)
        async with sites.api("dc1") as dc1:
            await manage(dc1, "POST", FOLLOW, {"Datacenter": "dc2", "Force": True})
        await asyncio.gather(sites.converged("dc1", "dc2"), sites.converged("dc3", "dc2"))
        assert all(is_revoked(sites, name) for name in ("dc1", "dc2", "dc3"))


async def test_hint_after_the_primary_was_set_up_again_keeps_the_data_first(tmp_path):
    async with federation(tmp_path, "dc2") as (sites, _, _):
        await sites["dc1"].leader().node.own_write(SetPrimary("dc1", "11111111-2222-3333-4444-555555555555", 1))

        problem = await sites.problem("dc2", "another federation")

        assert problem.index("link promote") < problem.index("`rostra link follow dc1`")


async def test_idle_replication_records_its_progress_only_when_it_is_interrupted(tmp_path, monkeypatch):
    monkeypatch.setattr(source, "HEARTBEAT_S", 0.02)
    async with federation(tmp_path, "dc2") as (sites, _, _):
        server = sites["dc2"].leader()
        before = server.node.tables.replication.rows[""]
        wall = server.node._wall
        server.node._wall = lambda: wall() + 3600

        assert await server.parts.federation.replication.secondary.catch_up(30)
        assert server.node.tables.replication.rows[""] == before

        sites.cut("dc1", "dc2")
        await eventually(lambda: server.node.tables.replication.rows[""].at_ms > before.at_ms + 3_599_000)
