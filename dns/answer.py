"""Selection of the rcode and records that answer a parsed query name. `resolver.py` then orders and encodes them.

An instance is returned unless it or its node has a critical check; `only_passing` also excludes warnings. A service
without a healthy instance is NXDOMAIN, as in Consul. A name without records of the queried type is NODATA: an empty
answer, with an SOA in the Authority section for negative caching. This module does no I/O.
"""

import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from msgspec import Struct, field

from rostra.dns.message import (
    NAME_BYTES_MAX,
    NOERROR,
    NXDOMAIN,
    POINTER_TO_QUESTION,
    TYPE_A,
    TYPE_AAAA,
    TYPE_ANY,
    TYPE_CNAME,
    TYPE_NS,
    TYPE_PTR,
    TYPE_SOA,
    TYPE_SRV,
    TYPE_TXT,
    Record,
    encode_host,
    encode_labels,
    encode_name,
    encode_record,
    encode_soa,
    encode_srv_record,
    encode_txt,
    owned_by,
    owner_is_question,
)
from rostra.dns.name import Labels, Lookup, parse_zone
from rostra.dns.source import Instance, Node, PreparedQuery
from rostra.wire.conventions.serving import serves

NAME_SERVERS_MAX = 3
#: Limit of records in one plan.
RECORDS_MAX = 4096

TruncationFlag = Literal["size", "always", "never"]


class DnsConfig(Struct, frozen=True):
    """The DNS server's settings. `truncation_flag` decides when a UDP reply has the TC bit:

    - "size": if records were left out because they do not fit.
    - "always": also if `udp_answer_limit` left records out (Consul's enable_truncate = true).
    - "never": in no case (enable_truncate = false).
    """

    domain: str = "consul"
    alt_domain: str = ""
    datacenter: str = "dc1"
    only_passing: bool = False
    node_ttl_s: int = 0
    service_ttl_s: Mapping[str, int] = field(default_factory=dict)  # by name, or by prefix with a '*' at its end
    soa_refresh_s: int = 3600
    soa_retry_s: int = 600
    soa_expire_s: int = 86400
    soa_min_ttl_s: int = 0
    a_record_limit: int = 0  # 0: no limit
    udp_answer_limit: int = 3  # for clients that accept only 512 bytes; 0: no limit
    truncation_flag: TruncationFlag = "size"
    recursors: tuple[str, ...] = ()
    recursor_timeout_s: float = 2.0
    is_recursor_random: bool = False
    trusted_networks: tuple[str, ...] = ()  # empty: the private networks; see `rate_limit.py`
    rate_limit: int = 0
    stale_s_max: float = math.inf  # older data gives no answer

    @property
    def zones(self) -> tuple[Labels, ...]:
        """Return the served domains, longest first, so that a nested domain matches first. Raises ValueError."""
        zones = {parse_zone(d) for d in (self.domain, self.alt_domain) if d.strip(".")}
        return tuple(sorted(zones, key=len, reverse=True))

    @property
    def zone(self) -> Labels:
        """Return the primary domain, which is used for names in reverse lookups. Raises ValueError."""
        return parse_zone(self.domain if self.domain.strip(".") else self.alt_domain)

    def ttl_of(self, service: str) -> int:
        """Return a service's TTL: that of its exact name, else of the longest matching prefix, else 0."""
        exact = self.service_ttl_s.get(service)
        if exact is not None:
            return exact
        best = -1
        ttl_s = 0
        for pattern, value in self.service_ttl_s.items():
            prefix = pattern[:-1].lower()
            if pattern.endswith("*") and len(prefix) > best and service.startswith(prefix):
                best = len(prefix)
                ttl_s = value
        return ttl_s


class AnswerPlan(NamedTuple):
    """The rcode and records of a reply, before the resolver shuffles and truncates `records`.

    - `is_cname`: the records are CNAMEs, of which a reply may have only one.
    - `lead`: a CNAME chain that precedes the records.
    - `extras`: records for the Additional section, which are sent if there is room.
    - `needs_all_records`: the records are not interchangeable, so their number is not limited.
    - `is_ordered`: the records are sorted by distance, and must not be shuffled.
    - `is_for_client`: that order depends on the query's client subnet.
    - `groups`: the sizes of consecutive groups of records. Records are shuffled only within their group.
    - `edns_option`: an encoded EDNS option that marks the answer as stale.
    - `is_cacheable`: the plan may be cached. NXDOMAIN is never cached, because random names would fill the cache.
    """

    rcode: int = NOERROR
    records: Sequence[Record] = ()
    authority: tuple[bytes, ...] = ()
    additional: tuple[bytes, ...] = ()
    is_cname: bool = False
    is_cacheable: bool = False
    lead: tuple[bytes, ...] = ()
    extras: tuple[bytes, ...] = ()
    needs_all_records: bool = False
    is_ordered: bool = False
    is_for_client: bool = False
    groups: tuple[int, ...] = ()
    edns_option: bytes = b""


