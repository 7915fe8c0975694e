"""The time limits and retries in the resources of every kind of proxy, including limits too long to wait for."""

import re
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import ROUTES, Compiled
from rostra.agent.proxies.xds.traffic import Inbound, Outbound, Traffic
from rostra.connect_proxy.gateway.snapshot import GatewaySnapshot
from rostra.connect_proxy.snapshot import Address, Endpoint
from rostra.mesh import gateways
from rostra.mesh.chain import compile_chain
from rostra.mesh.fields import Json
from tests.support.agent.site_upstreams import HERE, World
from tests.support.agent.xds import AT, SNAPSHOT
from tests.support.mesh.static_envoy import PROXIES, SIDECAR, compiled_for
from tests.support.mesh_entries import by_key, entry, intentions

EDGES = (gateways.API, gateways.INGRESS)
CALLERS = (SIDECAR, *EDGES)
PROTOCOLS = ("http", "http2", "grpc")
TIME = re.compile(r"[0-9.]+s")
#: The times that cannot end an exchange, by the end of their path.
HARMLESS = {
    "connect_timeout": "before an exchange",
    "transport_socket_connect_timeout": "before an exchange",
    "listener_filters_timeout": "before an exchange",
    "common_http_protocol_options.idle_timeout": "only between exchanges",
    "common_http_protocol_options.max_connection_duration": "Envoy lets the open exchanges finish",
    "connection_keepalive.interval": "detects a site that has vanished",
    "connection_keepalive.timeout": "detects a site that has vanished",
    "outlier_detection.interval": "no limit",
    "outlier_detection.base_ejection_time": "no limit",
    "outlier_detection.max_ejection_time": "no limit",
    "access_log_flush_interval": "no limit",
    "base_interval": "a pause before a retry",
    "max_interval": "a pause before a retry",
}
#: The limits of a listener for untrusted clients.
OF_UNTRUSTED = {"request_headers_timeout": "30s", "stream_idle_timeout": "3600s"}


