"""DNS names of other datacenters and of all datacenters, and the failover of prepared queries."""

import asyncio
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import dnslib
import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.views.dns_source import UNLISTED_MAX, CatalogSource
from rostra.dns import datacenters
from rostra.dns.answer import DnsConfig
from rostra.dns.resolver import Resolver
from rostra.dns.watches import Wait
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.wire.errors import Denied
from tests.support.store_datacenters import SINCE, StoreDatacenters, register
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

ALL = "web.service.all.datacenters.consul"


def packet(name: str, qtype: str = "A", *, edns: bool = True) -> bytes:
    record = dnslib.DNSRecord.question(name, qtype)
    if edns:
        record.add_ar(dnslib.EDNS0(udp_len=1232))
    return bytes(record.pack())


class Dns:
    """The resolver of dc1. dc2 is far away, and dc3 is near."""

    def __init__(self) -> None:
        self.local = StoreServers()
        self.sites = StoreDatacenters()
        self.results = Results(self.local)
        self.dc2 = self.sites.link("dc2", 40)
        self.dc3 = self.sites.link("dc3", 10)
        self.start()

    def start(self, *, translates: bool = False) -> None:
        self.source = CatalogSource(self.results, datacenters=self.sites, translates=translates)
        self.resolver = Resolver(DnsConfig(alt_domain="alt.example"), self.source)

    async def ask(self, name: str, qtype: str = "A", *, edns: bool = True) -> dnslib.DNSRecord:
        query = packet(name, qtype, edns=edns)
        reply = self.resolver.resolve(query)
        while isinstance(reply, Wait):
            reply = self.resolver.resolve(query) if await reply.view.ready(2.0) else self.resolver.fail(query)
        return dnslib.DNSRecord.parse(reply)

    async def data(self, name: str, qtype: str = "A") -> list[str] | str:
        """Return the data of the answers in their order, or the rcode if it is not NOERROR."""
        reply = await self.ask(name, qtype)
        return dnslib.RCODE[reply.header.rcode] if reply.header.rcode else [str(rr.rdata) for rr in reply.rr]

    async def becomes(self, name: str, expected: list[str] | str) -> None:
        async with asyncio.timeout(10):
            while await self.data(name) != expected:
                await asyncio.sleep(0)


def define(servers: StoreServers, **fields: Any) -> None:
    servers.apply(SetQuery(str(uuid.uuid4()), {"name": "q", "service": "web", **fields}))


def extended_errors(reply: dnslib.DNSRecord) -> list[bytes]:
    return [bytes(option.data) for rr in reply.ar if rr.rtype == 41 for option in rr.rdata if option.code == 15]


@pytest.fixture
async def dns() -> AsyncIterator[Dns]:
    dns = Dns()
    register(dns.dc2, "b", "10.2.0.1", wan="192.0.2.1", tags=("v1",), native=True)
    await eventually(lambda: dns.source.is_ready)
    yield dns
    await dns.results.close()
    await dns.sites.close()


@pytest.mark.parametrize(
    "name",
    [
        "web.service.dc2.consul",
        "WEB.Service.DC2.consul",
        "web.service.dc2.dc.consul",
        "web.service.default.ns.dc2.dc.consul",
        "web.service.dc2.alt.example",
        "v1.web.service.dc2.consul",
        "_web._v1.service.dc2.consul",
        "web.connect.dc2.consul",
        "b.node.dc2.consul",
        "b.node.dc2.dc.consul",
        "q.query.dc2.consul",
        "0a020001.addr.dc2.consul",
    ],
)
async def test_each_form_resolves_in_another_datacenter(dns: Dns, name: str) -> None:
    register(dns.local, "b", "10.1.0.1", tags=("v1",), native=True)
    define(dns.dc2)
    assert await dns.data(name) == ["10.2.0.1"]


