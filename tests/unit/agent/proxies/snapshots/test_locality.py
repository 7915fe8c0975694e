"""Locality priorities and spillover."""

from rostra.agent.proxies.snapshots.envoy_endpoints import Located, by_priority
from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.connect_proxy.snapshot import Endpoint
from rostra.server.state.engine.rows import NodeRow, ServiceRow

NEAR = Endpoint("near", 1)
FAR = Endpoint("far", 1)
SPARE = Endpoint("spare", 1, weight=0)


def test_priority_spills_over_when_less_than_half_is_healthy() -> None:
    half = [(0, SPARE), (2, FAR), (0, NEAR), (0, None)]
    assert by_priority(half) == ((NEAR,), (FAR,), (SPARE,))
    assert by_priority([*half, (0, None)]) == ((NEAR, FAR), (SPARE,))
    assert by_priority([(0, None)]) == ()


def test_locality_of_an_instance_takes_precedence_over_its_node() -> None:
    located = Located.near(Subset(), {"region": "eu", "zone": "a"})
    node = NodeRow("n", "", "10.0.0.1", "dc1", meta={"region": "eu", "zone": "b"})
    service = ServiceRow("n", "s", "s", port=1)
    assert located((node[:8], service[:16], ()))[0] == 1  # as an older server sends them
    assert located((node._replace(locality={"zone": "a"}), service, ()))[0] == 0
    assert located((node._replace(locality={"zone": "a"}), service._replace(locality={"region": "us"}), ()))[0] == 2