@lru_cache(maxsize=16)
def _encode_zone(zone: Labels) -> bytes:
    return encode_name(zone)


def make_soa(config: DnsConfig, zone: Labels, name_size: int, serial: int) -> bytes:
    """Encode the zone's SOA record. `name_size` is the length of the query's name, which ends with the zone."""
    times = (serial & 0xFFFFFFFF, config.soa_refresh_s, config.soa_retry_s, config.soa_expire_s, config.soa_min_ttl_s)
    return encode_soa(12 + name_size - len(_encode_zone(zone)), times)


def plan_nothing(rcode: int, soa: bytes, *, is_cacheable: bool = False) -> AnswerPlan:
    """Return an answer without records and with an SOA: NXDOMAIN, or NODATA if `rcode` is NOERROR."""
    return AnswerPlan(rcode, authority=(soa,), is_cacheable=is_cacheable)


def select_instances(instances: Sequence[Instance], tag: str, *, only_passing: bool) -> list[Instance]:
    """Return the healthy instances that have `tag` (lower case, or "" for any)."""
    same_type: Any = type(instances)  # see `ServiceView.instances`
    if tag:
        found = [i for i in instances if tag in i.tags and serves(i.status_by_tag.get(tag, i.status), only_passing)]
    else:
        found = [i for i in instances if serves(i.status, only_passing)]
    chosen: list[Instance] = same_type(found)
    return chosen


def plan_service(
    lookup: Lookup, qtype: int, instances: Sequence[Instance], config: DnsConfig, soa: bytes
) -> AnswerPlan:
    chosen = select_instances(instances, lookup.tag, only_passing=config.only_passing)
    tag = lookup.tag
    port = lookup.port
    if not chosen and not port and tag.endswith(".port") and not any(tag in i.tags for i in instances):
        tag, _, port = tag.removesuffix(".port").rpartition(".")  # `[TAG.]NAME.port.SERVICE`, unless that is a tag
        chosen = select_instances(instances, tag, only_passing=config.only_passing) if port else []
    if port:
        chosen = type(chosen)(i for i in chosen if port in i.ports)
    if not chosen:
        below = "." + lookup.tag
        healthy = select_instances(instances, "", only_passing=config.only_passing) if lookup.tag else []
        has_below = any(tag.endswith(below) for i in healthy for tag in i.tags if "." in tag)
        has_below = has_below or (lookup.tag == "port" and any(i.ports for i in healthy))
        has_below = has_below or (not lookup.tag and lookup.name.startswith("_"))  # `_SERVICE._TAG` lies below
        return plan_nothing(NOERROR if has_below else NXDOMAIN, soa)
    return _plan_instances(chosen, lookup.zone, qtype, config.ttl_of(lookup.name), config, soa, port)


def plan_query(
    query: PreparedQuery, zone: Labels, qtype: int, instances: Sequence[Instance], config: DnsConfig, soa: bytes
) -> AnswerPlan:
    chosen = query.choose(instances)
    if not chosen:
        return plan_nothing(NXDOMAIN, soa)
    ttl_s = config.ttl_of(query.service) if query.ttl_s is None else query.ttl_s
    plan = _plan_instances(chosen, zone, qtype, ttl_s, config, soa)
    if not query.is_ordered:
        return plan
    return plan._replace(is_ordered=True, is_cacheable=False, is_for_client=query.is_for_client)


def _plan_instances(
    chosen: Sequence[Instance], zone: Labels, qtype: int, ttl_s: int, config: DnsConfig, soa: bytes, port: str = ""
) -> AnswerPlan:
    if qtype == TYPE_SRV:
        # Deduplicate instances with the same address and port, as Consul does.
        found = {r.wire: r for i in chosen if (r := _srv_record(i, zone, ttl_s, config, port)) is not None}
        records = list(found.values())
        is_cname = False
    else:
        records, is_cname = _address_records(chosen, qtype, ttl_s)
    if not records:
        return plan_nothing(NOERROR, soa, is_cacheable=True)
    return AnswerPlan(records=records[:RECORDS_MAX], is_cname=is_cname, is_cacheable=True)


