"""What is remarked on, and what is not."""

from __future__ import annotations

from typing import Any

import pytest

from rostra.mesh.lint import remarks_among
from tests.support.mesh_entries import all_http, by_key, entry, intentions, permission


def rules(*entries: Any) -> list[str]:
    return [remark.rule for _, remark in remarks_among(by_key(*entries))]


@pytest.mark.parametrize(
    ("first", "later", "is_reached"),
    [
        ({"PathPrefix": "/"}, {"Methods": ["PUT"]}, False),
        ({"PathRegex": ".*"}, {"PathExact": "/a"}, False),
        ({"PathPrefix": "/a"}, {"PathExact": "/a/b", "Methods": ["GET"]}, False),
        ({"PathPrefix": "/a", "Methods": ["GET"]}, {"PathExact": "/a/b"}, True),
        ({"PathExact": "/a"}, {"PathPrefix": "/a"}, True),
        ({"Header": {"Name": "x", "Present": True}}, {"PathPrefix": "/"}, True),
    ],
)
def test_a_permission_is_unreachable_only_behind_one_that_takes_all_its_requests(
    first: Any, later: Any, is_reached: bool
) -> None:
    db = intentions("db", web=[permission("allow", **first), permission("deny", **later)])
    assert rules(all_http(), db) == ([] if is_reached else ["unreachable"])


def test_an_allow_for_all_is_named_with_the_bans_that_it_lifts() -> None:
    assert rules(intentions("db", any="allow"), intentions("*", thief="deny")) == ["widening", "shadowed"]


def test_permissions_of_a_service_that_speaks_tcp_deny_all() -> None:
    assert rules(intentions("db", web=[permission("allow", PathPrefix="/")])) == ["not-http"]


def test_retries_that_outlast_their_request_and_a_route_to_nowhere_are_named() -> None:
    to = {"Service": "typo", "NumRetries": 9, "RetryOn": ["5xx"], "RequestTimeout": "1s"}
    assert rules(all_http(), entry("service-router", "web", Routes={"Destination": to})) == ["retries", "nowhere"]


@pytest.mark.parametrize(
    ("destination", "source", "said"),
    [
        ("db", {"Name": "a/b", "Action": "deny"}, 'Sources[0]: no certificate can name a service "a/b"'),
        ("a/b", {"Action": "deny"}, 'Name: no certificate can name a service "a/b"'),
        ("db", {"Action": "allow", "OpenConnections": "keep"}, "Sources[0]: OpenConnections counts for a deny only"),
        (
            "db",
            {"Permissions": [permission("deny", PathExact="/a?b")]},
            "Sources[0].Permissions[0]: a path ends before its `?`",
        ),
    ],
)
def test_what_can_never_match_is_named(destination: str, source: Any, said: str) -> None:
    given = entry("service-intentions", destination, Sources={"Name": "web"} | source)
    assert [(one.rule, str(one)) for _, one in remarks_among(by_key(all_http(), given))] == [("never-matches", said)]
