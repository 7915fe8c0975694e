"""Packets to packets over a catalog in memory: what is answered, what is kept, and when it is forgotten."""

import gc
import random
import tracemalloc
from collections import Counter
from typing import Any

import dnslib
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from rostra.dns.answer import DnsConfig
from rostra.dns.message import read_answers
from rostra.dns.resolver import RENEWED_ORDERS_MAX, Forward
from rostra.dns.source import Instance, Node
from rostra.dns.watches import Wait
from tests.support.agent.dns_queries import FakeQuery
from tests.support.dns_floods import query


def many(count: int, **fields: Any) -> list[Instance]:
    return [
        Instance(f"m{i}", "dc1", f"10.{i >> 16}.{i >> 8 & 255}.{i & 255}", port=9000, **fields) for i in range(count)
    ]


def test_the_question_is_echoed_as_it_was_spelled(web: Any, asking: Any) -> None:
    reply = asking(web).ask("wEb.SERVICE.consul")
    assert str(reply.q.qname) == "wEb.SERVICE.consul."
    assert str(reply.rr[0].rname) == "wEb.SERVICE.consul."


def test_rd_is_copied_and_ra_is_set_only_with_recursors(web: Any, asking: Any) -> None:
    assert asking(web).ask("web.service.consul", rd=1).header.rd == 1
    assert asking(web).ask("web.service.consul", rd=0).header.rd == 0
    assert asking(web).ask("web.service.consul").header.ra == 0
    assert asking(web, recursors=("192.0.2.1",)).ask("web.service.consul").header.ra == 1


def test_the_answer_follows_health_at_once(web: Any, asking: Any) -> None:
    asker = asking(web)
    for _ in range(40):  # until it is served from the innermost cache
        assert asker.answers("web.service.consul") == ["10.0.0.1", "10.1.1.2"]
    web.set("web", [Instance("n1", "dc1", "10.0.0.1", status="critical"), Instance("n9", "dc1", "10.0.0.9")])
    assert not asker.resolver.fast_path
    assert asker.answers("web.service.consul") == ["10.0.0.9"]


def test_new_configuration_applies_without_restarting_watches(web: Any, asking: Any) -> None:
    asker = asking(web)
    for _ in range(40):
        assert {record.ttl for record in asker.ask("web.service.consul", "SRV").rr} == {0}
    asked = len(web.asked)
    asker.resolver.follow(DnsConfig(alt_domain="example", service_ttl_s={"*": 7}, recursors=("192.0.2.1",)))
    for name in ("web.service.consul", "web.service.example"):
        reply = asker.ask(name, "SRV")
        assert {record.ttl for record in reply.rr} == {7}
        assert reply.header.ra == 1
    assert len(web.asked) == asked


def test_a_service_whose_instances_are_all_critical_does_not_exist(web: Any, asking: Any) -> None:
    reply = asking(web).ask("dead.service.consul")
    assert dnslib.RCODE[reply.header.rcode] == "NXDOMAIN"
    soa = reply.auth[0]
    assert str(soa.rname) == "consul."
    assert str(soa.rdata.mname) == "ns.consul."
    assert str(soa.rdata.rname) == "hostmaster.consul."
    assert soa.rdata.times == (1_700_000_000, 3600, 600, 86400, 0)


@pytest.mark.parametrize(
    ("name", "qtype"),
    [
        ("web.service.consul", "TXT"),
        ("web.service.consul", "NS"),
        ("_v1.service.consul", "A"),
        ("_v1.service.dc1.consul", "SRV"),
        ("_v1.consul", "A"),
        ("_v1.consul", "SRV"),
        ("_web._v1.dc1.consul", "A"),
        ("consul", "A"),
        ("service.consul", "A"),
        ("dc1.consul", "A"),
        ("n1.node.consul", "AAAA"),
        ("0a000001.addr.dc1.consul", "AAAA"),
    ],
)
def test_a_name_without_that_type_is_nodata_with_the_soa(name: str, qtype: str, web: Any, asking: Any) -> None:
    reply = asking(web).ask(name, qtype)
    assert reply.header.rcode == 0
    assert len(reply.rr) == 0
    assert [rr.rtype for rr in reply.auth] == [6]


