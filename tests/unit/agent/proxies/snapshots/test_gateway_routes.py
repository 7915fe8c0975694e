"""The destinations and routes of a mesh gateway, computed from query results."""

from typing import Any

import pytest

from rostra.agent.definitions.definition import parse_service
from rostra.agent.proxies.snapshots import gateway_routes
from rostra.agent.registration.inventory import LocalService
from rostra.agent.registration.proxy_choice import wants_supervision
from rostra.connect_proxy.gateway.snapshot import HOST_NAMES_MAX
from rostra.connect_proxy.snapshot import Endpoint
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES
from rostra.server.state.engine.rows import CheckRow, ConfigEntryRow, NodeRow, ServiceRow
from rostra.server.state.federation.imported import ImportedGateways
from rostra.server.state.federation.mesh_gateway import MeshInstances, SiteExports, SiteExportsRow
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.config_entry import ConfigEntries
from tests.support.site_certs import PEER


class Results(dict[Any, dict[Any, Any]]):
    """Fixed rows by query, with the reading methods of a `WatchSet`."""

    def rows(self, query: Any) -> dict[Any, Any]:
        return self.get(query, {})

    def each(self, query: Any, make: Any) -> tuple[Any, ...]:
        return tuple(filter(None, map(make, self.rows(query).values())))


def instance(name: str, port: int, status: str = "passing", **fields: Any) -> Any:
    service = ServiceRow("n", f"{name}{port}", name, port=port, **({"native": True} | fields))
    return NodeRow("n", "", "10.0.0.1", "dc1"), service, (CheckRow("n", "c", "c", status=status),)


def ports_of(*instances: Any, entry: Any = None, names: Any = ()) -> dict[str, list[int]]:
    results = Results({MeshInstances(): dict(enumerate(instances)), BARE_SERVICE_NAMES: dict.fromkeys(names)})
    results |= {ConfigEntries(entry["Kind"]): {0: ConfigEntryRow(entry)}} if entry else {}
    found = gateway_routes.destinations(results, {}).by_key
    return {key: [endpoint.port for endpoint in one.endpoints] for key, one in found.items()}


def test_subsets_have_their_healthy_instances() -> None:
    subsets = {version: {"Filter": f"Service.Meta.v == {version}"} for version in ("v1", "v2")}
    resolver = {"Kind": "service-resolver", "Name": "web", "Subsets": subsets}
    instances = instance("Web", 1, meta={"v": "v1"}), instance("web", 2, "critical", meta={"v": "v2"})
    assert ports_of(*instances, instance("web", 3), entry=resolver) == {"web": [1, 3], "v1.web": [1], "v2.web": []}


def test_terminating_gateway_gets_the_services_without_mesh_instances() -> None:
    entry = {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "*"}, {"Name": "billing"}]}
    instances = instance("web", 1), instance("exit", 9, kind="terminating-gateway", native=False)
    assert ports_of(*instances, entry=entry, names=("web", "db", "consul")) == {"web": [1], "db": [9], "billing": [9]}


def test_services_beyond_the_size_limit_are_left_out_and_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_routes, "DESTINATIONS_BYTES_MAX", 500)
    results = Results({MeshInstances(): {n: instance(f"s{n}", 1) for n in range(5)}})
    found = gateway_routes.destinations(results, {})
    assert len(found.by_key) == 2
    assert found.left_out == 3


@pytest.mark.parametrize("has_datacenter", [False, True])
def test_peer_reaches_its_exports_and_their_chains_targets(has_datacenter: bool) -> None:
    rows = {"shop": SiteExportsRow("shop", False, ("web",)), ("targets", "web"): ("web-v2",), ("targets", "db"): ("x",)}
    rows |= {"dc2": SiteExportsRow("dc2", True, ())} if has_datacenter else {}
    routes = gateway_routes.routes(Results({SiteExports(): rows}), "dc1", "t.consul")
    expected = {"default.default.shop.external.t.consul": ("web", "web-v2")}
    expected |= {"default.dc1.internal.t.consul": ("*",)} if has_datacenter else {}
    assert {route.suffix: route.exported for route in routes} == expected


@pytest.mark.parametrize(
    ("fields", "is_run"), [({"Port": 0}, False), ({"Proxy": {"Upstreams": [{"DestinationName": "a"}]}}, True)]
)
def test_registration_is_accepted_but_only_run_with_a_port(fields: dict[str, Any], is_run: bool) -> None:
    gateway = parse_service({"Kind": "mesh-gateway", "Name": "gateway", "Port": 8443} | fields, node="n")
    assert wants_supervision(LocalService(gateway.row)) == is_run


def test_site_with_very_many_gateways_cannot_fill_the_snapshot() -> None:
    trust = SiteTrustRow("shop", True, "shop.consul", "dc1", (PEER.cert_pem,), "us")
    gateways = {port: instance("gw", port) for port in range(1, 1000)}
    results = Results({SiteTrusts(): {"shop": trust}, ImportedGateways("shop"): gateways})
    assert len(gateway_routes.routes(results, "dc1", "t.consul")[-1].endpoints) == 64


def test_host_names_of_one_site_do_not_displace_those_of_another() -> None:
    many = [Endpoint(f"host{number}.example", 1) for number in range(HOST_NAMES_MAX)]
    local = [Endpoint("10.0.0.1", 1), Endpoint("local.example", 1)]
    few = [Endpoint("other.example", 1)]
    names = gateway_routes.host_names(local, [many, few])
    assert names[:3] == ("local.example", "host0.example", "other.example")
    assert len(names) == HOST_NAMES_MAX
