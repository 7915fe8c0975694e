"""`consul_api`: each response that differs, with both values, against a real server with ACLs."""

import json
from dataclasses import replace

import pytest

from docs.generate.consul_api_page import PAGE, generated
from rostra.agent.api.routes import all_routes
from rostra.agent.config import Config, ConfigErrors, load
from rostra.agent.http.consul_api import DIFFERENCES
from rostra.agent.registration.local import LocalAgent
from rostra.agent.views.api_differences import CLIENTS_MAX, OTHERS, ApiDifferences
from rostra.runtime.consul_version import consul_api_for
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage

UNKNOWN = "11111111-2222-3333-4444-555555555555"
NO_SERVICE = (404, 'Unknown service ID "x". Ensure that the service ID is passed, not the service name.')
NO_CHECK = (404, 'Unknown check ID "x". Ensure that the check ID is passed, not the check name.')
NO_TTL = (500, 'CheckID "x" does not have associated TTL')
NOT_FOUND = (403, "ACL not found")
NO_TOKEN = (403, "token does not exist: ACL not found")
NO_POLICY = (404, "Requested policy does not exist: ACL not found")
NO_ROLE = (404, "Requested role does not exist: ACL not found")
NO_LOGIN = (401, "Supplied token does not exist")
NO_PARTITION = (400, 'Invalid query parameter: "partition" - Partitions are a Consul Enterprise feature')
ROOT = MANAGEMENT_TOKEN
#: Request, token, and the responses with "1.8" and with "1.22".
CASES = [
    ("PUT agent/service/deregister/x", ROOT, (200, ""), NO_SERVICE),
    ("PUT agent/service/maintenance/x?enable=1", ROOT, (404, 'No service registered with ID "x"'), NO_SERVICE),
    *((f"PUT agent/check/{verb}/x", ROOT, NO_TTL, NO_CHECK) for verb in ("pass", "warn", "fail", "update")),
    ("PUT agent/check/deregister/x", ROOT, (200, ""), NO_CHECK),
    (f"GET acl/policy/{UNKNOWN}", ROOT, NOT_FOUND, NO_POLICY),
    ("GET acl/policy/name/x", ROOT, NOT_FOUND, NO_POLICY),
    (f"GET acl/role/{UNKNOWN}", ROOT, (404, ""), NO_ROLE),
    ("GET acl/role/name/x", ROOT, (404, ""), NO_ROLE),
    (f"GET acl/token/{UNKNOWN}", ROOT, NOT_FOUND, NO_TOKEN),
    ("GET acl/token/self", UNKNOWN, NOT_FOUND, NO_TOKEN),
    *(
        (f"DELETE acl/{kind}/{UNKNOWN}", ROOT, (200, "true"), (404, f"Cannot find {kind.replace('-', ' ')} to delete"))
        for kind in ("token", "policy", "role", "auth-method", "binding-rule")
    ),
    ("POST acl/logout", UNKNOWN, NOT_FOUND, NO_LOGIN),
    ("POST acl/logout", "", (403, "Permission denied"), NO_LOGIN),
    ("GET connect/intentions/match?by=source&name=web", "", (200, '{"web":null}'), (403, "Permission denied")),
    ("GET health/connect/web", "", (200, "[]"), (403, "Permission denied")),
    ("GET health/ingress/web?index=999999&wait=1ms", "", (200, "[]"), (403, "Permission denied")),
]
#: Similar requests whose responses do not depend on the setting.
SAME = [
    ("GET internal/ui/gateway-services-nodes/gw", "", (200, "[]")),
    ("GET internal/ui/gateway-services-nodes/gw", UNKNOWN, NOT_FOUND),
    ("PUT agent/service/deregister/x", UNKNOWN, NOT_FOUND),
    ("GET acl/policy/name/x", UNKNOWN, NOT_FOUND),
    ("GET health/connect/web", ROOT, (200, "[]")),
    ("GET health/service/web", "", (200, "[]")),
    ("GET health/service/web?partition=default", ROOT, (200, "[]")),
    ("GET health/service/web?partition=x", ROOT, NO_PARTITION),
    ("DELETE kv/?recurse&%70artition=x", ROOT, NO_PARTITION),
]


def set_mode(api, value):
    api.agent.current_config.config = replace(api.agent.config, consul_api=value)
    api.server.follow(api.agent.config)


