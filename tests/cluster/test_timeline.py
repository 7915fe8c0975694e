"""The timeline and the health history on real servers: durability, permissions and bad input."""

import asyncio
import time
from pathlib import Path
from typing import Any

import msgpack
import pytest

from rostra.agent.registration import check_runner
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.history.timeline import Entry
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from rostra.wire.feature_level import LEVEL
from rostra.wire.methods.members import MEMBER_LEAVE
from rostra.wire.methods.timeline import TIMELINE_COPY, TIMELINE_READ
from tests.support.acl_cluster import MANAGEMENT_TOKEN, AclCluster, manage
from tests.support.agent.local_state import agent as local_agent
from tests.support.secondaries import Following
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

OF_WEB = {"since_ms": 0, "until_ms": 1 << 60, "kinds": ["check"], "service": "web", "node": "", "limit": 100}


async def test_held_changes_outlive_their_service_and_every_servers_file(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(check_runner, "REPORT_EVERY_S", 0.01)
    async with Cluster(tmp_path) as cluster, local_agent(wall=lambda: time.time() - 86_400) as local:

        async def expect_history(name: str) -> None:
            session = cluster.session(cluster.servers[name])

            async def is_complete() -> bool:
                messages = msgpack.Unpacker()
                async for piece in session.download(TIMELINE_READ, {**OF_WEB, "mode": "default"}):
                    messages.feed(piece)
                entries = [Entry(*row) for batch in list(messages)[1:] for row, _ in batch]
                held = [(f"{status} {n}", "flap-damping") for n in (6, 7) for status in ("passing", "critical")]
                assert [(entry.output, entry.held_by) for entry in entries] == [("in the catalog", ""), *held]
                return True

            await eventually(is_complete)

        await eventually(lambda: {server.node.level.in_force for server in cluster.servers.values()} == {LEVEL})
        leader = await cluster.leading()
        first = leader.node.name
        link = cluster.session(leader)
        check = {"id": "service:web", "service_id": "web", "output": "in the catalog"}
        await link.write(Register(first, skip_node_update=True, service={"name": "web"}, checks=(check,)))
        await local.register_service({"Name": "web", "Check": {"TTL": "1h", "DisableFlapDamping": False}})
        for number in range(8):
            for status in ("passing", "critical"):
                await local.set_ttl_status("service:web", status, f"{status} {number}")
        reporting = asyncio.create_task(local.held_changes.report(link))
        try:
            for name in cluster.names:
                await expect_history(name)
        finally:
            reporting.cancel()
        with pytest.raises(Denied):
            await link.call(TIMELINE_COPY, {"file": "", "position": 0})
        await link.write(Deregister(first, service_id="web"))

        for name in cluster.names:
            await cluster.stop(name)
            (tmp_path / name / "server/health-history.db").write_bytes(b"damaged" * 1000)
            await cluster.start(name)
            await expect_history(name)
        await cluster.grow("s4")
        await expect_history("s4")


@pytest.mark.smoke
async def test_token_sees_only_what_it_may_read_also_across_a_link(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        async with sites.api("dc1") as near, sites.api("dc2") as far:
            await eventually(lambda: manage(near, "PUT", "rostra/history/prefix/open/"))
            await manage(near, "PUT", "rostra/history/prefix/hidden/")
            rules = " ".join(
                f'{what} {{ policy = "read" }}' for what in ('node "open"', 'service "open"', 'key_prefix "open/"')
            )
            await manage(near, "PUT", "acl/policy", {"Name": "hidden", "Rules": rules})
            narrow = (await manage(near, "PUT", "acl/token", {"Policies": [{"Name": "hidden"}]}))["SecretID"]
            for name in ("open", "hidden"):
                for service in ("open", "hidden"):
                    check = {"CheckID": service, "ServiceID": service, "Output": f"{service} on {name}"}
                    body = {"Node": name, "Address": "127.0.0.1"}
                    await manage(
                        near, "PUT", "catalog/register", {**body, "Service": {"Service": service}, "Check": check}
                    )
                await manage(near, "PUT", "catalog/register", {**body, "Check": {"CheckID": "disk"}})
                await manage(near, "PUT", "catalog/deregister", {"Node": name})
                await manage(near, "PUT", "config", {"Kind": "service-defaults", "Name": name})
                await manage(
                    near, "PUT", f"connect/intentions/exact?source=open&destination={name}", {"Action": "deny"}
                )
                keys = (f"{name}/a", f"{name}/b", f"hidden/of-{name}")
                await manage(near, "PUT", "txn", [{"KV": {"Verb": "set", "Key": key}} for key in keys])
                await manage(near, "DELETE", f"kv/{name}/?recurse")
            await sites.converged("dc2")

            async def read(route: str, token: str = narrow) -> list[dict[str, Any]]:
                url = f"/v1/rostra/{route}{'&' if '?' in route else '?'}dc=dc1"
                local, remote = [(await api.get(url, **{"X-Consul-Token": token})).json for api in (near, far)]
                assert local == remote
                assert not local["More"]
                return local["Entries"]

            health = [
                ("open", "registered"),
                ("open", "added as critical"),
                ("disk", "added as critical"),
                ("open", "deregistered"),
            ]
            for route in (
                "timeline",
                "timeline?service=open",
                "health-history/service/open",
                "health-history/node/open",
            ):
                entries = await read(route)
                assert set(health) <= {(entry["Name"], entry["Summary"]) for entry in entries}
                assert "hidden" not in str(entries)
                assert {entry["AccessorID"] + entry["TokenDescription"] for entry in entries} == {""}
                assert await read(route, "") == []
            for route in ("service/hidden", "node/hidden"):
                assert await read(f"health-history/{route}", MANAGEMENT_TOKEN)
                assert await read(f"health-history/{route}?limit=1") == []
            assert [
                (entry["Name"], entry["Summary"]) for entry in await read("timeline?kind=config,intention,policy,key")
            ] == [
                ("service-defaults/open", "created"),
                ("open => open", "created"),
                ("open/", "2 keys created"),
                ("open/", "2 keys deleted"),
            ]
            of_service = await read("timeline?kind=config,intention,policy&service=open", MANAGEMENT_TOKEN)
            assert [entry["Name"] for entry in of_service] == [
                "service-defaults/open",
                "open => open",
                "open => hidden",
            ]
            assert (await read("timeline?kind=policy", MANAGEMENT_TOKEN))[-1]["Name"] == "hidden"
            own = await manage(near, "GET", "acl/token/self")
            newest = await manage(far, "GET", "rostra/timeline?dc=dc1&kind=key&limit=1&since=1d")
            (entry,) = newest["Entries"]
            assert entry["Name"] == "hidden/"
            assert entry["TokenDescription"] == own["Description"]
            assert newest["More"] is True
            assert entry in await read(f"timeline?since={entry['Time']}&until={entry['Time'][:19]}Z", MANAGEMENT_TOKEN)
            assert await read("timeline?until=1h") == []

            for bad in ("since=yesterday", "since=-1h", "until=2026-01-01", "since=1h&until=2h", "limit=0", "kind=x"):
                reply = await near.get(f"/v1/rostra/timeline?{bad}")
                assert reply.status == 400
                assert bad.partition("=")[0] in reply.text


@pytest.mark.smoke
async def test_node_that_leaves_is_not_attributed_to_the_anonymous_token(tmp_path: Path) -> None:
    async with AclCluster(tmp_path, 1) as cluster:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.accessors and server.node.level.in_force == LEVEL)
        session = cluster.session(server, "c1")
        operator = cluster.session(server)
        await eventually(lambda: "c1" in server.node.tables.nodes.rows)
        caller = Caller(MANAGEMENT_TOKEN)
        await session.write(Register("c1", skip_node_update=True, service={"name": "web"}), caller=caller)
        await session.call(MEMBER_LEAVE, {})
        accessors: dict[str, str] = {}

        async def is_recorded() -> bool:
            messages = msgpack.Unpacker()
            request = {**OF_WEB, "kinds": ["instance"], "mode": "default"}
            async for piece in operator.download(TIMELINE_READ, request, caller=caller):
                messages.feed(piece)
            entries = [Entry(*row) for batch in list(messages)[1:] for row, _ in batch]
            accessors.update({entry.action: entry.accessor for entry in entries})
            return "removed" in accessors

        await eventually(is_recorded)
        assert accessors["added"]
        assert accessors["removed"] == ""