async def test_srv_targets_name_the_instances_datacenter(dns: Dns) -> None:
    dns.dc2.apply(Register("c", "10.2.0.2", service={"id": "web", "name": "web", "address": "10.2.1.2", "port": 81}))
    assert sorted(await dns.data("_web._tcp.dc2.alt.example", "SRV")) == [
        "1 1 80 b.node.dc2.alt.example.",
        "1 1 81 0a020102.addr.dc2.alt.example.",
    ]


async def test_only_linked_datacenters_and_the_names_above_theirs_exist(dns: Dns) -> None:
    for name in (
        "dc2",
        "service.dc2",
        "dc2.dc",
        "_tcp.dc2",
        "datacenters",
        "all.datacenters",
        "service.all.datacenters",
    ):
        assert await dns.data(f"{name}.consul") == [], name
    for name in ("dc9", "service.dc9", "web.service.dc9", "web.service", "no.service.dc2", "b.node.all.datacenters"):
        assert await dns.data(f"{name}.consul") == "NXDOMAIN", name


async def test_remote_name_uses_the_fast_path_and_follows_its_watch(dns: Dns) -> None:
    name = "web.service.dc2.consul"
    await dns.ask(name)
    assert packet(name)[2:] in dns.resolver.fast_path
    register(dns.dc2, "b", "10.2.0.9")
    await eventually(lambda: not dns.resolver.fast_path)
    assert await dns.data(name) == ["10.2.0.9"]
    assert dns.dc2.watches_started == 2
    assert dns.dc2.reads == 0
    assert dns.dc3.watches_started == 0


async def test_first_query_starts_both_watches_at_once_and_random_names_open_few(dns: Dns) -> None:
    dns.dc2.barrier_gate = asyncio.Event()
    assert isinstance(dns.resolver.resolve(packet("web.service.dc2.consul")), Wait)
    await eventually(lambda: dns.dc2.watches_started == 2)
    for n in range(100):
        dns.start()  # as each explanation does
        assert isinstance(dns.resolver.resolve(packet(f"early-{n}.service.dc2.consul")), Wait)
    dns.dc2.barrier_gate.set()
    for n in range(100):
        assert await dns.data(f"late-{n}.service.dc2.consul") == "NXDOMAIN"
    assert len(dns.dc2._watches) == 1 + UNLISTED_MAX


async def test_unreachable_datacenter_gives_last_known_answers_or_servfail(dns: Dns) -> None:
    register(dns.dc2, "b", "10.2.0.1", "critical", name="sick")
    register(dns.dc2, "b", "10.2.0.1", name="unused")
    assert not extended_errors(await dns.ask("web.service.dc2.consul"))
    assert await dns.data("sick.service.dc2.consul") == await dns.data("x.node.dc2.consul") == "NXDOMAIN"
    dns.sites.cut("dc2")
    dns.sites.cut("dc3")
    reply = await dns.ask("web.service.dc2.consul")
    assert [str(rr.rdata) for rr in reply.rr] == ["10.2.0.1"]
    assert extended_errors(reply)[0].startswith(b"\0\3last known ")
    assert not (await dns.ask("web.service.dc2.consul", edns=False)).ar
    assert await dns.data("web.service.dc2.consul", "AAAA") == []  # musl fails a lookup if either query fails
    for name in ("sick.service.dc2", "unused.service.dc2", "new.service.dc2", "x.node.dc2", "web.service.dc3"):
        assert await dns.data(f"{name}.consul") == "SERVFAIL", name
    dns.sites.heal("dc2")
    assert not extended_errors(await dns.ask("web.service.dc2.consul"))


async def test_cached_answer_is_marked_stale_within_a_tick_and_survives_idleness(dns: Dns) -> None:
    await dns.ask("web.service.dc2.consul")
    dns.dc2.disconnect()
    for _ in range(700):
        dns.resolver.tick()
    assert dns.sites.known_site("dc2").results._lives
    assert all(live.held for live in dns.sites.known_site("dc2").results._lives.values())
    assert extended_errors(await dns.ask("web.service.dc2.consul"))


