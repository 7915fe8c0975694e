"""DNS over the agent's shared watches: real queries on a real Store, real packets."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import dnslib
import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.views.dns_source import NODES_AHEAD_MAX, CatalogSource, Place, make_instance
from rostra.agent.views.large_data import SLICE_ROWS, computed
from rostra.dns.answer import DnsConfig
from rostra.dns.resolver import Resolver
from rostra.dns.source import Instance
from rostra.dns.watches import Wait
from rostra.server.state.discovery.catalog import Deregister, Nodes, Register
from rostra.server.state.discovery.coordinate import Coordinates, UpdateCoordinates
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.wire.conventions.serving import worst_status
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually


class Dns:
    def __init__(self, servers: StoreServers, results: Results) -> None:
        self.servers = servers
        self.results = results
        self.source = CatalogSource(results, node="n1")
        self.resolver = Resolver(DnsConfig(), self.source)

    async def started(self) -> Dns:
        await eventually(lambda: self.source.is_ready)
        return self

    def register(self, node: str, service: str, status: str = "passing", **fields: Any) -> None:
        spec = {"id": service, "name": service, "port": 80, **fields}
        check = {"id": "c:" + spec["id"], "name": "c", "status": status, "service_id": spec["id"]}
        number = int("".join(filter(str.isdigit, node)) or 0)
        address = f"10.0.{number >> 8}.{number & 255}"
        self.servers.apply(Register(node=node, address=address, service=spec, checks=(check,)))

    async def ask(self, name: str, qtype: str = "A", tcp: bool = False) -> dnslib.DNSRecord:
        packet = bytes(dnslib.DNSRecord.question(name, qtype).pack())
        reply = self.resolver.resolve(packet, tcp=tcp)
        while isinstance(reply, Wait):
            assert await reply.view.ready(2.0)
            reply = self.resolver.resolve(packet, tcp=tcp)
        assert isinstance(reply, bytes)
        return dnslib.DNSRecord.parse(reply)

    async def addresses(self, name: str) -> list[str]:
        return sorted(str(rr.rdata) for rr in (await self.ask(name)).rr)


def instances_of(dns: Dns, service: str) -> Sequence[Instance]:
    view = dns.source.service(service)
    assert view is not None
    return view.instances()


@pytest.fixture
async def dns() -> AsyncIterator[Dns]:
    servers = StoreServers()
    results = Results(servers)
    yield await Dns(servers, results).started()
    await results.close()


async def test_a_registered_service_and_its_node_are_found(dns: Dns) -> None:
    dns.register("n1", "web")
    await eventually(lambda: dns.source.service("web"))
    assert await dns.addresses("web.service.consul") == ["10.0.0.1"]
    assert await dns.addresses("n1.node.consul") == ["10.0.0.1"]
    reply = await dns.ask("1.0.0.10.in-addr.arpa", "PTR")
    assert str(reply.rr[0].rdata) == "n1.node.dc1.consul."


async def test_each_change_of_health_is_in_the_answer(dns: Dns) -> None:
    dns.register("n1", "web")
    dns.register("n2", "web")
    await eventually(lambda: dns.source.service("web"))
    assert await dns.addresses("web.service.consul") == ["10.0.0.1", "10.0.0.2"]
    for n in range(10):
        dns.register("n1", "web", status="critical" if n % 2 == 0 else "passing")
        expected = 1 if n % 2 == 0 else 2
        while len(await dns.addresses("web.service.consul")) != expected:
            await asyncio.sleep(0)


async def test_a_service_is_found_whatever_its_spelling(dns: Dns) -> None:
    dns.register("n1", "WebApp")
    dns.register("n2", "web")
    await eventually(lambda: dns.source.service("webapp"))
    assert await dns.addresses("webapp.service.consul") == ["10.0.0.1"]
    assert await dns.addresses("WEB.service.consul") == ["10.0.0.2"]


async def test_a_node_is_found_whatever_its_spelling(dns: Dns) -> None:
    dns.register("Node1", "web")
    await eventually(lambda: dns.source.nodes.get("node1"))
    assert await dns.addresses("node1.node.consul") == ["10.0.0.1"]


async def test_the_names_that_every_agent_watches_come_without_their_tags(dns: Dns) -> None:
    dns.register("n1", "web", tags=("v1",))
    assert await eventually(lambda: dns.source._names.rows) == {"web": ((),)}


async def test_unknown_names_start_no_watch(dns: Dns) -> None:
    before = len(dns.results._lives)
    for n in range(100):
        assert (await dns.ask(f"r{n}.service.consul")).header.rcode == 3
    assert len(dns.results._lives) == before


async def test_answers_continue_without_servers_and_their_age_is_known(dns: Dns) -> None:
    dns.register("n1", "web")
    await eventually(lambda: dns.source.service("web"))
    assert await dns.addresses("web.service.consul") == ["10.0.0.1"]
    assert dns.source.age_s == 0
    dns.servers.disconnect()
    assert await dns.addresses("web.service.consul") == ["10.0.0.1"]
    await eventually(lambda: dns.source.age_s > 0)
    dns.servers.reconnect()
    dns.register("n1", "web", status="critical")
    await eventually(lambda: instances_of(dns, "web")[0].status != "passing")
    assert (await dns.ask("web.service.consul")).header.rcode == 3


async def test_nothing_is_known_before_the_first_server() -> None:
    servers = StoreServers()
    servers.disconnect()
    results = Results(servers)
    dns = Dns(servers, results)
    await asyncio.sleep(0)
    assert not dns.source.is_ready
    assert (await dns.ask("web.service.consul")).header.rcode == 2
    await results.close()


async def test_deregistered_service_does_not_exist_and_its_watch_is_released(dns: Dns) -> None:
    dns.register("n1", "web")
    await eventually(lambda: dns.source.service("web"))
    await dns.ask("web.service.consul")
    dns.servers.apply(Deregister("n1", "web"))
    await eventually(lambda: dns.source.service("web") is None)
    assert (await dns.ask("web.service.consul")).header.rcode == 3
    assert not dns.resolver._watches.by_key


async def change(dns: Dns, view: Any, node: str) -> None:
    """Fail the instance of `web` on a node, and wait for the watch."""
    changed = asyncio.Event()
    remove = view.on_change(changed.set)
    dns.register(node, "web", status="critical")
    await changed.wait()
    remove()


@pytest.fixture
async def planning(dns: Dns, monkeypatch: pytest.MonkeyPatch) -> tuple[Any, asyncio.Task]:
    """A large service's view, and a query whose plan has begun and needs hundreds of steps."""
    for n in range(SLICE_ROWS + 1):
        dns.register(f"n{n}", "web")
    dns.register("n1", "small")
    await eventually(lambda: dns.source.service("small"))
    view = dns.source.service("web")
    assert await view.ready(30)
    monkeypatch.setattr("rostra.server.state.engine.pacing.STEP_WORK", 1)
    query = asyncio.create_task(dns.ask("web.service.consul", tcp=True))
    await asyncio.sleep(0)
    return view, query