@pytest.mark.parametrize(
    ("name", "qtype", "rcode"),
    [
        ("example.com", "A", "REFUSED"),
        ("consul", "AXFR", "REFUSED"),
        ("99.0.0.10.in-addr.arpa", "PTR", "REFUSED"),
        ("none.service.consul", "A", "NXDOMAIN"),
    ],
)
def test_name_outside_the_domain_is_refused(name: str, qtype: str, rcode: str, web: Any, asking: Any) -> None:
    assert asking(web).rcode(name, qtype) == rcode


def test_another_class_than_in_is_refused(web: Any, asking: Any) -> None:
    asker = asking(web)
    packet = asker.packet("web.service.consul")
    assert asker.raw(packet[:-1] + b"\x03")[3] & 15 == 5
    assert asker.raw(packet[:-1] + b"\xff")[3] & 15 == 0


def test_unknown_edns_version_gets_badvers(web: Any, asking: Any) -> None:
    reply = asking(web).ask("web.service.consul", edns=4096, version=1)
    assert reply.header.rcode == 0
    assert reply.ar[0].ttl >> 24 == 1  # BADVERS is 16: the upper bits stand in the OPT


def test_before_the_first_server_every_service_and_node_is_servfail(web: Any, asking: Any) -> None:
    web.is_ready = False
    web.services.clear()
    asker = asking(web)
    assert asker.rcode("web.service.consul") == "SERVFAIL"
    assert asker.rcode("n1.node.consul") == "SERVFAIL"
    assert asker.rcode("consul", "SOA") == "NOERROR"


def test_a_service_asked_for_the_first_time_waits_for_its_instances(web: Any, asking: Any) -> None:
    asker = asking(web)
    web.services["web"].is_ready = False
    found = asker.ask("web.service.consul")
    assert isinstance(found, Wait)
    web.services["web"].is_ready = True
    assert asker.answers("web.service.consul") == ["10.0.0.1", "10.1.1.2"]


def test_random_names_start_no_watch_and_fill_no_cache(web: Any, asking: Any) -> None:
    asker = asking(web)
    for n in range(500):
        assert asker.rcode(f"r{n}.service.consul") == "NXDOMAIN"
        assert asker.rcode(f"r{n}.web.service.consul") == "NXDOMAIN"
        assert asker.rcode(f"r{n}.node.consul") == "NXDOMAIN"
    assert set(web.asked) == {"web"}
    assert len(asker.resolver._cache) == len(asker.resolver.fast_path) == 0


def test_caches_are_bounded_by_count_and_bytes(catalog: Any, asking: Any) -> None:
    catalog.set("web", [Instance("n", "dc1", "10.0.0.1", tags=[f"t{n}" for n in range(300)]), *many(50)])
    asker = asking(catalog, cache_max=100, fast_path_bytes_max=20_000)
    for _ in range(3):
        for n in range(300):
            asker.ask(f"t{n}.web.service.consul")
        asker.ask("web.service.consul", edns=4096)
    assert len(asker.resolver._cache) <= 100
    assert len(asker.resolver.fast_path) < 300


@pytest.mark.slow
@pytest.mark.parametrize(("instances", "names"), [(1, 300), (10, 100), (100, 20)])
def test_byte_limits_cover_the_real_memory(catalog: Any, asking: Any, instances: int, names: int) -> None:
    catalog.set("web", many(instances, tags=[f"t{n}" for n in range(names)]))
    asker = asking(catalog, cache_bytes_max=200_000, fast_path_bytes_max=200_000)
    tracemalloc.start()
    try:
        for n in range(names):
            for name in (f"t{n}.web.service.consul", f"{n:08x}.addr.consul", f"none{n}.service.consul"):
                packet = query(name)
                asker.raw(packet)
                if draw := asker.resolver.fast_path.get(packet[2:]):
                    for _ in range(instances):
                        draw()
        gc.collect()
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < 400_000


