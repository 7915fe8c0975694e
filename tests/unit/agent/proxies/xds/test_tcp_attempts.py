"""Envoy's attempts for a TCP connection stay within the limits, for any instances and any way to them."""

from collections import Counter
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.xds import defaults, protos
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, LISTENERS
from rostra.agent.proxies.xds.traffic import Inbound, Outbound, Setting, Traffic
from rostra.agent.proxies.xds.upstreams import clusters
from rostra.connect_proxy.attempts import DEADLINE_S
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.mesh.chain import compile_chain
from rostra.server.state.federation.imported import ImportedGateways
from tests.support.agent.site_upstreams import HERE, World, instance
from tests.support.agent.xds import SNAPSHOT
from tests.support.mesh_entries import by_key, entry

RESOLVERS = {
    "local": {},
    "local failover": {"Failover": {"*": {"Service": "standby"}}},
    "one site": {"Redirect": {"Datacenter": "dc2"}},
    "across sites": {"Failover": {"*": {"Datacenters": ["dc2", "dc3", "dc2"]}}},
}
CHECK = {"passive_health_check": {"max_failures": 3}}
WEIGHTS = st.lists(st.lists(st.integers(1, 4), min_size=1, max_size=12), min_size=1, max_size=3)


def instances(weights):
    return tuple(
        tuple(Endpoint(f"10.0.{priority}.{i}", 1, weight) for i, weight in enumerate(group))
        for priority, group in enumerate(weights)
    )


def compile_upstream(kind, priorities, config=None, gateways=(), **setting):
    world = World()
    world.put(ImportedGateways("dc2"), *(instance(one.address) for one in gateways))
    chain = compile_chain("web", by_key(entry("service-resolver", "web", **RESOLVERS[kind])).get, HERE).chain
    chain, _ = Sites(world, HERE, "caller").extended(chain)
    node = chain["Nodes"][chain["StartNode"]]
    endpoints = dict.fromkeys(clusters.targets_of(node), priorities)
    endpoints |= {route.id: (gateways,) for route in node.get("SiteRoutes", ()) if route.via}
    outbound = Outbound(chain, config or {}, endpoints, Address("127.0.0.1", 1))
    own = Inbound("api", {}, (), {})
    traffic = Traffic("connect-proxy", own, (outbound,), has_public=False, setting=Setting(**setting))
    compiled = Compiler().compile(SNAPSHOT, traffic)
    assert compiled.problems == []
    return compiled


def bodies(compiled, kind):
    return [body for key, body in compiled.resources.items() if key[0] == kind]


def attempts_of(compiled):
    (listener,) = bodies(compiled, LISTENERS)
    return listener["filter_chains"][0]["filters"][-1]["typed_config"]["max_connect_attempts"]


def lists_in(assignment):
    """Return the hosts that Envoy tries for each endpoint, by that endpoint's locality."""
    found = {}
    for group in assignment["endpoints"]:
        for member in group["lb_endpoints"]:
            addresses = [member["endpoint"], *member["endpoint"].get("additional_addresses", ())]
            hosts = [one["address"]["socket_address"]["address"] for one in addresses]
            found[hosts[0], group.get("locality", {}).get("sub_zone")] = hosts
    return found