async def test_small_service_is_answered_while_a_large_one_is_planned(dns: Dns, planning: Any) -> None:
    _, query = planning
    assert await dns.addresses("small.service.consul") == ["10.0.0.1"]
    assert not query.done()
    assert len((await query).rr) == SLICE_ROWS + 1


async def test_change_during_a_plan_neither_restarts_it_nor_is_lost(dns: Dns, planning: Any) -> None:
    view, query = planning
    await change(dns, view, "n7")
    assert not query.done()
    assert len((await query).rr) == SLICE_ROWS + 1
    await eventually(lambda: not dns.resolver._large.finished)
    assert len((await dns.ask("web.service.consul", tcp=True)).rr) == SLICE_ROWS
    await eventually(lambda: not dns.resolver._large.finished)
    assert dns.resolver._cache


async def test_reload_during_a_plan_applies_to_its_answer(dns: Dns, planning: Any) -> None:
    _, query = planning
    dns.resolver.follow(DnsConfig(service_ttl_s={"*": 7}))
    assert {record.ttl for record in (await query).rr} == {7}


async def test_a_large_service_is_converted_in_slices_and_then_only_where_it_changed(dns: Dns) -> None:
    count = SLICE_ROWS * 2
    for n in range(1, count + 1):
        dns.register(f"n{n}", "web")
    view = await eventually(lambda: dns.source.service("web"))
    assert await view.ready(2.0)
    before = await computed(lambda: {i.node: i for i in view.instances()})
    assert len(before) == count
    await change(dns, view, "n7")
    after = await computed(lambda: {i.node: i for i in view.instances()})
    assert [n for n in after if after[n] is not before[n]] == ["n7"]
    assert len((await dns.ask("web.service.consul", "SRV", tcp=True)).rr) == count - 1


