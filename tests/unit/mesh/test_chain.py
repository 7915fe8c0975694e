"""Chains beside a naive model, and what Consul 1.8 cannot be asked; the rest is in http_beside_consul/config.txt."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from rostra.mesh.chain import Options, chain_part, compile_chain, entries_read
from rostra.mesh.graph import contradictions_among
from rostra.mesh.merge import merged
from rostra.wire.errors import BadRequest
from tests.support.mesh_entries import SERVICES, all_http, by_key, entry, some_routing

HERE = Options("dc1", "x.consul")


def _naive(entries: Any, service: str, subset: str = "", may_split: bool = True) -> dict[str, float]:
    """The percent of requests that each target gets."""
    splitter = entries.get(("service-splitter", service))
    resolver = entries.get(("service-resolver", service), {})
    if splitter and may_split and not subset:
        shares: Any = Counter()
        for to in splitter["Splits"]:
            below = _naive(entries, to["Service"], to.get("ServiceSubset", ""), to["Service"] != service)
            shares.update({target: share * to["Weight"] / 100 for target, share in below.items()})
        return dict(shares)
    if to := resolver.get("Redirect"):
        return _naive(entries, to["Service"], to.get("ServiceSubset", ""), may_split=False)
    return {f"{subset or resolver.get('DefaultSubset', '')}.{service}.default.dc1".lstrip("."): 100}


def _followed(nodes: Any, name: str) -> dict[str, float]:
    shares: Any = Counter()
    for split in nodes[name].get("Splits", [{"Weight": 100, "NextNode": name}]):
        shares[nodes[split["NextNode"]]["Resolver"]["Target"]] += split["Weight"]
    return dict(shares)


@pytest.mark.slow
def test_chain_routes_like_naive_model_and_depends_only_on_entries_read() -> None:
    chance = Random(1)
    entries = by_key(all_http())
    for _ in range(400):
        if contradictions_among(tried := entries | by_key(some_routing(chance))):
            continue
        entries = tried
        service = chance.choice(SERVICES)
        chain = compile_chain(service, entries.get, HERE).chain
        only = {"NextNode": chain["StartNode"], "Definition": {"Destination": {"Service": service}}}
        for route in chain["Nodes"][chain["StartNode"]].get("Routes", [only]):
            to = route["Definition"]["Destination"]
            wanted = _naive(entries, to["Service"], to.get("ServiceSubset", ""))
            assert _followed(chain["Nodes"], route["NextNode"]) == wanted
        read = {key: chain_part(entries[key]) for key in entries_read(service, entries.get, "dc1") if key in entries}
        for options in (HERE, HERE._replace(protocol="tcp", datacenter="dc2")):
            assert compile_chain(service, read.get, options) == compile_chain(service, entries.get, options)
    assert len(entries) > 12


def test_http_and_grpc_mix_and_nodes_have_reasons() -> None:
    entries = by_key(
        all_http(),
        entry("service-defaults", "new", Protocol="grpc"),
        entry("service-router", "web", Routes={"Destination": {"Service": "old"}}),
        entry("service-resolver", "old", Redirect={"Service": "new"}),
        entry("service-resolver", "new", ConnectTimeout="1s"),
    )
    reasons = compile_chain("web", entries.get, HERE).reasons
    assert reasons["Protocol"] == ["proxy-defaults/global sets it to http"]
    assert reasons["resolver:new.default.dc1"] == [
        "service-resolver/old redirects to new.default.dc1",
        "service-resolver/new sets ConnectTimeout",
    ]


def test_of_nested_splitters_the_inner_one_wins_for_requests_and_the_outer_one_for_responses() -> None:
    def splitter(name: str, to: str) -> Any:
        changes = {of: {"Set": {"by": name}} for of in ("RequestHeaders", "ResponseHeaders")}
        return entry("service-splitter", name, Splits={"Weight": 100, "Service": to, **changes})

    entries = by_key(all_http(), splitter("outer", "inner"), splitter("inner", "end"))
    (split,) = compile_chain("outer", entries.get, HERE).chain["Nodes"]["splitter:outer.default"]["Splits"]
    assert [changes["Set"]["by"] for changes in split["Definition"].values()] == ["inner", "outer"]


def test_exponential_splitters_are_refused() -> None:
    splitters = [
        entry("service-splitter", f"{side}{n}", Splits=[{"Weight": 50, "Service": f"{to}{n + 1}"} for to in "ab"])
        for n in range(15)
        for side in "ab"
    ]
    with pytest.raises(BadRequest, match="more than 1024 splits and targets"):
        compile_chain("a0", by_key(all_http(), *splitters).get, HERE)


def test_a_subset_is_not_mixed_up_with_a_service_that_has_a_dot_in_its_name() -> None:
    resolver = entry(
        "service-resolver", "db", Subsets={"v1": {}}, DefaultSubset="v1", Failover={"*": {"Service": "v1.db"}}
    )
    assert "two targets are called v1.db" in contradictions_among(by_key(resolver))[0]


def test_proxy_settings_merge_by_precedence() -> None:
    upstreams = {
        "Defaults": {"ConnectTimeoutMs": 1, "PassiveHealthCheck": {"EnforcingConsecutive5xx": 0}},
        "Overrides": [{"Name": name, "ConnectTimeoutMs": 2} for name in "BC"],
    }
    entries = by_key(
        entry("proxy-defaults", "global", Config={"protocol": "http", "x": 1, "y": 1}, MeshGateway={"Mode": "local"}),
        entry("service-defaults", "web", Protocol="grpc", UpstreamConfig=upstreams),
    )
    given = [{"destination_name": name, "config": {"connect_timeout_ms": 3} if name == "c" else None} for name in "abc"]
    proxy = merged({"destination_service_name": "web", "config": {"y": 2}, "upstreams": given}, entries.get)
    assert proxy["config"] == {"protocol": "grpc", "x": 1, "y": 2}
    assert [one["config"].pop("connect_timeout_ms") for one in proxy["upstreams"]] == [1, 2, 3]
    assert proxy["upstreams"][0] == {
        "destination_name": "a",
        "config": {"protocol": "http", "passive_health_check": {"enforcing_consecutive_5xx": 0}},
        "mesh_gateway": {"mode": "local"},
    }