@given(st.sampled_from(list(RESOLVERS)), WEIGHTS, st.sampled_from(({}, CHECK)))
def test_attempts_and_their_time_are_limited(kind, weights, config):
    priorities = instances(weights)
    hosts = {one.address for group in priorities for one in group}

    compiled = compile_upstream(kind, priorities, config)

    attempts = attempts_of(compiled)
    for assignment in bodies(compiled, ENDPOINTS):
        lists = lists_in(assignment).values()
        assert {one[0] for one in lists} == hosts
        assert (
            {len(set(one) & hosts) for one in lists} == {len(one) for one in lists} == {min(len(hosts), 8 // attempts)}
        )
        assert protos.encode(ENDPOINTS, assignment)
    for cluster in (one for one in bodies(compiled, CLUSTERS) if "type" in one):
        assert attempts * (float(cluster["connect_timeout"].removesuffix("s")) + 0.25) <= DEADLINE_S
    assert attempts <= 2 or config or kind == "across sites"


@given(WEIGHTS)
def test_no_instance_gets_more_than_twice_its_share_if_a_weaker_or_equal_one_stops(weights):
    priorities = instances(weights)
    weight_of = {one.address: one.weight for one in priorities[0]}

    (assignment,) = bodies(compile_upstream("local", priorities), ENDPOINTS)

    for stopped, substitute, *_ in (one for one in lists_in(assignment).values() if len(one) > 1):
        if stopped in weight_of and len(weight_of) > 1:
            strongest_other = max(weight for host, weight in weight_of.items() if host != stopped)
            assert weight_of[substitute] >= min(weight_of[stopped], strongest_other)


@given(WEIGHTS, WEIGHTS)
def test_endpoint_gets_another_locality_exactly_if_its_list_changes(before, after):
    old, new = (lists_in(*bodies(compile_upstream("local", instances(one)), ENDPOINTS)) for one in (before, after))

    for (old_key, old_list), (new_key, new_list) in product(old.items(), new.items()):
        assert (old_key == new_key) == (old_list == new_list)


@pytest.mark.parametrize("kind", RESOLVERS)
def test_instances_and_gateways_do_not_change_the_listener(kind):
    gateways = (Endpoint("10.9.0.1", 1),)
    few = compile_upstream(kind, instances([[1]]))
    many = compile_upstream(kind, instances([[1] * 9]), gateways=gateways)

    assert bodies(few, LISTENERS) == bodies(many, LISTENERS)


@pytest.mark.parametrize("kind", ["local", "local failover"])
@pytest.mark.parametrize("counts", [(1, 2), (3, 4, 5, 9)])
def test_another_instance_does_not_replace_the_cluster(kind, counts):
    first, *others = (
        bodies(compile_upstream(kind, instances([[1] * count]), connections_max=10_000), CLUSTERS) for count in counts
    )

    assert others == [first] * len(others)


@pytest.mark.parametrize("kind", ["one site", "across sites"])
def test_gateway_is_the_first_alternative_to_a_direct_connection(kind):
    gateways = (Endpoint("10.9.0.1", 1), Endpoint("10.9.0.2", 1))

    compiled = compile_upstream(kind, instances([[1] * 6]), gateways=gateways)

    (assignment,) = (one for one in bodies(compiled, ENDPOINTS) if ".dc2." in one["cluster_name"])
    assert Counter(one[1] for one in lists_in(assignment).values()) == {"10.9.0.1": 3, "10.9.0.2": 3}


@given(st.integers(1, 9))
def test_ejection_never_empties_a_local_failover_target(count):
    compiled = compile_upstream("local failover", instances([[1] * count]))

    for ejection in filter(None, (one.get("outlier_detection") for one in bodies(compiled, CLUSTERS))):
        if count > 2:
            assert ejection["max_ejection_percent"] < 100
        else:
            assert ejection == {"enforcing_consecutive_5xx": 0, "enforcing_success_rate": 0}
        assert "always_eject_one_host" not in ejection


def test_resolved_host_names_get_alternatives():
    compiled = compile_upstream("local", ((Endpoint("a.example.com", 1), Endpoint("10.0.0.9", 1)),))
    (cluster,) = bodies(compiled, CLUSTERS)
    addresses = {"a.example.com": ["10.0.0.1", "10.0.0.2"], "10.0.0.9": ["10.0.0.9"]}

    resolved = clusters.with_addresses(cluster, addresses, compiled.alternatives[cluster["name"]])

    lists = lists_in(resolved["load_assignment"]).values()
    assert [sorted(one) for one in lists] == [["10.0.0.1", "10.0.0.2", "10.0.0.9"]] * 3


@given(st.sampled_from(list(RESOLVERS)), st.integers(1, 12), st.sampled_from((1024, 65_536, 524_288)))
def test_attempts_at_other_instances_leave_descriptors_free(kind, count, files):
    connections_max = defaults.connections_max(files)

    compiled = compile_upstream(kind, instances([[1] * count]), connections_max=connections_max)

    for assignment in bodies(compiled, ENDPOINTS):
        further_sockets = max(map(len, lists_in(assignment).values())) - 1
        (limits,) = compiled.resources[CLUSTERS, assignment["cluster_name"]]["circuit_breakers"]["thresholds"]
        if files == 524_288:
            assert limits["max_pending_requests"] == defaults.UNLIMITED
            assert connections_max * (2 + further_sockets) < files
        else:
            assert limits["max_pending_requests"] * further_sockets <= files / 4


def test_envoy_that_resolves_names_itself_may_eject_all_instances_but_one():
    named = (tuple(Endpoint(f"{name}.example.com", 1) for name in "abc"),)

    (cluster,) = bodies(compile_upstream("local", named, is_started_by_hand=True), CLUSTERS)

    assert 100 * 2 / 3 < cluster["outlier_detection"]["max_ejection_percent"] < 100
