"""Behind a terminating gateway, the health of the instances decides a failover, for both proxies."""

import pytest

from rostra.agent.proxies.snapshots import envoy_endpoints
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.snapshots.upstreams import source_of
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE
from tests.support.agent.site_upstreams import HERE, World, entry, instance

FAILOVER = {"Failover": {"*": {"Service": "spare"}}}


@pytest.mark.parametrize(
    ("resolver", "statuses", "chosen"),
    [
        (FAILOVER, ["passing", "critical"], "web"),
        (FAILOVER, ["critical"], "spare"),
        (FAILOVER, ["warning"], "spare"),
        (FAILOVER | {"CloseStaleConnections": True}, ["critical"], "spare"),
        (FAILOVER, [], "web"),
        ({}, ["critical"], "web"),
    ],
)
def test_gateway_is_passed_over_while_no_instance_behind_it_serves(resolver, statuses, chosen):
    world = World()
    world.rows = world.rows_if_any
    world.is_restored = False
    world.write(entry("service-resolver", **resolver))
    world.put(ConnectInstances("web"))
    for service, its in (("web", statuses), ("spare", ["passing"])):
        world.put(GatewayInstances(service), instance(f"to-{service}", kind="terminating-gateway"))
        world.put(ServiceInstances(service), *(instance(f"{service}-{status}", status) for status in its))
    chain, _ = Sites(world, HERE, "caller").extended(source_of({"destination_name": "web"}, world).chain(HERE))

    of_envoy, _ = envoy_endpoints.of_chain(world, chain, {}, {}, DEFAULT_RULE)
    of_builtin = world.upstream().endpoints

    assert [one.address for one in next(filter(None, of_envoy.values()))[0]] == [f"to-{chosen}"]
    assert [one.address for one in of_builtin] == [f"to-{chosen}"]