def test_many_answers_are_reshuffled_in_turns(catalog: Any, asking: Any) -> None:
    for n in range(RENEWED_ORDERS_MAX * 2):
        catalog.set(f"s{n}", many(2))
    asker = asking(catalog)
    packets = [query(f"{name}.service.consul") for name in catalog.services]
    never_renewed = {packet[2:] for packet in packets}
    for _ in range(2):
        for packet in packets:
            if packet[2:] not in asker.resolver.fast_path:
                asker.raw(packet)
        asker.resolver.tick()
        assert len(asker.resolver.fast_path) == RENEWED_ORDERS_MAX
        never_renewed &= asker.resolver.fast_path.keys()
    assert not never_renewed


def test_change_removes_every_reply_of_the_service_from_the_fast_path(web: Any, asking: Any) -> None:
    asker = asking(web)
    for name in ("web.service.consul", "v1.web.service.consul", "n1.node.consul"):
        asker.raw(query(name))
    asker.raw(query("web.service.consul", flags=0))
    assert len(asker.resolver.fast_path) == 4
    web.set("web", many(1))
    assert list(asker.resolver.fast_path) == [query("n1.node.consul")[2:]]


def test_least_recently_used_watch_is_evicted(catalog: Any, asking: Any) -> None:
    for n in range(10):
        catalog.set(f"s{n}", many(1))
    asker = asking(catalog, watched_max=4)
    for n in range(10):
        asker.resolver.tick()
        assert asker.rcode(f"s{n}.service.consul") == "NOERROR"
    assert sum(bool(view.callbacks) for view in catalog.services.values()) == 4


def test_only_idle_watches_are_released(catalog: Any, asking: Any) -> None:
    catalog.set("idle", many(1))
    catalog.set("busy", many(1))
    asker = asking(catalog)
    asker.ask("idle.service.consul")
    for _ in range(1300):
        packet = asker.packet("busy.service.consul")
        if packet[2:] not in asker.resolver.fast_path:
            asker.raw(packet)
        asker.resolver.tick()
    assert not catalog.services["idle"].callbacks
    assert catalog.services["busy"].callbacks


def test_deregistered_service_is_released_and_found_again(catalog: Any, asking: Any) -> None:
    catalog.set("web", many(1))
    asker = asking(catalog)
    assert asker.rcode("web.service.consul") == "NOERROR"
    view = catalog.services.pop("web")
    view.rows = []
    view.changed()
    assert asker.rcode("web.service.consul") == "NXDOMAIN"
    assert not view.callbacks
    catalog.set("web", many(2))
    assert len(asker.answers("web.service.consul")) == 2


def test_close_ends_every_watch(web: Any, asking: Any) -> None:
    asker = asking(web)
    asker.ask("web.service.consul")
    asker.ask("n1.node.consul")
    asker.resolver.close()
    assert not web.services["web"].callbacks
    assert not web.nodes.callbacks


# -- sizes --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("edns", "tcp", "answers"),
    [(None, False, 3), (512, False, 3), (1232, False, 74), (4096, False, 100), (65535, False, 100), (None, True, 100)],
)
def test_a_hundred_addresses_fill_what_the_client_takes(
    edns: int | None, tcp: bool, answers: int, catalog: Any, asking: Any
) -> None:
    catalog.set("big", many(100))
    reply = asking(catalog).ask("big.service.consul", edns=edns, tcp=tcp)
    assert len(reply.rr) == answers
    assert reply.header.tc == (answers == 74)
    assert len(reply.pack()) <= 65535


def test_tc_is_set_for_size_and_optionally_for_the_answer_limit(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(100))
    name = "big.service.consul"
    assert [asking(catalog, truncation_flag=f).ask(name, edns=1232).header.tc for f in ("size", "always", "never")] == [
        1,
        1,
        0,
    ]
    assert [asking(catalog, truncation_flag=f).ask(name).header.tc for f in ("size", "always", "never")] == [0, 1, 0]


def test_no_reply_over_udp_exceeds_the_clients_size(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(300))
    asker = asking(catalog, udp_answer_limit=0)
    for edns in (None, 0, 100, 512, 700, 1232, 1300, 1500, 4096, 9000):
        for qtype in ("A", "SRV", "ANY"):
            reply = asker.raw(asker.packet("big.service.consul", qtype, edns=edns))
            assert len(reply) <= max(edns or 512, 512)


