"""Closing the denied connections that Envoy reports, and the setting `proxy.tcp_engine`."""

import json
from typing import Any

import pytest
from msgspec.structs import replace

from rostra.acl.intention import KEEP
from rostra.acl.permission import HttpIntention
from rostra.agent.proxies.supervision import connection_rules
from rostra.agent.proxies.supervision.connection_rules import FORGET_S, Authorizer, Cause, Configuration, parse_reports
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.filters.open_connections import Chain, protections_of
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.traffic import Inbound, Setting, Traffic
from rostra.agent.registration.proxy_choice import divide, with_tcp_engine
from rostra.connect_proxy.hot_restart import DRAIN_S
from rostra.connect_proxy.snapshot import Address, Leaf, NamedPort, ProxySnapshot, Site, port_server_name

AT = Address("10.0.0.1", 21000)
SNAPSHOT = ProxySnapshot("p", "db", "td.consul", "dc1", Leaf("a leaf", "its key"), ("a root",), AT, Address("::1", 80))
ENDS = ("10.0.0.1", 21000), ("fd00::2", 40000)
INBOUND = Chain("p", "db", "db", "inbound", "in")
OUTBOUND = Chain("p", "db", "", "outbound", "out")
EAST = Site("east", "east.consul", "dc1", True, ("a root",))
JWT = {"Providers": [{"Name": "Okta", "VerifyClaims": [{"Path": ["role"], "Value": "admin"}]}]}


def uri(service: str, trust_domain: str = "td.consul") -> str:
    return f"spiffe://{trust_domain}/ns/default/dc/dc1/svc/{service}"


def report(chain: Chain = INBOUND, **fields: Any) -> list[Any]:
    return [{"chain": chain.encode(), "local": "10.0.0.1:21000", "remote": "[fd00::2]:40000"} | fields]


def configured(*intentions: HttpIntention, kind: str = "connect-proxy", **fields: Any) -> Configuration:
    snapshot = replace(SNAPSHOT, **{"default_allow": True} | fields)
    own = Inbound("db", {}, intentions, {}, snapshot.sites, snapshot.exported_to)
    return Configuration(snapshot, Traffic(kind, own), {"in": False, "out": False})


def denying(drain_ms: int = 0) -> Configuration:
    return configured(HttpIntention("batch", "db", "deny", drain_ms=drain_ms))


def authorizer_of(current: Configuration | None, why_closed: str = "") -> Authorizer:
    return Authorizer(lambda proxy_id: current, lambda chain: why_closed)


def test_only_inbound_connections_of_the_denied_caller_are_closed() -> None:
    authorizer = authorizer_of(denying())
    assert not authorizer.denied(report(caller=uri("web")) + report(OUTBOUND, callee=uri("batch")), 0)
    assert authorizer.denied(report(caller=uri("batch")), 0) == {ENDS: Cause("p", "denied by batch => db", "batch")}


def test_drain_time_counts_from_the_first_denied_report_and_restarts_after_an_allow() -> None:
    current = {"p": denying(5000)}
    batch = report(caller=uri("batch"))
    authorizer = Authorizer(current.get, lambda chain: "")
    assert [bool(authorizer.denied(batch, now_s)) for now_s in (10, 14.9, 15, 16)] == [False, False, True, True]
    current["p"] = configured()
    assert not authorizer.denied(batch, 17)
    current["p"] = denying(5000)
    assert [bool(authorizer.denied(batch, now_s)) for now_s in (18, 23)] == [False, True]
    authorizer.forget({"p"}, 23 + FORGET_S)
    assert not authorizer.denied(batch, 100)


def test_late_report_does_not_extend_the_drain_time() -> None:
    authorizer = authorizer_of(denying(5000)._replace(compiled_s=10))
    batch = report(caller=uri("batch"))
    assert [bool(authorizer.denied(batch, now_s)) for now_s in (11.5, 14.9, 15)] == [False, False, True]


def test_keep_leaves_connections_open_unless_too_many_callers_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    authorizer = authorizer_of(denying(KEEP))
    batch = report(caller=uri("batch"))
    assert not any(authorizer.denied(batch, now_s) for now_s in (0, 1e9))
    monkeypatch.setattr(connection_rules, "DRAINING_MAX", 0)
    assert authorizer.denied(batch, 1e9)


