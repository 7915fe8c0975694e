"""A listener normalizes paths only if one of its rules reads them."""

from typing import Any

import pytest

from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import LISTENERS
from rostra.agent.proxies.xds.traffic import Inbound, Outbound, Traffic
from rostra.mesh.chain import Options, compile_chain
from rostra.mesh.kinds.intentions import intentions_of
from tests.support.agent.xds import AT, SNAPSHOT
from tests.support.mesh.extensions import authorization, defaults, script
from tests.support.mesh.jwt import KEY, local_keys, requiring, route
from tests.support.mesh_entries import all_http, by_key, entry, intentions, permission

SSO = entry("jwt-provider", "sso", JSONWebKeySet=local_keys(KEY))
DENY = intentions("api", web=[permission("deny", PathPrefix="/admin")])
EVERYTHING = permission("allow", PathPrefix="/")
LIMIT = {"RequestsPerSecond": 1}
AUTHORIZER = {"GrpcService": {"Target": {"URI": "127.0.0.1:9000"}}}
EDGE = entry("api-gateway", "edge", Listeners=[{"Name": "web", "Port": 80, "Protocol": "http"}])
INGRESS = entry("ingress-gateway", "edge", Listeners=[{"Port": 80, "Protocol": "http", "Services": [{"Name": "api"}]}])


def incoming(**settings: Any) -> Any:
    return entry("mesh", "mesh", HTTP={"Incoming": {"RequestNormalization": settings}})


def router(**match: Any) -> Any:
    return entry("service-router", "api", Routes=[{"Match": {"HTTP": match}, "Destination": {"NumRetries": 1}}])


def normalizes(traffic: Traffic) -> bool:
    compiled = Compiler().compile(SNAPSHOT, traffic)
    (listener,) = (body for (kind, _), body in compiled.resources.items() if kind == LISTENERS)
    return bool(listener["filter_chains"][0]["filters"][-1]["typed_config"].get("normalize_path"))


@pytest.mark.parametrize(
    ("entries", "wanted"),
    [
        ([], False),
        ([intentions("api", web=[permission("deny", Methods=["PUT"]), EVERYTHING])], False),
        ([SSO, intentions("api", web=[EVERYTHING | requiring("sso")])], False),
        ([entry("rate-limit", "api", InstanceLevel=LIMIT)], False),
        ([incoming(PathWithEscapedSlashesAction="KEEP_UNCHANGED")], False),
        ([DENY, incoming(InsecureDisablePathNormalization=True)], False),
        ([DENY], True),
        ([intentions("api", web=[permission("allow", PathRegex="/a.*")])], True),
        ([intentions("api", web=[permission("deny", Header=[{"Name": ":path", "Prefix": "/a"}])])], True),
        ([entry("rate-limit", "api", InstanceLevel={"Routes": [LIMIT | {"PathPrefix": "/a"}]})], True),
        ([defaults(script("-- nothing"))], True),
        ([defaults(authorization(AUTHORIZER))], True),
        ([incoming(MergeSlashes=True)], True),
        ([incoming(PathWithEscapedSlashesAction="UNESCAPE_AND_FORWARD")], True),
    ],
)
def test_sidecar_normalizes_only_for_a_rule_that_reads_the_path(entries: Any, wanted: bool) -> None:
    rules = tuple(rule for one in entries if "Sources" in one for rule in intentions_of(one))
    own = Inbound("api", {"protocol": "http"}, rules, by_key(*entries))
    assert normalizes(Traffic("connect-proxy", own, may_run_scripts=True)) == wanted


@pytest.mark.parametrize(
    ("entries", "wanted"),
    [
        ([INGRESS], False),
        ([INGRESS, router(Methods=["GET"])], False),
        ([INGRESS, router(PathPrefix="/a"), incoming(InsecureDisablePathNormalization=True)], True),
        ([EDGE, route("web")], False),
        ([EDGE, route("web", a={})], True),
        ([EDGE, route("web"), router(PathExact="/a")], True),
        (
            [EDGE, route("web"), entry("rate-limit", "edge", InstanceLevel={"Routes": [LIMIT | {"PathExact": "/a"}]})],
            True,
        ),
        ([EDGE, route("web"), defaults(authorization(AUTHORIZER, ProxyType="api-gateway")) | {"Name": "edge"}], True),
    ],
)
def test_gateway_normalizes_only_for_a_rule_that_reads_the_path(entries: Any, wanted: bool) -> None:
    known = by_key(all_http(), *entries)
    api = Outbound(compile_chain("api", known.get, Options("dc1", SNAPSHOT.trust_domain)).chain, {}, {})
    own = Inbound("edge", {"envoy_gateway_https_redirects": {"80": 443}}, (), known)
    assert normalizes(Traffic(entries[0]["Kind"], own, (api,), binds=(AT,))) == wanted
