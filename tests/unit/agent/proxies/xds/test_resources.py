"""Resources of each kind of proxy, held against files. tests/e2e shows what a real Envoy does with them."""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
import re2
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from rostra.acl.permission import HttpIntention
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.filters import limits
from rostra.agent.proxies.xds.protections import marked, marked_paths
from rostra.agent.proxies.xds.resources import Compiler, dump
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, SECRETS, Compiled, Own, header_changes, path_test
from rostra.agent.proxies.xds.traffic import Inbound, Linked, Outbound, Setting, Traffic
from rostra.agent.proxies.xds.upstreams import routes
from rostra.connect_proxy.snapshot import Address, Leaf
from rostra.mesh import proxy_config
from rostra.mesh.chain import Options, compile_chain
from rostra.mesh.kinds.intentions import intentions_of
from rostra.mesh.kinds.telemetry import policy_of
from rostra.mesh.merge import merged
from rostra.wire.values.pattern import whole_pattern
from tests.support.agent.xds import AT, LEAF, SNAPSHOT, TIERS, entries, upstream
from tests.support.mesh_entries import by_key, entry
from tests.support.traffic import example


def traffic_of(kind: str) -> Traffic:
    api = upstream("api", 1, "Begin")
    policy = entries("Permissions and tokens", "Fault injection", "Rate limits")
    if kind == "connect-proxy":
        own = Inbound("api", {"protocol": "http"}, tuple(intentions_of(policy["service-intentions", "api"])), policy)
        return Traffic(kind, own, (upstream("api", 1, "Begin", "Canary"), upstream("db", 2)))
    name = {"api-gateway": "edge", "ingress-gateway": "ingress"}.get(kind, "exit")
    linked = Linked(Inbound("billing", {}, (), {}), LEAF, example("Terminating gateway")[0]["Services"][0], {"": TIERS})
    return Traffic(
        kind,
        Inbound(name, {}, (), entries("API gateway", "Require a JWT", "Ingress host names")),
        (api,),
        (linked,),
        binds=(AT,),
    )


@pytest.mark.parametrize("kind", ["connect-proxy", "api-gateway", "ingress-gateway", "terminating-gateway"])
def test_resources_are_as_recorded_and_have_only_fields_of_envoys_api(kind: str) -> None:
    traffic = traffic_of(kind)
    file = Path(__file__).with_name("golden") / f"{kind}.json"
    made = Compiler().compile(replace(SNAPSHOT, service=traffic.own.service), traffic)
    if os.environ.get("ROSTRA_RECORD_GOLDEN"):
        file.write_text(json.dumps(dump(made), indent=1) + "\n")
    assert dump(made) == json.loads(file.read_text())
    assert made.problems == []
    assert all(protos.encode(key[0], body).data for key, body in made.resources.items())
    assert LEAF.key_pem not in file.read_text()


@pytest.mark.parametrize("records", ["../shared.records", ""])
@pytest.mark.parametrize("kind", ["connect-proxy", "api-gateway", "ingress-gateway", "terminating-gateway"])
def test_telemetry_hides_its_sinks_from_envoy_and_sampling_changes_no_listener(kind: str, records: str) -> None:
    def resources(percent: int) -> dict[tuple[str, str], dict]:
        general = {
            "Backend": {"OTLP": "http://chosen"},
            "Tracing": {"Enabled": True, "Sampling": percent, "Tags": {"chosen": "chosen"}},
            "AccessLogs": {"Enabled": True, "Type": "file", "Path": "chosen", "TextFormat": "%ENVIRONMENT(chosen)%"},
        }
        traffic = traffic_of(kind)._replace(
            telemetry=policy_of("web", lambda key: general), setting=Setting(records=records)
        )
        made = Compiler().compile(replace(SNAPSHOT, service=traffic.own.service), traffic)
        assert not made.problems
        return made.resources

    before = resources(1)
    after = resources(2)
    assert all(protos.encode(key[0], body).data for key, body in after.items())
    assert "rostra.log" in repr(after)
    assert "chosen" not in repr(after).lower()
    assert {key[0] for key in after if after[key] != before[key]} <= {"routes"}


