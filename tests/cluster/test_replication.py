"""Following a primary datacenter, with real servers and links in one process."""

import asyncio
import time
import uuid
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.registration.service_token import ServiceToken
from rostra.server.federation.replication import receiver
from rostra.server.state.access.acl import DeleteToken, DeleteTokens, SetPolicy, SetToken
from rostra.server.state.access.auth_method import MethodRow
from rostra.server.state.engine.rows import ConfigEntryRow
from rostra.server.state.federation.link import REQUESTS, SetLink
from rostra.server.state.federation.local_override import AddLocalDeny
from rostra.server.state.federation.primary import PrimaryRow, SetPrimary
from rostra.server.state.membership.cluster import BindNode
from rostra.server.state.membership.join_token import of_agent
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.wiring.server import Server
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import Conflict, NoLeader
from tests.support.acl_cluster import MANAGEMENT_TOKEN, manage
from tests.support.api.server import Api
from tests.support.secondaries import Following
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

MANAGER = {"X-Consul-Token": MANAGEMENT_TOKEN}
WEB = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}


async def may_write(api: Api, secret: str, key: str = "a") -> bool:
    return (await api.call("PUT", f"/v1/kv/{key}", b"1", {"X-Consul-Token": secret})).status == 200


async def new_token(api: Api, rules: str = 'key_prefix "" { policy = "write" }', **fields: Any) -> dict[str, Any]:
    given = {"Name": f"p{uuid.uuid4().hex}", "Rules": rules, "Datacenters": fields.pop("Datacenters", [])}
    policy = await manage(api, "PUT", "acl/policy", given)
    return await manage(api, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}], **fields})


async def add_tokens(server: Server, count: int) -> None:
    await eventually(lambda: server.node.tables.accessors)
    writes = [server.node.own_write(SetToken(str(uuid.uuid4()), {}, secret=str(uuid.uuid4()))) for _ in range(count)]
    await asyncio.gather(*writes)


@pytest.mark.smoke
async def test_secondary_uses_and_changes_what_the_primary_owns(tmp_path: Path) -> None:
    first_entries = {"dc2": {"first_entries": '[{"Kind": "service-defaults", "Name": "early"}]'}}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, first_entries) as sites, sites.api("dc2") as dc2:
        primary = await sites["dc1"].leading()
        secondary = await sites["dc2"].leading()
        await sites.problem("dc2", "no accepted link")
        await eventually(lambda: secondary.node.tables.acl.rows)
        assert "Run `rostra acl bootstrap` in dc1" in (await dc2.call("PUT", "/v1/acl/bootstrap")).text
        assert not secondary.node.tables.accessors
        assert not secondary.node.tables.entries.rows
        assert not primary.node.tables.primary.rows  # a single site writes nothing

        await sites.follow("dc2")
        assert secondary.node.tables.primary.rows[""] == PrimaryRow("dc1", primary.node.cluster_id, 1)
        token = await new_token(dc2)
        elsewhere = await new_token(dc2, Datacenters=["dc1"])
        local = await new_token(dc2, Local=True)
        assert [await may_write(dc2, one["SecretID"]) for one in (token, elsewhere, local)] == [True, False, True]
        assert token["AccessorID"] in primary.node.tables.tokens.rows
        assert local["AccessorID"] not in primary.node.tables.tokens.rows

        sources = [{"Name": "a", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}]
        for entry in (WEB, {"Kind": "service-intentions", "Name": "web", "Sources": sources}):
            await manage(dc2, "PUT", "config", entry)
            index = (await manage(dc2, "GET", f"config/{entry['Kind']}/web"))["ModifyIndex"]
            changed = entry | {"Meta": {"a": "b"}}
            assert await manage(dc2, "PUT", f"config?cas={index}", changed) is True
            assert await manage(dc2, "PUT", f"config?cas={index}", entry) is False
            assert (await manage(dc2, "GET", f"config/{entry['Kind']}/web"))["Meta"] == {"a": "b"}
        await manage(dc2, "DELETE", "config/service-intentions/web")
        assert await manage(dc2, "GET", "connect/intentions") == []

        reply = await dc2.call("DELETE", f"/v1/acl/token/{token['AccessorID']}", None, MANAGER)
        assert reply.status == 200
        assert await may_write(dc2, token["SecretID"]) is False
        shown = (await dc2.call("GET", "/v1/acl/replication")).json
        assert shown["Running"] is True
        assert shown["SourceDatacenter"] == "dc1"
        assert shown["LagSeconds"] == 0
        assert shown["ReplicatedTokenIndex"] >= token["ModifyIndex"]
        assert shown["Problem"] == ""

        with pytest.raises(NoLeader, match="only the primary"):
            await secondary.node.own_write(SetPolicy("id", {"name": "direct"}), hold_s=0)
        with pytest.raises(Conflict, match="global tokens"):
            await secondary.node.own_write(DeleteTokens((elsewhere["AccessorID"],)))
        await sites.converged("dc2")


