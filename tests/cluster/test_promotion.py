"""Local overrides, promotion and conflicts between primaries, with real servers and links in one process."""

import asyncio
import itertools
import uuid
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.server.federation.link import link_status
from rostra.server.federation.primary import promotion, succession
from rostra.server.federation.primary.succession import CARD_KEY
from rostra.server.federation.requests import router
from rostra.server.state.access.acl import MANAGEMENT, SetPolicy
from rostra.server.state.federation.link import ACTIVE, CONFLICT
from rostra.server.state.federation.primary import SetPrimary
from rostra.server.state.federation.promotion import ChangePrimary
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader, Timeout
from rostra.wire.methods.primary import PRIMARY_HAND_OVER
from rostra.wire.rpc import Lost, RpcClient
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.api.server import Api
from tests.support.secondaries import Following
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}
PROMOTE = "operator/primary/promote"
FOLLOW = "operator/primary/follow"


@pytest.fixture(autouse=True)
def no_wait_for_a_cut_link(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router, "RECONNECT_S", 0.1)


def primary_of(sites: Following, datacenter: str) -> tuple[str, int]:
    row = sites[datacenter].leader().node.tables.primary.rows[""]
    return row.datacenter, row.epoch


async def new_manager(api: Api, **fields: Any) -> dict[str, Any]:
    return await manage(api, "PUT", "acl/token", {"Policies": [{"ID": MANAGEMENT}], **fields})


async def in_state(sites: Following, a: str, b: str, state: str) -> None:
    await eventually(lambda: sites.row(a, b).state == sites.row(b, a).state == state, what=f"the link is {state}")


