"""Every proxy and gateway applies the same rules to warnings and to stale connections."""

from typing import Any

import msgpack
import pytest

from rostra.agent.proxies.snapshots import envoy_endpoints, gateway_routes
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import resolve, source_of
from rostra.agent.proxies.xds.shapes import Own
from rostra.agent.proxies.xds.traffic import Inbound, Outbound, Switchover, Traffic
from rostra.agent.proxies.xds.upstreams.switchover import of_filter_chain
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.mesh.entries import decode, key_of
from rostra.server.federation.imports.exported_rows import entry_data
from rostra.server.federation.imports.validation import _received
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.rows import CheckRow, ConfigEntryRow
from rostra.server.state.federation.imported import CHAIN, ImportedInstances
from rostra.server.state.federation.mesh_gateway import MeshInstances
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.wire.conventions.mesh_rule import MeshRule
from tests.support.agent.site_upstreams import HERE, World, entry, instance

SUBSETS = {role: {"Filter": f"Service.Meta.role == {role}"} for role in ("primary", "standby")}
CLOSING = {"DefaultSubset": "primary", "Subsets": SUBSETS, "CloseStaleConnections": True}


def member(address: str, status: str = "passing", role: str = "primary", weight: int = 2) -> Any:
    proxy = {"destination_service_name": "web"}
    row = instance(address, status, kind="connect-proxy", proxy=proxy, meta={"role": role}, weight_warning=weight)
    return (*row[:2], (CheckRow("n", "serfHealth", "", "critical"),)) if status == "silent" else row


def decided(rows: list[Any], fields: Any, as_consul: bool = False, remote: str = "", is_restored: bool = False) -> Any:
    """Return the endpoints in use with their weights, and the stale instances. All proxies must agree on them."""
    rule = MeshRule(as_consul)
    world: Any = World()
    world.rows = world.rows_if_any
    world.is_restored = is_restored
    resolver = entry("service-resolver", **fields)
    world.write(resolver)
    world.put(ConfigEntries("service-resolver"), ConfigEntryRow(resolver))
    world.put(ImportedInstances("dc2", "web", True), member("far", remote))
    for query in (ConnectInstances("web"), ServiceInstances("web"), MeshInstances()):
        world.put(query, *rows)
    given = {"destination_name": "web", "local_bind_port": 1}
    sites = Sites(world, HERE, "caller")
    builtin = resolve(given, world, HERE, sites, rule)
    found = [(next((one.endpoints for one in builtin.priorities if one.endpoints), builtin.endpoints), builtin.stale)]
    chain, _ = sites.extended(source_of(given, world).chain(HERE))
    targets, switchover = envoy_endpoints.of_chain(world, chain, {}, {}, rule)
    found.append((next((one[0] for one in targets.values() if one), ()), (switchover or Switchover()).stale))
    dialable = {one for priorities in targets.values() for group in priorities for one in group}
    assert not dialable & found[-1][1]  # after an ejection, Envoy would open connections that the agent then closes
    if "Failover" not in fields:
        subset = fields.get("DefaultSubset", "")
        linked, switchovers = envoy_endpoints.of_linked(
            world, Inbound("web", {}, (), {key_of(resolver): resolver}), rule
        )
        found.append((sum(linked[subset], ()), switchovers.get(subset, Switchover()).stale))
        destination = gateway_routes.destinations(world, {}, rule).by_key[f"{subset}.web".lstrip(".")]
        found.append((destination.endpoints, destination.stale))
    results = [({one.address: one.weight for one in used}, {one.address for one in stale}) for used, stale in found]
    assert results == results[:1] * len(results)
    return results[0]


@pytest.mark.parametrize("as_consul", [False, True])
def test_warning(as_consul: bool) -> None:
    warned = member("a", "warning")
    assert decided([warned, member("b", "critical")], {}, as_consul)[0] == {"a": 2}
    assert decided([warned, member("b")], {}, as_consul)[0] == ({"a": 2, "b": 1} if as_consul else {"b": 1})
    assert decided([member("a", "warning", weight=0)], {}, as_consul)[0] == ({} if as_consul else {"a": 0})
    assert decided([warned, member("b")], CLOSING, as_consul) == ({"a": 2, "b": 1}, set())
    assert not decided([warned], {"DefaultSubset": "s", "Subsets": {"s": {"OnlyPassing": True}}}, as_consul)[0]
    failover = {"Failover": {"*": {"Datacenters": ["dc2"]}}}
    assert decided([warned], failover, as_consul, "passing")[0] == ({"a": 2} if as_consul else {"far": 1})
    assert decided([warned], failover, as_consul, "warning")[0] == {"a": 2}
    assert decided([member("a", "critical")], failover, as_consul, "warning")[0] == {"far": 2}


def test_stale_instances() -> None:
    rows = [member("a"), member("b", role="standby"), member("c", "critical"), member("d", "silent")]
    assert decided(rows, CLOSING)[1] == {"b", "c", "d"}
    assert decided(rows[1:], CLOSING)[1] == {"b", "c"}
    assert not decided(rows, CLOSING | {"CloseStaleConnections": False})[1]
    assert not decided(rows, CLOSING, is_restored=True)[1]
    assert not decided([member("a"), member("b", "warning")], {"CloseStaleConnections": True})[1]
    failover = CLOSING | {"Failover": {"primary": {"ServiceSubset": "standby"}}}
    assert decided(rows, failover)[1] == {"b", "c", "d"}
    assert decided(rows[1:], failover) == ({"b": 1}, {"c"})


def test_prepared_query_for_the_same_service_keeps_its_connections() -> None:
    own = Own("app", "one.consul", "dc1", True, {}, (), "")
    chain = {"ServiceName": "web", "Datacenter": "dc1", "Protocol": "tcp"}
    plain = Outbound(
        chain, {}, {}, Address("::1", 1), switchover=Switchover(stale=frozenset([Endpoint("FD00::0:1", 1)]))
    )
    query = Outbound(chain, {}, {}, Address("::1", 2), variant="?query")
    traffic = Traffic("connect-proxy", Inbound("app", {}, (), {}), (plain, query))
    stat = own.upstream_stat("web", "dc1")
    assert of_filter_chain(own, traffic, "web:::1:1", stat, False).closes({Endpoint("fd00::1", 1)})
    assert of_filter_chain(own, traffic, "web?query:::1:2", stat, False) is None


def test_setting_is_exported_in_a_form_that_older_peers_accept() -> None:
    resolver = entry("service-resolver", **CLOSING)
    data = entry_data(resolver, "dc1")
    assert "CloseStaleConnections" not in msgpack.unpackb(data)
    assert msgpack.unpackb(_received((CHAIN, "web", "service-resolver", "web"), data)[1]) == resolver


def test_setting_is_refused_with_a_redirect() -> None:
    given = {"Kind": "service-resolver", "Name": "web", "Redirect": {"Service": "db"}, "CloseStaleConnections": True}
    assert "the resolver of the target" in str(decode(given)[1])