def _address_records(found: Sequence[Instance] | Sequence[Node], qtype: int, ttl_s: int) -> tuple[list[Record], bool]:
    """Return (A or AAAA records, False), or (CNAME records, True) if all addresses are host names."""
    addresses: dict[bytes, Record] = {}
    hosts: dict[str, Record] = {}
    any_address = False
    for thing in found:
        if thing.ip:
            any_address = True
            for ip in thing.ips or (thing.ip,):
                rtype = TYPE_A if len(ip) == 4 else TYPE_AAAA
                if qtype in (rtype, TYPE_ANY) and ip not in addresses:
                    weight = thing.weight if isinstance(thing, Instance) else 1
                    addresses[ip] = Record(owner_is_question(rtype, ttl_s, ip), weight)
        elif thing.host not in hosts and (target := _host_or_none(thing.host)):
            hosts[thing.host] = Record(owner_is_question(TYPE_CNAME, ttl_s, target), target=target)
    if any_address:
        return list(addresses.values()), False
    return list(hosts.values()), True


def _srv_record(instance: Instance, zone: Labels, ttl_s: int, config: DnsConfig, port: str = "") -> Record | None:
    """Return an instance's SRV record with its glue, or None if the target name is not valid in DNS.

    The record is cached on the instance. `port` is the name of one of the instance's ports, or "" for its default port.
    """
    key = (ttl_s, config.node_ttl_s, zone, port)
    made = instance.encoded.get(key)
    if isinstance(made, Record):
        return made
    target = _srv_target(instance, zone)
    if target is None:
        return None
    wire = encode_srv_record(ttl_s, 1, instance.weight, instance.ports[port] if port else instance.port, target)
    glue = _glue(instance, ttl_s if instance.has_own_address else config.node_ttl_s)
    record = Record(wire, instance.weight, target, len(wire) - len(target), glue)
    instance.encoded[key] = record
    return record


def _ips(instance: Instance) -> tuple[bytes, ...]:
    """Return at most one IP address of each family. The family of `Address` comes first, and HAProxy uses that one."""
    return (instance.ips or (instance.ip,)) if instance.ip else ()


def _address_type(ip: bytes) -> int:
    return TYPE_A if len(ip) == 4 else TYPE_AAAA


def _glue(instance: Instance, ttl_s: int) -> tuple[bytes, ...]:
    return tuple([encode_record(b"", _address_type(ip), ttl_s, ip) for ip in _ips(instance)])


def _srv_target(instance: Instance, zone: Labels) -> bytes | None:
    """Return the target name of an instance's SRV record, or None if that name is not valid in DNS.

    The target is `<node>.node.<dc>.<domain>`, or `<hex>.addr.<dc>.<domain>` if the service has its own IP addresses. If
    the address is a host name, the target is that name.
    """
    if not instance.ip:
        return _host_or_none(instance.host)
    try:
        if instance.has_own_address:
            ipv4_first = sorted(_ips(instance), key=len)
            label = b"".join(ipv4_first).hex()
            return encode_labels((label,)) + _encode_suffix("addr", instance.datacenter, zone)
        return _encode_node(instance.node, instance.datacenter, zone)
    except ValueError:
        return None


def _encode_node(node: str, datacenter: str, zone: Labels) -> bytes:
    name = encode_labels(node.split(".")) + _encode_suffix("node", datacenter, zone)
    if len(name) > NAME_BYTES_MAX:
        raise ValueError(f"the node's name {node!r} is too long for DNS")
    return name


@lru_cache(maxsize=64)
def _encode_suffix(keyword: str, datacenter: str, zone: Labels) -> bytes:
    return encode_name((keyword, datacenter, *zone) if datacenter else (keyword, *zone))


def _host_or_none(host: str) -> bytes | None:
    try:
        return encode_host(host)
    except ValueError:
        return None