@pytest.mark.parametrize("edns", [700, 3000, 8000, 8192, 20_000, 65_535])
def test_udp_reply_uses_the_size_that_the_client_offers(edns: int, catalog: Any, asking: Any) -> None:
    catalog.set("big", many(2000))
    asker = asking(catalog)
    size = len(asker.raw(asker.packet("big.service.consul", "SRV", edns=edns)))
    assert edns - 200 < size <= min(edns, 65_507)  # the largest payload of a UDP datagram


def test_answer_limit_does_not_leak_to_a_client_with_the_same_room_for_records(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(10))
    asker = asking(catalog)
    assert [len(asker.ask("big.service.consul", edns=edns).rr) for edns in (None, 523)] == [3, 10]


def test_over_tcp_a_thousand_instances_come_whole(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(1000))
    reply = asking(catalog).ask("big.service.consul", "SRV", tcp=True)
    assert len(reply.rr) == 1000
    assert reply.header.tc == 0
    assert len(reply.ar) > 900  # what glue does not fit is asked for separately


def test_the_a_record_limit_holds_for_addresses_on_every_transport_and_not_for_srv(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(30))
    asker = asking(catalog, a_record_limit=5)
    assert len(asker.ask("big.service.consul", edns=4096).rr) == 5
    assert len(asker.ask("big.service.consul", tcp=True).rr) == 5
    assert len(asker.ask("big.service.consul", "SRV", edns=4096).rr) == 30


def test_the_a_record_limit_never_sets_tc(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(30))
    asker = asking(catalog, a_record_limit=2, truncation_flag="always")
    for more in ({}, {"edns": 4096}, {"tcp": True}):
        reply = asker.ask("big.service.consul", **more)
        assert len(reply.rr) == 2
        assert reply.header.tc == 0
    assert asking(catalog, a_record_limit=9, truncation_flag="always").ask("big.service.consul").header.tc == 1
    assert asking(catalog, truncation_flag="always").ask("big.service.consul").header.tc == 1


@pytest.mark.parametrize("qtype", ["TXT", "ANY"])
def test_the_metadata_of_a_node_is_limited_by_bytes_only(qtype: str, catalog: Any, asking: Any) -> None:
    catalog.add_node("m", "10.0.0.1", **{f"key{n}": "a value of some length" for n in range(60)})
    asker = asking(catalog, a_record_limit=1)
    count = 60 + (qtype == "ANY")
    assert len(asker.ask("m.node.consul", qtype, edns=4096).rr) == count
    assert len(asker.ask("m.node.consul", qtype, tcp=True).rr) == count
    small = asker.ask("m.node.consul", qtype)
    assert small.header.tc == 1  # the rest is had over TCP
    assert len(small.rr) > 3
    assert qtype == "TXT" or str(small.rr[0].rdata) == "10.0.0.1"


# -- order --------------------------------------------------------------------------------------------------------


def test_every_instance_gets_its_turn_where_a_reply_holds_only_some(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(48))
    asker = asking(catalog)
    seen = Counter(a for _ in range(16) for a in asker.answers("big.service.consul"))
    assert set(seen.values()) == {1}


def _shares(asker: Any, qtype: str, edns: int | None, a_second: int) -> tuple[Counter[bytes], Counter[bytes]]:
    """How often 10,000 answers about `big` name each record, and how often it stands first."""
    packet = asker.packet("big.service.consul", qtype, edns=edns)
    replies = Counter[bytes]()
    for n in range(1, 10_001):
        draw = asker.resolver.fast_path.get(packet[2:])  # as the socket does
        replies[packet[:2] + draw() if draw else asker.raw(packet)] += 1
        if not n % a_second:
            asker.resolver.tick()
    named = Counter[bytes]()
    first = Counter[bytes]()
    for reply, times in replies.items():
        found = [record.rdata for record in read_answers(reply)]
        assert len(set(found)) == len(found)
        first[found[0]] += times
        named.update(dict.fromkeys(found, times))
    return named, first


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "qtype", "edns", "a_second"),
    [
        (3, "A", None, 10_000),
        (10, "SRV", 4096, 10_000),
        (100, "A", None, 10_000),
        (100, "A", None, 7),
        (100, "A", 4096, 2500),
        (100, "SRV", 1232, 10_000),
        (1000, "A", None, 10_000),
    ],
)
def test_equal_weights_are_balanced(
    size: int, qtype: str, edns: int | None, a_second: int, catalog: Any, asking: Any
) -> None:
    catalog.set("big", [Instance(f"n{n:04}", "dc1", f"10.0.{n >> 8}.{n & 255}") for n in range(size)])
    named, first = _shares(asking(catalog, chance=random.Random(size).random), qtype, edns, a_second)
    for counted in (named, first):
        share = counted.total() / size
        assert len(counted) == size
        assert 0.8 * share <= min(counted.values()) <= max(counted.values()) <= 1.2 * share