@pytest.mark.parametrize("kind", ["connect-proxy", "api-gateway", "ingress-gateway", "terminating-gateway"])
def test_listeners_for_outside_clients_keep_the_limit_on_stream_resets(kind: str) -> None:
    exposed = {"listener_port": 9, "path": "/metrics", "local_path_port": AT.port}
    traffic = traffic_of(kind)._replace(setting=Setting(allows_resets=True), exposed=(exposed,))
    if kind == "terminating-gateway":
        linked = traffic.linked[0]._replace(inbound=Inbound("billing", {"protocol": "grpc"}, (), {}))
        traffic = traffic._replace(linked=(linked,))
    made = Compiler().compile(replace(SNAPSHOT, service=traffic.own.service), traffic)
    listeners = {name: repr(body) for (_, name), body in made.resources.items() if "http_filters" in repr(body)}
    assert listeners
    for name, text in listeners.items():
        assert ("stream_reset_rate" in text) != name.startswith(("ingress", "exposed")), name
    assert all(protos.encode(key[0], body).data for key, body in made.resources.items())


def test_new_endpoint_or_leaf_recompiles_only_its_own_part() -> None:
    compiler = Compiler()
    traffic = traffic_of("connect-proxy")
    api, db = traffic.outbound
    before = compiler.compile(SNAPSHOT, traffic).resources
    moved = traffic._replace(outbound=(api, db._replace(endpoints={})))
    after = compiler.compile(replace(SNAPSHOT, leaf=Leaf("another", "key")), moved).resources
    assert [key[0] for key in after if after[key] != before[key]] == [SECRETS, ENDPOINTS]
    assert all(key[1].startswith(("db", "leaf")) for key in after if after[key] is not before[key])


def test_proxies_that_share_an_envoy_name_only_their_own_resources() -> None:
    made = Compiler("own~").compile(SNAPSHOT, traffic_of("connect-proxy"))
    text = json.dumps(dump(made))
    named = re.findall(r'"(?:cluster|route_config_name)": "([^"]+)"', text)
    named += re.findall(r'"name": "([^"]+)", "(?:sds_config|weight)"', text)
    assert len(named) > 10
    assert {*named} <= {name for _, name in made.resources if name.startswith("own~")}


def test_cloud_metadata_address_is_refused_as_local_service() -> None:
    made = Compiler().compile(replace(SNAPSHOT, local=Address("169.254.169.254", 80)), traffic_of("connect-proxy"))
    assert "169.254" not in str(made.resources)
    assert "cloud metadata" in made.notes[0]


def test_a_header_cannot_ask_for_envoys_environment() -> None:
    (added,) = header_changes([{"Set": {"a": "%ENVIRONMENT(X)% %REQ(b)% %HOSTNAME% 1%%"}}], [])[
        "request_headers_to_add"
    ]
    assert added["header"]["value"] == "%%ENVIRONMENT(X)%% %%REQ(b)%% %HOSTNAME% 1%%"


@pytest.mark.parametrize("pattern", [r"^/a\$$", r"/\Qa$", r"/a[$]\z", r"/b$|/a[]$]"])
def test_path_regex_allows_a_query_string(pattern: str) -> None:
    fits = whole_pattern(path_test({"PathRegex": pattern})["string_match"]["safe_regex"]["regex"])
    assert [*map(fits, ("/a$", "/a$?q", "/a$b"))] == [True, True, False]


def test_a_subset_cannot_take_the_cluster_of_a_service_with_a_dot() -> None:
    both = Traffic("connect-proxy", Inbound("api", {}, (), {}), (upstream("v1.api", 1), upstream("api", 2, "Begin")))
    assert (
        sum(kind == CLUSTERS and "v1.api" in name for kind, name in Compiler().compile(SNAPSHOT, both).resources) == 2
    )


def test_inline_certificate_is_served_and_its_key_redacted() -> None:
    traffic = traffic_of("api-gateway")
    inline = entry("inline-certificate", "shop", Certificate="its chain", PrivateKey="its secret")
    given = by_key(inline, *example("API gateway", {'[{ Kind = "file-system-': '[{ Kind = "inline-'}))
    made = Compiler().compile(SNAPSHOT, traffic._replace(own=traffic.own._replace(entries=given)))
    assert made.resources[SECRETS, "inline-certificate:shop"]["tls_certificate"] == {
        "certificate_chain": {"inline_string": "its chain"},
        "private_key": {"inline_string": "its secret"},
    }
    assert "inline-certificate:shop" in str(dump(made)["listeners"])
    assert made.problems == []
    assert "its secret" not in str(dump(made))


def test_rate_limit_entry_overrides_the_rate_of_service_defaults() -> None:
    def rates(*given: Any) -> Any:
        return limits.rates(Compiled(Own("api", "td", "dc1", True, {}, (), "")), Inbound("api", {}, (), by_key(*given)))

    rate = {"InstanceLevel": {"RequestsPerSecond": 5, "Routes": {"PathPrefix": "/a", "RequestsPerSecond": 2}}}
    defaults = entry("service-defaults", "api", RateLimits=rate)
    other = entry("rate-limit", "api", InstanceLevel={"RequestsPerSecond": 9})
    assert rates(defaults) == rates(entry("rate-limit", "api", **rate)) != {}
    assert rates(defaults, other) == rates(other) != rates(defaults)


