"""A policy is refused if one of its restrictions can match nothing, unless it is stored or migrated."""

import uuid

import pytest

from rostra.server.state.access.acl import SetPolicy
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.waiting import eventually

READ_ALL = 'key_prefix "" { policy = "read" }\n'
MISSPELT = READ_ALL + 'key_prefx "secret/" { policy = "deny" }'


async def put(api, path, body, **headers):
    return await api.call("PUT", f"/v1/{path}", body, {"X-Consul-Token": MANAGEMENT_TOKEN, **headers})


@pytest.mark.parametrize(
    ("rules", "meant"),
    [
        (MISSPELT, 'key_prefix "secret/" { policy = "deny" }'),
        (READ_ALL + 'key "app/*" { policy = "deny" }', 'key_prefix "app/" { policy = "deny" }'),
    ],
)
async def test_refusal_shows_the_position_and_the_rule_that_was_meant(tmp_path, rules, meant):
    async with acl_cluster(tmp_path) as (_, (api,)):
        reply = await put(api, "acl/policy", {"Name": "new", "Rules": rules})
        assert reply.status == 500
        assert "rules:2:" in reply.text
        assert meant in reply.text
        assert "new" not in [one["Name"] for one in await manage(api, "GET", "acl/policies")]


async def test_misspelt_grant_is_stored_with_a_warning(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        reply = await put(api, "acl/policy", {"Name": "new", "Rules": MISSPELT.replace("deny", "write")})
        assert reply.status == 200
        assert "did you mean key_prefix?" in reply.headers["X-Rostra-Warning"]


async def test_stored_policy_can_be_written_back_and_rolled_back(tmp_path):
    command = SetPolicy(str(uuid.uuid4()), {"name": "old", "rules": MISSPELT})
    path = f"acl/policy/{command.id}"
    async with acl_cluster(tmp_path) as (server, (api,)):
        await eventually(lambda: server.node.tables.has_history, what="the leader has begun the history")
        await server.node.own_write(command)
        stored = await manage(api, "GET", path)
        assert (await put(api, path, stored | {"Description": "new"})).status == 200
        await manage(api, "PUT", path, stored | {"Rules": READ_ALL})
        reply = await put(api, f"rostra/rollback/policy/old?to={stored['ModifyIndex']}", None)
        assert reply.status == 200, reply.text
        assert (await manage(api, "GET", path))["Rules"] == MISSPELT


async def test_migration_copies_a_deny_that_never_worked(tmp_path):
    async with acl_cluster(tmp_path) as (_, (api,)):
        reply = await put(api, "acl/policy", {"Name": "new", "Rules": MISSPELT}, **{"X-Rostra-Copied": "true"})
        assert reply.status == 200