@pytest.mark.parametrize("fields", [{"sites": (EAST,), "blocked": (uri("api", "east.consul"),)}, {}])
def test_local_deny_or_removed_link_closes_the_dialed_socket(fields: Any) -> None:
    call = report(OUTBOUND, callee=uri("API", "east.consul"), **{"from": "10.0.0.1:1", "to": "10.0.0.2:2"})
    assert not authorizer_of(configured(sites=(EAST,))).denied(call, 0)
    assert list(authorizer_of(configured(**fields)).denied(call, 0)) == [(("10.0.0.1", 1), ("10.0.0.2", 2))]


def test_removal_of_an_export_or_link_closes_its_connections() -> None:
    def reasons(**fields: Any) -> list[str]:
        authorizer = authorizer_of(configured(HttpIntention("web", "db", "allow", peer="east"), **fields))
        return [one.reason for one in authorizer.denied(report(caller=uri("web", "east.consul")), 0).values()]

    assert reasons(sites=(EAST,), exported_to=("east",)) == []
    assert reasons(sites=(EAST,)) == ["not exported"]
    assert reasons() == ["wrong_trust_domain"]


@pytest.mark.parametrize(
    ("action", "rule", "fields", "is_closed"),
    [
        ("deny", {"HTTP": {"PathPrefix": "/a"}}, {}, True),
        ("deny", {"HTTP": {"PathPrefix": "/a"}}, {"path": "/b"}, False),
        ("deny", {"HTTP": {"Methods": ["POST"]}}, {}, False),
        ("deny", {"HTTP": {"Header": [{"Name": "x", "Present": True, "Invert": True}]}}, {}, False),
        ("allow", {"HTTP": {"PathExact": "/a", "Header": [{"Name": "x", "Exact": "1"}]}}, {}, False),
        ("allow", {"HTTP": {"PathExact": "/b", "Header": [{"Name": "x", "Exact": "1"}]}}, {}, True),
        ("allow", {"HTTP": {}, "JWT": JWT}, {}, True),
        ("allow", {"HTTP": {}, "JWT": JWT}, {"tries": 0}, False),
        ("allow", {"HTTP": {}, "JWT": JWT}, {"jwt": ' {"jwt_payload_okta":{"role":"admin"}}'}, False),
        ("allow", {"HTTP": {}, "JWT": JWT}, {"jwt": ' {"jwt_payload_okta":{"role":"guest"}}'}, True),
        ("allow", {"HTTP": {}, "JWT": JWT}, {"jwt": ' {"jwt_payload_okta":{"ro'}, False),
    ],
)
def test_stream_is_closed_only_if_its_report_shows_that_it_is_denied(action, rule, fields, is_closed) -> None:
    rules = HttpIntention("web", "db", "deny", ({"Action": action, **rule},))
    authorizer = authorizer_of(configured(rules, default_allow=action == "deny"))
    request = {"caller": uri("web"), "method": "GET", "path": "/a", "jwt": " -", "tries": 1} | fields
    assert bool(authorizer.denied(report(INBOUND._replace(is_http=True), **request), 0)) == is_closed
    assert authorizer.denied(report(caller=uri("web")), 0)


@pytest.mark.parametrize(("path", "is_closed"), [("/public", False), ("/other", True)])
def test_stream_that_no_allow_matches_is_closed_by_a_wildcard_deny(path, is_closed) -> None:
    allows = HttpIntention("web", "db", "deny", ({"Action": "allow", "HTTP": {"PathExact": "/public"}},))
    authorizer = authorizer_of(configured(allows, HttpIntention("*", "*", "deny")))
    request = {"caller": uri("web"), "method": "GET", "path": path, "jwt": " -", "tries": 1}
    assert bool(authorizer.denied(report(INBOUND._replace(is_http=True), **request), 0)) == is_closed


@pytest.mark.parametrize(
    ("kind", "callee", "is_closed"),
    [("connect-proxy", None, True), ("connect-proxy", uri("api"), False), ("ingress-gateway", uri("api"), True)],
)
def test_removed_chain_closes_the_connections_to_which_no_intention_applies(kind, callee, is_closed) -> None:
    authorizer = authorizer_of(configured(kind=kind))
    call = report(OUTBOUND._replace(id="removed"), callee=callee)
    assert not authorizer.denied(call, 0)
    assert bool(authorizer.denied(call, DRAIN_S)) == is_closed


