"""Intentions for requests: the order of permissions, headers, claims, and paths that try to slip past a deny."""

from typing import Any

import pytest

from rostra.acl.intention import Origin
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request
from tests.support.acl.path_evasions import EVASIONS
from tests.support.mesh_entries import permission


def allows(*permissions: Any, default: bool = False, jwt: Any = None, **request: Any) -> bool:
    rules = [HttpIntention("web", "db", "deny", permissions, jwt or {}), HttpIntention("*", "db", "allow")]
    return decide_request("web", "db", HttpRequest(**request), rules, default).allowed


@pytest.mark.parametrize(
    "denied", [{"PathPrefix": "/admin/"}, {"PathExact": "/admin/keys"}, {"PathRegex": "/admin/.*"}]
)
def test_no_spelling_of_a_path_passes_its_deny(denied: Any) -> None:
    assert len(EVASIONS) > 200
    assert [path for path in EVASIONS if allows(permission("deny", **denied), default=True, path=path)] == []
    assert allows(permission("deny", **denied), default=True, path="/x/../shop//keys;v=1")


@pytest.mark.parametrize(
    "path", ["/open/../a", "/open/%2e%2e/a", "/open/..;/a", "/a/../open/", "/open/%252e%252e/a", "*"]
)
def test_no_path_spelling_escapes_an_allowed_prefix(path: str) -> None:
    assert not allows(permission("allow", PathPrefix="/open/"), path=path)


@pytest.mark.parametrize("path", ["/caf%C3%A9/a", "//café//a?b=/../..", "/caf%c3%a9/./100%25"])
def test_harmless_spellings_are_allowed(path: str) -> None:
    assert allows(permission("allow", PathPrefix="/caf%C3%A9/"), path=path)


@pytest.mark.parametrize("path", ["/a%2520b", "/a%252Fb", "/a%25%32%30b", "/a/..%2Fb", "/a%2F..", "/a/b%5c%2e."])
def test_ambiguous_path_is_denied_only_if_a_permission_has_a_path(path: str) -> None:
    rest = permission("allow", PathPrefix="/")
    assert not allows(permission("deny", PathPrefix="/secret"), rest, path=path)
    assert allows(permission("deny", Methods=("PUT",)), rest, path=path)


@pytest.mark.parametrize("path", ["/a%20b", "/a%2Fb", "/a/../b", "/a/%2e%2E/b", "/a/..;x/b", "/a?b=%2520", "/%41%42"])
def test_path_that_envoy_normalizes_is_not_ambiguous(path: str) -> None:
    assert allows(permission("deny", PathPrefix="/secret"), permission("allow", PathPrefix="/"), path=path)


def test_line_break_or_slow_regex_cannot_bypass_a_deny() -> None:
    assert not allows(permission("deny", PathRegex="/admin/.*"), default=True, path="/admin/%0a")
    assert not allows(permission("deny", PathRegex="/(b|c){500}"), default=True, path="/" + "a" * 8000)


def test_first_matching_permission_decides_then_the_default() -> None:
    rules = permission("deny", Methods=("PUT",)), permission("allow", PathPrefix="/a")
    assert allows(*rules, path="/a") is True
    assert allows(*rules, method="PUT", path="/a") is False
    assert allows(*rules, path="/b") is False
    assert allows(*rules, default=True, path="/b") is True


@pytest.mark.parametrize(
    ("test", "fitting", "other"),
    [
        ({"Present": True}, [""], []),
        ({"Exact": "a"}, ["a"], ["A"]),
        ({"Exact": "a", "IgnoreCase": True}, ["A"], ["b"]),
        ({"Prefix": "a"}, ["ab"], ["ba"]),
        ({"Suffix": "a"}, ["ba"], ["ab"]),
        ({"Contains": "a"}, ["bab"], []),
        ({"Regex": "a+"}, ["aa"], ["aab"]),
    ],
)
def test_a_header_is_tested_and_invert_gives_the_opposite(test: Any, fitting: Any, other: Any) -> None:
    for more, wanted in (({}, [True, False]), ({"Invert": True}, [False, True])):
        rule = permission("allow", Header=[{"Name": "X-Role", **test, **more}])
        assert [allows(rule, headers={"x-role": values}) for values in (fitting, other)] == wanted


