"""Upstreams at other sites: targets, their order, identities, server names and gateway modes."""

from typing import Any

import msgspec
import pytest

from rostra.agent.proxies.snapshots.site_paths import upstream_path
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import within_size_limit
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.listeners import sidecar
from rostra.agent.proxies.xds.shapes import Compiled, Own
from rostra.agent.proxies.xds.traffic import Outbound
from rostra.connect_proxy.snapshot import DOCUMENT_BYTES_MAX, Address
from rostra.mesh.chain import compile_chain
from rostra.mesh.entries import decode, key_of
from rostra.server.state.discovery.health import ConnectInstances
from rostra.server.state.discovery.prepared_query import QueriesToRun, QueryRow
from rostra.server.state.engine.rows import ConfigEntryRow
from rostra.server.state.federation.imported import (
    IMPORTED,
    NOT_EXPORTED,
    ImportedChain,
    ImportedGateways,
    ImportedInstances,
    ImportedService,
    ImportedServices,
)
from rostra.server.state.federation.link import FAILING, LinkRow, Links
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.server.state.federation.site_trust import SiteTrusts
from tests.support.agent.site_upstreams import HERE, World, entry, instance

NEAREST = {"Failover": {"*": {"NearestSites": True}}}


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def gateways(world: World) -> World:
    wan = {"wan": {"address": "192.0.2.2", "port": 443}}
    world.put(ImportedGateways("dc2"), instance("10.2.0.9", tagged_addresses=wan), instance("10.2.0.8", "critical"))
    world.put(MeshGateways(), instance("10.1.0.9"))
    return world


def test_local_upstream_watches_nothing_of_other_sites(world: World) -> None:
    upstream = world.upstream(mesh_gateway={"mode": "local"})
    assert upstream.priorities == ()
    assert len(upstream.endpoints) == 1
    assert not world.asked & {Links(), SiteTrusts(), MeshGateways()}


def test_other_datacenter_has_its_own_identity_and_older_proxies_get_no_endpoint(world: World) -> None:
    upstream = world.upstream(datacenter="dc2")
    (priority,) = upstream.priorities
    assert priority.identity == "spiffe://dc2.consul/ns/default/dc/dc2/svc/web"
    assert priority.endpoints[0].address == "10.2.0.1"
    assert priority.connect_timeout_ms == 2000
    assert upstream.endpoints == ()
    assert ImportedInstances("dc2", "web", connect=True) in world.asked  # this watch makes the agent request the import


def test_peer_is_called_by_its_own_entries_and_its_name_for_us(world: World) -> None:
    world.write(entry("service-resolver", Redirect={"Service": "local"}))
    subsets = {"v2": {"Filter": "Service.Meta.v == 2"}}
    world.put(
        ImportedChain("eu", "web"), ConfigEntryRow(entry("service-resolver", DefaultSubset="v2", Subsets=subsets))
    )
    world.put(ImportedInstances("eu", "web", True), instance("10.4.0.1"), instance("10.4.0.2", meta={"v": "2"}))
    world.put(ImportedGateways("eu"), instance("10.4.0.9"))
    direct, gateway = world.upstream(destination_peer="eu").priorities
    assert [one.address for one in (*direct.endpoints, *gateway.endpoints)] == ["10.4.0.2", "10.4.0.9"]
    assert direct.identity == gateway.identity == "spiffe://eu.consul/ns/default/dc/dc1/svc/web"
    assert gateway.server_name == "v2.web.default.default.us.external.eu.consul"


@pytest.mark.parametrize(
    "fields",
    [
        {"Redirect": {"Datacenter": "dc1"}},
        {"Redirect": {"Service": "web", "Peer": "other"}},
        {"Redirect": {"Service": "db"}},
        {"Failover": {"*": {"Datacenters": ["dc1", "dc2"]}}},
        {"Failover": {"*": {"Targets": [{"Peer": "other"}, {"Datacenter": "dc2"}, {"Service": "db"}]}}},
        NEAREST,
    ],
)
def test_entries_of_a_peer_never_lead_away_from_it(world: World, fields: Any) -> None:
    theirs = entry("service-resolver", **fields), entry("proxy-defaults", "global", NearestSites=True)
    world.put(ImportedChain("eu", "web"), *map(ConfigEntryRow, theirs))
    world.put(ConnectInstances("db"), instance("10.1.0.2"))
    world.write(entry("service-resolver", Failover={"*": {"Targets": [{"Peer": "eu"}]}}))
    assert set(world.addresses()[1:]) <= {"10.4.0.1"}
    if "Datacenter" not in str(fields.get("Redirect")) and "Peer" not in str(fields.get("Redirect")):
        upstream = world.upstream(destination_peer="eu")
        assert {one.site for one in upstream.priorities} == {"eu"}
        assert upstream.endpoints == ()


