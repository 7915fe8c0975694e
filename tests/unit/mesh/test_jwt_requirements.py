"""Errors and warnings about JWT requirements, and the removal of tokens from logs."""

from typing import Any

import pytest

from rostra.mesh.entries import decode, lines
from rostra.mesh.lint import remarks
from rostra.mesh.log_redaction import without_tokens
from tests.support.mesh_entries import all_http, by_key, entry, intentions, permission


def rule(action: str = "allow", is_open: bool = False, **claim: Any) -> Any:
    provider = {"Name": "sso", "VerifyClaims": [{"Path": ["scope"], **claim}]}
    return permission(action, Methods=["GET"]) | {"JWT": {"Providers": [provider], "AllowPreflight": is_open}}


def everywhere(**claim: Any) -> list[Any]:
    """Return an entry for each place that can have a JWT requirement."""
    jwt = {"JWT": rule(**claim)["JWT"]}
    listener = {"Name": "a", "Port": 80, "Protocol": "http"}
    return [
        intentions("api", web=[rule(**claim)]),
        entry("service-intentions", "api", Sources={"Name": "web", "Action": "allow"}, **jwt),
        *(entry("api-gateway", "edge", Listeners=listener | {name: jwt}) for name in ("Default", "Override")),
        entry("http-route", "r", Rules={"Filters": jwt}),
        entry("http-route", "r", Rules={"Services": {"Name": "api", "Filters": jwt}}),
    ]


def warnings(one: Any) -> str:
    return lines(remarks(one, by_key(all_http()).get))


@pytest.mark.parametrize(
    ("given", "error"),
    [
        (rule(Word="a", Value="a"), "not both"),
        (rule(Word="a b"), "one word"),
        (rule(Word=""), "one word"),
        (rule("deny", True), "cannot be used in a deny"),
    ],
)
def test_invalid_requirement_is_refused(given: Any, error: str) -> None:
    written = {"Kind": "service-intentions", "Name": "api", "Sources": {"Name": "web", "Permissions": given}}
    assert error in lines(decode(written).errors)


def test_rules_that_miss_their_requests_get_a_warning() -> None:
    for one in (*everywhere(Value="a"), *everywhere(Path=["scp"], Value="a")):
        assert "use Word" in warnings(one)
    assert not any("use Word" in warnings(one) for one in everywhere(Word="a"))
    assert "add OPTIONS" in warnings(intentions("api", web=[rule(is_open=True)]))
    assert "only a string" in warnings(intentions("api", web=[rule(Word=str(2**53))]))


@pytest.mark.parametrize(
    ("text", "logged"),
    [
        ("/?access_token=opaque&a=1", "/?access_token=REDACTED&a=1"),
        ("/?next=%2F%3Ft%3DeyJhbGciOiJFUzI1NiJ9%2Ee30%2Eabc&a", "/?next=%2F%3Ft%3DREDACTED&a"),
        ("/?t=eyJhbGciOiJFUzI1NiJ9.eyJzd", "/?t=REDACTED"),
        ("/surveyJavascriptResultsPage.html", "/surveyJavascriptResultsPage.html"),
    ],
)
def test_tokens_are_removed_from_urls(text: str, logged: str) -> None:
    assert set(without_tokens({"path": text, "REQ(REFERER)": text}).values()) == {logged}
