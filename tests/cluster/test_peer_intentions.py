"""Intentions with a `Peer` through the HTTP API, at a primary and at its secondary."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from rostra.server.state.federation.link import SetLink
from rostra.server.state.federation.local_override import AddLocalDeny
from rostra.server.state.federation.site_trust import SetSiteTrust
from rostra.server.state.mesh.config_entry import ChangeEntries, ConfigEntries
from rostra.server.state.mesh.intention import Intentions, IntentionsFor, SetIntention
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.api.server import Api
from tests.support.mesh_certs import service_uri
from tests.support.secondaries import Following
from tests.support.site_certs import PEER
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ENTRY = "config/service-intentions/db"
WEB = {"Name": "web", "Action": "allow"}
PEERS_WEB = {"Name": "web", "Peer": "p", "Action": "allow"}
EXPORT = {"Kind": "exported-services", "Name": "default", "Services": [{"Name": "db", "Consumers": [{"Peer": "p"}]}]}


async def ask(api: Api, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    reply = await api.call(method, f"/v1/{path}", body, {"X-Consul-Token": MANAGEMENT_TOKEN})
    assert reply.status == status, reply.body
    return reply.json if status == 200 else reply.body.decode()


async def write(api: Api, *sources: dict[str, Any], cas: int | None = None, **fields: Any) -> bool:
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources} | fields
    return await ask(api, "PUT", "config" + (f"?cas={cas}" if cas is not None else ""), entry)


async def sources(api: Api) -> list[tuple[str, str, str]]:
    return [(one.get("Peer", ""), one["Name"], one["Action"]) for one in (await ask(api, "GET", ENTRY))["Sources"]]


async def allows(api: Api, source: str) -> bool:
    return (await ask(api, "GET", f"connect/intentions/check?source={source}&destination=db"))["Allowed"]


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[tuple[Api, Any]]:
    """The API and the server of a site that has the trust bundle of a peer `p`."""
    async with Following(tmp_path, {"dc1": 1}) as sites, sites.api("dc1") as api:
        node = (await sites["dc1"].leading()).node
        await eventually(lambda: node.tables.accessors and node.tables.ca.rows)
        await node.own_write(SetLink("p", {"cluster_id": "c", "grants": ("exports",), "peer_datacenter": "dc1"}))
        assert await node.own_write(SetSiteTrust("p", "c", PEER.trust_domain, (PEER.cert_pem,), "us"))
        yield api, node


@pytest.mark.smoke
async def test_peer_needs_an_export_and_its_own_intention(site: tuple[Api, Any]) -> None:
    api, node = site

    async def authorize(datacenter: str = "dc1") -> dict[str, Any]:
        call = {"Target": "db", "ClientCertURI": service_uri("web", PEER.trust_domain, datacenter)}
        return await ask(api, "POST", "agent/connect/authorize", call)

    async def explained() -> str:
        return str(await ask(api, "GET", "connect/intentions/explain?source=peer:p/web&destination=db"))

    await write(api, PEERS_WEB)
    assert await authorize() == {"Authorized": False, "Reason": "db is not exported to p"}
    assert "not exported to the peer p" in await explained()
    await ask(api, "PUT", "config", EXPORT)
    assert (await authorize()).items() >= {"Authorized": True, "SourcePeer": "p"}.items()
    assert (await authorize("dc9"))["Authorized"] is False
    assert [await allows(api, name) for name in ("peer:p/web", "web", "peer:q/web")] == [True, False, False]

    await write(api, WEB, {"Name": "*", "Action": "allow"})
    with patch("rostra.server.state.mesh.intention.refuse_site_in_name"):  # as a released version stored it
        await node.own_write(SetIntention("peer:p/web", "db", "allow"))
    assert not await allows(api, "peer:p/web")
    assert (await authorize())["Authorized"] is False
    assert "only an intention with Peer = p" in await explained()

    await write(api, PEERS_WEB)
    await node.own_write(AddLocalDeny("*", "*"))
    assert not await allows(api, "peer:p/web")
    assert "local deny" in await explained()


async def test_routes_address_a_peers_source_apart_from_the_local_one(site: tuple[Api, Any]) -> None:
    api, _ = site
    exact = "connect/intentions/exact?destination=db&source="
    await ask(api, "PUT", exact + "web", {"Action": "deny"})
    await ask(api, "PUT", exact + "peer:p/web", {"Action": "allow", "SourcePeer": "p"})
    assert await sources(api) == [("", "web", "deny"), ("p", "web", "allow")]
    assert (await ask(api, "GET", exact + "peer:p/web")).items() >= {"SourcePeer": "p", "SourceName": "web"}.items()
    assert "SourcePeer" not in await ask(api, "GET", exact + "web")
    assert len(await ask(api, "GET", "connect/intentions")) == 2
    assert len((await ask(api, "GET", "connect/intentions/match?by=destination&name=db"))["db"]) == 2
    matched = await ask(api, "GET", "connect/intentions/match?by=source&name=web&name=peer:p/web")
    assert {name: [one["Action"] for one in found] for name, found in matched.items()} == {
        "web": ["deny"],
        "peer:p/web": ["allow"],
    }
    for method, path in (("PUT", exact + "web"), ("POST", "connect/intentions")):
        body = {"SourcePeer": "p", "SourceName": "web", "DestinationName": "db", "Action": "allow"}
        assert "SourcePeer needs" in await ask(api, method, path, body, 500)
    assert "Peer must be" in await ask(api, "PUT", exact + "peer:*/web", {"Action": "allow"}, 500)
    await ask(api, "DELETE", exact + "peer:p/web")
    assert await sources(api) == [("", "web", "deny")]

    bundles = await ask(api, "GET", "agent/connect/ca/site-roots")
    assert [one["Roots"] for one in bundles["Sites"]] == [[PEER.cert_pem]]
    assert len(bundles["Anchors"]) == 1
    assert len((await ask(api, "GET", "agent/connect/ca/roots"))["Roots"]) == 1


async def test_peer_intentions_are_read_and_replaced_only_on_request(site: tuple[Api, Any]) -> None:
    api, node = site
    await write(api, PEERS_WEB)
    for query in (Intentions(), IntentionsFor("db"), ConfigEntries("service-intentions")):
        assert not (await api.agent.results.fetch(query, token=MANAGEMENT_TOKEN)).rows
    await node.own_write(ChangeEntries(({"Kind": "service-intentions", "Name": "db", "Sources": (WEB,)},)))
    assert await sources(api) == [("", "web", "allow"), ("p", "web", "allow")]

    index = (await ask(api, "GET", ENTRY))["ModifyIndex"]
    await ask(api, "PUT", "connect/intentions/exact?destination=db&source=peer:p/web", {"Action": "deny"})
    assert not await write(api, WEB, cas=index)
    await ask(api, "DELETE", ENTRY)
    await ask(api, "GET", ENTRY, status=404)


async def test_each_site_of_a_federation_has_its_own_peer_intentions(tmp_path: Path) -> None:
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        async with sites.api("dc1") as primary, sites.api("dc2") as secondary:
            await write(primary, WEB, PEERS_WEB)
            await sites.converged("dc2")
            assert await sources(secondary) == [("", "web", "allow")]

            own = {"Name": "api", "Peer": "p", "Action": "allow"}
            index = (await ask(secondary, "GET", ENTRY))["ModifyIndex"]
            assert not await write(secondary, WEB, own, cas=index - 1)
            assert await write(secondary, WEB | {"Action": "deny"}, own, cas=index)
            assert await sources(secondary) == [("", "web", "deny"), ("p", "api", "allow")]
            assert await sources(primary) == [("", "web", "deny"), ("p", "web", "allow")]

            sites.cut("dc1", "dc2")
            assert await write(secondary, WEB | {"Action": "deny"}, own | {"Action": "deny"})
            assert await sources(secondary) == [("", "web", "deny"), ("p", "api", "deny")]


async def test_jwt_requirement_covers_both_kinds_of_source_and_protects_its_provider(site: tuple[Api, Any]) -> None:
    api, _ = site
    keys = {"Local": {"Filename": "/etc/keys.json"}}
    await ask(api, "PUT", "config", {"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": keys})
    await write(api, PEERS_WEB, JWT={"Providers": [{"Name": "idp"}]})
    assert "referenced by an intention" in await ask(api, "DELETE", "config/jwt-provider/idp", status=500)
    for source in ("web", "peer:q/web"):
        await ask(api, "PUT", f"connect/intentions/exact?destination=db&source={source}", {"Action": "allow"})
    intentions = await ask(api, "GET", "connect/intentions")
    assert len(intentions) == 3
    for intention in intentions:
        assert "JWT" in intention


async def test_peer_intentions_are_restored_from_a_saved_snapshot(site: tuple[Api, Any]) -> None:
    api, _ = site
    await write(api, PEERS_WEB, PEERS_WEB | {"Peer": "q", "Action": "deny"})
    saved = await api.call("GET", "/v1/snapshot", None, {"X-Consul-Token": MANAGEMENT_TOKEN})
    await ask(api, "DELETE", ENTRY)
    restored = await api.call("PUT", "/v1/snapshot", saved.body, {"X-Consul-Token": MANAGEMENT_TOKEN})
    assert restored.status == 200, restored.body
    assert await sources(api) == [("p", "web", "allow"), ("q", "web", "deny")]


@pytest.mark.parametrize(("with_peer", "other"), [("dc2", "dc1"), ("dc1", "dc2")])
async def test_peer_keeps_a_jwt_requirement_from_another_site_when_the_last_source_goes(tmp_path, with_peer, other):
    async with Following(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        await sites.follow("dc2")
        async with sites.api(with_peer) as here, sites.api(other) as there:
            await ask(here, "PUT", "connect/intentions/exact?destination=db&source=peer:p/web", {"Action": "allow"})
            keys = {"Local": {"Filename": "/etc/keys.json"}}
            await ask(there, "PUT", "config", {"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": keys})
            await write(there, WEB, JWT={"Providers": [{"Name": "idp"}]})
            await sites.converged("dc2")
            await ask(there, "DELETE", "connect/intentions/exact?destination=db&source=web")
            await sites.converged("dc2")
            (intention,) = await ask(here, "GET", "connect/intentions")
            assert "JWT" in intention


async def test_source_whose_name_has_a_site_is_refused_also_by_the_leader(site):
    api, _ = site
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": ({"Name": "peer:p/web", "Action": "deny"},)}
    assert "in Peer" in await ask(api, "PUT", "config", entry, status=500)
    for command in (ChangeEntries((entry,)), SetIntention("peer:p/web", "db", "deny")):
        with pytest.raises(BadRequest, match="in Peer"):
            await api.servers.write(command, caller=Caller(MANAGEMENT_TOKEN))