def test_nearest_sites_are_ordered_by_round_trip_and_those_that_are_down_come_last(world: World) -> None:
    world.write(entry("service-resolver", **NEAREST))
    assert world.addresses() == ["10.1.0.1", "10.3.0.1", "10.4.0.1", "10.2.0.1"]
    assert [one.address for one in world.upstream().endpoints] == ["10.1.0.1"]
    assert [one.connect_timeout_ms for one in world.upstream().priorities] == [2000, 2000, 4000, 5000]
    world.results[Links()]["dc3"] = LinkRow("dc3", FAILING, rtt_us=1)
    world.put(ImportedServices("eu", "web"), ImportedService("eu", "web", NOT_EXPORTED))
    assert world.addresses() == ["10.1.0.1", "10.2.0.1", "10.3.0.1"]
    assert not world.sites.problems


def test_default_for_all_services_omits_peers_and_yields_to_a_failover(world: World) -> None:
    general = entry("proxy-defaults", "global", NearestSites=True)
    world.write(general)
    assert world.addresses() == ["10.1.0.1", "10.3.0.1", "10.2.0.1"]
    assert world.addresses(datacenter="dc2") == ["10.2.0.1"]
    world.write(general, entry("service-resolver", Failover={"*": {"Datacenters": ["dc2"]}}))
    assert world.addresses() == ["10.1.0.1", "10.2.0.1"]


def test_prepared_query_fails_over_to_its_datacenters(world: World) -> None:
    query = QueryRow("id", "q", service="web", nearest_datacenters=1, datacenters=("dc2", "nowhere", ""))
    query = query._replace(peers=("", "", "eu"))
    world.results[QueriesToRun()] = {"id": query}
    found = world.addresses(destination_type="prepared_query", destination_name="q")
    assert found == ["10.1.0.1", "10.3.0.1", "10.2.0.1", "10.4.0.1"]


@pytest.mark.parametrize(
    ("mode", "address"), [("none", "10.2.0.1"), ("remote", "192.0.2.2"), ("local", "10.1.0.9"), ("", "10.1.0.9")]
)
def test_mode_selects_the_endpoints_while_a_far_instance_is_healthy(gateways: World, mode: str, address: str) -> None:
    assert gateways.addresses(datacenter="dc2", mesh_gateway={"mode": mode}) == [address]
    gateways.put(ImportedInstances("dc2", "web", True), instance("10.2.0.1", "critical"))
    assert gateways.addresses(datacenter="dc2", mesh_gateway={"mode": mode}) == []


@pytest.mark.parametrize("mode", ["none", "remote", "local", ""])
def test_site_that_dials_out_is_called_through_the_local_gateway(gateways: World, mode: str) -> None:
    gateways.put(ImportedGateways("dc2"), instance("10.2.0.9", meta={"dial-out": "true"}))
    assert gateways.addresses(datacenter="dc2", mesh_gateway={"mode": mode}) == ["10.1.0.9"]
    gateways.put(MeshGateways())
    assert "the gateways of dc2 dial out, but" in gateways.upstream(datacenter="dc2").problem


def test_gateway_that_dials_out_is_never_dialled(gateways: World) -> None:
    gateways.put(ImportedGateways("dc2"), instance("10.2.0.9", meta={"dial-out": "true"}), instance("10.2.0.8"))
    assert gateways.addresses(datacenter="dc2", mesh_gateway={"mode": "remote"}) == ["10.2.0.8"]


def test_mode_precedence(gateways: World) -> None:
    gateways.write(entry("proxy-defaults", "global", MeshGateway={"Mode": "none"}))
    assert gateways.addresses(datacenter="dc2") == ["10.2.0.1"]
    remote = {"mesh_gateway": {"mode": "remote"}}
    assert gateways.addresses(remote, datacenter="dc2") == ["192.0.2.2"]
    assert gateways.addresses(remote, datacenter="dc2", mesh_gateway={"mode": "local"}) == ["10.1.0.9"]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"datacenter": "dc9"}, "there is no accepted link to dc9"),
        ({"datacenter": "eu"}, "eu is a peer"),
        ({"destination_peer": "dc2"}, "dc2 is a federated datacenter"),
        ({"destination_peer": "eu", "destination_name": "db"}, "eu does not export db"),
        ({"datacenter": "dc3", "mesh_gateway": {"mode": "remote"}}, "dc3 has no healthy mesh gateway"),
    ],
)
def test_unreachable_upstream_has_a_reason_and_no_endpoint(world: World, fields: Any, reason: str) -> None:
    world.put(ImportedServices("eu", "db"), ImportedService("eu", "db", NOT_EXPORTED, "eu does not export db"))
    assert reason in world.upstream(**fields).problem
    assert world.addresses(**fields) == []


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"Redirect": {"Peer": "eu"}}, "Redirect.Peer defined without Redirect.Service"),
        ({"Redirect": {"Service": "a", "Peer": "eu", "Datacenter": "dc2"}}, "Peer cannot be set with Redirect.Datac"),
        ({"Failover": {"*": {"Targets": [{"Peer": "eu", "ServiceSubset": "a"}]}}}, "Peer cannot be set with"),
        ({"Failover": {"*": {"Peer": "eu"}}}, "Peer must be set in Targets"),
    ],
)
def test_contradictory_targets_are_refused(fields: Any, error: str) -> None:
    assert error in str(decode({"Kind": "service-resolver", "Name": "web", **fields}).errors[0])


