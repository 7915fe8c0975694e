"""`?explain` and DNS explanations agree with the real response for any catalog and query."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from typing import Any
from urllib.parse import urlencode

import dnslib
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.agent.api import catalog, health
from rostra.agent.api.agent import dns
from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import Agent, CurrentConfig
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.routing import Request, Router, load_json
from rostra.agent.views.dns_source import CatalogSource, dns_config
from rostra.dns.answer import plan_texts
from rostra.dns.message import encode_host
from rostra.dns.resolver import Resolver
from rostra.dns.watches import Wait
from rostra.runtime.concurrency import slices
from rostra.runtime.concurrency.slices import WorkQueue
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.prepared_query import SetQuery
from rostra.wire.errors import BadRequest
from tests.support.api.reads import parked
from tests.support.partial_agent import partial_agent
from tests.support.store_servers import StoreServers
from tests.support.waiting import eventually

TAGS = ("v1", "V2", "a.b")
METAS = ("rack:a", "rack:b", "zone:")
STATUSES = ("passing", "passing", "passing", "warning", "critical")
CHECKS = ("own", "_service_maintenance:web", "serfHealth", "_node_maintenance", "disk")
FILTERS = {
    "/v1/health/service/web": 'Service.Port == 1 or "v1" in Service.Tags and Checks.Status != warning',
    "/v1/health/connect/web": "Node.Meta.rack == a and Service.Port != 2",
    "/v1/health/checks/web": "Status == passing and not Name == disk",
    "/v1/health/node/n1": "ServiceID == web and (Status == passing or Status == warning)",
    "/v1/health/state/any": "Node != n1",
    "/v1/health/state/critical": "CheckID == own",
    "/v1/catalog/nodes": 'Meta.rack == a and Address matches "[13]$"',
    "/v1/catalog/services": "",
    "/v1/catalog/service/web": '"v1" in ServiceTags and ServicePort != 1',
    "/v1/catalog/connect/web": 'NodeMeta.rack matches "^[ab]$"',
    "/v1/catalog/node/n1": "Service == web",
    "/v1/catalog/node-services/n1": "Port == 1 and Service == web",
}

some = st.lists
instances = st.fixed_dictionaries(
    {
        "name": st.sampled_from(("web", "web", "WEB", "web", "db")),
        "tags": some(st.sampled_from(TAGS), unique=True),
        "meta": st.dictionaries(st.sampled_from(("rack", "zone")), st.sampled_from(("a", "b", ""))),
        "checks": st.dictionaries(st.sampled_from(CHECKS), st.sampled_from(STATUSES), max_size=3),
        "address": st.sampled_from(("", "", "10.1.0.{}", "fd00::{}", "host{}.example.com")),
        "native": st.booleans(),
    }
)
catalogs = some(instances, max_size=6)


def registrations(found: list[dict[str, Any]]) -> list[Register]:
    """One instance on each node, n1 and so on. Its port and its address are its number."""
    made = []
    for number, one in enumerate(found, 1):
        service = {**one, "id": "web", "port": number, "address": one["address"].format(number)}
        meta = service.pop("meta")
        checks = service.pop("checks")
        rows = [
            {
                "id": name,
                "name": name,
                "status": status,
                "service_id": "web" if "service" in name or name == "own" else "",
            }
            for name, status in checks.items()
        ]
        made.append(Register(f"n{number}", f"10.0.0.{number}", node_meta=meta, service=service, checks=tuple(rows)))
    return made


#: Prepared queries, by name.
QUERIES: dict[str, dict[str, Any]] = {
    "well": {"only_passing": True, "ignore_check_ids": ("disk",)},
    "tagged": {"tags": ("V1", "!v2"), "node_meta": {"rack": "a"}},
    "meshed": {"connect": True, "near": "n1"},
}
NAMES = ("web.service", "v2.web.service", "a.b.web.service", "web.connect", *(f"{name}.query" for name in QUERIES))


def with_agent(
    found: list[dict[str, Any]], ask: Callable[[Agent], Awaitable[None]], config: Config | None = None
) -> None:
    async def run() -> None:
        servers = StoreServers()
        for command in registrations(found):
            servers.apply(command)
        for number, (name, query) in enumerate(QUERIES.items()):
            servers.apply(
                SetQuery(f"{number}0000000-0000-0000-0000-000000000000", {"name": name, "service": "web", **query})
            )
        results = Results(servers)
        try:
            await ask(partial_agent(servers, results, node_name="n1", current_config=CurrentConfig(config or Config())))
        finally:
            await results.close()

    asyncio.run(run())


async def get(agent: Agent, path: str, **query: Any) -> Any:
    match = Router((*health.ROUTES, *catalog.ROUTES, *dns.ROUTES)).find(path)
    assert match is not None
    target = f"{path}?{urlencode({name: value for name, value in query.items() if value}, doseq=True)}"
    response = await run_handler(Request("GET", target, {}, params=match.params), match.routes["GET"], agent)
    assert response.status == 200, response.body
    return load_json(response.body)


def names_in(path: str, shown: Any) -> list[Any]:
    """Return the identifier of each item in a response, as explanations name it."""
    if path.startswith("/v1/catalog/node/"):
        return [("n1", one["ID"]) for one in (shown or {"Services": {}})["Services"].values()]
    if path.startswith("/v1/catalog/node-services/"):
        return [("n1", one["ID"]) for one in shown["Services"] or ()]
    if path == "/v1/catalog/services":
        return list(shown)
    if path == "/v1/catalog/nodes":
        return [one["Node"] for one in shown]
    if path.startswith("/v1/catalog/"):
        return [(one["Node"], one["ServiceID"]) for one in shown]
    if "service" in path or "connect" in path:
        return [(one["Node"]["Node"], one["Service"]["ID"]) for one in shown]
    return [(one["Node"], one["CheckID"]) for one in shown]


def name_of(candidate: dict[str, Any]) -> Any:
    names = [candidate[name] for name in ("Node", "Service", "CheckID") if name in candidate]
    names += [candidate["ServiceID"]] if "ServiceID" in candidate and "CheckID" not in candidate else []
    return tuple(names) if len(names) > 1 else names[0]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    catalogs,
    st.booleans(),
    st.booleans(),
    some(st.sampled_from(TAGS), max_size=2),
    some(st.sampled_from(METAS), max_size=2),
)
def test_explanation_includes_what_the_response_has_and_gives_reasons_for_the_rest(
    found: list[dict[str, Any]], passing: bool, is_filtered: bool, tags: list[str], metas: list[str]
) -> None:
    async def ask(agent: Agent) -> None:
        for path, expression in FILTERS.items():
            query = {"passing": passing and "1", "tag": tags, "node-meta": metas, "near": passing and "n1"}
            query["filter"] = is_filtered and expression
            told = await get(agent, path, explain="1", **query)
            candidates = told["Candidates"]
            assert [name_of(one) for one in candidates if one["In"]] == names_in(path, await get(agent, path, **query))
            everything = await get(agent, path.replace("critical", "any"))
            assert [name_of(one) for one in candidates] == names_in(path, everything)
            assert all(one["Why"] for one in candidates if not one["In"])
            assert told["Source"]["Stale"] is False

    with_agent(found, ask)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(catalogs, st.booleans(), st.sampled_from(("A", "AAAA", "SRV", "ANY", "TXT")))
def test_dns_explanation_includes_what_dns_returns(found: list[dict[str, Any]], only_passing: bool, qtype: str) -> None:
    async def ask(agent: Agent) -> None:
        source = CatalogSource(agent.results)
        await eventually(lambda: source.is_ready)
        resolver = Resolver(dns_config(agent.config), source)
        for name in NAMES:
            reply = await ask_dns(resolver, f"{name}.consul", qtype)
            told = await get(agent, f"/v1/agent/dns/{name}.consul", type=qtype)
            numbers = {number_in(rr) for rr in reply.rr}
            said = {int(one["Node"][1:]) for one in told["Candidates"] if one["In"]}
            if any(rr.rtype == dnslib.QTYPE.CNAME for rr in reply.rr):
                assert numbers <= said  # there is room for one at a time
            else:
                assert numbers == said
            assert told["Rcode"] == dnslib.RCODE[reply.header.rcode]
            assert len(told["Answer"]) == len(reply.rr)
            assert all(one["Why"] for one in told["Candidates"])
        resolver.close()
        source.close()

    with_agent(found, ask, Config(dns_only_passing=only_passing))


async def ask_dns(resolver: Resolver, name: str, qtype: str) -> dnslib.DNSRecord:
    packet = bytes(dnslib.DNSRecord.question(name, qtype).pack())
    reply = resolver.resolve(packet, tcp=True)
    while isinstance(reply, Wait):
        assert await reply.view.ready(30.0)
        reply = resolver.resolve(packet, tcp=True)
    assert isinstance(reply, bytes)
    return dnslib.DNSRecord.parse(reply)


def number_in(record: dnslib.RR) -> int:
    """Of the instance whose address, name or port the record has."""
    if record.rtype == dnslib.QTYPE.SRV:
        return int(record.rdata.port)
    return int(str(record.rdata).removesuffix(".example.com.").replace("host", ".").replace(":", ".").split(".")[-1])


# -- what is said ------------------------------------------------------------------------------------------------------


def check(check_id: str, status: str = "critical", **fields: str) -> dict[str, str]:
    return {"id": check_id, "name": check_id, "status": status, **fields}


@pytest.mark.parametrize(
    ("given", "rule", "text"),
    [
        (check("c", service_id="w", output="refused\nmore"), "check", "check c is critical: refused"),
        (check("c", "warning"), "check", "check c of node n1 is warning"),
        (check("serfHealth", output="no answer"), "node", "node n1 has failed: no answer"),
        (check("_node_maintenance", notes="new disk"), "maintenance", "node n1 is in maintenance: new disk"),
        (
            check("_service_maintenance:w", service_id="w", notes="later"),
            "maintenance",
            "service w is in maintenance: later",
        ),
    ],
)
async def test_check_that_excludes_an_instance_is_named_with_its_output(api, given, rule, text):
    service = {"id": "w", "name": "web", "tags": ("v1",)}
    api.servers.apply(Register("n1", "10.0.0.1", service=service, checks=(given,)))
    (one,) = (await api.get("/v1/health/service/web?passing&tag=V1&explain")).json["Candidates"]
    assert one["Why"] == [{"Rule": rule, "Text": text}]
    (one,) = (await api.get("/v1/health/service/web?tag=v1&tag=v2&node-meta=rack:a&explain=1")).json["Candidates"]
    assert [reason["Text"] for reason in one["Why"]] == [
        "it lacks the tag v2",
        "the node has no rack, and rack:a is asked for",
    ]
    assert isinstance((await api.get("/v1/health/service/web?explain=false")).json, list)


async def test_txt_records_explain_exclusions_without_check_output(api, monkeypatch):
    for node, status in (("n1", "passing"), ("n2", "critical")):
        checks = (check("c", status, service_id="w", output="password"),)
        api.servers.apply(Register(node, f"10.0.0.{node[1]}", service={"id": "w", "name": "web"}, checks=checks))
    assert await dns.in_lines(api.agent, encode_host("web.service.consul")) == [
        "NOERROR: instances of the service web; 1 in, 1 out",
        "from this agent's cache, which the servers keep up to date",
        "out n2/w: check c is critical",
        "in n1/w: its check passes",
    ]
    monkeypatch.setattr(dns, "LINES_MAX", 1)
    lines = await dns.in_lines(api.agent, encode_host("_web._tcp.consul"))
    assert lines[2:] == ["out n2/w: check c is critical", "and 1 more"]


async def test_a_name_of_any_bytes_is_explained_or_refused(api):
    api.servers.apply(Register("n1", "10.0.0.1", service={"id": "w", "name": "web"}))
    labels = [bytes((n,)) for n in (0, 10, 32, 46, 65, 92, 95, 127, 128, 181, 223, 255)] + [63 * b"\xff", 63 * b"a"]
    for label, rest in itertools.product(labels, ("web.service.consul", "query.consul", "node.consul", "consul")):
        for times in (1, 3):
            with contextlib.suppress(BadRequest):
                plan_texts(await dns.in_lines(api.agent, times * (bytes((len(label),)) + label) + encode_host(rest)))


async def test_explanation_reports_its_staleness(api):
    api.servers.last_contact_ms = 40
    fresh = (await api.get("/v1/catalog/nodes?explain")).json["Source"]
    assert fresh["Mode"] == "leader"
    assert fresh["Stale"] is False
    stale = (await api.get("/v1/catalog/nodes?explain&stale")).json["Source"]
    assert stale == {"Mode": "stale", "Stale": True, "Text": "a server that heard from the leader 40 ms ago"}
    told = (await api.get("/v1/agent/dns/web.service.consul")).json
    assert told["Rcode"] == "NXDOMAIN"
    assert told["Source"]["Stale"] is False
    api.servers.disconnect()
    api.servers.lag.freshness.current_at -= 70
    source = (await api.get("/v1/agent/dns/web.service.consul")).json["Source"]
    assert source["Mode"] == "cached"
    assert source["Stale"] is True


async def test_explanation_blocks_until_it_changes(api):
    def register(status: str) -> None:
        api.servers.apply(Register("n1", "10.0.0.1", service={"id": "w", "name": "web"}, checks=(check("c", status),)))

    register("critical")
    first = await api.get("/v1/health/service/web?passing&explain")
    waiting = await parked(api, f"/v1/health/service/web?passing&explain&index={first.index}&wait=30s")
    register("warning")
    (one,) = (await waiting).json["Candidates"]
    assert one["Status"] == "warning"


async def test_explaining_many_instances_yields_to_the_event_loop(api, monkeypatch):
    for number in range(250):
        api.servers.apply(Register("n1", "10.0.0.1", service={"id": f"w{number}", "name": "web"}))
    at_once = 0
    most = 0
    make_instance = dns.make_instance
    turn = WorkQueue.turn

    def counted(*args: Any) -> Any:
        nonlocal at_once, most
        at_once += 1
        most = max(most, at_once)
        return make_instance(*args)

    async def next_turn(*args: Any) -> None:
        nonlocal at_once
        at_once = 0
        await turn(*args)

    monkeypatch.setattr(dns, "make_instance", counted)
    monkeypatch.setattr(WorkQueue, "turn", next_turn)
    monkeypatch.setattr(slices, "SLICE_S", 0.0)
    assert len((await api.get("/v1/agent/dns/web.service.consul")).json["Candidates"]) == 250
    assert 0 < most <= 100


async def test_what_cannot_be_explained_is_refused_in_one_line(api):
    for path, text in (
        ("health/service/web?explain=maybe", "Invalid value for ?explain"),
        ("agent/dns/", "Missing name"),
        ("agent/dns/a..b", "label '' is not valid in a DNS name"),
        ("agent/dns/a?type=X", "'X' is not a DNS record type; use A, AAAA, SRV, TXT, ANY …"),
    ):
        reply = await api.get(f"/v1/{path}")
        assert reply.status == 400
        assert reply.text == text


async def test_services_of_a_peer_are_explained_without_a_filter(api):
    reply = await api.get("/v1/catalog/services?peer=other&node-meta=rack:a&explain")
    assert reply.json["Candidates"] == []


async def test_every_list_of_the_catalog_and_of_health_can_be_explained(api):
    paths = {route.path for route in all_routes() if route.query and "explain" in route.query}
    paths.remove("/v1/discovery-chain/{service}")  # no list
    asked = {path: path.replace("{service}", "web").replace("{node}", "s1").replace("{state}", "any") for path in paths}
    assert set(FILTERS) - {"/v1/health/state/critical"} == {path.replace("s1", "n1") for path in asked.values()}