async def ask(api, request, token):
    method, path = request.split()
    body = {"Status": "passing"} if "update" in path else None
    reply = await api.call(method, f"/v1/{path}", body, {"X-Consul-Token": token, "User-Agent": "app/1"})
    return reply.status, reply.text


@pytest.fixture
async def agent(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        object.__setattr__(api.agent, "local", LocalAgent(node="s1", is_server=True, data_dir=None))
        await api.agent.local.start()
        yield api
        await api.agent.local.stop()


async def test_each_value_has_its_responses_and_both_count_them(agent):
    for column, value in enumerate(("1.8", "1.22")):
        set_mode(agent, value)
        for request, token, *expected in CASES:
            assert await ask(agent, request, token) == expected[column], (value, request)
        for request, token, expected in SAME:
            assert await ask(agent, request, token) == expected, (value, request)
    counts = (await agent.get("/v1/agent/version")).json["ConsulAPI"]["Differences"]
    assert sum(one["Count"] for one in counts) == 2 * len(CASES)
    assert {one["Difference"] for one in counts} == {row.name for row in DIFFERENCES} - {
        "chain-ids",
        "force-leave-alive",
        "read-ca-config",
        "route-timeouts",
    }
    assert {"Difference": "logout", "Route": "POST /v1/acl/logout", "UserAgent": "app/1", "Count": 4} in counts

    policy = await manage(agent, "PUT", "acl/policy", {"Name": "p"})
    assert await manage(agent, "DELETE", f"acl/policy/{policy['ID']}") is True
    await manage_empty(agent, "agent/service/register", {"Name": "x", "Check": {"TTL": "1h", "CheckID": "x"}})
    assert (await ask(agent, "PUT agent/check/pass/x", ""))[0] == 403
    for path in ("check/pass/x", "check/deregister/x", "service/deregister/x"):
        await manage_empty(agent, f"agent/{path}")
    assert await ask(agent, "PUT agent/check/pass/x", "") == NO_CHECK
    refused = await agent.call("GET", "/v1/catalog/nodes", None, {"X-Consul-Partition": "x"})
    assert refused.status == 400
    assert refused.text.partition(" - ")[0] == 'Invalid header: "X-Consul-Partition"'


async def test_operator_read_shows_the_ca_configuration_by_default(agent):
    policy = await manage(agent, "PUT", "acl/policy", {"Name": "p", "Rules": 'operator = "read"'})
    reader = (await manage(agent, "PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]}))["SecretID"]
    for value, expected in (("1.8", [403, 200, 200]), ("1.22", [403, 403, 200])):
        set_mode(agent, value)
        assert [(await ask(agent, "GET connect/ca/configuration", one))[0] for one in ("", reader, ROOT)] == expected


async def manage_empty(api, path, body=None):
    assert (await api.call("PUT", f"/v1/{path}", body, {"X-Consul-Token": ROOT})).status == 200


async def test_unknown_secrets_are_still_throttled_as_guesses(agent, monkeypatch):
    from rostra.agent.http.admission.rate_limit import AuthThrottle

    throttles = []
    monkeypatch.setattr(AuthThrottle, "wait_s", lambda self, address: throttles.append(self) or 0.0)
    await ask(agent, "GET acl/token/self", UNKNOWN)
    set_mode(agent, "1.22")
    await ask(agent, "GET acl/token/self", UNKNOWN)
    await ask(agent, "POST acl/logout", UNKNOWN)
    assert throttles == [throttles[0]] * 3


async def test_version_follows_the_setting_everywhere(agent):
    meta = {"serf_protocol_min": "1", "version": "1.8.7"}
    await manage(agent, "PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1"} | service("consul", meta))
    await manage(
        agent, "PUT", "catalog/register", {"Node": "n", "Address": "10.0.0.1"} | service("w", {"version": "1.8.7"})
    )
    for value, version in (("1.8", "1.8.7"), ("1.22", "1.22.0"), ("1.8", "1.8.7")):
        set_mode(agent, value)
        own = await manage(agent, "GET", "agent/self")
        assert {
            own["Config"]["Version"],
            own["DebugConfig"]["Version"],
            own["Stats"]["build"]["version"],
            own["Member"]["Tags"]["build"].rstrip(":"),
            own["Meta"].get("consul-version", "1.8.7"),
            (await manage(agent, "GET", "agent/version"))["HumanVersion"],
            *(one["ServiceMeta"]["version"] for one in await manage(agent, "GET", "catalog/service/consul")),
            *(one["Service"]["Meta"]["version"] for one in await manage(agent, "GET", "health/service/consul")),
        } == {version}
        services = (await manage(agent, "GET", "catalog/node/n"))["Services"]
        assert services["consul"]["Meta"]["version"] == version
        assert services["w"]["Meta"]["version"] == "1.8.7"
    assert own["Config"]["PrimaryDatacenter"] == "dc1"


def service(name, meta):
    return {"Service": {"Service": name, "Meta": meta}}


async def test_every_id_of_a_chain_gets_the_partition(agent):
    resolver = {"Subsets": {"v1": {}}, "Failover": {"*": {"Service": "spare"}}}
    splits = [{"Weight": 50, "ServiceSubset": "v1"}, {"Weight": 50, "Service": "api"}]
    for entry in (
        {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}},
        {"Kind": "service-resolver", "Name": "web", **resolver},
        {"Kind": "service-splitter", "Name": "web", "Splits": splits},
        {"Kind": "service-router", "Name": "web", "Routes": [{"Destination": {"Service": "admin"}}]},
    ):
        await manage(agent, "PUT", "config", entry)
    old = await manage(agent, "GET", "discovery-chain/web?explain")
    set_mode(agent, "1.22")
    new = await manage(agent, "GET", "discovery-chain/web?explain")
    assert new["Chain"]["StartNode"] == "router:web.default.default"
    assert new["Explanation"].keys() == new["Chain"]["Nodes"].keys() | {"Protocol"}
    for part in (new["Chain"], *new["Chain"]["Targets"].values()):
        assert part.pop("Partition") == "default"
    for part in (*old["Chain"]["Targets"].values(), *new["Chain"]["Targets"].values()):
        assert part.pop("SNI") == part.pop("Name")
    assert json.dumps(new["Chain"]) == json.dumps(old["Chain"]).replace(".default", ".default.default")


def test_counts_are_limited_and_printable():
    counts = ApiDifferences()
    counts.count("d", "r", "rostra-cli")
    for number in range(CLIENTS_MAX + 5):
        counts.count("d", "r", f"{number}\x1b" + "x" * 500)
    first, second, *rest = counts.as_json()
    assert first["UserAgent"] == OTHERS
    assert first["Count"] == 5
    assert len(rest) == CLIENTS_MAX - 1
    assert second["UserAgent"] == "0?" + "x" * 98


def test_setting_takes_two_values():
    assert Config().consul_api == "1.8"
    running = load(["-dev"])
    assert load(["-dev", "-consul-api=1.22"], running).consul_api == "1.22"
    with pytest.raises(ConfigErrors, match=r"1\.22"):
        load(["-dev", "-consul-api=1.20"])


@pytest.mark.parametrize(
    ("version", "value"), [("1.8.7", "1.8"), ("1.14.11", "1.8"), ("1.15.0+ent", "1.22"), ("v2.0.3", "1.22"), ("", None)]
)
def test_closest_value_for_a_version(version, value):
    assert consul_api_for(version) == value


def test_table_names_existing_routes_and_is_in_the_docs():
    routes = {f"{route.method} {route.path}" for route in all_routes()}
    assert {route for row in DIFFERENCES for route in row.routes} <= routes
    assert PAGE.read_text() == generated(), "run make docs"


async def test_route_timeouts_are_numbers_only_with_the_current_api(agent):
    timeouts = {"RequestTimeout": "1.5ms", "IdleTimeout": "-1s"}
    rule = {"Services": [{"Name": "web", "Filters": {"TimeoutFilter": timeouts}}]}
    meta = {"note": '"TimeoutFilter":{"a":"b"}'}
    await manage(agent, "PUT", "config", {"Kind": "http-route", "Name": "r", "Rules": [rule], "Meta": meta})
    for value, expected in (("1.8", timeouts), ("1.22", {"RequestTimeout": 1_500_000, "IdleTimeout": -(10**9)})):
        set_mode(agent, value)
        for route in (
            await manage(agent, "GET", "config/http-route/r"),
            *await manage(agent, "GET", "config/http-route?pretty"),
        ):
            assert route["Rules"][0]["Services"][0]["Filters"]["TimeoutFilter"] == expected
            assert route["Meta"] == meta