@pytest.mark.parametrize(
    ("weights", "edns", "a_second"),
    [
        (50 * [1, 3], None, 10_000),
        (50 * [1, 3], None, 7),
        ([10, *19 * [100]], None, 10_000),
        ([*range(1, 11)], 4096, 10_000),
        ([0, 5], None, 10_000),
    ],
)
def test_answers_are_proportional_to_weights(
    weights: list[int], edns: int | None, a_second: int, catalog: Any, asking: Any
) -> None:
    catalog.set("big", [Instance(f"n{n}", "dc1", f"10.0.0.{n}", weight_passing=w) for n, w in enumerate(weights)])
    named, first = _shares(asking(catalog, chance=random.Random(1).random), "A", edns, a_second)
    has_all = named.total() == 10_000 * len(weights)
    assert has_all == (len(weights) <= 10)
    for counted in (first,) if has_all else (first, named):
        for n, weight in enumerate(weights):
            assert counted[bytes((10, 0, 0, n))] == pytest.approx(counted.total() * weight / sum(weights), rel=0.2)


def test_1000_names_fit_in_the_fast_path(catalog: Any, asking: Any) -> None:
    for n in range(1000):
        catalog.set(f"s{n}", many(3))
    asker = asking(catalog)
    packets = [query(f"s{n}.service.consul") for n in range(1000)]
    for _ in range(2):
        asker.resolver.tick()
        for packet in 3 * packets:
            asker.raw(packet)
        assert len(asker.resolver.fast_path) == 1000
    assert len(catalog.asked) == 1000


def test_no_watch_is_released_while_disconnected(catalog: Any, asking: Any) -> None:
    catalog.set("rare", many(1))
    asker = asking(catalog)
    asker.ask("rare.service.consul")
    for age_s, is_held in ((1.0, True), (0.0, False)):
        catalog.age_s = age_s
        for _ in range(700):
            asker.resolver.tick()
        assert bool(catalog.services["rare"].callbacks) == is_held


def test_orders_are_reshuffled_every_second(catalog: Any, asking: Any) -> None:
    catalog.set("big", many(20))
    asker = asking(catalog)
    firsts = set()
    for _ in range(10):
        firsts |= {str(asker.ask("big.service.consul", edns=4096).rr[0].rdata) for _ in range(20)}
        asker.resolver.tick()
    assert len(firsts) > 18


def test_the_heavier_instance_stands_first_more_often(catalog: Any, asking: Any) -> None:
    catalog.set("w", [*many(1, weight_passing=9), Instance("light", "dc1", "10.9.9.9", weight_passing=1)])
    asker = asking(catalog)
    first: Counter[str] = Counter()
    for _ in range(100):
        first.update(str(asker.ask("w.service.consul").rr[0].rdata) for _ in range(10))
        asker.resolver.tick()
    assert 800 < first["10.0.0.0"] < 970


def test_repeated_query_uses_the_fast_path(web: Any, asking: Any) -> None:
    asker = asking(web)
    packet = asker.packet("web.service.consul")
    for _ in range(17):
        asker.raw(packet)
    draw = asker.resolver.fast_path[packet[2:]]
    for _ in range(20):
        reply = dnslib.DNSRecord.parse(packet[:2] + draw())
        assert sorted(str(rr.rdata) for rr in reply.rr) == ["10.0.0.1", "10.1.1.2"]
    asker.resolver.tick()
    assert not asker.resolver.fast_path


