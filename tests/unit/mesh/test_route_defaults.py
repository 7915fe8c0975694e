"""`RouteDefaults`: its validation, lint warnings, feature level, and place in a discovery chain."""

from typing import Any

import pytest

from rostra.mesh.chain import Options, chain_part, compile_chain
from rostra.mesh.entries import decode, field_of_level_12
from rostra.mesh.lint import remarks
from tests.support.mesh_entries import all_http, by_key, entry

KINDS = [("proxy-defaults", "global"), ("service-defaults", "api")]


def resolver_of(*entries: Any, peer: str = "") -> tuple[Any, list[str]]:
    compiled = compile_chain("api", by_key(*map(chain_part, entries)).get, Options("dc1", peer=peer))
    node = compiled.chain["StartNode"]
    return compiled.chain["Nodes"][node]["Resolver"], [one for one in compiled.reasons[node] if "routes" in one]


@pytest.mark.parametrize(("kind", "name"), KINDS)
def test_route_defaults_need_feature_level_12(kind: str, name: str) -> None:
    stored = entry(kind, name, RouteDefaults={"NumRetries": 0})
    assert field_of_level_12(stored) == "RouteDefaults"
    assert stored["RouteDefaults"] == {"NumRetries": 0}


@pytest.mark.parametrize(("kind", "name"), KINDS)
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"PerTryTimeout": "1s"}, "set it on a route"),
        ({"RequestTimeot": "1s"}, "RequestTimeout"),
        ({"RequestTimeout": 15}, "RequestTimeout: 15ns is below 1ms; a number means nanoseconds, so write a unit"),
        ({"IdleTimeout": "999us"}, "is below 1ms"),
        ({"RetryOn": ["always"]}, "invalid retry condition"),
    ],
)
def test_invalid_route_defaults_are_refused(kind: str, name: str, given: Any, message: str) -> None:
    _, (error,) = decode({"Kind": kind, "Name": name, "RouteDefaults": given})
    assert message in str(error)


def test_lint_warns_of_retries_without_a_condition() -> None:
    own = entry("service-defaults", "api", Protocol="http", RouteDefaults={"NumRetries": 3})
    (warning,) = remarks(own, by_key(own).get)
    assert str(warning) == "RouteDefaults: without RetryOn, only requests that reached no instance are retried"


def test_lint_warns_of_route_defaults_only_for_a_tcp_service() -> None:
    own = entry("service-defaults", "api", RouteDefaults={"RequestTimeout": "1s"})
    assert [one.path for one in remarks(own, by_key(own).get)] == [("RouteDefaults",)]
    assert list(remarks(own, by_key(own, all_http()).get)) == []
    general = entry("proxy-defaults", "global", RouteDefaults={"RequestTimeout": "15s"})
    assert list(remarks(general, by_key(general).get)) == []


def test_chain_explains_which_entry_sets_each_default() -> None:
    everything = {"RequestTimeout": "15s", "IdleTimeout": "5m", "RetryOn": ["5xx"]}
    general = entry("proxy-defaults", "global", Config={"protocol": "http"}, RouteDefaults=everything)
    own = entry("service-defaults", "api", RouteDefaults={"RequestTimeout": "1m", "NumRetries": 0})
    resolver, reasons = resolver_of(general, own, entry("service-resolver", "api", RequestTimeout="2m"))
    assert resolver["RouteDefaults"] == own["RouteDefaults"]
    assert reasons == [
        "service-defaults/api sets NumRetries for routes that do not",
        "proxy-defaults/global sets IdleTimeout for routes that do not",
    ]


def test_defaults_of_a_peers_whole_mesh_do_not_apply_to_its_callers() -> None:
    general = entry("proxy-defaults", "global", Config={"protocol": "http"}, RouteDefaults={"RetryOn": ["5xx"]})
    resolver, reasons = resolver_of(general, peer="eu")
    assert "RouteDefaults" not in resolver
    assert reasons == []


def test_redirected_request_has_the_defaults_of_its_final_service() -> None:
    own = entry("service-defaults", "api", RouteDefaults={"RequestTimeout": "1s"})
    other = entry("service-defaults", "db", RouteDefaults={"IdleTimeout": "2s"})
    resolver, _ = resolver_of(all_http(), own, other, entry("service-resolver", "api", Redirect={"Service": "db"}))
    assert resolver["RouteDefaults"] == other["RouteDefaults"]


@pytest.mark.parametrize("timeout", ["1ms", 0, -1, 15_000_000_000])
def test_route_defaults_accept_a_millisecond_and_no_timeout(timeout: str | int) -> None:
    _, errors = decode({"Kind": "proxy-defaults", "Name": "global", "RouteDefaults": {"RequestTimeout": timeout}})
    assert not errors
