from __future__ import annotations

import pytest

from rostra.agent.config import Config
from rostra.server.state.required_level import NEEDS
from rostra.wire.codec import encode_value
from rostra.wire.errors import Conflict
from rostra.wire.reasons import Reason


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "list"),
        ("PUT", "bootstrap"),
        ("GET", "tokens"),
        ("GET", "token/self"),
        ("PUT", "token/4d0c/clone"),
        ("GET", "role/name/x"),
        ("POST", "login"),
        ("PUT", "policy"),
        ("DELETE", "auth-method/x"),
    ],
)
async def test_every_acl_route_says_that_acls_are_off(api, method, path):
    answer = await api.call(method, f"/v1/acl/{path}")
    assert answer.status == 401
    assert answer.text == "ACL support disabled"


async def test_routes_that_consul_lacks_do_not_exist(api):
    assert (await api.get("/v1/acl/nonsense")).status == 404
    assert (await api.call("GET", "/v1/acl/bootstrap")).status == 405


@pytest.mark.parametrize(
    ("rules", "level"),
    [
        ('key "a" { policy = "deny" } key "a" { policy = "read" } unknown = 1', 3),
        ('{"key": {"a": {"policy": "deny"}}, "operator": "read"}', 3),
        ('{"key": {"a": {"policy": "deny"}}, "key": {}}', 4),
        ('{"key": {"a": {"policy": "deny"},}}', 4),
        ('KEY "a" { policy = "deny" }', 4),
        ('key "a" { policy = "DENY" }', 4),
        ('key "a" { policy = "deny" } acl = ""', 4),
        ('acl = "deny" acl = "write"', 4),
        (r'key "\xc3\xa9" { policy = "deny" }', 4),
    ],
)
async def test_rules_that_older_servers_would_misread_need_a_higher_feature_level(serve, rules, level):
    api = await serve(config=Config(acl_enabled=True))
    needed = []

    async def write(command, **_):
        needed.append(NEEDS.level(*encode_value(command)))
        raise Conflict(f"acl.set-policy needs level {needed[0]}", Reason.LEVEL_TOO_LOW)

    api.servers.write = write
    answer = await api.put("/v1/acl/policy", {"Name": "p", "Rules": rules})
    assert needed == [level]
    assert ("Older servers would misread" in answer.text) == (level == 4)
