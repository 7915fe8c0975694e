"""Entries that Envoy would refuse are refused when they are written."""

import json
from base64 import b64encode
from typing import Any

import pytest

from rostra.agent.entries.validation import errors_of_new_write, read_entry
from rostra.mesh.expressions import error_in, widened
from rostra.mesh.kinds.extensions import EXT_AUTHZ
from rostra.mesh.lint import remarks
from rostra.wire.values.pattern import literal_prefix, whole_pattern
from tests.support.mesh.jwt import KEY, local_keys
from tests.support.mesh_certs import MeshCA
from tests.support.mesh_entries import entry


def to(**destination: Any) -> Any:
    return {"Kind": "service-router", "Routes": {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": destination}}


LISTENER = {"Name": "a", "Port": 1, "Protocol": "http"}
RING = {"Policy": "ring_hash", "RingHashConfig": {"MinimumRingSize": 9, "MaximumRingSize": 8}}


@pytest.mark.parametrize(
    ("given", "told"),
    [
        (to(PerTryTimeout="5s", RequestTimeout="5s", NumRetries=2), "RequestTimeout of 5s: 3 tries of 5s take 15s"),
        (to(PerTryTimeout="20s"), "requires a RequestTimeout"),
        (to(RequestHeaders={"Set": {"Host": "a"}}), "cannot be changed"),
        (to(ResponseHeaders={"Remove": [""]}), "not a valid header name"),
        (to(RequestHeaders={"Add": {"a": "b\r\nc: d"}}), "control character"),
        (to(PrefixRewrite="/\n"), "is not a valid path"),
        ({"Kind": "service-resolver", "LoadBalancer": RING}, "must be in order"),
        ({"Kind": "api-gateway", "Listeners": LISTENER | {"TLS": {"MinVersion": "TLSv1_3"}}}, "plain text"),
        ({"Kind": "ingress-gateway", "TLS": {"TLSMaxVersion": "TLSv1_1"}}, "less than"),
        ({"Kind": "ingress-gateway", "TLS": {"CipherSuites": ["RC4"]}}, "unsupported cipher suite"),
        ({"Kind": "jwt-provider", "JSONWebKeySet": {"Local": {"JWKS": "e30="}}}, "no set of keys"),
        ({"Kind": "jwt-provider", "JSONWebKeySet": {"Remote": {"URI": "https://a:99999/"}}}, "no valid port"),
    ],
)
def test_entry_that_envoy_rejects_is_refused(given: Any, told: str) -> None:
    (fault,) = read_entry(given | {"Name": "api"}).errors
    assert told in fault.message


def router(expression: str) -> Any:
    return entry("service-router", "api", Routes={"Match": {"HTTP": {"PathRegex": expression}}})


def provider(**fields: Any) -> Any:
    return entry("jwt-provider", "idp", **{"JSONWebKeySet": local_keys(KEY)} | fields)


def remote(uri: str = "https://a", **trusted: str) -> Any:
    cluster = {"TLSCertificates": {"TrustedCA": trusted}} if trusted else None
    return provider(JSONWebKeySet={"Remote": {"URI": uri, "JWKSCluster": cluster}})


def with_key(**key: str) -> Any:
    return provider(JSONWebKeySet={"Local": {"JWKS": b64encode(json.dumps({"keys": [key]}).encode()).decode()}})


CHECK = {"GrpcService": {"Target": {"URI": ":1"}}, "AllowedHeaders": {"SafeRegex": r"a\777"}}
ADDED = [{"Add": {f"x-{i}-{j}": "1" for j in range(32)}} for i in range(32)]
PAIR = MeshCA().leaf("api")


@pytest.mark.parametrize(
    ("given", "told"),
    [
        (router(r"/[\x{4e00}-\x{9fa5}]+"), r"[\x{4e00}-\x{9fa5}] at character 2 is not supported"),
        (router(r"/\\x{43e}\x{43e}"), "at character 10 is not supported"),
        (router(r"\x{43e}"), "(at Routes[0].Match.HTTP.PathRegex)"),
        (
            entry("http-route", "a", Rules={"Matches": {"Path": {"Match": "regex", "Value": r"\x{100}"}}}),
            "(at Rules[0].Matches[0].Path.Value)",
        ),
        (
            entry("service-defaults", "a", EnvoyExtensions={"Name": EXT_AUTHZ, "Arguments": {"Config": CHECK}}),
            "(at EnvoyExtensions[0].Arguments.Config.AllowedHeaders[0].SafeRegex)",
        ),
        (entry("http-route", "a", Rules={"Filters": {"Headers": ADDED}, "Services": {"Name": "a"}}), "1000 headers"),
        (with_key(kty="RSA", n="AQAB", e="AQAB"), "n must be a modulus"),
        (with_key(kty="EC", x="AQ", y="AQ"), "must be a point"),
        (with_key(kty="oct", k="AQAB", alg="RS256"), "alg must be"),
        (remote("https://a,b/"), "must have a host name"),
        (remote(InlineString=PAIR.cert_pem[:200]), "complete certificates"),
        (provider(Forwarding={"HeaderName": "Host"}), "must not be Host"),
        (
            entry("inline-certificate", "a", Certificate=PAIR.cert_pem + PAIR.cert_pem[:200], PrivateKey=PAIR.key_pem),
            "incomplete or damaged",
        ),
    ],
)
def test_new_value_that_envoy_rejects_is_refused_and_a_stored_one_is_kept(given: Any, told: str) -> None:
    assert read_entry(given).errors == []
    (error,) = errors_of_new_write(given)
    assert told in str(error)
    assert errors_of_new_write(given | {"Meta": {"another": "change"}}, given) == []


def test_stored_expression_does_not_excuse_another() -> None:
    assert errors_of_new_write(router(r"\x{43f}"), router(r"\x{43e}"))


@pytest.mark.parametrize("expression", ["/отчёты/.*", "[а-я]+", r"\pL\xff", r"\Q\x{43e}"])
def test_expression_that_envoy_compiles_is_accepted(expression: str) -> None:
    assert errors_of_new_write(router(expression)) == []


@pytest.mark.parametrize(("expression", "position"), [("/a(b)(c", 6), ("/[)]a)", 6), (r"\\y\y", 4), ("/a[z-a]", 4)])
def test_syntax_error_has_its_position(expression: str, position: int) -> None:
    (error,) = read_entry(router(expression)).errors
    assert error.message.endswith(f"at character {position}")


@pytest.mark.parametrize(
    ("expression", "covered", "spared"),
    [
        (r"/a/\x{43e}", "/a/%d0%be", "/a/o"),
        (r"/[a\x{400}-\x{4ff}]+", "/aя", "/b"),
        (r"(?i)/\x{212a}", "/k", "/a"),
        (r"/[^a\x{43e}]", "/b", "/ab"),
    ],
)
def test_widened_expression_covers_the_original_and_spares_other_ascii(
    expression: str, covered: str, spared: str
) -> None:
    matches = whole_pattern(widened(expression))
    assert error_in(widened(expression)) == ""
    assert matches(covered)
    assert not matches(spared)


@pytest.mark.parametrize(
    ("expression", "prefix"),
    [("^/a/(b|c)", "/a/"), ("/a|/b", ""), ("/a[(]|/b", ""), ("/ab*", "/a"), ("/ab(?i)*", "/a"), ("(?i)/a", "")],
)
def test_literal_prefix_begins_every_match(expression: str, prefix: str) -> None:
    assert literal_prefix(expression) == prefix


@pytest.mark.parametrize(
    ("expression", "count"), [("[а-я]", 1), (r"\pL", 1), ("(?i)я", 1), ("(?i)[a-z]", 0), ("я+", 0)]
)
def test_expression_that_relies_on_unicode_gets_a_warning(expression: str, count: int) -> None:
    assert sum("matches bytes" in one.message for one in remarks(router(expression), {}.get)) == count
