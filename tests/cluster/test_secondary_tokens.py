"""The tokens of agents and services at a secondary, and its links to other secondaries."""

import asyncio
import uuid
from pathlib import Path

import pytest

from rostra.server.state.access.acl import MANAGEMENT, DeleteToken, SetToken
from rostra.server.state.access.workload_tokens import DNS_IDENTITY
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.membership.cluster import BindNode
from rostra.wire.caller import Caller
from rostra.wire.methods import primary as methods
from tests.support.acl_cluster import manage
from tests.support.secondaries import Following
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

AGENT = {"identities": (("node", "c1", ("dc2",)), DNS_IDENTITY)}
SERVICE = {"identities": (("service", "web", ()),)}


async def test_site_that_begins_to_follow_keeps_the_tokens_of_agents_and_services(tmp_path: Path) -> None:
    settings = {"dc2": {"primary_datacenter": ""}}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, settings) as sites, sites.api("dc2") as dc2:
        primary = (await sites["dc1"].leading()).node
        node = (await sites["dc2"].leading()).node
        await eventually(lambda: node.tables.accessors and primary.tables.accessors)
        derived = str(uuid.uuid5(uuid.NAMESPACE_DNS, "c1/web"))
        await primary.own_write(SetToken(derived, SERVICE, secret="web in dc1"))
        await node.own_write(SetToken(derived, SERVICE, secret="web"))
        await node.own_write(SetToken("of-agent", AGENT, secret="agent"))
        await node.own_write(SetToken("of-admin", {**AGENT, "policies": (MANAGEMENT,)}, secret="admin"))
        await sites.link("dc1", "dc2")

        preview = await manage(dc2, "POST", "operator/primary/follow", {"Datacenter": "dc1"})
        assert "token of-admin" in preview["Lost"]
        assert "token of-agent" not in preview["Lost"]
        assert not node.tables.tokens.rows["of-agent"].is_local
        done = await manage(dc2, "POST", "operator/primary/follow", {"Datacenter": "dc1", "Force": True})
        await sites.converged("dc2")

        assert done["Sites"] == preview["Sites"]
        for secret, status in {"agent": 200, "web": 200, "web in dc1": 200, "admin": 403}.items():
            assert (await dc2.call("GET", "/v1/acl/token/self", None, {"X-Consul-Token": secret})).status == status


async def test_agents_of_a_site_that_begins_to_follow_can_read_the_primarys_catalog(tmp_path: Path) -> None:
    settings = {"dc2": {"primary_datacenter": ""}}
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}, settings) as sites, sites.api("dc2") as dc2:
        primary = (await sites["dc1"].leading()).node
        node = (await sites["dc2"].leading()).node
        await eventually(lambda: node.tables.accessors and primary.tables.accessors)
        await primary.own_write(Register("n", "10.0.0.1", service={"name": "api"}))
        await node.own_write(SetToken("of-agent", AGENT, secret="agent"))
        await sites.link("dc1", "dc2")

        await manage(dc2, "POST", "operator/primary/follow", {"Datacenter": "dc1", "Force": True})
        await sites.converged("dc2")

        reply = await dc2.call("GET", "/v1/health/service/api?dc=dc1", None, {"X-Consul-Token": "agent"})
        assert len(reply.json) == 1
        tokens = dict(primary.tables.tokens.rows)
        outbound = sites["dc2"].leader().parts.federation.outbound
        await outbound.call("dc1", methods.PRIMARY_DNS_TOKEN, {"secret": str(uuid.uuid4())}, Caller())
        assert dict(primary.tables.tokens.rows) == tokens


async def test_local_agent_token_reads_other_catalogs_while_the_site_has_its_dns_token(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites, sites.api("dc2") as dc2:
        await sites.follow("dc2")
        primary = sites["dc1"].leader().node
        node = sites["dc2"].leader().node
        await primary.own_write(Register("n", "10.0.0.1", service={"name": "api"}))
        await eventually(lambda: node.tables.acl.rows)
        await node.own_write(SetToken("a", {**AGENT, "is_local": True}, secret="agent"))
        await node.own_write(SetToken("s", {**SERVICE, "is_local": True}, secret="web"))

        async def sees(secret: str, count: int) -> bool:
            for query in ("", "&cached"):  # a read and a watch
                reply = await dc2.call("GET", f"/v1/health/service/api?dc=dc1{query}", None, {"X-Consul-Token": secret})
                assert reply.status == 200, reply.text
                assert len(reply.json) == count, query
            return True

        async def has_dns_token() -> list[str]:
            await manage(dc2, "PUT", "operator/join-token", {})
            return [row.accessor for row in primary.tables.tokens.rows.values() if row.identities == (DNS_IDENTITY,)]

        await eventually(lambda: sees("agent", 0))
        (accessor,) = await eventually(has_dns_token)
        await eventually(lambda: sees("agent", 1))
        await eventually(lambda: sees("web", 0))
        assert await has_dns_token() == [accessor]

        await primary.own_write(DeleteToken(accessor))
        await eventually(lambda: sees("agent", 0))


async def test_revoking_a_node_deletes_its_agent_token_whatever_its_description(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc2": 1}, {"dc2": {"primary_datacenter": ""}}) as sites:
        server = await sites["dc2"].leading()
        node = server.node
        await eventually(lambda: node.tables.accessors)
        shared = {"identities": (*AGENT["identities"], ("node", "c2", ("dc2",)))}
        await node.own_write(SetToken("edited", {**AGENT, "description": "rack 4"}, secret="a"))
        await node.own_write(SetToken("shared", shared, secret="b"))
        await node.own_write(BindNode("C1", "ab" * 32, "client", "127.0.0.1"))

        await server.parts.leader.health.revoke("C1")

        assert node.tables.tokens.rows.keys() & {"edited", "shared"} == {"shared"}


async def test_introduced_link_is_optional_until_it_has_connected(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1, "dc3": 1}) as sites, sites.api("dc2") as dc2:
        sites.cut("dc2", "dc3")
        await asyncio.gather(sites.follow("dc2"), sites.follow("dc3"))
        links = connections(sites["dc2"].leader())

        async def is_reported(optional: bool) -> bool:
            found = await manage(dc2, "GET", "internal/link-diagnosis")
            return {one["Name"]: one.get("IsOptional", False) for one in found["Links"]} == {
                "dc1": False,
                "dc3": optional,
            }

        await eventually(lambda: is_reported(True))
        assert {one.datacenter for one in links.metrics() if one.name == "link.up"} == {"dc1", "dc3"}

        sites.heal("dc2", "dc3")
        await eventually(lambda: is_reported(False))