async def test_retried_writes_are_applied_once(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        node = (await sites["dc2"].leading()).node
        caller = Caller(MANAGEMENT_TOKEN)
        create = encode_value(SetToken("global", {}, secret="a secret"))
        results = [await node.divert_write(("client", 1, 1), *create, caller, "")() for _ in range(2)]
        assert results[0] == results[1]
        assert "global" in node.tables.tokens.rows

        await node.own_write(SetToken("local", {"is_local": True}, secret="another secret"))
        delete = encode_value(DeleteToken("local"))
        assert await node.write(("client", 2, 1), *delete, caller=caller) is True
        assert node.divert_write(("client", 2, 1), *delete, caller, "") is None  # although the token is unknown now


async def test_secondary_that_is_cut_off_keeps_working_and_catches_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc1") as dc1:
        await add_tokens(await sites["dc1"].leading(), 400)
        await sites.follow("dc2")
        token = await new_token(dc1)
        await sites.converged("dc2")
        await eventually(lambda: sites.row("dc1", "dc2").primary == "dc1" and dc1.agent.datacenters.links())
        sites.cut("dc1", "dc2")
        reply = await dc1.call("DELETE", f"/v1/acl/token/{token['AccessorID']}", None, MANAGER)
        assert "may still work in dc2" in reply.headers["X-Rostra-Warning"]

        await sites["dc2"].stop("s1")
        await sites["dc2"].start("s1")
        async with sites.api("dc2") as dc2:
            await eventually(lambda: may_write(dc2, token["SecretID"]))
            refused = await dc2.call("PUT", "/v1/acl/policy", {"Name": "new"}, MANAGER)
            assert "primary datacenter dc1" in refused.text
            assert "rostra link block" in refused.text
            assert refused.headers["X-Rostra-Outcome"] == "not-done"
            assert (await sites.status("dc2"))["lag_s"] > 0
            wanted = ServiceToken(str(uuid.uuid4()), "web", "web", ("web",))
            secrets = [await wanted.create(dc2.agent.servers, Caller(MANAGEMENT_TOKEN)) for _ in range(2)]
            replies = [await dc2.call("GET", "/v1/acl/token/self", None, {"X-Consul-Token": one}) for one in secrets]
            assert replies[0].status == 403
            assert replies[1].json["Local"] is True

            received: list[object] = []
            validated = receiver.validated
            monkeypatch.setattr(
                receiver, "validated", lambda *given: received.extend(found := validated(*given)) or found
            )
            sites.heal("dc1", "dc2")
            await sites.converged("dc2")
            assert not await may_write(dc2, token["SecretID"])
            assert len(received) < 40  # the other rows of one bucket


async def test_tokens_of_every_primary_work_after_a_promotion(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        old = await new_token(dc2)
        local = await new_token(dc2, Local=True)
        promoted = (await sites["dc2"].leading()).node
        primary = PrimaryRow("dc2", promoted.tables.primary.rows[""].federation_id, 2)
        await promoted.own_write(SetPrimary(*primary))
        new = await new_token(dc2)
        assert (await dc2.call("PUT", "/v1/acl/bootstrap")).status == 403

        await (await sites["dc3"].leading()).node.own_write(SetPrimary("dc2"))
        await sites.follow("dc3", "dc2")
        async with sites.api("dc3") as dc3:
            assert [await may_write(dc3, one["SecretID"]) for one in (old, new, local)] == [True, True, False]
        assert await may_write(dc2, local["SecretID"])


async def test_stream_stops_without_the_grant_and_at_an_unknown_field(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        primary = (await sites["dc1"].leading()).node
        secondary = (await sites["dc2"].leading()).node
        key = ("service-defaults", "web")
        primary.tables.entries.put(key, ConfigEntryRow(WEB | {"FutureField": True}))
        await primary.own_write(SetPolicy("later", {"name": "later"}))
        await sites.problem("dc2", "FutureField")
        assert "later" not in secondary.tables.policies.rows

        primary.tables.entries.remove(key)
        await sites.converged("dc2")
        await primary.own_write(SetLink("dc2", {"grants": (REQUESTS,)}))
        await sites.problem("dc2", "has not granted `replication`")


async def test_secondary_converges_after_the_primary_is_restored(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc1") as dc1:
        await sites.follow("dc2")
        kept = await new_token(dc1)
        saved = await dc1.call("GET", "/v1/snapshot", None, MANAGER)
        await manage(dc1, "DELETE", f"acl/token/{kept['AccessorID']}")
        lost = await new_token(dc1)
        await sites.converged("dc2")

        assert (await dc1.call("PUT", "/v1/snapshot?force", saved.body, MANAGER)).status == 200

        await sites.converged("dc2")
        tokens = (await sites["dc2"].leading()).node.tables.tokens.rows
        assert kept["AccessorID"] in tokens
        assert lost["AccessorID"] not in tokens


async def test_leader_without_a_connection_replicates_through_a_neighbour(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 3}) as sites:
        leader = await sites["dc2"].leading()
        monkeypatch.setattr(leader.parts.federation.connections, "client", lambda datacenter: None)
        await sites.follow("dc2")
        async with sites.api("dc2", sites["dc2"].followers()[0]) as dc2:
            assert await may_write(dc2, (await new_token(dc2))["SecretID"])

        await sites["dc2"].stop(leader.node.name)
        await add_tokens(await sites["dc1"].leading(), 3)
        await sites.converged("dc2")


async def test_global_login_token_logs_out_at_the_primary_and_expires_without_it(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        primary = (await sites["dc1"].leading()).node
        secondary = (await sites["dc2"].leading()).node
        for node in (primary, secondary):
            node.tables.methods.put("sso", MethodRow("sso", "jwt", locality="global"))
        await primary.own_write(SetToken("login", {"method": "sso"}, secret="of a login"))
        await primary.own_write(SetToken("expiring", {}, secret="short-lived", ttl_ms=60_000))
        await sites.converged("dc2")

        refused = await dc2.call("POST", "/v1/acl/login", {"AuthMethod": "sso", "BearerToken": "a.b.c"})
        assert "log in at dc1" in refused.text
        assert (await dc2.call("POST", "/v1/acl/logout", None, {"X-Consul-Token": "of a login"})).status == 200
        assert "login" not in primary.tables.tokens.rows
        assert "login" not in secondary.tables.tokens.rows

        sites.cut("dc1", "dc2")
        secondary._wall = lambda: time.time() + 61
        await eventually(lambda: "expiring" not in secondary.tables.tokens.rows)


async def test_large_transaction_reaches_the_secondarys_watches(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        index = (await dc2.call("GET", "/v1/connect/intentions", None, MANAGER)).headers["X-Consul-Index"]
        blocked = asyncio.ensure_future(dc2.call("GET", f"/v1/connect/intentions?index={index}", None, MANAGER))
        sources = [{"Name": f"s{number}", "Action": "allow", "OpenConnections": "10s"} for number in range(250)]
        entry = {"Kind": "service-intentions", "Name": "web", "Sources": sources}

        await (await sites["dc1"].leading()).node.own_write(ChangeEntries((WEB, entry)))

        assert len((await blocked).json) == 250
        await sites.converged("dc2")


async def test_restore_of_a_secondary_accepts_the_primarys_indexes_and_keeps_blocks(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc2") as dc2:
        await add_tokens(await sites["dc1"].leading(), 100)
        await sites.follow("dc2")
        saved = await dc2.call("GET", "/v1/snapshot", None, MANAGER)
        leaked = await new_token(dc2)
        await manage(dc2, "PUT", f"operator/overrides/token/{leaked['AccessorID']}")

        restored = await dc2.call("PUT", "/v1/snapshot", saved.body, MANAGER)

        assert restored.status == 200, restored.text
        await sites.converged("dc2")
        assert not await may_write(dc2, leaked["SecretID"])


async def test_compare_and_set_works_at_a_secondary_after_a_local_deny_at_the_primary(tmp_path: Path) -> None:
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": "allow"}]}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        await manage(dc2, "PUT", "config", entry)
        await (await sites["dc1"].leading()).node.own_write(AddLocalDeny("api", "db"))
        await manage(dc2, "PUT", "acl/policy", {"Name": "later"})  # waits for the local copy

        index = (await manage(dc2, "GET", "config/service-intentions/db"))["ModifyIndex"]

        assert await manage(dc2, "PUT", f"config?cas={index}", entry | {"Meta": {"a": "b"}}) is True


async def test_unlinked_site_with_its_own_data_keeps_what_only_a_primary_may_do(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc2": 1}, {"dc2": {"primary_datacenter": ""}}) as sites:
        await eventually(lambda: sites["dc2"].servers["s1"].node.tables.accessors)
        await sites["dc2"].stop("s1")
        rotated = str(uuid.uuid4())
        entries = '[{"Kind": "service-defaults", "Name": "early"}]'
        server = await sites["dc2"].start("s1", primary_datacenter="dc1", acl_management=rotated, first_entries=entries)
        await sites.problem("dc2", "is independent")
        server.node.tables.methods.put("sso", MethodRow("sso", "jwt", locality="global"))

        async with sites.api("dc2") as dc2:
            refused = await dc2.call("POST", "/v1/acl/login", {"AuthMethod": "sso", "BearerToken": "a.b.c"})
            assert "log in at dc1" not in refused.text
            await eventually(lambda: may_write(dc2, rotated))
        await eventually(lambda: server.node.tables.entries.rows)


async def test_revoking_a_node_at_a_secondary_blocks_its_global_agent_token(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        primary = await sites["dc1"].leading()
        secondary = await sites["dc2"].leading()
        for datacenter in ("dc1", "dc2"):  # each has a node c1, which joined while its site was the primary
            token = {"description": of_agent("c1", "id"), "identities": (("node", "c1", (datacenter,)),)}
            await primary.node.own_write(SetToken(datacenter, token, secret=f"of c1 in {datacenter}"))
        await secondary.node.own_write(BindNode("c1", "ab" * 32, "client", "127.0.0.1"))
        await sites.converged("dc2")

        await secondary.parts.leader.health.revoke("c1")

        assert [row.accessor for row in secondary.node.tables.blocks.rows.values()] == ["dc2"]


async def test_revoking_a_node_deletes_each_kind_of_its_agent_tokens_and_no_other(tmp_path: Path) -> None:
    tokens = {
        "init": ("agent of c1", "dc1"),
        "ansible": ("agent of c1, the founder", "dc1"),
        "rebuild": ("agent of c1, from a rebuild", "dc1"),
        "other node": ("agent of c11", "dc1"),
        "other site": ("agent of c1", "dc2"),
    }
    async with Following(tmp_path, {"dc1": 1}) as sites:
        server = await sites["dc1"].leading()
        await eventually(lambda: server.node.tables.accessors)
        for accessor, (description, datacenter) in tokens.items():
            token = {"description": description, "identities": (("node", "c1", (datacenter,)),)}
            await server.node.own_write(SetToken(accessor, token, secret=f"of {accessor}"))
        await server.node.own_write(BindNode("c1", "ab" * 32, "client", "127.0.0.1"))

        await server.parts.leader.health.revoke("c1")

        remaining = {row.accessor for row in server.node.tables.tokens.rows.values()}
        assert remaining & tokens.keys() == {"other node", "other site"}


async def test_logout_that_a_change_of_primary_refuses_does_not_fail_later_ones(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1}) as sites, sites.api("dc1") as dc1:
        node = (await sites["dc1"].leading()).node
        await eventually(lambda: node.tables.accessors)
        node.tables.methods.put("sso", MethodRow("sso", "jwt"))
        for name in ("global", "local"):
            await node.own_write(
                SetToken(name, {"method": "sso", "is_local": name == "local"}, secret=f"{name} secret")
            )
        own_write = node.own_write

        async def step_down_first(command: Any, **options: Any) -> Any:
            if isinstance(command, DeleteTokens):
                await own_write(SetPrimary("dc2", node.cluster_id, 2))
            return await own_write(command, **options)

        node.own_write = step_down_first
        replies = [
            await dc1.call("POST", "/v1/acl/logout", None, {"X-Consul-Token": f"{name} secret"})
            for name in ("global", "local")
        ]

        assert [reply.status for reply in replies] == [409, 200]


async def test_site_that_never_linked_is_independent_again_without_the_setting(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc2": 1}) as sites:
        await sites.problem("dc2", "no accepted link")
        await sites["dc2"].stop("s1")
        await sites["dc2"].start("s1", primary_datacenter="")
        async with sites.api("dc2") as dc2:
            await eventually(lambda: may_write(dc2, MANAGEMENT_TOKEN))


async def test_promotion_does_not_revive_a_configured_management_token(tmp_path: Path) -> None:
    revoked = str(uuid.uuid4())
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, {"dc2": {"acl_management": revoked}}) as sites:
        await sites.follow("dc2")
        node = (await sites["dc2"].leading()).node
        await node.own_write(SetPrimary("dc2", node.tables.primary.rows[""].federation_id, 2))
        async with sites.api("dc2") as dc2:
            expiring = await new_token(dc2)
            row = node.tables.tokens.rows[expiring["AccessorID"]]
            node.tables.tokens.put(row.accessor, row._replace(expires_ms=1))
            # The duty that would create the management token deletes expired tokens afterwards.
            await eventually(lambda: row.accessor not in node.tables.tokens.rows)
            assert not await may_write(dc2, revoked)