async def test_overrides_apply_while_cut_off_and_are_offered_to_the_primary(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc1") as dc1, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        token = await new_manager(dc2)
        await manage(dc2, "POST", "connect/intentions", {"SourceName": "*", "DestinationName": "db", "Action": "allow"})
        blocked = {"X-Consul-Token": token["SecretID"]}
        check = "connect/intentions/check?source=web&destination=db"
        block = f"operator/overrides/token/{token['AccessorID']}"
        index = (await dc2.call("GET", "/v1/kv/a", None, blocked)).headers["X-Consul-Index"]
        waiting = asyncio.create_task(dc2.call("GET", f"/v1/kv/a?index={index}", None, blocked))
        assert await manage(dc2, "GET", check) == {"Allowed": True}
        sites.cut("dc1", "dc2")

        assert (await dc2.call("PUT", f"/v1/{block}", None, blocked)).status == 400
        assert await manage(dc2, "PUT", block) is True
        assert await manage(dc2, "PUT", "operator/overrides/intention?source=web&destination=*") is True

        for reply in (await dc2.call("GET", "/v1/kv/a", None, blocked), await waiting):
            assert reply.status == 403
            assert "is blocked in dc2" in reply.text
        assert await manage(dc2, "GET", check) == {"Allowed": False}
        explained = await manage(dc2, "GET", "connect/intentions/explain?source=web&destination=db")
        assert explained["Allowed"] is False
        assert explained["Change"] == "rostra link unblock web '*'"

        sites.heal("dc1", "dc2")
        assert await eventually(lambda: manage(dc1, "GET", "operator/overrides/offered")) == [
            {"Datacenter": "dc2", "Kind": "token", "AccessorID": token["AccessorID"]},
            {"Datacenter": "dc2", "Kind": "intention", "SourceName": "web", "DestinationName": "*"},
        ]
        assert (await dc1.call("GET", "/v1/operator/overrides/offered")).json == []
        assert await manage(dc1, "GET", check) == {"Allowed": True}
        assert (await dc1.call("GET", "/v1/kv/a", None, blocked)).status == 404
        assert "is blocked in dc2" in (await dc2.call("GET", "/v1/kv/a?dc=dc1", None, blocked)).text

        await manage(dc1, "DELETE", f"acl/token/{token['AccessorID']}")
        await sites.converged("dc2")
        assert [one["Kind"] for one in await manage(dc2, "GET", "operator/overrides")] == ["intention"]


@pytest.mark.smoke
async def test_handover_under_writes_loses_nothing_and_moves_the_other_secondary(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc1") as dc1:
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        await sites.link("dc2", "dc3")
        sites.delay_s = 0.01
        acknowledged: set[str] = set()

        async def write() -> None:
            for name in map("p{}".format, itertools.count()):
                if (await dc1.call("PUT", "/v1/acl/policy", {"Name": name}, MANAGER)).status == 200:
                    acknowledged.add(name)

        writing = asyncio.create_task(write())
        try:
            await eventually(lambda: acknowledged)
            async with sites.api("dc2") as dc2:
                result = await manage(dc2, "POST", PROMOTE)
            count = len(acknowledged)
            await eventually(lambda: len(acknowledged) > count + 1, what="writes reach the new primary")
        finally:
            writing.cancel()

        assert result == {"Done": True, "HandedOver": True, "Previous": "dc1", "Epoch": 2, "Warnings": [], "Sites": []}
        assert acknowledged <= sites["dc2"].leader().node.tables.policy_ids.keys()
        await eventually(lambda: [primary_of(sites, name) for name in ("dc1", "dc3")] == [("dc2", 2)] * 2)
        await asyncio.gather(sites.converged("dc1", "dc2"), sites.converged("dc3", "dc2"))
        assert sites.row("dc1", "dc2").state == sites.row("dc2", "dc1").state == ACTIVE


@pytest.mark.parametrize("promoted", ["", "dc2", "dc3"])
async def test_write_without_a_response_is_retried_only_at_the_same_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, promoted: str
) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc1") as dc1:
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        await sites.link("dc2", "dc3")
        client_call = RpcClient.call
        session = sites["dc2"].session(sites["dc2"].leader())
        policy = SetPolicy(str(uuid.uuid4()), {"name": "once"})

        async def lose_response(response: Any) -> None:
            """Let the write succeed, undo it and promote a site, before the agent notices that its server is lost."""
            await response
            monkeypatch.setattr(RpcClient, "call", client_call)
            await manage(dc1, "DELETE", f"acl/policy/{policy.id}")
            if promoted:
                async with sites.api(promoted) as api:
                    await manage(api, "POST", PROMOTE)
                await sites.converged("dc3" if promoted == "dc2" else "dc2", promoted)
            raise Lost(was_sent=True)

        def call(client: RpcClient, verb: str, *arguments: Any) -> Any:
            response = client_call(client, verb, *arguments)
            return asyncio.ensure_future(lose_response(response)) if verb == "write" else response

        monkeypatch.setattr(RpcClient, "call", call)
        (outcome,) = await asyncio.gather(
            session.write(policy, caller=Caller(MANAGEMENT_TOKEN), timeout_s=60), return_exceptions=True
        )

        assert "once" not in sites[promoted or "dc1"].leader().node.tables.policy_ids
        if promoted:
            assert isinstance(outcome, Timeout)
            assert f"the primary datacenter is now {promoted}" in outcome.message
        else:
            assert not isinstance(outcome, Exception)


async def test_secondary_does_not_pass_on_a_write_that_was_sent_to_it_as_the_primary(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        primary = await sites["dc1"].leading()
        policy = {"id": str(uuid.uuid4()), "policy": {"name": "bounced"}}
        write = partial(primary.parts.federation.outbound.write, "dc2", ("client", 1, 1), "acl.set-policy", policy)

        with pytest.raises(NoLeader, match="dc2 follows dc1, so it is not the primary"):
            await write(Caller(MANAGEMENT_TOKEN, is_diverted=True))
        assert "bounced" not in primary.node.tables.policy_ids

        await write(Caller(MANAGEMENT_TOKEN))  # as with ?dc=dc2
        assert "bounced" in primary.node.tables.policy_ids


async def test_outdated_card_of_the_new_primary_does_not_undo_a_switch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(succession, "GO_BACK_S", 3600.0)
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites:
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        await sites.link("dc2", "dc3")
        server = await sites["dc3"].leading()
        node = server.node
        federation = server.parts.federation
        before = node.tables.primary.rows[""]
        promoted = before._replace(datacenter="dc2", epoch=2)
        await eventually(lambda: federation.succession.next_after(promoted) == before, what="dc2's card names dc1")

        await node.own_write(ChangePrimary(tuple(before), *promoted))
        await federation.succession._switch(promoted)
        assert primary_of(sites, "dc3") == ("dc2", 2)

        monkeypatch.setattr(succession, "GO_BACK_S", 0.0)
        await eventually(lambda: primary_of(sites, "dc3") == ("dc1", 1), what="a lasting card is followed")


async def test_no_stream_is_opened_to_a_site_that_has_ceased_to_be_the_primary(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites:
        await sites.follow("dc3")
        await sites.link("dc2", "dc3")

        # The primary changed back to dc1 while this attempt waited for its connection to dc2.
        await (await sites["dc3"].leading()).parts.federation.replication.secondary._follow("dc2")

        assert primary_of(sites, "dc3") == ("dc1", 1)  # and dc2 was not asked, or its refusal would have been raised


async def test_primary_takes_writes_again_if_a_handover_is_abandoned(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(promotion, "SUSPEND_S", 0.2)
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc1") as dc1:
        await sites.follow("dc2")
        primary = await sites["dc1"].leading()
        secondary = await sites["dc2"].leading()
        behind = {"federation_id": primary.node.cluster_id, "epoch": 1, "index": 1}
        hand_over = partial(secondary.parts.federation.outbound.call, "dc1", PRIMARY_HAND_OVER, behind)
        with pytest.raises(Denied):
            await hand_over(Caller())
        with pytest.raises(Denied, match="only a secondary"):
            await dc1.servers.call(PRIMARY_HAND_OVER, behind, caller=Caller(MANAGEMENT_TOKEN))

        assert await hand_over(Caller(MANAGEMENT_TOKEN)) is False

        await manage(dc1, "PUT", "acl/policy", {"Name": "held"})
        assert primary_of(sites, "dc1") == ("dc1", 1)
        assert primary.node.tables.handover.rows == {}


async def test_forced_promotion_warns_and_the_previous_primary_follows_after_a_conflict(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc1") as dc1:
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        await sites.link("dc2", "dc3")
        sites.cut("dc1", "dc2")
        await manage(dc1, "PUT", "acl/policy", {"Name": "late"})
        await sites.converged("dc3")
        sites.cut("dc1", "dc3")

        async with sites.api("dc2") as dc2:
            local = {"X-Consul-Token": (await new_manager(dc2, Local=True))["SecretID"]}
            assert "needs a global token" in (await dc2.call("POST", f"/v1/{PROMOTE}", {"Force": True}, local)).text
            assert (await dc2.call("POST", f"/v1/{PROMOTE}", {"Force": True})).status == 403
            refused = await manage(dc2, "POST", PROMOTE)
            assert refused["Done"] is False
            assert primary_of(sites, "dc2") == ("dc1", 1)
            cannot, age, newer = refused["Warnings"]
            assert "dc1 cannot hand over" in cannot
            assert "s old" in age
            assert "dc3 has newer data" in newer

            assert (await manage(dc2, "POST", PROMOTE, {"Force": True}))["Epoch"] == 2
            assert primary_of(sites, "dc3") == ("dc2", 2)
            await manage(dc2, "PUT", "acl/policy", {"Name": "new"})
            await sites.converged("dc3", "dc2")
            assert (await dc2.call("POST", f"/v1/{PROMOTE}", None, MANAGER)).status == 409

        sites.heal("dc1", "dc2")
        sites.heal("dc1", "dc3")
        await asyncio.gather(in_state(sites, "dc1", "dc2", CONFLICT), in_state(sites, "dc1", "dc3", CONFLICT))
        assert sites.row("dc1", "dc2").reason == sites.row("dc2", "dc1").reason
        assert "run `rostra link follow dc2` in dc1" in sites.row("dc1", "dc2").reason
        assert "two primaries" in (await dc1.call("GET", "/v1/kv/a?dc=dc2", None, MANAGER)).text
        await eventually(lambda: sites.row("dc3", "dc2").epoch == 2)  # dc3 has received dc2's new card
        async with sites.api("dc3") as dc3:
            back = await dc3.call("POST", f"/v1/{FOLLOW}", {"Datacenter": "dc1", "Force": True}, MANAGER)
            assert back.status == 409
            assert "dc2 has succeeded dc1" in back.text

        shown = await manage(dc1, "POST", FOLLOW, {"Datacenter": "dc2"})
        assert shown["Done"] is False
        assert shown["Lost"] == ["policy late"]
        assert primary_of(sites, "dc1") == ("dc1", 1)
        assert (await manage(dc1, "POST", FOLLOW, {"Datacenter": "dc2", "Force": True}))["Done"] is True
        await sites.converged("dc1", "dc2")
        await asyncio.gather(in_state(sites, "dc1", "dc2", ACTIVE), in_state(sites, "dc1", "dc3", ACTIVE))


async def test_site_that_only_claims_the_federation_does_not_take_over(tmp_path: Path) -> None:
    own = {"dc9": {"primary_datacenter": "", "acl_management": str(uuid.uuid4())}}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc9": 1}, own) as sites:
        await sites.follow("dc2")
        await sites.link("dc2", "dc9")
        secondary = await sites["dc2"].leading()
        claimant = await sites["dc9"].leading()
        followed = secondary.node.tables.primary.rows[""]
        await eventually(lambda: claimant.node.tables.acl.rows)

        await claimant.node.own_write(SetPrimary("dc9", followed.federation_id, 7))
        await eventually(lambda: sites.row("dc2", "dc9").epoch == 7)

        assert connections(secondary).received_card("dc9")[CARD_KEY]
        assert secondary.parts.federation.succession.next_after(followed) is None
        assert secondary.node.tables.primary.rows[""] == followed


async def test_secondary_that_missed_a_promotion_switches_only_when_it_loses_its_primary(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link_status, "FAILING_AFTER_S", 0.1)
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc2") as dc2:
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        sites.cut("dc1", "dc2")
        await manage(dc2, "POST", PROMOTE, {"Force": True})
        await sites.link("dc2", "dc3")
        secondary = await sites["dc3"].leading()
        succession = secondary.parts.federation.succession
        followed = secondary.node.tables.primary.rows[""]
        await eventually(lambda: succession.next_after(followed), what="the proof of dc2 holds")
        await succession._switch(followed)
        assert primary_of(sites, "dc3") == ("dc1", 1)

        sites.cut("dc1", "dc3")

        await eventually(lambda: primary_of(sites, "dc3") == ("dc2", 2))


async def test_independent_sites_do_not_conflict_and_one_can_follow_the_other(tmp_path: Path) -> None:
    independent = {name: {"primary_datacenter": ""} for name in ("dc1", "dc2")}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, independent) as sites, sites.api("dc2") as dc2:
        await sites.link("dc1", "dc2")
        await in_state(sites, "dc1", "dc2", ACTIVE)
        await eventually(lambda: all(sites[name].leader().node.tables.accessors for name in independent))
        await manage(dc2, "PUT", "acl/policy", {"Name": "own"})
        for name, status in (("dc2", 400), ("dc7", 404), ("", 400)):
            assert (await dc2.call("POST", f"/v1/{FOLLOW}", {"Datacenter": name}, MANAGER)).status == status

        shown = await manage(dc2, "POST", FOLLOW, {"Datacenter": "dc1"})
        assert shown["Done"] is False
        assert "policy own" in shown["Lost"]
        assert not sites["dc2"].leader().node.tables.primary.rows

        await manage(dc2, "POST", FOLLOW, {"Datacenter": "dc1", "Force": True})
        await sites.converged("dc2")


async def test_sites_that_each_name_themselves_conflict_until_one_follows(tmp_path: Path) -> None:
    settings = {"dc1": {"acl_enabled": False}, "dc2": {"acl_enabled": False, "primary_datacenter": "dc2"}}
    async with Following(tmp_path, {"dc1": 1, "dc2": 3}, settings) as sites:
        sites.block("dc2", "dc1")
        await sites.link("dc1", "dc2")
        await in_state(sites, "dc1", "dc2", CONFLICT)
        assert "dc1 and dc2 both act as the primary" in sites.row("dc2", "dc1").reason
        unconnected = next(one for one in sites["dc2"].servers.values() if not connections(one).control("dc1"))
        await eventually(lambda: connections(unconnected).in_conflict("dc1"))

        async with sites.api("dc2", unconnected) as dc2:
            result = await manage(dc2, "POST", FOLLOW, {"Datacenter": "dc1"})
        assert result == {"Done": True, "Epoch": 1, "Lost": [], "Sites": []}

        await in_state(sites, "dc1", "dc2", ACTIVE)
        await eventually(lambda: primary_of(sites, "dc2") == ("dc1", 1))