def test_a_cname_stands_alone(catalog: Any, asking: Any) -> None:
    catalog.add("ext", "n1", "10.0.0.1", address="one.example.com")
    catalog.add("ext", "n2", "10.0.0.2", address="two.example.com")
    asker = asking(catalog)
    assert len(asker.ask("ext.service.consul", edns=4096).rr) == 1
    catalog.add("ext", "n3", "10.0.0.3")
    assert asker.answers("ext.service.consul") == ["10.0.0.3"]


def test_targets_are_named_in_the_domain_that_was_asked(web: Any, asking: Any) -> None:
    asker = asking(web, domain="consul", alt_domain="corp.example")
    assert str(asker.ask("ext.service.corp.example", "SRV").rr[0].rdata.target) == "www.example.com."
    targets = {str(rr.rdata.target) for rr in asker.ask("web.service.corp.example", "SRV").rr}
    assert "n1.node.dc1.corp.example." in targets
    assert str(asker.ask("nope.service.corp.example").auth[0].rname) == "corp.example."


def test_ptr_target_is_in_the_primary_domain(web: Any, asking: Any) -> None:
    asker = asking(web, domain="corp.example", alt_domain="zz")
    assert asker.answers("1.0.0.10.in-addr.arpa", "PTR") == ["n1.node.dc1.corp.example."]
    asker = asking(web, domain="a", alt_domain="much.longer.example")
    assert asker.answers("1.0.0.10.in-addr.arpa", "PTR") == ["n1.node.dc1.a."]


def test_reverse_lookup_falls_back_to_services(web: Any, asking: Any) -> None:
    web.addresses.services = {
        bytes([10, 9, 9, 9]): "sa",
        bytes([10, 0, 0, 1]): "no",
        b"\xfd" + b"\0" * 14 + b"\x09": "sa6",
    }
    asker = asking(web)
    assert asker.answers("9.9.9.10.in-addr.arpa", "PTR") == ["sa.service.dc1.consul."]
    assert asker.answers("1.0.0.10.in-addr.arpa", "PTR") == ["n1.node.dc1.consul."]
    six = "9." + "0." * 29 + "d.f.ip6.arpa"
    assert asker.answers(six, "PTR") == ["sa6.service.dc1.consul."]
    assert asker.rcode("8.9.9.10.in-addr.arpa", "PTR") == "REFUSED"
    web.addresses.is_ready = False
    assert isinstance(asker.ask("9.9.9.10.in-addr.arpa", "PTR"), Wait)


def test_connect_name_returns_mesh_endpoints(web: Any, asking: Any) -> None:
    view = web.meshed["web"] = type(web.services["web"])()
    view.rows = [Instance("n1", "dc1", "10.0.0.1", port=21000), Instance("n2", "dc1", "10.0.0.2", status="critical")]
    asker = asking(web)
    assert asker.answers("web.connect.consul") == ["10.0.0.1"]
    assert asker.answers("web.connect.dc1.consul", "SRV") == ["1 1 21000 n1.node.dc1.consul."]
    assert asker.rcode("none.connect.consul") == "NXDOMAIN"
    view.rows = []
    view.changed()
    assert asker.rcode("web.connect.consul") == "NXDOMAIN"


def test_a_prepared_query_is_answered_with_what_it_chooses(web: Any, asking: Any) -> None:
    web.queries.queries |= {"q.v1": FakeQuery("web", "v1", ttl_s=9), "sick": FakeQuery("dead"), "no": FakeQuery("none")}
    asker = asking(web, service_ttl_s={"*": 5})
    reply = asker.ask("q.v1.query.consul")
    assert [(rr.ttl, str(rr.rdata)) for rr in reply.rr] == [(9, "10.0.0.1")]
    assert asker.answers("_q.v1._tcp.query.consul", "SRV") == []
    assert asker.answers("q.v1.query.dc1.consul", "SRV") == ["1 5 80 n1.node.dc1.consul."]
    assert [rr.ttl for rr in asker.ask("web.service.consul", "SRV").rr] == [5, 5, 5]
    assert asker.answers("sick.query.consul") == ["10.0.0.3"]  # it may ignore a check that the service does not
    assert asker.rcode("no.query.consul") == asker.rcode("nobody.query.consul") == "NXDOMAIN"
    assert asker.rcode("q.v1.query.consul", "TXT") == "NOERROR"


