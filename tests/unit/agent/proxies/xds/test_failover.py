"""`Failover` changes only which endpoints Envoy gets, and how it verifies them."""

from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, LISTENERS
from rostra.agent.proxies.xds.traffic import GatewayEndpoint, Inbound, Outbound, Traffic
from rostra.agent.proxies.xds.upstreams import clusters
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.mesh.chain import compile_chain
from tests.support.agent.site_upstreams import HERE, World
from tests.support.agent.xds import SNAPSHOT
from tests.support.mesh_entries import by_key, entry

LOCAL = {"Failover": {"*": {"Targets": [{"Service": "spare"}, {"Service": "reserve"}]}}}
REMOTE = {"Failover": {"*": {"Datacenters": ["dc2", "dc3"]}}}
CHECK = {"passive_health_check": {"max_failures": 3}}
PROTOCOLS = st.sampled_from(("tcp", "http", "http2", "grpc"))
BALANCERS = st.sampled_from([{}, *({"LoadBalancer": {"Policy": one}} for one in ("random", "ring_hash", "maglev"))])
_LIMITS = ("max_connections", "max_pending_requests", "max_concurrent_requests", "retry_budget_percent")
CONFIGS = st.fixed_dictionaries(
    {"limits": st.dictionaries(st.sampled_from(_LIMITS), st.integers(1, 100))},
    optional={"passive_health_check": st.just(CHECK["passive_health_check"])},
)
#: The priorities of each of three targets, which may have the same addresses.
TARGETS = st.lists(
    st.lists(st.integers(1, 9), unique=True, max_size=5).map(
        lambda hosts: tuple(
            tuple(Endpoint(f"10.0.0.{host}", 1) for host in group) for group in (hosts[:3], hosts[3:]) if group
        )
    ),
    min_size=3,
    max_size=3,
)


def compiled_with(resolver, protocol, config, targets):
    general = entry("proxy-defaults", "global", Config={"protocol": protocol})
    found = compile_chain("web", by_key(general, entry("service-resolver", "web", **resolver)).get, HERE).chain
    found, _ = Sites(World(), HERE, "caller").extended(found)
    (node,) = (one for one in found["Nodes"].values() if "Resolver" in one)
    outbound = Outbound(found, config, dict(zip(clusters.targets_of(node), targets)), Address("127.0.0.1", 1))
    traffic = Traffic("connect-proxy", Inbound("api", {}, (), {}), (outbound,), has_public=False)
    compiled = Compiler().compile(SNAPSHOT, traffic)
    assert compiled.problems == []
    return compiled


def bodies(compiled, kind):
    return [body for key, body in compiled.resources.items() if key[0] == kind]


def identity_of(cluster, member):
    wanted = member.get("metadata", {}).get("filter_metadata", {}).get("envoy.transport_socket_match")
    holder = next((one for one in cluster["transport_socket_matches"] if one["match"] == wanted), cluster)
    context = holder["transport_socket"]["typed_config"]["common_tls_context"]["combined_validation_context"]
    (name,) = context["default_validation_context"]["match_typed_subject_alt_names"]
    return name["matcher"]["exact"].rpartition("/")[2]


@given(PROTOCOLS, BALANCERS, CONFIGS, TARGETS.filter(lambda targets: targets[0]))
def test_failover_within_a_site_keeps_the_listener_and_the_settings_of_the_cluster(protocol, balancer, config, targets):
    plain = compiled_with(balancer, protocol, config, targets)
    failing_over = compiled_with(balancer | LOCAL, protocol, config, targets)

    (before,) = bodies(plain, CLUSTERS)
    (after,) = bodies(failing_over, CLUSTERS)
    differing = {key for key in before | after if before.get(key) != after.get(key)}
    assert differing <= {"transport_socket_matches", "outlier_detection"}
    assert bodies(failing_over, LISTENERS) == bodies(plain, LISTENERS)


@given(PROTOCOLS, st.sampled_from(({}, CHECK)), TARGETS)
def test_each_address_must_have_the_identity_of_the_first_target_that_has_it(protocol, config, targets):
    expected = {}
    for service, priorities in zip(("web", "spare", "reserve"), targets):
        if not expected or protocol != "tcp" or config:
            expected = {one.address: service for one in chain(*priorities)} | expected

    compiled = compiled_with(LOCAL, protocol, config, targets)

    (cluster,) = bodies(compiled, CLUSTERS)
    (assignment,) = bodies(compiled, ENDPOINTS)
    found = {
        (one["address"]["socket_address"]["address"], identity_of(cluster, member))
        for group in assignment["endpoints"]
        for member in group["lb_endpoints"]
        for one in (member["endpoint"], *member["endpoint"].get("additional_addresses", ()))
    }
    assert found == set(expected.items())
    assert protos.encode(CLUSTERS, cluster)
    assert protos.encode(ENDPOINTS, assignment)


@given(st.sampled_from(({}, LOCAL, REMOTE)), PROTOCOLS, BALANCERS, CONFIGS, TARGETS)
def test_every_cluster_with_endpoints_uses_them_when_all_are_ejected(resolver, protocol, balancer, config, targets):
    compiled = compiled_with(resolver | balancer, protocol, config, targets)

    for cluster in (one for one in bodies(compiled, CLUSTERS) if "cluster_type" not in one):
        assert cluster["common_lb_config"]["healthy_panic_threshold"]["value"] > 0


@pytest.mark.parametrize("protocol", ["http", "grpc"])
def test_targets_behind_one_terminating_gateway_keep_their_own_server_names(protocol):
    compiled = compiled_with(LOCAL, protocol, {}, [((GatewayEndpoint("10.0.0.1", 1),),)] * 3)

    names = [one["transport_socket"]["typed_config"]["sni"] for one in bodies(compiled, CLUSTERS) if "type" in one]

    assert [name.partition(".")[0] for name in names] == ["web", "spare", "reserve"]