@pytest.mark.parametrize(
    ("statuses", "worst"),
    [
        ((), "passing"),
        (("passing",), "passing"),
        (("passing", "warning"), "warning"),
        (("warning", "critical"), "critical"),
        (("maintenance",), "critical"),
    ],
)
def test_the_worst_check_decides(statuses: Any, worst: Any) -> None:
    assert worst_status(statuses) == worst


def test_a_row_of_an_older_server_makes_an_instance() -> None:
    instance = make_instance((("n1", "", "10.0.0.1", ""), ("n1", "web", "web", "", 80, ("A",)), ()), Place("dc9"))
    assert instance.node == "n1"
    assert instance.datacenter == "dc9"
    assert instance.port == 80
    assert instance.tags == frozenset({"a"})


async def test_ptr_of_a_service_address_names_the_service_and_follows_changes(dns: Dns) -> None:
    dns.register("n1", "Web", address="10.9.9.9")
    dns.register("n2", "api", address="10.9.9.9")
    dns.register("n2", "six", address="FD00::0099")
    await eventually(lambda: dns.source.service("six"))

    async def name_of(reverse: str) -> list[str]:
        return [str(rr.rdata) for rr in (await dns.ask(reverse, "PTR")).rr]

    assert await name_of("9.9.9.10.in-addr.arpa") == ["web.service.dc1.consul."]
    assert await name_of("9.9." + "0." * 28 + "d.f.ip6.arpa") == ["six.service.dc1.consul."]
    assert await name_of("2.0.0.10.in-addr.arpa") == ["n2.node.dc1.consul."]
    assert await name_of("7.7.7.10.in-addr.arpa") == []
    dns.register("n1", "Web", address="10.7.7.7")
    await eventually(lambda: dns.source.addresses.service_at(bytes([10, 7, 7, 7])) == "web")
    assert await name_of("7.7.7.10.in-addr.arpa") == ["web.service.dc1.consul."]
    assert await name_of("9.9.9.10.in-addr.arpa") == ["api.service.dc1.consul."]
    dns.servers.apply(Deregister("n2"))
    await eventually(lambda: not dns.source.addresses.service_at(bytes([10, 9, 9, 9])))
    assert await name_of("9.9.9.10.in-addr.arpa") == []


async def test_mesh_endpoints_of_a_service_are_found_under_connect(dns: Dns) -> None:
    dns.register("n1", "web")
    proxy = {"destination_service_name": "web"}
    dns.register("n2", "web-sidecar-proxy", kind="connect-proxy", proxy=proxy, address="10.5.5.5")
    await eventually(lambda: dns.source.service("web-sidecar-proxy"))
    assert await dns.addresses("web.connect.consul") == ["10.5.5.5"]
    assert dns.source.connect("none") is None


async def test_small_fleet_watches_nodes_eagerly_and_large_fleet_lazily(dns: Dns) -> None:
    dns.register("n7", "web")
    dns.source.expect(NODES_AHEAD_MAX + 1)
    await eventually(lambda: dns.source.service("web"))
    assert await dns.addresses("web.service.consul") == ["10.0.0.7"]
    assert dns.results.live_if_ready(Nodes()) is None
    assert await dns.addresses("n7.node.consul") == ["10.0.0.7"]
    CatalogSource(dns.results, token="another").expect(NODES_AHEAD_MAX)
    await eventually(lambda: dns.results.live_if_ready(Nodes(), token="another"))


async def test_dotted_node_names_create_parent_names(dns: Dns) -> None:
    dns.register("a.B.c", "web")
    await eventually(lambda: dns.source.service("web"))
    await dns.ask("x.node.consul")
    assert [dns.source.nodes.has_below(name) for name in ("b.c", "c", "a.b.c", "a")] == [True, True, False, False]