@pytest.mark.parametrize(("given", "percent"), [(None, 20), (35, 35), (0, 0)])
def test_the_budget_for_retries_of_service_defaults_reaches_the_cluster(given: int | None, percent: int) -> None:
    web = entry("service-defaults", "web", UpstreamConfig={"Defaults": {"Limits": {"RetryBudgetPercent": given}}})
    proxy = merged({"destination_service_name": "web", "upstreams": [{"destination_name": "db"}]}, by_key(web).get)
    db = upstream("db", 1)._replace(
        config=proxy_config.usable(proxy_config.UPSTREAM, proxy["upstreams"][0].get("config"))
    )
    made = Compiler().compile(SNAPSHOT, Traffic("connect-proxy", Inbound("web", {}, (), {}), (db,)))
    (cluster,) = (body for (kind, name), body in made.resources.items() if kind == CLUSTERS and name.startswith("db."))
    assert cluster["circuit_breakers"]["thresholds"][0]["retry_budget"]["budget_percent"] == {"value": percent}


def test_a_field_that_envoy_lacks_is_named() -> None:
    with pytest.raises(ValueError, match='no field named "conect_timeout"'):
        protos.encode(CLUSTERS, {"conect_timeout": "1s"})


NAMES = st.text("ab+-", min_size=1, max_size=3)


@given(st.sets(NAMES), NAMES, st.booleans())
def test_handshake_accepts_only_allowed_sources(named: set[str], name: str, default_allow: bool) -> None:
    rules = tuple(HttpIntention(one, "db", "deny" if default_allow else "allow") for one in named)
    matchers = rbac.callers(Compiled(Own("db", "td", "dc1", default_allow, {}, (), "")), Inbound("db", {}, rules, {}))
    patterns = [one["safe_regex"]["regex"] for one in matchers if "safe_regex" in one]
    for domain, wanted in (("td", (name in named) != default_allow), ("other", False)):
        assert any(re.fullmatch(one, f"spiffe://{domain}/ns/default/dc/dc1/svc/{name}") for one in patterns) == wanted


def test_source_address_selects_a_split_only_if_clients_have_their_own() -> None:
    balancer = {"Policy": "maglev", "HashPolicies": [{"SourceIP": True}]}
    stored = (
        entry("service-defaults", "api", Protocol="http"),
        entry("service-resolver", "api", Subsets={"a": {}, "b": {}}, LoadBalancer=balancer),
        entry("service-splitter", "api", Splits=[{"ServiceSubset": name, "Weight": 50} for name in "ab"]),
    )
    assert first_route(None, *stored)["weighted_clusters"]["use_hash_policy"]
    assert "use_hash_policy" not in first_route(Address("127.0.0.1", 1), *stored)["weighted_clusters"]


def first_route(bind: Address | None, *stored: Any) -> Any:
    chain = compile_chain("api", by_key(*stored).get, Options("dc1", "td.consul")).chain
    compiled = Compiled(Own("web", "td.consul", "dc1", True, {}, (), ""))
    return routes.of_chain(compiled, Outbound(chain, {}, {}, bind))[0]["route"]


def test_handshake_refuses_a_source_with_a_long_name_in_another_script() -> None:
    deny = HttpIntention("я" * 253, "db", "deny")
    (matcher,) = rbac.callers(Compiled(Own("db", "td", "dc1", True, {}, (), "")), Inbound("db", {}, (deny,), {}))
    matches = re2.compile(matcher["safe_regex"]["regex"]).fullmatch
    uris = ["spiffe://td/ns/default/dc/dc1/svc/" + "%D1%8F" * count for count in (252, 253, 254)]
    assert [bool(matches(uri)) for uri in uris] == [True, False, True]


@pytest.mark.parametrize("kind", ["connect-proxy", "api-gateway", "ingress-gateway", "terminating-gateway"])
def test_protections_keep_their_marks_through_all_steps_of_the_compiler(kind: str) -> None:
    names = {"transport_socket", "normalize_path", "early_header_mutation_extensions", "issuer", "local_jwks", "uri"}
    traffic = traffic_of(kind)._replace(setting=Setting(connections_log="log", flow_log="flows"))
    made = Compiler().compile(replace(SNAPSHOT, service=traffic.own.service), traffic)
    bodies = {name: body for (its, name), body in made.resources.items() if its != SECRETS}
    expected = marked(bodies, lambda path, value: path[-1] in names and value is not True)
    assert [*marked_paths(bodies)] == [*marked_paths(expected)] != []
