"""Clients that know nothing of Rostra, against one dev agent: the npm package `consul`, consul-template, Traefik.

The package is the real one. The other two are the requests that they send, as their makers publish them.
"""

import shutil
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.processes import REPO, Agent, Api, Processes, eventually, run
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

NODE_CLIENT = REPO / "tests" / "e2e" / "node_client"


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Agent:
    return module_processes.dev("other-clients")


@pytest.mark.skipif(shutil.which("node") is None, reason="no node on the path")
@pytest.mark.skipif(
    not (NODE_CLIENT / "node_modules").exists(),
    reason="its package is not installed: npm ci --prefix tests/e2e/node_client",
)
def test_the_npm_package_consul_works_over_all_of_its_api(agent: Agent) -> None:
    done = run(["node", NODE_CLIENT / "client.js", agent.host, str(agent.ports.http), agent.name], timeout_s=60)
    assert done.status == 0, done.out + done.err


# -- consul-template ---------------------------------------------------------------------------------------------------


class View:
    """One `{{ service … }}` or `{{ key … }}` of a template: asks until index and data are others than before."""

    def __init__(self, api: Api, path: str, parameters: str = "") -> None:
        self._api = api
        self._path = path
        self._parameters = parameters
        self._index = 0
        self._seen = object()

    def next(self) -> Any:
        while True:
            index = f"&index={self._index}" if self._index else ""
            url = f"{self._path}?stale=&wait=60000ms{index}{self._parameters}"
            answer = self._api.get(url, timeout_s=70 * PATIENCE)
            data = answer.json() if answer.status != 404 else None
            assert int(answer.headers["X-Consul-LastContact"]) < 2000  # else it would ask again without `stale`
            index_now = int(answer.headers["X-Consul-Index"])
            if index_now != self._index and data != self._seen:
                self._index = index_now
                self._seen = data
                return data
            self._index = index_now


def test_consul_template_renders_again_after_a_change(agent: Agent) -> None:
    api = agent.api
    views = {
        'service "ct"': View(api, "/v1/health/service/ct", "&passing=1"),
        "services": View(api, "/v1/catalog/services"),
        'key "ct/colour"': View(api, "/v1/kv/ct/colour"),
        'tree "ct/"': View(api, "/v1/kv/ct/", "&recurse="),
    }
    with ThreadPoolExecutor(len(views)) as pool:
        rendered = {name: view.next() for name, view in views.items()}
        assert rendered['service "ct"'] == []
        assert rendered['key "ct/colour"'] is None
        assert rendered['tree "ct/"'] is None

        waiting: dict[str, Future[Any]] = {name: pool.submit(view.next) for name, view in views.items()}
        api.write_key("ct/colour", "blue")
        api.done("/v1/agent/service/register", {"Name": "ct", "Port": 80})
        found = {name: future.result(60 * PATIENCE) for name, future in waiting.items()}
    assert [row["Service"]["Port"] for row in found['service "ct"']] == [80]
    assert {check["Status"] for row in found['service "ct"'] for check in row["Checks"]} == {"passing"}
    assert found["services"]["ct"] == []
    assert found['key "ct/colour"'] == found['tree "ct/"'] != []


# -- Traefik -----------------------------------------------------------------------------------------------------------


def routes(api: Api) -> dict[str, list[str]]:
    """Read the catalog as Traefik does on each refresh: return the instances of all services that enable it."""
    found = {}
    enabled = "traefik.enable=true"
    for name, tags in api.get("/v1/catalog/services").json().items():
        if enabled in tags:
            rows = api.get(f"/v1/health/service/{name}?tag={quote(enabled, safe='')}").json()
            healthy = [row for row in rows if all(check["Status"] == "passing" for check in row["Checks"])]
            found[name] = [f"{r['Service']['Address'] or r['Node']['Address']}:{r['Service']['Port']}" for r in healthy]
    return found


def test_traefik_finds_routes_and_sees_failing_instances_at_once(agent: Agent) -> None:
    api = agent.api
    for port in (81, 82):
        service = {"Name": "shop", "ID": f"shop-{port}", "Port": port, "Tags": ["traefik.enable=true"]}
        api.done("/v1/agent/service/register", {**service, "Check": {"TTL": "10m", "Status": "passing"}})
    api.done("/v1/agent/service/register", {"Name": "hidden", "Port": 83})
    both = [f"{agent.host}:81", f"{agent.host}:82"]
    eventually("both are routed to", lambda: routes(api) == {"shop": both})

    # With `watch` it waits for a change of any check, instead of its next refresh.
    index = api.get("/v1/health/state/any").headers["X-Consul-Index"]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(api.get, f"/v1/health/state/any?index={index}", timeout_s=60 * PATIENCE)
        api.done("/v1/agent/check/fail/service:shop-82")
        assert waiting.result().status == 200
    eventually("one is left", lambda: routes(api) == {"shop": both[:1]})


def test_traefik_2_finds_instances_in_the_same_order_in_both_lists(agent: Agent) -> None:
    for n in (3, 1, 4, 2, 5):
        service = {"Service": "paired", "ID": f"paired-{n * 7 % 5}", "Port": n}
        agent.api.done("/v1/catalog/register", {"Node": f"n{n}", "Address": f"10.0.0.{n}", "Service": service})
    catalog = [row["ServicePort"] for row in agent.api.get("/v1/catalog/service/paired").json()]
    health = [row["Service"]["Port"] for row in agent.api.get("/v1/health/service/paired").json()]
    assert catalog == health
    assert sorted(health) == [1, 2, 3, 4, 5]