@pytest.mark.parametrize("caller", [None, "", "-"])
def test_connection_in_its_handshake_stays_open(caller: str | None) -> None:
    assert not authorizer_of(denying()).denied(report(caller=caller), 0)


@pytest.mark.parametrize("caller", [f"{uri('batch')},{uri('web')}", uri("web") + "\n{}"])
def test_caller_without_one_valid_identity_is_closed(caller: str | None) -> None:
    assert authorizer_of(denying()).denied(report(caller=caller), 0) == {ENDS: Cause("p", "not_a_service")}


def test_refused_token_closes_everything_but_a_missing_configuration_nothing() -> None:
    for one in (report(OUTBOUND), report(caller=uri("web"))):
        assert list(authorizer_of(None, "refused").denied(one, 0)) == [ENDS]
        assert not authorizer_of(None).denied(one, 0)


@pytest.mark.parametrize("bad", [b"", b'ocal":1}', b"[]", b"{}", b"\xff", b'{"chain":"zz"}', b'{"chain":[]}'])
@pytest.mark.parametrize("path", [b"/", b"/\xff", rb"/\\1\377"])
def test_malformed_line_or_path_does_not_hide_a_connection(bad: bytes, path: bytes) -> None:
    line = json.dumps(report(path="PATH")[0]).encode().replace(b"PATH", path)
    assert list(authorizer_of(None, "refused").denied(parse_reports(bad + b"\n" + line), 0)) == [ENDS]


@pytest.mark.parametrize(
    ("tcp_engine", "config", "builtin_and_envoy"),
    [
        ("builtin", {}, (True, False)),
        ("builtin", {"engine": "envoy"}, (False, True)),
        ("envoy", {}, (False, True)),
        ("envoy", {"engine": "other"}, (False, True)),
        ("envoy", {"engine": "builtin"}, (True, False)),
    ],
)
def test_engine_of_a_sidecar_overrides_the_setting(tcp_engine: str, config: Any, builtin_and_envoy: Any) -> None:
    proxy = with_tcp_engine({"config": config, "upstreams": [{"destination_name": "db"}]}, tcp_engine)
    assert divide("connect-proxy", proxy, False)[:2] == builtin_and_envoy


@pytest.mark.parametrize(("fifo", "changed"), [("../fifo", {"extensions", "routes"}), ("", {"listeners"})])
def test_deny_changes_no_listener_whose_connections_are_reported(fifo: str, changed: set[str]) -> None:
    def resources(action: str) -> dict[tuple[str, str], Any]:
        own = Inbound("db", {}, (HttpIntention("batch", "db", action),), {})
        snapshot = replace(SNAPSHOT, ports=(NamedPort(port_server_name("admin"), 81),))
        setting = Setting(flow_log="../flows", connections_log=fifo)
        made = Compiler().compile(snapshot, Traffic("connect-proxy", own, setting=setting))
        assert not made.problems
        return made.resources

    before = resources("allow")
    after = resources("deny")
    assert {key[0] for key in after if after[key] != before[key]} == {"secrets", *changed}
    assert all(protos.encode(key[0], body).data for key, body in after.items())


def test_new_authorization_server_closes_connections_but_its_timeout_does_not() -> None:
    def with_server(**target: str) -> Configuration:
        extension = {"Name": "builtin/ext-authz", "Arguments": {"Config": {"GrpcService": {"Target": target}}}}
        own = Inbound("db", {}, (), {("service-defaults", "db"): {"EnvoyExtensions": (extension,)}})
        return configured()._replace(traffic=Traffic("connect-proxy", own))

    first = with_server(URI="127.0.0.1:1")
    protections = protections_of(first.traffic.own.extensions("connect-proxy"), "inbound", False)
    checked = report(INBOUND._replace(protections=protections), caller=uri("web"))
    assert authorizer_of(first).denied(report(caller=uri("web")), 0)
    assert not authorizer_of(first).denied(report(OUTBOUND), 0)
    assert not authorizer_of(with_server(URI="127.0.0.1:1", Timeout="2s")).denied(checked, 0)
    assert authorizer_of(with_server(URI="127.0.0.1:2")).denied(checked, 0)
