"""The cases of the DNS lookups. A lookup has no token, so a first lookup asks for a new name."""

from bench.wide.table import changes, objects, temporary
from bench.wide.table.steps import Case, Change, Dns, put

_NEW_SIDECAR = temporary.Temporary(
    objects.register(Service=objects.instance("$new", Kind="connect-proxy", Proxy={"DestinationServiceName": "$new"})),
    put("catalog/deregister", Node="$node", ServiceID="$new"),
)
_REVERSED_NODE_ADDRESS = "1.0.62.127"  # of the first node of the bulk data


def _lookup(query: Dns, change: Change | None = None, first: Case | None = None) -> Case:
    return Case(query, is_read=True, change=change, first=first)


def _of_new_node(record_type: str, name: str) -> Case:
    return temporary.NODE.used_by(Dns(record_type, name))


LOOKUPS = (
    _lookup(Dns("A", "$small_service.service.consul"), changes.SMALL_ADDRESS, _of_new_node("A", "$new.service.consul")),
    _lookup(
        Dns("SRV", "$small_service.service.consul"), changes.SMALL_ADDRESS, _of_new_node("SRV", "$new.service.consul")
    ),
    _lookup(
        Dns("SRV", "_$small_service._tcp.service.consul"),
        changes.SMALL_ADDRESS,
        _of_new_node("SRV", "_$new._tcp.service.consul"),
    ),
    _lookup(
        Dns("A", "canary.$service.service.consul"),
        changes.INSTANCE_ADDRESS,
        _of_new_node("A", "v1.$new.service.consul"),
    ),
    _lookup(Dns("A", "$service.service.consul", over_tcp=True), changes.INSTANCE_ADDRESS),
    _lookup(Dns("A", "$service.service.consul")),
    _lookup(Dns("A", "$node.node.consul"), changes.NODE_ADDRESS, _of_new_node("A", "$new.node.consul")),
    _lookup(Dns("TXT", "$node.node.consul"), changes.NODE),
    _lookup(
        Dns("A", "$small_service.connect.consul"),
        changes.SIDECAR_ADDRESS,
        _NEW_SIDECAR.used_by(Dns("A", "$new.connect.consul")),
    ),
    _lookup(Dns("A", "$small_service.ingress.consul"), changes.INGRESS_ADDRESS),
    _lookup(
        Dns("A", "$query_name.query.consul"),
        changes.SMALL_ADDRESS,
        temporary.QUERY.used_by(Dns("A", "$new.query.consul")),
    ),
    _lookup(
        Dns("PTR", f"{_REVERSED_NODE_ADDRESS}.in-addr.arpa"),
        first=_of_new_node("PTR", "$reversed_address.in-addr.arpa"),
    ),
    _lookup(Dns("A", "7f000001.addr.dc1.consul")),
    _lookup(Dns("SOA", "consul")),
    _lookup(Dns("NS", "consul")),
    _lookup(
        Dns("A", "missing.service.consul", expected_code="NXDOMAIN"),
        first=Case(Dns("A", "$new.service.consul", expected_code="NXDOMAIN")),
    ),
    _lookup(Dns("A", "no.such.kind.of.name.consul", expected_code="NXDOMAIN")),
    # -- only in Rostra
    _lookup(Dns("A", "$small_service.virtual.consul")),
    _lookup(Dns("A", "ns.consul")),
    _lookup(Dns("A", "service.consul")),
)