async def test_linking_and_removing_take_effect_at_once(dns: Dns) -> None:
    assert await dns.data("web.service.dc2.consul") == ["10.2.0.1"]
    results = dns.sites.known_site("dc2").results
    dns.sites.remove("dc2")
    assert not dns.resolver.fast_path
    assert not any(live.held for live in results._lives.values())
    assert await dns.data("web.service.dc2.consul") == "NXDOMAIN"
    register(dns.sites.link("dc2"), "z", "10.9.0.1")
    assert await dns.data("web.service.dc2.consul") == ["10.9.0.1"]


async def test_translation_applies_only_to_other_datacenters(dns: Dns) -> None:
    dns.start(translates=True)
    register(dns.local, "a", "10.1.0.1", wan="192.0.2.9")
    own = {"address": "10.2.1.1", "port": 80}
    tagged = {"wan": {"address": "192.0.2.7", "port": 99}, "lan_ipv4": own, "wan_ipv4": own}
    dns.dc2.apply(Register("c", "10.2.0.2", service={"id": "db", "name": "db", **own, "tagged_addresses": tagged}))
    assert await dns.data("web.service.dc2.consul") == await dns.data("b.node.dc2.consul") == ["192.0.2.1"]
    assert await dns.data("web.service.dc2.consul", "SRV") == ["1 1 80 c0000201.addr.dc2.consul."]
    assert await dns.data("db.service.dc2.consul") == ["192.0.2.7"]
    assert await dns.data("db.service.dc2.consul", "SRV") == ["1 1 99 c0000207.addr.dc2.consul."]
    assert await dns.data("c.node.dc2.consul") == ["10.2.0.2"]
    assert await dns.data(ALL) == ["10.1.0.1", "192.0.2.1"]


# -- all datacenters ---------------------------------------------------------------------------------------------------


async def test_all_datacenters_come_nearest_first_and_rotate_within_each(dns: Dns) -> None:
    assert await dns.data(ALL) == ["10.2.0.1"]
    for n in (1, 2, 3):
        register(dns.dc3, f"c{n}", f"10.3.0.{n}")
    await eventually(lambda: not dns.resolver.fast_path)
    answers = [await dns.data(ALL) for _ in range(6)]
    assert Counter(answer[0] for answer in answers) == {"10.3.0.1": 2, "10.3.0.2": 2, "10.3.0.3": 2}
    assert {(len(answer), answer[-1]) for answer in answers} == {(4, "10.2.0.1")}
    records = await dns.data("_web._tcp.all.datacenters.consul", "SRV")
    assert [record[0] for record in records] == ["1", "1", "1", "2"]
    assert records[-1] == "2 1 80 b.node.dc2.consul."
    assert await dns.data("no.service.all.datacenters.consul") == "NXDOMAIN"


async def test_all_datacenters_name_the_missing_ones(dns: Dns, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datacenters, "PATIENCE_S", 0.2)
    await dns.ask("web.service.dc2.consul")
    dns.sites.cut("dc3")
    dns.sites.link("dc4", 50).refusal = Denied("ACL not found")
    silent = dns.sites.link("dc5", 60)
    silent.barrier_gate = asyncio.Event()
    register(silent, "e", "10.5.0.1")
    assert await dns.data(ALL) == ["10.2.0.1"]
    assert await dns.data(ALL, "TXT") == [
        '"dc1 is current"',
        f'"dc3 is missing: the link has been down since {SINCE} (connection refused)"',
        '"dc2 is current"',
        '"dc4 is missing: it refuses the DNS token (ACL not found)"',
        '"dc5 is missing: it does not respond"',
    ]
    assert await dns.data("no.service.all.datacenters.consul") == "SERVFAIL"
    silent.barrier_gate.set()
    await dns.becomes(ALL, ["10.2.0.1", "10.5.0.1"])


