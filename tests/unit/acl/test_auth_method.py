"""Validation and mapping of JWT claims. tests/e2e compares the messages with Consul's."""

from typing import Any

import pytest

from rostra.acl.auth_method import (
    BadMethod,
    LoginRejected,
    Settings,
    attributes,
    bound_name,
    check_binding,
    check_claims,
    read_settings,
)

NOW = 1_800_000_000


@pytest.mark.parametrize(
    ("claims", "why"),
    [
        ({}, "no issue time"),
        ({"exp": NOW - 61}, "expired"),
        ({"exp": NOW - 59}, ""),
        ({"nbf": NOW + 61, "exp": NOW + 90}, "not valid yet"),
        ({"nbf": NOW + 59, "exp": NOW + 90}, ""),
        ({"iat": NOW - 150 - 61}, "expired"),
        ({"iat": NOW - 150 - 59}, ""),
        ({"iat": NOW + 100, "nbf": NOW, "exp": NOW + 200}, "are the clocks right"),
        ({"exp": "soon"}, "exp is not a time"),
        ({"exp": True}, "exp is not a time"),
        ({"exp": float("nan")}, "exp is not a time"),
        ({"exp": 1e300}, "exp is not a time"),
    ],
)
def test_jwt_is_valid_only_within_its_lifetime(claims: dict[str, Any], why: str) -> None:
    if not why:
        check_claims(Settings(), claims, NOW)
        return
    with pytest.raises(LoginRejected, match=why):
        check_claims(Settings(), claims, NOW)


@pytest.mark.parametrize(
    ("audience", "bound", "why"),
    [
        ("a", ("a", "b"), ""),
        (["x", "b"], ("a", "b"), ""),
        ("x", ("a",), "does not match"),
        (None, ("a",), "does not match"),
        ("a", (), "no audiences are bound"),
        (None, (), ""),
        ([{"a": 1}], ("a",), "does not match"),
    ],
)
def test_jwt_of_another_issuer_or_audience_is_rejected(audience: Any, bound: tuple[str, ...], why: str) -> None:
    claims = {"exp": NOW, "aud": audience}
    if not why:
        check_claims(Settings(audiences=bound), claims, NOW)
        return
    with pytest.raises(LoginRejected, match=why):
        check_claims(Settings(audiences=bound), claims, NOW)


def test_claims_are_found_by_name_or_by_pointer_and_become_texts() -> None:
    settings = Settings(
        claims={"team": "team", "/a/b~1c": "deep", "/list/1": "second", "absent": "none", "n": "number", "on": "on"},
        lists={"groups": "groups", "team": "one", "no": "no"},
    )
    claims = {"team": "ops", "a": {"b/c": 1.0}, "list": [1, 2], "n": 7, "on": True, "groups": ["x", 3]}
    assert attributes(settings, claims) == {
        "value": {"team": "ops", "deep": "1", "second": "2", "number": "7", "on": "true"},
        "list": {"groups": ["x", "3"], "one": ["ops"]},
    }
    with pytest.raises(LoginRejected, match="unknown type"):
        attributes(Settings(claims={"a": "a"}), {"a": {"b": 1}})


def test_claim_values_are_not_interpolated_again() -> None:
    assert bound_name("${value.a}-$${value.b}", {"a": "${value.b}", "b": "x"}) == "${value.b}-${value.b}"


@pytest.mark.parametrize(
    ("bind_type", "name", "why"),
    [
        ("service", "${value.team}-db", ""),
        ("templated-policy", "builtin/dns", ""),
        ("templated-policy", "builtin/all", "invalid BindName"),
        ("service", "${value.x}", "unknown variable accessed: value.x"),
        ("service", "", "no BindName"),
        ("user", "x", 'unknown BindType "user"'),
    ],
)
def test_unsatisfiable_bind_name_is_refused(bind_type: str, name: str, why: str) -> None:
    settings = Settings(claims={"team": "team"})
    if not why:
        check_binding(settings, bind_type, name, {})
        return
    with pytest.raises(BadMethod, match=why):
        check_binding(settings, bind_type, name, {})


@pytest.mark.parametrize(
    "config",
    [
        {"JWTValidationPubKeys": "k" * 16_385},
        {"JWTValidationPubKeys": ["k"] * 200},
        {"JWTValidationPubKeys": [1]},
        {"JWKSURL": "http://x", "ClaimMappings": {"a": 1}},
        {"JWKSURL": "http://x", "ClockSkewLeeway": "1s"},
        {"JWKSURL": "http://x", "OIDCClientID": "of the other type"},
        {"JWKSURL": 7},
    ],
)
def test_settings_of_another_kind_or_size_are_refused(config: dict[str, Any]) -> None:
    with pytest.raises(BadMethod):
        read_settings("jwt", config)