def test_a_repeated_header_neither_passes_a_deny_nor_earns_an_allow() -> None:
    headers = {"role": ["guest", "root"]}
    assert not allows(permission("deny", Header=[{"Name": "role", "Exact": "root"}]), default=True, headers=headers)
    assert not allows(permission("allow", Header=[{"Name": "role", "Prefix": "guest"}]), headers=headers)


@pytest.mark.parametrize(
    ("name", "value", "is_one_value"),
    [("role", "dev,ops", True), ("user-agent", "dev,ops", False), ("user-agent", "dev, ops", True)],
)
def test_a_comma_separates_values_for_an_allow_only_in_headers_that_envoy_merges(
    name: str, value: str, is_one_value: bool
) -> None:
    headers = {name: [value]}
    assert allows(permission("allow", Header=[{"Name": name, "Contains": "ops"}]), headers=headers) == is_one_value
    deny = permission("deny", Header=[{"Name": name, "Exact": "dev"}])
    assert not allows(deny, default=True, headers=headers)


@pytest.mark.parametrize(("test", "most"), [({"Prefix": "v"}, 32), ({"Regex": "v.*"}, 4)])
def test_a_header_with_too_many_different_values_is_not_allowed(test: Any, most: int) -> None:
    rule = permission("allow", Header=[{"Name": "role", **test}])
    found = [allows(rule, headers={"role": [f"v{i}" for i in range(count)]}) for count in (most, most + 1)]
    assert found == [True, False]


def test_the_pseudo_headers_for_host_and_method_can_be_tested() -> None:
    rule = permission("allow", Header=[{"Name": ":authority", "Exact": "a"}, {"Name": ":method", "Exact": "GET"}])
    assert [allows(rule, headers={"host": [host]}) for host in "ab"] == [True, False]


@pytest.mark.parametrize(
    ("tokens", "wanted"),
    [({}, False), ({"sso": {"a": "b"}}, False), ({"sso": {"a": {"b": ["x", "ops"]}}}, True), ({"other": {}}, True)],
)
def test_one_provider_with_all_its_claims_is_enough(tokens: Any, wanted: bool) -> None:
    jwt = {"Providers": [{"Name": "SSO", "VerifyClaims": [{"Path": ["a", "b"], "Value": "ops"}]}, {"Name": "other"}]}
    assert allows(jwt=jwt, default=True, tokens=tokens) is wanted
    assert allows(permission("allow", PathPrefix="/") | {"JWT": jwt}, tokens=tokens) is wanted


@pytest.mark.parametrize(
    "test", [{"Exact": "db.test"}, {"Exact": "DB.test."}, {"Suffix": ".test"}, {"Regex": r"Db\.test"}]
)
def test_no_spelling_of_a_host_passes_its_deny(test: Any) -> None:
    deny = permission("deny", Header=[{"Name": "Host", **test}])
    allow_others = permission("allow", Header=[{"Name": "Host", "Invert": True, **test}])
    for host in (
        "DB.TEST",
        "db.test.",
        "db.test:80",
        "db.test:",
        "Db.test.:080",
        "db.test..",
        "a:b@c@db.test:80",
        "db.tests",
    ):
        assert allows(deny, default=True, headers={"host": [host]}) == (host == "db.tests")
        assert allows(allow_others, headers={"host": [host]}) == (host == "db.tests")
        assert not allows(permission("allow", Header=[{"Name": "Host", **test}]), headers={"host": [host]})


@pytest.mark.parametrize(
    ("match", "same", "other"),
    [
        ({"PathExact": "/secret"}, "/secret/ /SECRET /Secret// /%53ecret/;a", "/secrets /secret/a /secret.json"),
        ({"PathExact": "/secret/"}, "/secret /SECRET/", "/secret/a"),
        ({"PathPrefix": "/admin"}, "/Admin/users /ADMINS", "/admi /x/admin"),
        ({"PathPrefix": "/admin/"}, "/admin /ADMIN /aDmin/a", "/admins"),
        ({"PathPrefix": "/café"}, "/CAF%C3%89", "/cafe"),
        ({"PathRegex": "^/users/[a-f]+$"}, "/Users/a /users/A /users/a/", "/users /users/ /users/a/b /users/g"),
        ({"PathRegex": "/admin/.*"}, "/admin /ADMIN/a", "/admins"),
        ({"PathRegex": "/admin/.+"}, "/ADMIN/a", "/admin /admin/"),
        ({"PathRegex": r"\Q/a.b/"}, "/A.b", "/axb"),
        ({"PathRegex": "/a/[^a-z]+"}, "/A/B", "/a/b"),
        ({"PathRegex": "(?P<all>" + "/a" * 600 + ")|/b"}, "/B/", "/c"),
    ],
)
def test_deny_ignores_case_and_trailing_slash_but_allow_does_not(match: Any, same: str, other: str) -> None:
    for path in same.split():
        assert not allows(permission("deny", **match), default=True, path=path), path
        assert not allows(permission("allow", **match), path=path), path
    for path in other.split():
        assert allows(permission("deny", **match), default=True, path=path), path