@pytest.mark.parametrize("name", ["web.service.dc2.consul", "b.node.dc2.consul", ALL, "q.query.consul"])
async def test_last_known_answers_end_at_the_staleness_limit(dns: Dns, name: str) -> None:
    define(dns.local, datacenters=("dc2",))
    dns.resolver.follow(DnsConfig(stale_s_max=0.0))
    await dns.becomes(name, ["10.2.0.1"])
    dns.sites.cut("dc2")
    dns.resolver.tick()
    assert await dns.data(name) == "SERVFAIL"
    dns.sites.heal("dc2")
    assert await dns.data(name) == ["10.2.0.1"]


async def test_stale_datacenter_does_not_fail_the_answers_of_others(dns: Dns) -> None:
    define(dns.local, datacenters=("dc3", "dc2"))
    register(dns.dc3, "c", "10.3.0.1")
    dns.resolver.follow(DnsConfig(stale_s_max=0.0))
    await dns.becomes(ALL, ["10.3.0.1", "10.2.0.1"])
    dns.sites.cut("dc3")
    dns.resolver.tick()
    assert await dns.data(ALL) == ["10.2.0.1"]
    assert await dns.data("q.query.consul") == ["10.2.0.1"]


# -- failover ----------------------------------------------------------------------------------------------------------


async def test_failover_follows_the_nearest_datacenter_with_instances(dns: Dns) -> None:
    define(dns.local, nearest_datacenters=2)
    assert await dns.data("q.query.consul", "SRV") == ["1 1 80 b.node.dc2.consul."]
    await dns.becomes("q.query.consul", ["10.2.0.1"])
    register(dns.dc3, "c", "10.3.0.1")
    await dns.becomes("q.query.consul", ["10.3.0.1"])
    register(dns.local, "a", "10.1.0.1")
    await dns.becomes("q.query.consul", ["10.1.0.1"])
    register(dns.local, "a", "10.1.0.1", "critical")
    await dns.becomes("q.query.consul", ["10.3.0.1"])


async def test_failover_uses_last_known_instances_only_as_a_last_resort(dns: Dns) -> None:
    define(dns.local, datacenters=("dc9", "dc3", "dc2"))
    register(dns.dc3, "c", "10.3.0.1")
    assert await dns.data("q.query.consul") == ["10.3.0.1"]
    dns.sites.cut("dc3")
    assert await dns.data("q.query.consul") == ["10.2.0.1"]
    register(dns.dc2, "b", "10.2.0.1", "critical")
    await dns.becomes("q.query.consul", ["10.3.0.1"])
    assert extended_errors(await dns.ask("q.query.consul"))


async def test_failover_without_instances_is_nxdomain_only_if_every_datacenter_says_so(dns: Dns) -> None:
    define(dns.local, nearest_datacenters=1)
    assert await dns.data("q.query.consul") == "NXDOMAIN"
    dns.sites.cut("dc3")
    assert await dns.data("q.query.consul") == "SERVFAIL"


async def test_template_of_another_datacenter_fails_over_to_this_one(dns: Dns) -> None:
    template = {"template": "name_prefix_match", "regexp": r"^geo-(\w+)-(\w+)$"}
    define(dns.dc3, name="geo-", service="${match(1)}", datacenters=("${match(2)}",), **template)
    register(dns.local, "a", "10.1.0.1")
    await dns.becomes("geo-web-dc1.query.dc3.consul", ["10.1.0.1"])
    assert await dns.data("geo-web-dc2.query.dc3.consul") == ["10.2.0.1"]
    assert await dns.data("geo-web-dc2.query.consul") == "NXDOMAIN"


async def test_the_first_queries_wait_for_the_list_of_services_if_it_is_expected():
    results = Results(StoreServers())
    resolver = Resolver(DnsConfig(), CatalogSource(results))
    resolver.expect_names(30)
    waiting = resolver.resolve(packet("web.service.consul"))
    assert isinstance(waiting, Wait)
    await waiting.view.ready(30)
    assert dnslib.DNSRecord.parse(resolver.resolve(packet("web.service.consul"))).header.rcode == dnslib.RCODE.NXDOMAIN
    await results.close()