def plan_node(node: Node | None, qtype: int, config: DnsConfig, soa: bytes, *, has_below: bool = False) -> AnswerPlan:
    """Select the records for a node lookup: its address, whatever its health, and its metadata as TXT records.

    A TXT record reads `key=value`, or only the value if the key starts with `rfc1035-`.
    """
    if node is None:
        return plan_nothing(NOERROR if has_below else NXDOMAIN, soa)
    records, is_cname = _address_records([node], qtype, config.node_ttl_s)
    if qtype == TYPE_TXT and node.meta:
        # The requested TXT records take precedence over a CNAME.
        records = []
        is_cname = False
    if qtype in (TYPE_TXT, TYPE_ANY) and not (records and is_cname):
        for key, value in sorted(node.meta.items()):
            text = value if key.lower().startswith("rfc1035-") else f"{key}={value}"
            records.append(Record(owner_is_question(TYPE_TXT, config.node_ttl_s, encode_txt(text))))
    if not records:
        return plan_nothing(NOERROR, soa, is_cacheable=True)
    return AnswerPlan(records=records, is_cname=is_cname, is_cacheable=True, needs_all_records=True)


def plan_address(lookup: Lookup, qtype: int, config: DnsConfig, soa: bytes) -> AnswerPlan:
    """Plan the answer for a name that encodes its own address, such as `0a000001.addr.dc1.consul`.

    The label has an IPv4 address, an IPv6 address, or both in this order.
    """
    packed = bytes.fromhex(lookup.name)
    ips = (packed[:4], packed[4:]) if len(packed) == 4 + 16 else (packed,)
    asked = [ip for ip in ips if qtype in (_address_type(ip), TYPE_ANY)]
    records = [Record(owner_is_question(_address_type(ip), config.node_ttl_s, ip)) for ip in asked]
    return AnswerPlan(records=records, needs_all_records=True) if records else plan_nothing(NOERROR, soa)


def plan_soa_below(soa: bytes) -> AnswerPlan:
    """Plan the answer to an SOA query for any name below the domain: the domain's SOA, with that name as its owner.

    PgBouncer polls the SOA of a host name's parent, and resolves the host again when the serial changes. Consul leaves
    the domain as the owner, but resolvers such as unbound discard a record that was not asked for.
    """
    return AnswerPlan(records=[owned_by(POINTER_TO_QUESTION, Record(soa))])


def plan_servers(qtype: int, servers: Sequence[Instance], config: DnsConfig, soa: bytes) -> AnswerPlan:
    """Plan the answer for `ns.consul`, the name server in the SOA: the addresses of servers."""
    healthy = select_instances(servers, "", only_passing=config.only_passing)
    records, is_cname = _address_records(healthy[:NAME_SERVERS_MAX], qtype, config.node_ttl_s)
    return plan_nothing(NOERROR, soa) if is_cname or not records else AnswerPlan(records=records)


def plan_apex(lookup: Lookup, qtype: int, servers: Sequence[Instance], config: DnsConfig, soa: bytes) -> AnswerPlan:
    """Plan the SOA and NS records of the domain. The name servers are the cluster's servers."""
    ns: dict[bytes, Record] = {}
    if qtype in (TYPE_NS, TYPE_SOA, TYPE_ANY):
        for server in select_instances(servers, "", only_passing=config.only_passing):
            if len(ns) == NAME_SERVERS_MAX:
                break
            target = _srv_target(server, lookup.zone)
            if target is not None and server.ip:
                wire = encode_record(soa[:2], TYPE_NS, config.node_ttl_s, target)  # the same owner as the SOA
                ns[target] = Record(wire, 1, target, len(wire) - len(target), _glue(server, config.node_ttl_s))
    if qtype == TYPE_SOA:
        addresses = tuple(r.target + glue for r in ns.values() for glue in r.glue)
        return AnswerPlan(records=[Record(soa)], authority=tuple(r.wire for r in ns.values()), additional=addresses)
    if qtype == TYPE_ANY:
        return AnswerPlan(records=[Record(soa), *ns.values()])
    if qtype == TYPE_NS and ns:
        return AnswerPlan(records=list(ns.values()))
    return plan_nothing(NOERROR, soa)


def plan_texts(lines: Sequence[str]) -> AnswerPlan:
    """Return an answer with one TXT record for each line."""
    return AnswerPlan(
        records=[Record(owner_is_question(TYPE_TXT, 0, encode_txt(t))) for t in lines], needs_all_records=True
    )


def plan_reverse(node: Node | None, service: str, config: DnsConfig) -> AnswerPlan | None:
    """Return an answer with a PTR record for `node`, or for `service` if `node` is None.

    Return None if the node's or service's name is not valid in DNS.
    """
    try:
        if node is not None:
            target = _encode_node(node.name, node.datacenter, config.zone)
        else:
            target = encode_labels((service,)) + _encode_suffix("service", config.datacenter, config.zone)
    except ValueError:
        return None
    return AnswerPlan(records=[Record(owner_is_question(TYPE_PTR, config.node_ttl_s, target))])