@pytest.mark.parametrize("protocol", ["tcp", "http", "grpc"])
def test_envoy_keeps_its_member_clusters_when_a_link_goes_down(gateways: World, protocol: str) -> None:
    entries = {key_of(one): one for one in [entry("service-resolver", **NEAREST)]}

    def clusters() -> tuple[list[str], dict[str, Any]]:
        watched: Any = gateways
        chain, _ = Sites(watched, HERE, "caller").extended(
            compile_chain("web", entries.get, HERE._replace(protocol=protocol)).chain
        )
        compiled = Compiled(Own("app", "one.consul", "dc1", False, {}, (), ""))
        sidecar.add_upstream(compiled, Outbound(chain, {}, {}, Address("127.0.0.1", 1)), {})
        assert all(protos.encode(kind, body).data for (kind, _), body in compiled.resources.items())
        found = {name: body for (kind, name), body in compiled.resources.items() if kind == "clusters"}
        (whole,) = (name for name, body in found.items() if "cluster_type" in body)
        return found.pop(whole)["cluster_type"]["typed_config"]["clusters"], found

    order, members = clusters()
    assert [name.split(".")[2] for name in order] == ["dc1", "dc3", "eu", "dc2"]
    assert len(order) == 4
    assert "upstream_bind_config" not in members[order[0]]
    for name in order[1:]:
        assert "upstream_bind_config" in members[name]
    gateways.results[Links()]["dc3"] = LinkRow("dc3", FAILING, rtt_us=20_000)
    assert clusters() == ([order[0], *order[2:], order[1]], members)


@pytest.mark.parametrize("is_redirected", [False, True])
def test_target_of_a_peers_chain_needs_no_export_of_its_own(world: World, is_redirected: bool) -> None:
    world.put(ImportedChain("eu", "web"), ConfigEntryRow(entry("service-resolver", Redirect={"Service": "canary"})))
    world.put(ImportedInstances("eu", "canary", True), instance("10.4.0.2"))
    world.put(ImportedServices("eu", "canary"), ImportedService("eu", "canary", NOT_EXPORTED, "not exported"))
    world.write(entry("service-resolver", Redirect={"Service": "web", "Peer": "eu"}))
    fields = {} if is_redirected else {"destination_peer": "eu"}
    assert world.addresses(**fields) == ["10.4.0.2"]
    assert world.upstream(**fields).problem == ""
    watched: Any = world
    [[[target]]] = upstream_path(watched, {"destination_name": "web"} | fields, HERE, "caller")["Routes"]
    assert target["Service"] == "canary"
    assert target["Import"] == IMPORTED
    assert ImportedServices("eu", "canary") not in world.asked  # a peer cannot use up the proxy's watches


def test_endpoints_of_a_peer_cannot_make_a_snapshot_too_large(world: World) -> None:
    subsets = {f"v{n}": {} for n in range(16)}
    failover = {"*": {"Targets": [{"ServiceSubset": name} for name in subsets]}}
    world.put(ImportedChain("eu", "web"), ConfigEntryRow(entry("service-resolver", Subsets=subsets, Failover=failover)))
    world.put(ImportedInstances("eu", "web", True), *(instance(f"{n}.{'x' * 240}") for n in range(128)))
    large = world.upstream(destination_peer="eu")
    small = world.upstream(datacenter="dc2")
    assert within_size_limit([large]) == [large]

    kept = within_size_limit([small, *[large] * 16])
    assert len(msgspec.json.encode([large] * 16)) > DOCUMENT_BYTES_MAX
    assert len(msgspec.json.encode(kept)) < 0.6 * DOCUMENT_BYTES_MAX
    assert kept[0] == small
    assert all(priority.endpoints for priority in kept[1].priorities)
    assert "only some endpoints" in kept[1].problem