async def test_prepared_queries_choose_among_the_instances_that_dns_watches(dns: Dns) -> None:
    for node, tags in (("n1", ("a",)), ("n2", ("a", "b")), ("n3", ("b",))):
        dns.register(node, "web", tags=tags)
    dns.register("n4", "web", status="critical", tags=("a",))
    template = {"template": "name_prefix_match", "regexp": "^(.*)-(.*)$"}
    dns.servers.apply(SetQuery("1", {"name": "", "service": "${match(1)}", "tags": ("${match(2)}",), **template}))
    await eventually(lambda: dns.source.service("web"))
    assert await dns.addresses("web-A.query.consul") == ["10.0.0.1", "10.0.0.2"]
    assert await dns.addresses("none-a.query.consul") == await dns.addresses("web-c.query.consul") == []
    ignoring = {"name": "web-a", "service": "Web", "ignore_check_ids": ("c:web",), "dns_ttl": "1m30s"}
    dns.servers.apply(SetQuery("2", ignoring))
    await eventually(lambda: (found := dns.source.queries.find("web-a")) and found.ttl_s == 90)
    answers = (await dns.ask("web-a.query.consul", tcp=True)).rr
    assert len(answers) == 4
    assert {rr.ttl for rr in answers} == {90}
    assert dns.source.queries.find("1") is None


async def test_a_prepared_query_with_near_names_the_nearest_first(dns: Dns) -> None:
    for n in range(1, 5):
        dns.register(f"n{n}", "web")
    vectors = {"n1": 0.0, "n2": 0.3, "n3": 0.1}
    dns.servers.apply(UpdateCoordinates(tuple((node, (at, *7 * (0.0,)), 0, 0, 0) for node, at in vectors.items())))
    for number, near in enumerate(("_agent", "_ip", "n2", "nobody")):
        dns.servers.apply(SetQuery(str(number), {"name": f"q{number}", "service": "web", "near": near}))
    await eventually(lambda: dns.source.service("web"))

    async def found(name: str) -> list[str]:
        return [str(rr.rdata)[-1] for rr in (await dns.ask(f"{name}.query.consul", tcp=True)).rr]

    await found("q0")
    await dns.results.live(Coordinates()).ready(2.0)
    assert await found("q0") == await found("q1") == ["1", "3", "2", "4"]
    assert await found("q2") == ["2", "3", "1", "4"]
    assert sorted(await found("q3")) == ["1", "2", "3", "4"]


async def test_near_ip_uses_and_echoes_the_client_subnet(dns: Dns) -> None:
    for node in ("n1", "n2", "n259"):  # the last is 10.0.1.3
        dns.register(node, "web")
    vectors = {"n1": 0.0, "n2": 0.3, "n259": 0.1}
    dns.servers.apply(UpdateCoordinates(tuple((node, (at, *7 * (0.0,)), 0, 0, 0) for node, at in vectors.items())))
    for number, near in enumerate(("_ip", "_agent")):
        dns.servers.apply(SetQuery(str(number), {"name": f"q{number}", "service": "web", "near": near}))
    await eventually(lambda: dns.source.service("web") and dns.source.nodes.get("n259"))
    await dns.ask("q0.query.consul")
    await dns.results.live(Coordinates()).ready(30.0)

    def found(name: str, bits: int, *address: int, family: int = 1) -> tuple[str, int]:
        """The last digits of the addresses, and the scope."""
        asked = dnslib.DNSRecord.question(f"{name}.query.consul")
        asked.add_ar(dnslib.EDNS0(udp_len=1232, opts=[dnslib.EDNSOption(8, bytes((0, family, bits, 0, *address)))]))
        reply = dnslib.DNSRecord.parse(dns.resolver.resolve(bytes(asked.pack())))
        echo = reply.ar[0].rdata[0].data
        assert tuple(echo[:3]) == (0, family, bits)
        assert tuple(echo[4:]) == address
        return "".join(str(rr.rdata)[-1] for rr in reply.rr), echo[3]

    assert found("q0", 32, 10, 0, 0, 2) == ("231", 32)
    assert found("q0", 24, 10, 0, 1) == ("312", 24)
    assert found("q0", 32, 127, 0, 0, 1) == ("132", 32)
    assert found("q0", 0) == found("q1", 32, 10, 0, 0, 2) == ("132", 0)
    for nowhere in (found("q0", 24, 10, 0, 2), found("q0", 32, 10, 0, 0, 2, family=2)):
        assert sorted(nowhere[0]) == ["1", "2", "3"]