def objects(value: Any, path: str = "") -> Iterator[tuple[str, Json]]:
    if isinstance(value, dict):
        yield path, value
        for key, item in value.items():
            yield from objects(item, f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for item in value:
            yield from objects(item, path)


def check_no_limit(compiled: Compiled, *, is_edge: bool = False) -> None:
    assert compiled.resources
    for (kind, name), body in compiled.resources.items():
        protos.encode(kind, body)
        allowed = OF_UNTRUSTED if is_edge or "exposed_path" in name else {}
        if body.get("traffic_direction") == "INBOUND":
            allowed = allowed | {"delayed_close_timeout": "1s"}
        for path, one in objects(body, name):
            times = {key: value for key, value in one.items() if isinstance(value, str) and TIME.fullmatch(value)}
            for key, value in times.items():
                assert value in ("0s", allowed.get(key)) or f"{path}.{key}".endswith(tuple(HARMLESS)), (path, key)
            # Where Envoy has a limit by default, it must be set.
            if one.get("@type", "").endswith(".HttpConnectionManager"):
                assert times.keys() >= {"stream_idle_timeout", "delayed_close_timeout"}, path
            if one.get("@type", "").endswith(".TcpProxy"):
                assert "idle_timeout" in times, path
            if path.endswith(".routes.route"):
                assert "timeout" in times, path


def mesh(protocol: str, general: Any = None, own: Any = None, resolver: Any = None, route: Any = None) -> Any:
    """Return entries with which every kind of proxy leads to `api`, and a router sends /routed there too."""
    expose = {"Paths": [{"Path": "/metrics", "ListenerPort": 8080}]}
    of_ingress = {"Port": 80, "Protocol": protocol, "Services": [{"Name": "api"}]}
    found = [
        entry("proxy-defaults", "global", Config={"protocol": protocol}, RouteDefaults=general),
        entry("service-defaults", "api", Expose=expose, RouteDefaults=own),
        entry("service-defaults", "outside", Destination={"Addresses": ["example.com", "192.0.2.1"], "Port": 80}),
        entry("service-resolver", "api", Subsets={"v1": {}}, **resolver or {}),
        intentions("api", api="allow"),
        entry("ingress-gateway", "ingress", Listeners=[of_ingress]),
        entry("terminating-gateway", "exit", Services=[{"Name": "api"}, {"Name": "outside"}]),
    ]
    if protocol == "tcp":
        found.append(entry("api-gateway", "edge", Listeners=[{"Name": "in", "Port": 80, "Protocol": "tcp"}]))
        return by_key(*found, entry("tcp-route", "all", Parents={"Name": "edge"}, Services=[{"Name": "api"}]))
    routed = {"Match": {"HTTP": {"PathPrefix": "/routed"}}, "Destination": {"Service": "api"} | (route or {})}
    return by_key(
        *found,
        entry("api-gateway", "edge", Listeners=[{"Name": "in", "Port": 80, "Protocol": "http"}]),
        entry("http-route", "all", Parents={"Name": "edge"}, Rules=[{"Services": [{"Name": "api"}]}]),
        entry("service-router", "api", Routes=[routed]),
    )


def some_mesh(chance: Random) -> Any:
    protocol = chance.choice(("tcp", *PROTOCOLS))
    hashing = {"Policy": "ring_hash", "HashPolicies": [{"SourceIP": True}]}
    resolver = chance.choice(({}, {"Failover": {"*": {"Service": "db"}}}, {"LoadBalancer": hashing}))
    route = chance.choice(({}, {"ServiceSubset": "v1"}, {"Mirror": {"Service": "db"}}, {"PrefixRewrite": "/"}))
    found = mesh(protocol, resolver=resolver, route=route)
    if protocol != "tcp" and chance.random() < 0.5:
        splits = [{"Weight": 50}, {"Weight": 50, "Service": "db"}]
        found |= by_key(entry("service-splitter", "api", Splits=splits))
    if chance.random() < 0.3:
        found |= by_key(entry("mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True}))
    return found


def routes_in(compiled: Compiled) -> list[Json]:
    tables = [body for (kind, _), body in compiled.resources.items() if kind == ROUTES]
    return [one for table in tables for host in table["virtual_hosts"] for one in host["routes"] if "route" in one]


def action_of(kind: str, entries: Any, *, is_grpc: bool = False) -> Json:
    """Return the action for a POST to /routed."""
    found = [one for one in routes_in(compiled_for(kind, entries)) if "/routed" in str(one["match"])]
    return found[0 if is_grpc and "application/grpc" in str(found[0]["match"]) else -1]["route"]


@pytest.mark.parametrize("seed", range(16))
@pytest.mark.parametrize("kind", PROXIES)
def test_no_proxy_limits_the_time_of_an_exchange_by_default(kind: str, seed: int) -> None:
    compiled = compiled_for(kind, some_mesh(Random(seed)))
    assert compiled.problems == []
    check_no_limit(compiled, is_edge=kind in EDGES)


@pytest.mark.parametrize("protocol", ["tcp", *PROTOCOLS])
def test_path_to_another_site_has_no_time_limit(protocol: str) -> None:
    world: Any = World()
    entries = mesh(protocol, resolver={"Failover": {"*": {"Datacenters": ["dc2", "dc3"]}}})
    chain, _ = Sites(world, HERE, "caller").extended(compile_chain("api", entries.get, HERE).chain)
    traffic = Traffic(SIDECAR, Inbound("web", {}, (), entries), (Outbound(chain, {}, {}, Address("127.0.0.1", 1)),))
    compiled = Compiler().compile(SNAPSHOT, traffic)
    assert any("dc3" in name for _, name in compiled.resources)
    check_no_limit(compiled)


def test_mesh_gateway_has_no_time_limit() -> None:
    gateway = GatewaySnapshot("gateway", (AT,), servers=(Endpoint("10.0.0.2", 8300),))
    traffic = Traffic("mesh-gateway", Inbound("gateway", {}, (), {}), mesh_gateway=gateway)
    check_no_limit(Compiler().compile(SNAPSHOT, traffic))


@pytest.mark.parametrize("seed", range(16))
@pytest.mark.parametrize("kind", PROXIES)
def test_only_a_counted_route_of_the_first_proxy_repeats_a_delivered_request(kind: str, seed: int) -> None:
    undelivered = {"connect-failure", "refused-stream", "reset-before-request", "retriable-headers"}
    for route in routes_in(compiled_for(kind, some_mesh(Random(seed)))):
        policy = route["route"].get("retry_policy", {"retry_on": "connect-failure"})
        conditions = set(policy["retry_on"].split(","))
        assert "hedge_policy" not in route["route"]
        if "rostra.repeats" in route.get("typed_per_filter_config", ()):
            assert kind in CALLERS
            assert conditions == undelivered | {"reset"}
            assert "GET|HEAD|OPTIONS" in str(route["match"])
        else:
            assert conditions <= undelivered
            assert all(one["string_match"] == {"exact": "1"} for one in policy.get("retriable_headers", ()))


@pytest.mark.parametrize("seed", range(24))
def test_route_overrides_resolver_then_service_then_mesh(seed: int) -> None:
    chance = Random(seed)
    levels: dict[str, Json] = {"route": {}, "resolver": {}, "own": {}, "general": {}}
    wanted: Json = {"RequestTimeout": "0s", "IdleTimeout": None, "NumRetries": 6}
    for number, (level, settings) in reversed([*enumerate(levels.items(), 1)]):
        for field in ("RequestTimeout",) if level == "resolver" else wanted:
            if chance.random() < 0.6:
                continue
            if field == "NumRetries":
                settings[field] = wanted[field] = number
            else:
                settings[field] = chance.choice((f"{number}s", f"{number}s", "-1s"))
                wanted[field] = settings[field].replace("-1s", "0s")
    for kind in CALLERS:
        action = action_of(kind, mesh("http", **levels))
        assert action["timeout"] == wanted["RequestTimeout"]
        assert action.get("idle_timeout") == wanted["IdleTimeout"]
        assert action["retry_policy"]["num_retries"] == wanted["NumRetries"]


def test_retry_settings_of_a_route_replace_all_of_a_default() -> None:
    general = {"RetryOn": ["5xx"], "RetryOnStatusCodes": [429]}
    assert "5xx" in action_of(SIDECAR, mesh("http", general))["retry_policy"]["retry_on"]
    policy = action_of(SIDECAR, mesh("http", general, route={"NumRetries": 3}))["retry_policy"]
    assert "5xx" not in policy["retry_on"]
    assert "retriable_status_codes" not in policy
    assert "retry_policy" not in action_of(SIDECAR, mesh("http", general, own={"NumRetries": 0}))


@pytest.mark.parametrize("protocol", ["http2", "grpc"])
def test_grpc_call_has_the_timeout_of_its_service_but_not_that_of_the_mesh(protocol: str) -> None:
    general = {"RequestTimeout": "15s", "IdleTimeout": "5m"}
    call = action_of(SIDECAR, mesh(protocol, general), is_grpc=True)
    assert call["timeout"] == "0s"
    assert call["idle_timeout"] == "300s"
    assert call["max_stream_duration"] == {"grpc_timeout_header_max": "0s"}
    assert action_of(SIDECAR, mesh(protocol, general, {"RequestTimeout": "9s"}), is_grpc=True)["timeout"] == "9s"


def test_other_request_to_an_http2_service_has_the_timeout_of_the_mesh() -> None:
    assert action_of(SIDECAR, mesh("http2", {"RequestTimeout": "15s"}))["timeout"] == "15s"


def test_long_request_timeout_extends_the_idle_timeout_of_a_gateway() -> None:
    entries = mesh("http", route={"RequestTimeout": "2h"})
    assert {action_of(kind, entries)["idle_timeout"] for kind in EDGES} == {"7200s"}
    assert "idle_timeout" not in action_of(SIDECAR, entries)
