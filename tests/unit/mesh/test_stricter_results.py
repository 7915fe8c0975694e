"""The intentions that deny more than they do in Consul and Rostra 0.7 are named, and few others."""

import re
from random import Random
from typing import Any

import pytest

from rostra.acl.headers import header_matches
from rostra.acl.permission import HttpRequest
from rostra.mesh.explain import explain_call
from rostra.mesh.plan import Policy
from rostra.mesh.stricter_results import stricter_results
from tests.support.mesh_entries import (
    SERVICES,
    all_http,
    by_key,
    intentions,
    permission,
    some_intentions,
    some_request,
)

ADMIN = permission("deny", PathPrefix="/admin")
PUBLIC = permission("allow", PathPrefix="/public")


def matches_as_written(http: Any, request: HttpRequest) -> bool:
    path = request.path
    has_path = path == http.get("PathExact", path) and path.startswith(http.get("PathPrefix", ""))
    has_path &= bool(re.fullmatch(http.get("PathRegex", ".*"), path))
    roles = request.headers.get("x-role", ())
    # A test that needs every value splits no list.
    has_role = all(header_matches(test, roles, "Invert" in test) for test in http.get("Header", ()))
    return has_path and has_role and request.method in http.get("Methods", [request.method])


def test_every_intention_with_another_result_is_named() -> None:
    chance = Random(8)
    changed = 0
    for _ in range(120):
        entries = some_intentions(chance) | by_key(all_http())
        policy = Policy(entries, chance.random() < 0.7)
        named = {one.message.partition(":")[0] for one in stricter_results(entries, policy.default_allow)}
        for source, destination in ((one, other) for one in SERVICES for other in SERVICES):
            for winner in (one for one in policy.fitting(source, destination)[:1] if one.permissions):
                for request in (some_request(chance) for _ in range(6)):
                    actions = (one["Action"] for one in winner.permissions if matches_as_written(one["HTTP"], request))
                    action = next(actions, "allow" if policy.default_allow else "deny")
                    if explain_call(policy, source, destination, request)["Allowed"] != (action == "allow"):
                        changed += 1
                        assert f"{winner.source} => {winner.destination}" in named, (winner, request)
    assert changed > 50


@pytest.mark.parametrize(
    ("permissions", "default_allow"),
    [
        ([PUBLIC], True),
        ([ADMIN, PUBLIC], False),
        ([ADMIN, PUBLIC, permission("deny", PathPrefix="/")], True),
        ([permission("deny", Methods=["PUT"])], True),
        ([permission("deny", Methods=["GET", "HEAD"])], True),
    ],
)
def test_intention_with_the_same_results_is_not_named(permissions: Any, default_allow: bool) -> None:
    assert not list(stricter_results(by_key(all_http(), intentions("api", web=permissions)), default_allow))


def test_explanation_names_the_deny_that_an_unmatched_request_gets() -> None:
    entries = by_key(all_http(), intentions("api", web=[PUBLIC]), intentions("*", any="deny"))
    explained = explain_call(Policy(entries, True), "web", "api", HttpRequest("DELETE", "/admin"))
    assert not explained["Allowed"]
    assert "* => * (deny)" in explained["Because"][-1]
    assert explained["Overruled"] == []
    assert [one.message for one in stricter_results(entries, True)] == [
        "web => api: since 0.8, a request that matches no permission gets the deny of * => *"
    ]
