"""An empty, false or ignored parameter never widens a write."""

import re

import pytest

from rostra.agent.api.routes import all_routes

WRITES = [route for route in all_routes() if route.method in ("PUT", "DELETE") and route.root != "only"]


@pytest.mark.parametrize("value", ["false", "False", "0", "f", "no", "OFF", "null"])
async def test_recurse_that_is_false_deletes_nothing(api, value):
    await api.put("/v1/kv/app/a", b"1")
    assert (await api.call("DELETE", f"/v1/kv/app?recurse={value}")).status == 400
    assert (await api.get("/v1/kv/app/a")).status == 200


@pytest.mark.parametrize(
    "query", ["app?recurse", "app?recurse=", "app?recurse=1", "app?recurse=yes", "?recurse&dc=dc1"]
)
async def test_tree_is_deleted_as_clients_ask_for_it(api, query):
    await api.put("/v1/kv/app/a", b"1")
    assert (await api.call("DELETE", f"/v1/kv/{query}")).text == "true"
    assert (await api.get("/v1/kv/app/a")).status == 404


@pytest.mark.parametrize(("value", "is_pruned"), [("", True), ("1", True), ("false", False), ("0", False)])
async def test_prune_that_is_false_keeps_the_member(serve, value, is_pruned):
    pruned = []

    async def force_leave(node, prune, caller):
        pruned.append(prune)

    api = await serve(force_leave=force_leave)
    await api.put(f"/v1/agent/force-leave/c1?prune={value}&wan=false")
    assert pruned == [is_pruned]


@pytest.mark.parametrize("condition", ["cas=7", "dry-run", "preview=true"])
async def test_no_write_ignores_a_condition(api, condition):
    name = condition.partition("=")[0]
    accepted = []
    for route in (route for route in WRITES if name not in route.query):
        reply = await api.call(route.method, f"{re.sub('{.*?}', 'x', route.path)}?{condition}")
        if reply.status != 400 or name not in reply.text:
            accepted.append(route.path)
    assert len(WRITES) > 50
    assert accepted == []


@pytest.mark.parametrize(
    ("method", "target", "named"),
    [
        ("PUT", "agent/maintenance?enable=true&service=web", "service"),
        ("DELETE", "kv/app?recurse&filter=Flags==1", "filter"),
        ("DELETE", "kv/app?release=s", "release"),
        ("DELETE", "connect/connections?source=&destination=db", "source"),
        ("DELETE", "connect/connections?sorce=web&destination=db", "sorce"),
        ("PUT", "operator/guard/release?service=", "service"),
        ("DELETE", "connect/intentions/exact?source=web&destination=db&ns=team", "ns"),
        ("DELETE", "acl/policy/x?ns=team", "ns"),
    ],
)
async def test_write_does_not_lose_its_scope(api, method, target, named):
    reply = await api.call(method, f"/v1/{target}")
    assert reply.status == 400
    assert f'"{named}"' in reply.text


@pytest.mark.parametrize(
    "target",
    [
        "kv/a?index=3&wait=1s&stale&unknown=1",
        "kv/a?dry-run=false",
        "event/fire/deploy?node=&service=",
    ],
)
async def test_parameter_that_limits_nothing_is_still_accepted(api, target):
    assert (await api.put(f"/v1/{target}")).status == 200
