"""Compare the agent's own endpoints with Consul's: services, checks and operator actions. See
test_against_consul.py.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any
from urllib.parse import quote
from uuid import uuid4

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.wire.errors import NotFound
from tests.support.api.server import Api, make_api
from tests.support.consul.comparison import Both, as_in_1_8
from tests.support.real_consul import Asked, needs_consul
from tests.support.store_servers import StoreServers

pytestmark = needs_consul

HEADERS = ("X-Consul-Reason", "Allow", "Content-Type")


def shown(value: Any) -> Any:
    """Without what each chooses by itself, such as the order of checks."""
    if isinstance(value, dict):
        return {
            k: shown(v) for k, v in as_in_1_8(value).items() if k not in ("ContentHash", "CreateIndex", "ModifyIndex")
        }
    return sorted((shown(v) for v in value), key=repr) if isinstance(value, list) else value


class BothAgents(Both):
    """Compares headers, too."""

    shown = staticmethod(shown)

    def __init__(self, ours: Asked, theirs: Asked) -> None:
        super().__init__(ours, theirs)
        self._asked = ours, theirs

    def __call__(self, method: str, path: str, body: Any = None, *, keep: str = "", **headers: str) -> Any:
        answer = super().__call__(method, path, body, keep=keep, **headers)
        ours, theirs = ({name: _plain(ask.headers.get(name)) for name in HEADERS} for ask in self._asked)
        assert ours == theirs, (method, path, body)
        return answer


def _plain(header: str | None) -> str:
    return (header or "").partition(";")[0]


@pytest.fixture
async def ours() -> AsyncIterator[Api]:
    servers = StoreServers()
    results = Results(servers)
    local = LocalAgent(node="o", random=lambda: 0.0, port_is_busy=lambda address, port: False)
    sync = AntiEntropy(local, servers, results, NodeIdentity("o", str(uuid4()), "127.0.0.1", "dc1"))
    api = await make_api(
        servers=servers, results=results, node_name="o", local=local, sync=sync, force_leave=_nobody_leaves
    )
    await local.start()
    await sync.start()
    yield api
    await api.server.close(1.0)
    await sync.stop()
    await local.stop()
    await results.close()


async def _nobody_leaves(name: str, prune: bool, caller: Any) -> None:
    raise NotFound(f"no member is called {name!r}")


def _play(ours: Asked, theirs: Asked, story: Callable[[Both], None]) -> None:
    for check_id in theirs("GET", "/v1/agent/checks")[1]:
        theirs("PUT", f"/v1/agent/check/deregister/{quote(check_id, safe='')}")
    for service_id in theirs("GET", "/v1/agent/services")[1]:
        theirs("PUT", f"/v1/agent/service/deregister/{quote(service_id, safe='')}")
    try:
        story(BothAgents(ours, theirs))
    finally:
        ours.close()


REGISTER = "/v1/agent/service/register"


def look(ask: Both, *ids: str) -> None:
    for view in ("services", "checks"):
        ask("GET", f"/v1/agent/{view}")
    for name in ids:
        ask("GET", f"/v1/agent/service/{name}")
        for by in ("id", "name"):
            for query in ("", "?format=text", "?format=x"):
                ask("GET", f"/v1/agent/health/service/{by}/{name}{query}")


def services(ask: Both) -> None:
    for fields in (
        {"Name": "a"},
        {"Name": "a", "ID": "a1", "Port": 80, "Address": "10.0.0.1", "Tags": ["x", "y"], "Meta": {"k": "v"}},
        {"name": "a", "id": "a1", "tags": None, "meta": None, "enable_tag_override": True},
        {"Name": "a", "ID": "a1", "Weights": {"Passing": 5, "Warning": 2}, "EnableTagOverride": True},
        {"Name": "a", "ID": "a1", "Weights": {"Passing": 5}},
        {"Name": "a", "ID": "a1", "TaggedAddresses": {"wan": {"Address": "1.2.3.4", "Port": 5}}},
        {"Name": "b", "Connect": {"Native": True}},
        {"Name": "p", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "a"}},
        {"Name": "p", "Kind": "connect-proxy", "Port": 1},
        {"Name": "p", "Kind": "nope", "Port": 1},
        {"ID": "only"},
        {"Name": ""},
        {"Name": "a", "Foo": 1},
        {"Name": "a", "Port": "80"},
        {"Name": "a", "Weights": {"Passing": 0}},
        {"Name": "a", "Weights": {"Passing": -1}},
        {"Name": "a", "Meta": {"": "v"}},
        {"Name": "a", "Meta": {"consul-x": "v"}},
        {"Name": "a", "Meta": {f"k{i}": "v" for i in range(65)}},
        {"Name": "a", "Token": "t"},
        {"Name": "a b/c", "ID": "a b/c"},
    ):
        ask("PUT", REGISTER, fields)
        look(ask, "a", "a1")
    for service_id in ("a b/c", "a1", "a1", "nope", ""):
        ask("PUT", f"/v1/agent/service/deregister/{quote(service_id, safe='')}")
        look(ask, "a")


def checks(ask: Both) -> None:
    ask("PUT", REGISTER, {"Name": "web", "ID": "w1", "Tags": ["t"]})
    for fields in (
        {"Name": "n", "TTL": "1h"},
        {"ID": "c1", "Name": "n", "TTL": "1h", "Notes": "why", "Status": "passing"},
        {"ID": "c2", "Name": "n", "TTL": "1h", "ServiceID": "w1", "Status": "warning"},
        {"id": "c3", "name": "n", "ttl": "1h", "service_id": "w1"},
        {"Name": "n"},
        {"Name": "n", "TTL": "x"},
        {"Name": "n", "TTL": "1h", "Interval": "10s"},
        {"Name": "n", "HTTP": "http://127.0.0.1:1"},
        {"Name": "n", "Interval": "10s"},
        {"Name": "n", "TTL": "1h", "ServiceID": "nope"},
        {"Name": "n", "TTL": "1h", "Status": "x"},
        {"Name": "script", "Args": ["true"], "Interval": "10s"},
        {"TTL": "1h"},
        {"Name": "n", "Foo": 1},
    ):
        ask("PUT", "/v1/agent/check/register", fields)
        look(ask, "web", "w1")
    for check_id in ("c1", "c2", "n", "nope", ""):
        for change in ("pass", "warn?note=a%20b", "fail?note=x", "pass?note="):
            verb, mark, query = change.partition("?")
            ask("PUT", f"/v1/agent/check/{verb}/{check_id}{mark}{query}")
            look(ask, "web", "w1")
        for body in (
            {"Status": "warning", "Output": "o"},
            {"status": "passing"},
            {"Status": "x"},
            {"Status": ""},
            {"Foo": 1},
            None,
            "{",
        ):
            ask("PUT", f"/v1/agent/check/update/{check_id}", body)
        look(ask, "web", "w1")
    for check_id in ("c1", "c1", "nope", ""):
        ask("PUT", f"/v1/agent/check/deregister/{quote(check_id, safe='')}")
    look(ask, "web", "w1")


def checks_of_services(ask: Both) -> None:
    """Several checks with a service, that come and go with what is registered again."""
    ttl = {"TTL": "1h"}
    fields: dict[str, Any]
    for fields in (
        {"Check": ttl},
        {"Checks": [ttl, {**ttl, "Status": "passing"}]},
        {"Check": {**ttl, "CheckID": "mine"}, "Checks": [{**ttl, "CheckID": "other", "Name": "named"}]},
        {"Checks": [{**ttl, "CheckID": "other"}]},
        {"Checks": []},
        {"Check": {"HTTP": "http://x"}},
        {"Check": {}},
        {"Checks": [{**ttl, "Notes": "n", "DeregisterCriticalServiceAfter": "90m"}]},
        {"Checks": [{**ttl, "DeregisterCriticalServiceAfter": "x"}]},
    ):
        for query in ("", "?replace-existing-checks=true", "?replace-existing-checks"):
            ask("PUT", f"{REGISTER}{query}", {"Name": "s", "ID": "s1", **fields})
            look(ask, "s", "s1")


def maintenance(ask: Both) -> None:
    ask("PUT", REGISTER, {"Name": "web", "ID": "w1", "Check": {"TTL": "1h", "Status": "passing"}})
    for target in ("maintenance", "service/maintenance/w1", "service/maintenance/nope", "service/maintenance/"):
        for query in (
            "",
            "?enable",
            "?enable=x",
            "?enable=true",
            "?enable=1&reason=another",
            "?enable=false",
            "?enable=true&reason=a%20b",
            "?enable=0",
            "?enable=0",
        ):
            ask("PUT", f"/v1/agent/{target}{query}")
            look(ask, "web", "w1")


def by_hand(ask: Both) -> None:
    """Compare operator actions that have no effect on either side, or that are refused."""
    for path in ("force-leave/nope", "force-leave/nope?prune", "force-leave/", "token/default", "token/nope", "token/"):
        ask("PUT", f"/v1/agent/{path}", {"Token": "x"})
    for path in ("members?segment=x", "members?segment=x&wan=1", "monitor?loglevel=x"):
        ask("GET", f"/v1/agent/{path}")
    for method in ("GET", "HEAD", "OPTIONS", "POST", "PUT", "DELETE", "PATCH"):
        for path in ("agent/join/x", "agent/leave", "agent/reload", "agent/force-leave/x", "agent/token/x"):
            if method != "PUT":
                ask(method, f"/v1/{path}")
        for path in ("agent/self", "agent/members", "agent/services", "agent/host", "agent/metrics", "agent/monitor"):
            if method != "GET":
                ask(method, f"/v1/{path}")
        ask(method, "/v1/agent/service/deregister")
    ask.compares_texts = False
    for query in ("", "?relay-factor=3", "?relay-factor=9", "?relay-factor=x", "?local-only=1", "?local-only=x"):
        for method in ("GET", "POST", "PUT", "DELETE"):
            for body in ({"Key": "x"}, {"Key": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="}, None, "{", {}):
                ask(method, f"/v1/operator/keyring{query}", body if method != "GET" else None)


@pytest.mark.parametrize(
    "story", [services, checks, checks_of_services, maintenance, by_hand], ids=lambda story: story.__name__
)
async def test_agent_responses_match_consul(ours: Api, consul: Asked, story: Callable[[Both], None]) -> None:
    await asyncio.to_thread(_play, Asked(ours.host, ours.port), consul, story)
