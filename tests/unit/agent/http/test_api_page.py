"""docs/reference/api.md is made of the routes' declarations, and routes do what they declare."""

import asyncio
import time
from typing import Any

import pytest

from docs.generate.api_page import BEGIN, MEANINGS, PAGE, tables, told
from rostra.agent.api.routes import all_routes
from rostra.agent.http.routing import Route
from rostra.server.state.mesh.ca import SetRoot
from tests.support.api.samples import ROOT

#: What stands for the placeholders of paths, and what some routes need besides.
PLACES = {"key": "a", "state": "any", "service": "web", "node": "s1", "session": 36 * "1", "intention": 36 * "1"}
PLACES |= {"entry": "service-defaults", "gateway": "g", "query": 36 * "1", "name": "dc2"}
EXPLAINED = {"Candidates", "Explanation"}
NEEDED = {"/v1/connect/intentions/match": "by=source&name=a", "/v1/connect/intentions/exact": "source=a&destination=b"}
NEEDED |= {"/v1/internal/ui/service-topology/{service}": "kind="}


@pytest.fixture
def api(api: Any) -> Any:
    api.servers.apply(SetRoot(ROOT, "key"))  # a discovery chain names the trust domain
    return api


def reads_that_declare(*names: str) -> list[Route]:
    """Of those that block, which are what `reads.answer` and its like answer."""
    return [
        route
        for route in all_routes()
        if route.method == "GET"
        and {"index", *names} <= (route.query or set())
        and "/agent/connect/ca/leaf/" not in route.path
        and "/acl/" not in route.path  # ACLs are off here; see tests/cluster/test_acl_reads.py
    ]


async def ask(api: Any, route: Route, query: str) -> Any:
    path = route.path
    for name, value in PLACES.items():
        path = path.replace("{" + name + "}", value)
    assert "{" not in path, f"add a value for the placeholder of {path} to PLACES"
    return await api.get(f"{path}?{NEEDED.get(route.path, '')}&{query}")


def test_api_reference_is_generated_from_the_routes() -> None:
    assert PAGE.read_text().partition(BEGIN)[2] == "\n" + tables(all_routes()), "run `make docs`"


def test_every_route_and_parameter_is_documented() -> None:
    assert [f"{route.method} {route.path}" for route in all_routes() if not told(route.handler)[0]] == []
    assert {name for route in all_routes() for name in route.query or ()} - set(MEANINGS) == set()


async def test_routes_that_declare_index_block(api):
    async def check(route: Route) -> str:
        index = (await ask(api, route, "")).index
        started = time.monotonic()
        reply = await ask(api, route, f"index={index}&wait=100ms")
        return "" if time.monotonic() - started >= 0.1 and reply.index == index else route.path

    routes = reads_that_declare()
    assert len(routes) > 15
    assert set(await asyncio.gather(*map(check, routes))) == {""}


@pytest.mark.parametrize("mode", ["stale", "consistent"])
async def test_routes_that_declare_consistency_modes_honour_them(api, mode):
    for route in reads_that_declare(mode):
        assert (await ask(api, route, mode)).headers.get("X-Consul-Effective-Consistency", mode) == mode, route.path


async def test_routes_that_declare_cached_report_hit_or_miss(api):
    assert [
        r.path for r in reads_that_declare("cached") if "X-Cache" not in (await ask(api, r, "cached")).headers
    ] == []


async def test_only_routes_that_declare_filter_or_explain_support_them(api):
    for route in reads_that_declare():
        filtered = await ask(api, route, "filter=(")
        is_refused = filtered.text.startswith("Failed to create boolean expression evaluator")
        assert is_refused == ("filter" in (route.query or ())), route.path
        reply = await ask(api, route, "explain")
        is_explained = reply.status == 200 and isinstance(reply.json, dict) and bool(EXPLAINED & set(reply.json))
        assert is_explained == ("explain" in (route.query or ())), route.path