def test_an_answer_to_a_prepared_query_is_kept_until_its_service_or_a_query_changes(web: Any, asking: Any) -> None:
    web.queries.queries["q"] = FakeQuery("web", "v1")
    asker = asking(web)
    assert asker.answers("q.query.consul") == ["10.0.0.1"]
    assert asker.resolver.fast_path
    web.add("web", "n9", "10.0.0.9", tags=["v1"])
    assert asker.answers("q.query.consul") == ["10.0.0.1", "10.0.0.9"]
    web.queries.queries["q"] = FakeQuery("ext")
    web.queries.changed()
    assert asker.answers("q.query.consul") == ["www.example.com."]


def test_eviction_spares_the_watches_of_the_answer_being_built(web: Any, asking: Any) -> None:
    web.queries.queries["q"] = FakeQuery("web", "v1")
    asker = asking(web, watched_max=2)
    asker.ask("unknown.query.consul")
    asker.ask("ext.service.consul")
    assert asker.answers("q.query.consul") == ["10.0.0.1"]
    web.queries.queries["q"] = FakeQuery("ext")
    web.queries.changed()
    assert asker.answers("q.query.consul") == ["www.example.com."]


def test_the_order_of_a_prepared_query_is_the_order_of_its_answer(catalog: Any, asking: Any) -> None:
    for n in range(20):
        catalog.add("web", f"n{n}", f"10.0.0.{n}")
    catalog.queries.queries["near"] = FakeQuery("web", is_ordered=True)
    asker = asking(catalog)
    for _ in range(3):
        reply = asker.ask("near.query.consul", edns=4096)
        assert [str(rr.rdata) for rr in reply.rr] == [f"10.0.0.{n}" for n in range(20)]
    assert not asker.resolver.fast_path


def test_a_question_for_a_prepared_query_waits_until_they_are_known(web: Any, asking: Any) -> None:
    web.queries.is_ready = False
    assert isinstance(asking(web).ask("q.query.consul"), Wait)


def test_the_name_server_that_the_soa_names_has_an_address(web: Any, asking: Any) -> None:
    asker = asking(web)
    name = str(asker.ask("consul", "SOA").rr[0].rdata.mname)
    assert asker.answers(name) == ["127.0.0.36"]
    assert str(asker.ask(name, "SOA").rr[0].rname) == "consul."
    assert [str(rr.rname) for rr in asker.ask(name, "NS").rr] == ["consul."]
    assert asker.rcode(name, "TXT") == "NOERROR"


def test_a_name_with_others_below_it_is_nodata(web: Any, asking: Any) -> None:
    web.add("dotted", "n1", "10.0.0.1", tags=["a.b"])
    web.add_node("x.y", "10.0.0.9")
    asker = asking(web)
    for name in ("_tcp.service.consul", "b.dotted.service.consul", "y.node.consul", "connect.consul"):
        assert asker.rcode(name) == "NOERROR", name
    for name in ("c.dotted.service.consul", "z.node.consul", "udp.service.consul"):
        assert asker.rcode(name) == "NXDOMAIN", name


def test_a_node_whose_name_dns_cannot_carry_is_left_out_of_srv(catalog: Any, asking: Any) -> None:
    catalog.add("web", "x" * 64, "10.0.0.1", port=1)
    catalog.add("web", "ok", "10.0.0.2", port=1)
    assert len(asking(catalog).ask("web.service.consul", "SRV").rr) == 1


def test_ttls_are_the_configured_ones(web: Any, asking: Any) -> None:
    asker = asking(web, node_ttl_s=7, service_ttl_s={"web": 9}, soa_min_ttl_s=11)
    assert {rr.ttl for rr in asker.ask("web.service.consul").rr} == {9}
    assert asker.ask("n1.node.consul").rr[0].ttl == 7
    assert asker.ask("none.service.consul").auth[0].ttl == 11


def test_only_passing_leaves_out_warnings(web: Any, asking: Any) -> None:
    assert asking(web, only_passing=True).answers("web.service.consul") == ["10.0.0.1"]


