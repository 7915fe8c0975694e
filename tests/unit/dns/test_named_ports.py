"""Named ports, and the default namespace and partition, in DNS names."""

import pytest

from rostra.dns.answer import DnsConfig, plan_service
from rostra.dns.message import NXDOMAIN, TYPE_SRV
from rostra.dns.name import Kind, parse_name
from rostra.dns.source import Instance

INSTANCES = [
    Instance("a", "dc1", "10.0.0.1", port=80, ports={"http": 80, "metrics": 90, "query": 91}, tags=["v1"]),
    Instance("b", "dc1", "10.0.0.2", port=81, tags=["old.port"]),
]


def lookup(name):
    return parse_name((*name.split("."), "consul"), TYPE_SRV, (("consul",),), "dc1")


@pytest.mark.parametrize(
    ("name", "ports"),
    [
        ("web.service", [80, 81]),
        ("web.service.default.ns.default.ap.dc1.dc", [80, 81]),
        ("web.service.metrics.port", [90]),
        ("web.service.query.port", [91]),
        ("_web._tcp.service.metrics.port.dc1.dc", [90]),
        ("metrics.port.web.service", [90]),
        ("v1.metrics.port.web.service", [90]),
        ("old.port.web.service", [81]),
        ("web.service.none.port", []),
    ],
)
def test_srv_answers_have_the_requested_port(name, ports) -> None:
    assert lookup(name).kind is Kind.SERVICE
    plan = plan_service(lookup(name), TYPE_SRV, INSTANCES, DnsConfig(), b"")
    assert [int.from_bytes(record.wire[16:18], "big") for record in plan.records] == ports
    assert (plan.rcode == NXDOMAIN) == (not ports)


@pytest.mark.parametrize("name", ["web.service.other.ns", "web.service.other.ap", "a.node.http.port"])
def test_other_namespaces_and_partitions_do_not_exist(name) -> None:
    assert lookup(name).kind is Kind.UNKNOWN


@pytest.mark.parametrize("name", ["ap", "default.ap", "default.ns", "ns.dc1.dc", "port", "service.http.port"])
def test_names_above_a_valid_one_exist(name) -> None:
    assert lookup(name).kind is Kind.EMPTY
