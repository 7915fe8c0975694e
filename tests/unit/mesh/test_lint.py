"""Lint warnings for configuration entries."""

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


def test_wildcard_allow_reports_overruled_denies() -> None:
    assert rules(intentions("db", any="allow"), intentions("*", thief="deny")) == ["widening", "shadowed"]


def test_permissions_of_a_service_that_speaks_tcp_deny_all() -> None:
    assert rules(intentions("db", web=[permission("allow", PathPrefix="/")])) == ["not-http"]


def test_excessive_retries_and_unknown_target_are_reported() -> None:
    to = {"Service": "typo", "NumRetries": 9, "RetryOn": ["5xx"], "RequestTimeout": "1s"}
    assert rules(all_http(), entry("service-router", "web", Routes={"Destination": to})) == ["retries", "nowhere"]


@pytest.mark.parametrize(
    ("destination", "source", "said"),
    [
        ("db", {"Name": "a/b", "Action": "deny"}, 'Sources[0]: "a/b" is not a valid service name in a certificate'),
        ("a/b", {"Action": "deny"}, 'Name: "a/b" is not a valid service name in a certificate'),
        (
            "db",
            {"Action": "allow", "OpenConnections": "keep"},
            "Sources[0]: OpenConnections applies only to a deny intention",
        ),
        (
            "db",
            {"Permissions": [permission("deny", PathExact="/a?b")]},
            "Sources[0].Permissions[0]: it never matches, because a path does not include the query string (`?`)",
        ),
    ],
)
def test_unmatchable_rules_are_reported(destination: str, source: Any, said: str) -> None:
    given = entry("service-intentions", destination, Sources={"Name": "web"} | source)
    assert [(one.rule, str(one)) for _, one in remarks_among(by_key(all_http(), given))] == [("never-matches", said)]


HEALTH = permission("allow", PathExact="/health")
ADMIN = permission("deny", PathPrefix="/admin")


@pytest.mark.parametrize(
    ("permissions", "other", "found_by_default"),
    [
        ([HEALTH], intentions("*", any="deny"), {True: False, None: False, False: False}),
        ([HEALTH], intentions("db", any="deny"), {True: True, None: False, False: False}),
        ([ADMIN], intentions("db", any="deny"), {True: False, None: False}),
        ([ADMIN, HEALTH], intentions("*", web="deny"), {True: False, None: False, False: False}),
        ([HEALTH, ADMIN], intentions("*", web="deny"), {True: True, None: True, False: False}),
        ([ADMIN], intentions("*", web="allow", any="deny"), {True: False, None: False}),
        ([HEALTH, permission("deny", PathPrefix="/")], intentions("*", any="deny"), {True: False, None: False}),
    ],
)
def test_permissions_that_leave_other_requests_to_a_default_of_allow_are_reported(
    permissions: Any, other: Any, found_by_default: Any
) -> None:
    entries = by_key(all_http(), intentions("api", web=permissions), other)
    for default_allow, is_found in found_by_default.items():
        assert [one.rule for _, one in remarks_among(entries, default_allow)] == ["default-allow"] * is_found


@pytest.mark.parametrize(
    ("entries", "overruled"),
    [
        ([intentions("api", web=[ADMIN], any="deny")], "* => api"),
        ([intentions("api", any=[ADMIN]), intentions("*", thief="deny")], "thief => *"),
    ],
)
def test_the_finding_names_the_deny_that_permissions_overrule(entries: Any, overruled: str) -> None:
    ((_, remark),) = remarks_among(by_key(all_http(), *entries))
    assert f"{overruled} (deny) does not apply" in remark.message


@pytest.mark.parametrize(
    ("deny", "allow", "is_unreachable"),
    [
        ({"PathPrefix": "/admin"}, {"PathExact": "/Admin"}, True),
        ({"PathExact": "/a"}, {"PathExact": "/a/"}, True),
        ({"Methods": ["GET"]}, {"Methods": ["HEAD"]}, True),
        ({"PathExact": "/a"}, {"PathPrefix": "/a/"}, False),
        ({"PathPrefix": "/a/"}, {"PathPrefix": "/a"}, False),
    ],
)
def test_allow_after_a_deny_of_the_same_requests_is_unreachable(deny: Any, allow: Any, is_unreachable: bool) -> None:
    rules = [permission("deny", **deny), permission("allow", **allow)]
    found = remarks_among(by_key(all_http(), intentions("api", web=rules)), False)
    assert [one.rule for _, one in found] == ["unreachable"] * is_unreachable


def test_field_without_effect_is_a_finding_only_if_it_protects() -> None:
    assert rules(entry("service-defaults", "db", LocalRequestTimeoutMs=1)) == []
    assert rules(entry("service-defaults", "db", RateLimits={"InstanceLevel": {"RequestsPerSecond": 1}})) == [
        "not-http"
    ]


def test_tls_settings_that_leave_a_gateway_in_plain_text_are_findings() -> None:
    assert rules(entry("terminating-gateway", "exit", Services=[{"Name": "db", "SNI": "db.test"}])) == ["widening"]
    listeners = [{"Port": 1, "Services": [{"Name": "in"}]}]
    assert rules(entry("ingress-gateway", "in", TLS={"TLSMinVersion": "TLSv1_3"}, Listeners=listeners)) == ["widening"]