def test_a_foreign_name_goes_to_the_recursors_if_the_client_wants_recursion(web: Any, asking: Any) -> None:
    asker = asking(web, recursors=("192.0.2.1",))
    assert isinstance(asker.ask("example.com"), Forward)
    assert asker.rcode("example.com", rd=0) == "REFUSED"
    assert isinstance(asker.ask("99.0.0.10.in-addr.arpa", "PTR"), Forward)


def test_metrics_count_the_queries(web: Any, asking: Any) -> None:
    asker = asking(web)
    asker.ask("web.service.consul")
    asker.ask("none.service.consul")
    asker.ask("example.com")
    asker.raw(b"\0" * 12)
    web.age_s = 60.0
    asker.resolver.tick()
    assert asker.counts == {
        "dns.queries": 3,
        "dns.nxdomain": 1,
        "dns.refused": 1,
        "dns.malformed": 1,
        "dns.stale_queries": 3,
    }


LABELS = ["web", "service", "consul", "node", "n1", "_web", "_tcp", "dc1", "v1", "x" * 63]


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow], deadline=None)
@given(
    junk=st.binary(max_size=300),
    labels=st.lists(st.sampled_from(LABELS), max_size=8),
    qtype=st.integers(0, 65535),
    tcp=st.booleans(),
)
def test_no_packet_raises_and_every_reply_is_readable(
    junk: bytes, labels: list[str], qtype: int, tcp: bool, web: Any, asking: Any
) -> None:
    asker = asking(web)
    question = b"".join(bytes([len(x)]) + x.encode() for x in labels) + b"\0" + qtype.to_bytes(2, "big") + b"\0\x01"
    for packet in (junk, b"\0\1\1\0\0\1\0\0\0\0\0\0" + question, b"\0\1\1\0\0\1\0\0\0\0\0\1" + question + junk):
        reply = asker.raw(packet, tcp=tcp)
        if isinstance(reply, bytes):
            assert dnslib.DNSRecord.parse(reply).header.qr == 1
            if not tcp:
                assert len(reply) <= 4096


@pytest.mark.parametrize(
    "name",
    ["service", "web.service", "dead.service", "none.service", "service.dc2", "query", "n1.node", "ext.service", "x.y"],
)
def test_soa_query_below_the_domain_gets_the_serial_without_reading_the_catalog(name, web, asking):
    web.is_ready = False
    reply = asking(web).ask(f"{name}.consul", "SOA")
    assert reply.header.rcode == 0
    assert [(str(rr.rname), rr.rdata.times[0]) for rr in reply.rr] == [(f"{name}.consul.", 1_700_000_000)]
    assert str(reply.rr[0].rdata.mname) == "ns.consul."
    assert not web.asked


def test_name_above_a_dotted_prepared_query_is_nodata(web, asking):
    web.queries.queries["eu.shop"] = object()
    assert asking(web).rcode("shop.query.consul") == "NOERROR"
    assert asking(web).rcode("hop.query.consul") == "NXDOMAIN"


@pytest.mark.parametrize(
    "addresses",
    [
        {"ipv6": "fd00::1"},
        {"address": "10.0.0.1", "ipv6": "fd00::1"},
        {"address": "fd00::1", "ipv4": "10.0.0.1"},
        {"address": "10.9.9.9", "ipv4": "10.0.0.1", "ipv6": "fd00::1"},
    ],
)
def test_srv_target_of_a_dual_stack_instance_has_both_addresses(addresses, catalog, asking):
    catalog.add("web", "n1", "10.0.0.1", port=80, **addresses)
    catalog.nodes.nodes["n1"] = Node("n1", "dc1", "10.0.0.1", tagged={"lan_ipv6": "fd00::1"})
    asker = asking(catalog)
    reply = asker.ask("web.service.consul", "SRV")
    target = str(reply.rr[0].rdata.target)
    assert {(str(rr.rname), str(rr.rdata)) for rr in reply.ar} == {(target, "10.0.0.1"), (target, "fd00::1")}
    assert (":" in str(reply.ar[0].rdata)) == (":" in addresses.get("address", ""))
    assert asker.answers(target, "A") == ["10.0.0.1"]
    assert asker.answers(target, "AAAA") == ["fd00::1"]