def test_earlier_allow_keeps_its_request_open() -> None:
    rules = permission("allow", PathExact="/Admin"), permission("deny", PathPrefix="/admin")
    assert [path for path in ("/Admin", "/Admin/", "/ADMIN") if allows(*rules, default=True, path=path)] == ["/Admin"]


@pytest.mark.parametrize("match", [{"Methods": ["GET"]}, {"Header": [{"Name": ":method", "Exact": "GET"}]}])
def test_deny_of_get_covers_head_but_allow_does_not(match: Any) -> None:
    assert not allows(permission("deny", **match), default=True, method="HEAD")
    assert allows(permission("deny", **match), default=True, method="POST")
    assert not allows(permission("allow", **match), method="HEAD")
    assert allows(permission("deny", Methods=["HEAD"]), default=True, method="GET")


@pytest.mark.parametrize(
    ("name", "value", "has_item"),
    [
        *(("role", value, True) for value in ("guest,root", "root ,\tguest", ",root")),
        *(("role", value, False) for value in ("guest root", "guest;root", "guest,roots")),
        ("cookie", "guest; root", True),
        ("cookie", "guest,root", False),
    ],
)
def test_deny_matches_an_item_of_a_list_but_allow_does_not(name: str, value: str, has_item: bool) -> None:
    test = {"Name": name, "Exact": "root"}
    headers = {name: [value]}
    assert allows(permission("deny", Header=[test]), default=True, headers=headers) != has_item
    assert allows(permission("allow", Header=[test | {"Invert": True}]), headers=headers) != has_item
    assert not allows(permission("allow", Header=[test]), headers=headers)


PUBLIC = permission("allow", PathExact="/public")
SECRET = permission("deny", PathExact="/secret")


@pytest.mark.parametrize(
    ("permissions", "lower", "allowed"),
    [
        *(([PUBLIC], [(*pair, "deny")], "/public") for pair in (("*", "db"), ("web", "*"), ("*", "*"))),
        ([SECRET, PUBLIC], [("*", "*", "deny")], "/public"),
        ([PUBLIC], [("*", "db", "deny", (SECRET,)), ("*", "*", "deny")], "/public /other"),
        (
            [PUBLIC],
            [("*", "db", "deny", (permission("allow", PathExact="/other"),)), ("*", "*", "deny")],
            "/public /other",
        ),
        ([PUBLIC], [("*", "db", "allow"), ("*", "*", "deny")], "/public /secret /other"),
        ([PUBLIC], [("cron", "*", "deny")], "/public /secret /other"),
        ([PUBLIC, SECRET], [("*", "*", "deny")], "/public /other"),
        ([SECRET], [], "/public /other"),
    ],
)
def test_list_that_ends_with_an_allow_cancels_no_deny(permissions: Any, lower: Any, allowed: str) -> None:
    rules = [HttpIntention("web", "db", "deny", tuple(permissions)), *(HttpIntention(*one) for one in lower)]

    def passing(default: bool) -> list[str]:
        paths = ("/public", "/secret", "/other")
        return [path for path in paths if decide_request("web", "db", HttpRequest(path=path), rules, default).allowed]

    assert passing(True) == allowed.split()
    assert passing(False) == ["/public"] * (PUBLIC in permissions)


def test_allow_for_a_linked_datacenter_cancels_no_deny() -> None:
    rules = [HttpIntention("web", "db", "deny", (PUBLIC,), peer="east"), HttpIntention("web", "db", "deny")]
    assert decide_request("web", "db", HttpRequest(path="/public"), rules, True, Origin("east")).allowed
    assert not decide_request("web", "db", HttpRequest(path="/other"), rules, True, Origin("east")).allowed
