"""`?dc=*`, `translate_wan_addrs`, the failover of prepared queries, and explanations across links."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from rostra.agent.api.agent.dns import in_lines
from rostra.agent.config import Config
from rostra.agent.http.blocking import driver
from rostra.agent.http.reading import site_read
from rostra.cli.api import Client
from rostra.dns.message import encode_host
from rostra.wire.errors import Denied
from tests.support.api.server import Api, Reply
from tests.support.store_datacenters import SINCE, StoreDatacenters, register
from tests.support.waiting import eventually

WEB = "/v1/health/service/web?dc=*"
MISSING = "X-Rostra-Missing-Datacenters"
STALE = "X-Rostra-Stale-Datacenters"
DOWN = f"the link has been down since {SINCE} (connection refused)"


@pytest.fixture
async def sites() -> AsyncIterator[StoreDatacenters]:
    sites = StoreDatacenters()
    register(sites.link("dc2", 4), "b", "10.2.0.1", wan="192.0.2.2", tags=("far",), native=True)
    register(sites.link("dc3", 1), "c", "10.3.0.1", "critical", tags=("near",))
    yield sites
    await sites.close()


@pytest.fixture
async def api(serve: Any, sites: StoreDatacenters, monkeypatch: pytest.MonkeyPatch) -> Api:
    monkeypatch.setattr(driver, "POLL_S", 0.02)
    api = await serve(datacenters=sites)
    register(api.servers, "a", "10.1.0.1", wan="192.0.2.1")
    return api


def nodes(reply: Reply) -> str:
    assert reply.status == 200, reply.text
    rows = reply.json["Nodes"] if isinstance(reply.json, dict) else reply.json
    return " ".join(row["Node"] if isinstance(row["Node"], str) else row["Node"]["Node"] for row in rows)


async def blocked(api: Api, path: str) -> tuple[asyncio.Task[Reply], int]:
    """Start a blocking query at the current index, and return once it waits."""
    index = (await api.get(path)).index
    task = asyncio.create_task(api.get(f"{path}&index={index}&wait=15s"))
    await eventually(lambda: any(live.held and live.is_ready for live in api.agent.results._lives.values()))
    return task, index


async def test_instances_of_all_datacenters_come_nearest_first_with_filters(api: Api) -> None:
    reply = await api.get(WEB)
    assert nodes(reply) == "a c b"
    assert reply.headers["X-Rostra-Datacenters"] == "dc1, dc3, dc2"
    assert MISSING not in reply.headers
    assert STALE not in reply.headers
    assert nodes(await api.get(WEB + "&passing")) == "a b"
    assert nodes(await api.get(WEB + "&tag=far&near=_agent")) == "b"
    assert nodes(await api.get(WEB + "&near=_agent&filter=Node.Node!=c")) == "a b"
    assert nodes(await api.get("/v1/catalog/service/web?dc=*")) == "a c b"
    assert nodes(await api.get("/v1/health/connect/web?dc=*")) == "b"
    assert (await api.get("/v1/health/service/no?dc=*")).json == []
    assert (await api.get("/v1/catalog/services?dc=*")).json == {"web": ["far", "near"]}


@pytest.mark.parametrize("path", [WEB + "&peer=p", "/v1/catalog/services?dc=*&filter=x", "/v1/catalog/nodes?dc=*"])
async def test_unsupported_combinations_are_refused(api: Api, path: str) -> None:
    reply = await api.get(path)
    assert reply.status == 400
    assert "name one datacenter" in reply.text


async def test_unreachable_and_refusing_datacenters_are_named(api: Api, sites: StoreDatacenters) -> None:
    sites.cut("dc2")
    sites["dc3"].refusal = Denied('no "token"\r\nX-Injected: é')
    reply = await api.get(WEB)
    assert nodes(reply) == "a"
    assert reply.headers[MISSING] == f'dc3="no \\"token\\"??X-Injected: ?", dc2="{DOWN}"'
    api.servers.disconnect()
    assert (await api.get(WEB)).status == 500
    sites.heal("dc2")
    assert nodes(await api.get(WEB)) == "b"


async def test_silent_datacenter_is_awaited_only_once(
    api: Api, sites: StoreDatacenters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(site_read, "PATIENCE_S", 0.3)
    gate = sites["dc2"].barrier_gate = asyncio.Event()
    assert 'dc2="it does not respond"' in (await api.get(WEB)).headers[MISSING]
    monkeypatch.setattr(site_read, "PATIENCE_S", 600)
    assert 'dc2="it does not respond"' in (await api.get(WEB)).headers[MISSING]
    gate.set()
    await eventually(lambda: not site_read._silent)
    assert nodes(await api.get(WEB)) == "a c b"


async def test_cached_read_has_last_known_instances_with_their_age(api: Api, sites: StoreDatacenters) -> None:
    await api.get(WEB + "&cached")
    await eventually(lambda: all(live.is_ready for live in sites.known_site("dc2").results._lives.values()))
    sites.cut("dc2")
    reply = await api.get(WEB + "&cached")
    assert nodes(reply) == "a c b"
    name, _, rest = reply.headers[STALE].partition("=")
    assert name == "dc2"
    assert rest.lstrip("0123456789") == f';reason="{DOWN}"'


async def test_blocking_query_returns_for_a_remote_change_that_passes_its_filter(
    api: Api, sites: StoreDatacenters
) -> None:
    task, index = await blocked(api, WEB + "&passing")
    register(sites["dc3"], "sick", "10.3.0.2", "critical")
    assert nodes(await api.get(WEB)) == "a c sick b"
    assert not task.done()
    register(sites["dc2"], "d", "10.2.0.2")
    reply = await task
    assert nodes(reply) == "a b d"
    assert index < reply.index == (await api.get(WEB)).index


@pytest.mark.parametrize("change", ["cut", "remove", "link", "heal"])
async def test_blocking_query_returns_when_the_datacenters_change(
    api: Api, sites: StoreDatacenters, change: str
) -> None:
    if change == "heal":
        sites.cut("dc3")
    task, index = await blocked(api, WEB + "&passing")
    getattr(sites, change)("dc4" if change == "link" else "dc3")
    reply = await task
    assert nodes(reply) == "a b"
    assert reply.index != index
    assert (MISSING in reply.headers) == (change == "cut")


async def test_index_is_the_same_at_another_agent(api: Api, serve: Any, sites: StoreDatacenters) -> None:
    other = await serve(servers=api.servers, datacenters=sites)
    index = (await api.get(WEB)).index
    assert (await other.get(f"{WEB}&index={index}&wait=10ms")).index == index
    assert (await other.get(f"{WEB}&index={index + 1}&wait=10m")).index == index


async def test_translation_changes_remote_addresses_after_filtering(serve: Any, sites: StoreDatacenters) -> None:
    api = await serve(config=Config(translate_wan_addrs=True), datacenters=sites)
    register(api.servers, "a", "10.1.0.1", wan="192.0.2.1")
    tagged = {"wan": {"address": "192.0.2.7", "port": 99}}
    register(sites["dc2"], "b", "10.2.0.1", wan="192.0.2.2", tagged_addresses=tagged)
    reply = await api.get(WEB)
    assert reply.headers["X-Consul-Translate-Addresses"] == "true"
    assert [row["Node"]["Address"] for row in reply.json] == ["10.1.0.1", "10.3.0.1", "192.0.2.2"]
    (row,) = (await api.get('/v1/catalog/service/web?dc=dc2&filter=Address=="10.2.0.1"')).json
    assert row["Address"] == "192.0.2.2"
    assert row["ServiceAddress"] == "192.0.2.7"
    assert row["ServicePort"] == 99
    assert (await api.get('/v1/catalog/nodes?dc=dc2&filter=Address=="192.0.2.2"')).json == []
    assert (await api.get("/v1/catalog/nodes?dc=dc2")).json[0]["Address"] == "192.0.2.2"
    node = (await api.get("/v1/catalog/node/b?dc=dc2")).json
    assert node["Node"]["Address"] == "192.0.2.2"
    assert node["Services"]["web"]["Port"] == 99
    await define(api, {"NearestN": 2}, Tags=[])
    register(api.servers, "a", "10.1.0.1", "critical")
    assert (await api.get("/v1/query/q/execute")).json["Nodes"][0]["Node"]["Address"] == "192.0.2.2"


async def test_addresses_are_not_translated_by_default(api: Api) -> None:
    reply = await api.get("/v1/catalog/nodes?dc=dc2")
    assert reply.json[0]["Address"] == "10.2.0.1"
    assert "X-Consul-Translate-Addresses" not in reply.headers


async def test_cli_client_prints_each_missing_datacenter_once(
    api: Api, sites: StoreDatacenters, capsys: pytest.CaptureFixture[str]
) -> None:
    sites.cut("dc2")
    sites["dc3"].refusal = Denied('no "token", dc9="x"')
    client = Client(f"http://{api.host}:{api.port}", datacenter="*")
    for _ in range(2):
        assert len(await asyncio.to_thread(client.get, "/v1/catalog/service/web")) == 1
    assert capsys.readouterr().err.splitlines() == [
        'Warning: datacenter dc3 is missing: no "token", dc9="x"',
        f"Warning: datacenter dc2 is missing: {DOWN}",
    ]


# -- failover ----------------------------------------------------------------------------------------------------------


async def define(api: Api, failover: dict[str, object], path: str = "/v1/query", **service: object) -> None:
    body = {"Name": "q", "Service": {"Service": "web", "Failover": failover, "Tags": ["far"], **service}}
    assert (await api.call("POST", path, body)).status == 200


async def executed(api: Api, parameters: str = "") -> tuple[str, str, int]:
    reply = await api.get("/v1/query/q/execute" + parameters)
    return nodes(reply), reply.json["Datacenter"], reply.json["Failovers"]


@pytest.mark.parametrize(
    ("failover", "expected"),
    [
        ({}, ("", "dc1", 0)),
        ({"NearestN": 1}, ("", "dc3", 1)),
        ({"NearestN": 9}, ("b", "dc2", 2)),
        ({"NearestN": 1, "Datacenters": ["dc3", "dc2"]}, ("b", "dc2", 2)),
        ({"Datacenters": ["dc1", "dc9", "dc2", "dc3"]}, ("b", "dc2", 1)),
        ({"Targets": [{"Datacenter": "dc3"}, {"Datacenter": "dc2"}]}, ("b", "dc2", 2)),
    ],
)
async def test_failover_order_and_count(api: Api, failover: dict[str, object], expected: object) -> None:
    await define(api, failover)
    assert await executed(api) == expected


async def test_query_with_local_instances_does_not_ask_other_datacenters(api: Api, sites: StoreDatacenters) -> None:
    await define(api, {"NearestN": 2}, Tags=[])
    assert await executed(api) == ("a", "dc1", 0)
    assert sites["dc2"].barriers == sites["dc3"].barriers == 0


async def test_failover_skips_an_unreachable_datacenter_and_uses_its_cache_last(
    api: Api, sites: StoreDatacenters
) -> None:
    register(sites["dc3"], "c", "10.3.0.1", tags=("far",))
    await define(api, {"NearestN": 2})
    assert await executed(api, "?cached") == ("c", "dc3", 1)
    await eventually(lambda: all(live.is_ready for live in sites.known_site("dc3").results._lives.values()))
    sites.cut("dc3")
    assert await executed(api) == await executed(api, "?cached") == ("b", "dc2", 2)
    assert (await api.get("/v1/query/q/execute")).headers[MISSING] == f'dc3="{DOWN}"'
    sites.remove("dc2")
    assert await executed(api) == ("", "dc1", 1)
    assert await executed(api, "?cached") == ("c", "dc3", 1)


async def test_query_of_another_datacenter_fails_over_to_this_one(api: Api) -> None:
    await define(api, {"NearestN": 1}, "/v1/query?dc=dc3", Tags=[])
    assert await executed(api, "?dc=dc3") == ("a", "dc1", 1)
    assert (await api.get("/v1/query/q/execute")).status == 404


# -- explanations ------------------------------------------------------------------------------------------------------


async def test_explanation_names_the_datacenters_and_their_links(api: Api, sites: StoreDatacenters) -> None:
    (site,) = (await api.get("/v1/health/service/web?dc=dc2&explain")).json["Source"]["Datacenters"]
    assert site["Name"] == "dc2"
    assert site["Data"] == "current"
    assert site["Link"]["State"] == "active"
    sites.cut("dc2")
    told = (await api.get(WEB + "&explain&passing")).json
    assert [(one["Datacenter"], one["In"]) for one in told["Candidates"]] == [("dc1", True), ("dc3", False)]
    assert told["Source"]["Stale"]
    assert told["Source"]["Datacenters"][2]["Text"] == f"dc2 is missing: {DOWN}"


async def test_dns_explanation_shows_age_and_link(api: Api, sites: StoreDatacenters) -> None:
    async def lines(name: str) -> list[str]:
        return await in_lines(api.agent, encode_host(name + ".consul"))

    assert (await lines("web.service.dc2"))[2:] == ["dc2 is current", "in dc2/b/web: its check passes"]
    sites.cut("dc2")
    told = await lines("web.service.dc2")
    assert told[2].startswith("dc2 is as last known ")
    assert told[2].endswith(f" s ago: {DOWN}")
    told = await lines("b.node.dc2")
    assert told[0].startswith("SERVFAIL")
    assert told[2] == f"dc2 is missing: {DOWN}"
    assert "dc9 is neither this datacenter nor a linked one" in (await lines("web.service.dc9"))[0]
    assert (await lines("web.service.all.datacenters"))[0].endswith("in all datacenters; 2 in, 1 out")
    register(sites["dc3"], "c", "10.3.0.1", tags=("far",))
    await define(api, {"Datacenters": ["dc2", "dc3"]})
    assert "out dc2/b/web: its datacenter is unreachable, so the query uses dc3" in await lines("q.query")
