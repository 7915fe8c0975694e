"""Closing the denied connections that Envoy reports, and the setting `proxy.tcp_engine`."""

from __future__ import annotations

import errno
import json
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from rostra.acl.intention import KEEP
from rostra.acl.permission import HttpIntention
from rostra.agent.envoy import sockets
from rostra.agent.proxies import denied_connections
from rostra.agent.proxies.denied_connections import FORGET_S, Authorizer, Cause
from rostra.agent.registration.proxy_choice import divide, with_tcp_engine
from rostra.agent.xds import protos
from rostra.agent.xds.resources import Compiler
from rostra.agent.xds.traffic import Inbound, Traffic
from rostra.connect_proxy.snapshot import Address, Leaf, NamedPort, ProxySnapshot, Rule, Site, port_server_name

AT = Address("10.0.0.1", 21000)
SNAPSHOT = ProxySnapshot("p", "db", "td.consul", "dc1", Leaf("a leaf", "its key"), ("a root",), AT, Address("::1", 80))
ENDS = ("10.0.0.1", 21000), ("fd00::2", 40000)


def uri(service: str, trust_domain: str = "td.consul") -> str:
    return f"spiffe://{trust_domain}/ns/default/dc/dc1/svc/{service}"


def line(**fields: Any) -> bytes:
    report = {"proxy": b"p".hex(), "local": "10.0.0.1:21000", "remote": "[fd00::2]:40000"} | fields
    return json.dumps(report).encode() + b"\n"


def denying(drain_ms: int = 0) -> ProxySnapshot:
    return replace(SNAPSHOT, default_allow=True, intentions=(Rule("batch", "deny", 9, "id", "db", drain_ms),))


def authorizer_of(snapshots: dict[str, ProxySnapshot], *refused: str) -> Authorizer:
    return Authorizer(snapshots.get, refused.__contains__, lambda proxy_id: True)


def test_only_inbound_connections_of_the_denied_caller_are_closed() -> None:
    authorizer = authorizer_of({"p": denying()})
    assert not authorizer.denied(line(caller=uri("web")) + line(), 0)
    assert authorizer.denied(line(caller=uri("batch")), 0) == {ENDS: Cause("p", "denied by batch => db", "batch")}


def test_drain_time_counts_from_the_first_denied_report_and_restarts_after_an_allow() -> None:
    snapshots = {"p": denying(5000)}
    report = line(caller=uri("batch"))
    authorizer = authorizer_of(snapshots)
    assert [bool(authorizer.denied(report, now_s)) for now_s in (10, 14.9, 15, 16)] == [False, False, True, True]
    snapshots["p"] = replace(SNAPSHOT, default_allow=True)
    assert not authorizer.denied(report, 17)
    snapshots["p"] = denying(5000)
    assert [bool(authorizer.denied(report, now_s)) for now_s in (18, 23)] == [False, True]
    authorizer.forget({"p"}, 23 + FORGET_S)
    assert not authorizer.denied(report, 100)


def test_keep_leaves_connections_open_unless_too_many_callers_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    authorizer = authorizer_of({"p": denying(KEEP)})
    report = line(caller=uri("batch"))
    assert not any(authorizer.denied(report, now_s) for now_s in (0, 1e9))
    monkeypatch.setattr(denied_connections, "DRAINING_MAX", 0)
    assert authorizer.denied(report, 1e9)


def test_local_deny_closes_outbound_connections_to_another_site() -> None:
    authorizer = authorizer_of({"p": replace(SNAPSHOT, blocked=(uri("api", "east.consul"),))})
    assert not authorizer.denied(line(callee=uri("cache", "east.consul")) + line(callee=None), 0)
    assert list(authorizer.denied(line(callee=uri("API", "east.consul")), 0)) == [ENDS]


def test_removal_of_a_link_closes_its_connections() -> None:
    linked = replace(denying(), sites=(Site("east", "east.consul", "dc1", False, ("a root",)),))
    report = line(caller=uri("web", "east.consul"))
    assert not authorizer_of({"p": linked}).denied(report, 0)
    assert authorizer_of({"p": denying()}).denied(report, 0) == {ENDS: Cause("p", "wrong_trust_domain")}


@pytest.mark.parametrize("caller", [None, "", "-"])
def test_connection_in_its_handshake_stays_open(caller: str | None) -> None:
    assert not authorizer_of({"p": denying()}).denied(line(caller=caller), 0)


@pytest.mark.parametrize(("code", "is_lasting"), [(errno.EMFILE, False), (errno.EPERM, True)])
async def test_only_a_lasting_error_makes_envoy_drain_listeners(code, is_lasting, monkeypatch) -> None:
    monkeypatch.setattr(sockets, "_opened", Mock(side_effect=OSError(code, "failed")))
    feed = Mock(pid=1, cannot_reset="")
    await denied_connections._reset(Mock(feeds=[feed]), {ENDS: Cause("p", "denied")})
    assert bool(feed.cannot_reset) == is_lasting
    assert bool(sockets.why_not_permitted(1)) == is_lasting


@pytest.mark.parametrize("caller", [f"{uri('batch')},{uri('web')}", uri("web") + "\n{}"])
def test_caller_without_one_valid_identity_is_closed(caller: str | None) -> None:
    assert authorizer_of({"p": denying()}).denied(line(caller=caller), 0) == {ENDS: Cause("p", "not_a_service")}


def test_refused_token_closes_everything_but_a_missing_snapshot_nothing() -> None:
    for report in (line(), line(caller=uri("web"))):
        assert list(authorizer_of({}, "p").denied(report, 0)) == [ENDS]
        assert not authorizer_of({}).denied(report, 0)


@pytest.mark.parametrize(
    "bad", [b"\n", b'ocal":1}\n', b"[]\n", b"{}\n", b"\xff\n", line(proxy="zz"), line(proxy=[]), line(local=None)]
)
def test_malformed_line_does_not_hide_the_next(bad: bytes) -> None:
    assert list(authorizer_of({}, "p").denied(bad + line(), 0)) == [ENDS]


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


@pytest.mark.parametrize(("fifo", "changed"), [("../shared.connections", "extensions"), ("", "listeners")])
def test_deny_changes_no_listener_whose_connections_are_reported(fifo: str, changed: str) -> None:
    def resources(action: str) -> dict[tuple[str, str], Any]:
        own = Inbound("db", {}, (HttpIntention("batch", "db", action),), {})
        snapshot = replace(SNAPSHOT, ports=(NamedPort(port_server_name("admin"), 81),))
        made = Compiler().compile(snapshot, Traffic("connect-proxy", own, flow_log="../flows", connections_log=fifo))
        assert not made.problems
        return made.resources

    before = resources("allow")
    after = resources("deny")
    assert {key[0] for key in after if after[key] != before[key]} == {"secrets", changed}
    assert all(protos.encode(key[0], body).data for key, body in after.items())
