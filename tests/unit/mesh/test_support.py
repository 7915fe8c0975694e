"""The table of support, and the refusals, warnings and choices of proxy that are derived from it."""

import json

import pytest

from docs.generate import support_page
from rostra.agent import config
from rostra.agent.definitions.definition import parse_service
from rostra.agent.definitions.proxy_kinds import TAKES_HATCHES, uses_envoy
from rostra.agent.definitions.proxy_support import ProxySettings, unapplied_in_registration
from rostra.agent.definitions.schema import PROXY
from rostra.agent.entries.validation import errors_of_new_write, read_entry
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import KINDS, checked
from rostra.mesh.fields import Field, Subfield, Table, Text
from rostra.mesh.lint import entry_warnings, tls_conflicts
from rostra.mesh.merge import merged
from rostra.mesh.support import SIDECARS, Proxy, Support
from rostra.mesh.unapplied import declarations, refusals
from tests.support.mesh_entries import all_http, by_key, entry

WASM = entry("service-defaults", "db", EnvoyExtensions=[{"Name": "builtin/wasm", "Required": True}])
RATED = entry("service-defaults", "db", RateLimits={"InstanceLevel": {"RequestsPerSecond": 1}})
LISTENER = {"Name": "a", "Port": 1, "Protocol": "tcp", "TLS": {"Certificates": [{"Name": "c"}]}}
STRICTER = LISTENER | {"Name": "b", "TLS": LISTENER["TLS"] | {"MinVersion": "TLSv1_3"}}
KEY_SERVER = {"TLSCertificates": {"CaCertificateProviderInstance": {"InstanceName": "i"}}}


def proxy(kind="connect-proxy", **config):
    block = {"config": config} | ({"destination_service_name": "db"} if kind == "connect-proxy" else {})
    return parse_service({"name": "db", "kind": kind, "port": 1, "proxy": block}, node="n").row


def report(row, *entries, engines=SIDECARS, takes_hatches=False):
    known = by_key(*entries)
    return ProxySettings(row, merged(row.proxy, known.get) | {TAKES_HATCHES: takes_hatches}, known, engines).report


def test_every_field_is_declared():
    for table in (PROXY, *(kind.table for kind in KINDS.values())):
        assert {name for name, _ in declarations(table)} >= table.by_name.keys()


@pytest.mark.parametrize(
    "field",
    [
        Field("New", Text()),
        Subfield("New", Text()),
        Field("Old", Table(Field("New", Text())), support=Support(SIDECARS)),
    ],
)
def test_field_without_declaration_is_found(field):
    with pytest.raises(LookupError, match="New does not declare"):
        list(declarations(Table(field)))


def test_reference_is_current():
    assert support_page.PAGE.read_text().partition(support_page.BEGIN)[2] == support_page.tables(), "run make docs"


@pytest.mark.parametrize(
    ("given", "words"),
    [
        (WASM, ("EnvoyExtensions[0]", "any proxy of db", "builtin/ext-authz")),
        (
            entry("api-gateway", "edge", Listeners=[LISTENER | {"Override": {"JWT": {"Providers": [{"Name": "p"}]}}}]),
            ("Listeners[0].Override.JWT", "a tcp listener of edge", '"http"'),
        ),
        (entry("api-gateway", "edge", Listeners=[LISTENER, STRICTER]), ("Listeners[1].TLS.MinVersion", "same value")),
        (
            entry("jwt-provider", "p", JSONWebKeySet={"Remote": {"URI": "https://a.test", "JWKSCluster": KEY_SERVER}}),
            ("CaCertificateProviderInstance", "use TrustedCA"),
        ),
        (entry("proxy-defaults", "global", Config={"Protocol": "ftp"}), ('"ftp" is not supported',)),
    ],
)
def test_new_write_is_refused_but_servers_accept_the_stored_entry(given, words):
    (error,) = errors_of_new_write(given)
    assert [word for word in words if word not in str(error)] == []
    assert checked(read_entry(given).entry) == given
    assert errors_of_new_write(given | {"Meta": {"other": "change"}}, given) == []


def test_changed_required_protection_is_refused():
    changed = WASM | {"EnvoyExtensions": [WASM["EnvoyExtensions"][0] | {"Arguments": {"a": 1}}]}
    assert errors_of_new_write(changed, WASM)


@pytest.mark.parametrize(
    "given",
    [
        entry("service-defaults", "db", EnvoyExtensions=[{"Name": "builtin/lua"}]),
        entry("exported-services", "default", Services=[{"Name": "a", "Consumers": [{"Peer": "Partner_EU"}]}]),
    ],
)
def test_optional_extension_and_impossible_peer_only_cause_a_warning(given):
    assert errors_of_new_write(given) == []
    assert entry_warnings(given, {}.get)


@pytest.mark.parametrize(
    ("entries", "warned"),
    [
        ([RATED], "RateLimits.InstanceLevel: it has no effect while db uses tcp"),
        ([RATED, all_http()], ""),
        ([entry("mesh", "mesh", Peering={"PeerThroughMeshGateways": True})], ""),
        ([entry("service-defaults", "db", Expose={"Checks": True}, TransparentProxy={})], ""),
        ([entry("mesh", "mesh", ValidateClusters=True)], "ValidateClusters: it has no effect in any proxy"),
        ([entry("service-defaults", "db", EnvoyExtensions=[{"Name": "builtin/wasm"}])], "EnvoyExtensions[0]"),
        ([entry("service-resolver", "db", PrioritizeByLocality={"Mode": "failover"})], "in the built-in proxy"),
        ([entry("terminating-gateway", "exit", Services=[{"Name": "db", "SNI": "db.example"}])], "plain text"),
        (
            [
                entry(
                    "api-gateway",
                    "edge",
                    TLS={"TLSMinVersion": "TLSv1_3"},
                    Listeners=[{"Name": "a", "Port": 1, "Protocol": "http"}],
                )
            ],
            "plain text",
        ),
    ],
)
def test_only_fields_without_effect_cause_a_warning(entries, warned):
    found = entry_warnings(entries[0], by_key(*entries).get)
    assert len(found) == (1 if warned else 0)
    for warning in found:
        assert warned in str(warning)


@pytest.mark.parametrize(
    ("row", "is_refused"),
    [
        (proxy(Engine="builtin", envoy_public_listener_json="{}"), True),
        (proxy("ingress-gateway", max_inbound_connections=1), False),
        (proxy("api-gateway", require_sni=True), False),
        (proxy(require_sni="yes"), True),
        (proxy(requre_sni=True), True),
        (proxy("api-gateway", envoy_gateway_https_redirect={"80": 443}), True),
    ],
)
def test_registration_is_refused_only_for_a_new_required_protection(row, is_refused):
    (found,) = unapplied_in_registration(row)
    assert bool(refusals([found])) == is_refused
    assert refusals([found], [found]) == []


def test_status_follows_the_proxy_that_serves_the_listener():
    assert "in the built-in proxy of db" in report(proxy(), RATED).problems[0]
    assert "in Envoy's TCP listener of db" in report(proxy(engine="envoy"), RATED).problems[0]
    assert report(proxy(protocol="http"), RATED) == ([], [])
    assert "built-in" in report(proxy(protocol="http"), RATED, engines=Proxy.BUILTIN).problems[0]
    replaced = proxy(protocol="http", envoy_public_listener_json="{}")
    assert "move it into that listener" in report(replaced, RATED, takes_hatches=True).problems[0]
    assert "proxy.escape_hatches" in report(proxy(envoy_public_listener_json="{}")).problems[0]
    assert "must be a whole number" in report(proxy(max_inbound_connections="many")).problems[0]
    assert [len(texts) for texts in report(proxy(local_request_timeout_ms=1))] == [0, 1]


def test_default_for_all_proxies_need_not_suit_each():
    general = entry("proxy-defaults", "global", Config={"max_inbound_connections": 9, "max_request_headers_kb": 9})
    assert report(proxy(), general) == ([], [])
    assert report(proxy("ingress-gateway", bind_address="::"), general) == ([], [])


@pytest.mark.parametrize("takes_hatches", [False, True])
def test_permitted_escape_hatch_moves_only_its_own_listener(takes_hatches):
    given = {"upstreams": [{"destination_name": "db", "config": {"Envoy_Cluster_JSON": "{}"}}]}
    block = merged(given, {}.get) | {TAKES_HATCHES: takes_hatches}
    assert [uses_envoy(block, one) for one in (block, *block["upstreams"])] == [False, takes_hatches]


def test_stored_protocol_key_keeps_its_meaning_until_it_is_written_again():
    stored = entry("proxy-defaults", "global", Config={"Protocol": "http"})
    block = merged({}, by_key(stored).get)
    assert not uses_envoy(block, block)
    assert protocol_of("db", by_key(stored).get)[0] == "tcp"
    assert "write the entry again" in report(proxy(), stored).notes[0]
    assert protocol_of("db", by_key(read_entry(stored).entry).get)[0] == "http"


@pytest.mark.parametrize(
    "settings",
    [
        {"config_entries": {"bootstrap": [WASM]}},
        {"service": {"name": "in", "kind": "api-gateway", "proxy": {"config": {"envoy_public_listener_json": "{}"}}}},
    ],
)
def test_refused_field_in_a_file_stops_only_a_new_node(tmp_path, settings):
    file = tmp_path / "agent.json"
    file.write_text(json.dumps(settings | {"server": True, "data_dir": str(tmp_path), "bind_addr": "127.0.0.1"}))
    with pytest.raises(config.ConfigErrors, match="is refused"):
        config.validate([str(file)], "")
    (tmp_path / "format").touch()
    assert "is refused" in str(config.validate([str(file)], "").exposures)


def authorization(**arguments):
    config = {"HttpService": {"Target": {"URI": "localhost:1"}}}
    return [{"Name": "builtin/ext-authz", "Arguments": {"Config": config, **arguments}}]


def test_outbound_protection_must_apply_to_every_upstream():
    outbound = entry("service-defaults", "db", EnvoyExtensions=authorization(ListenerType="outbound"))
    http = {"destination_name": "api", "config": {"protocol": "http"}}
    for upstreams, count in (([http], 0), ([http, {"destination_name": "kv"}], 1)):
        assert len(ProxySettings(proxy(), {"upstreams": upstreams}, by_key(outbound)).report.problems) == count


def test_required_authorization_of_a_destination_is_refused():
    destination = {"Addresses": ["192.0.2.1"], "Port": 1}
    given = entry("service-defaults", "db", Protocol="http", Destination=destination, EnvoyExtensions=authorization())
    given["EnvoyExtensions"][0]["Required"] = True
    assert "terminating gateway" in str(errors_of_new_write(given))


@pytest.mark.parametrize(
    ("incoming", "outgoing", "lacking"),
    [
        ({"TLSMinVersion": "TLSv1_3"}, {"TLSMaxVersion": "TLSv1_2"}, ["version"]),
        ({"CipherSuites": ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]}, {"TLSMaxVersion": "TLSv1_2"}, ["ECDSA"]),
        ({"CipherSuites": ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]}, {}, []),
        ({"ECDHCurves": ["P-256"]}, {"ECDHCurves": ["P-384"]}, ["curve"]),
        ({"TLSMinVersion": "TLSv1_3"}, {"TLSMaxVersion": "TLS_AUTO"}, []),
    ],
)
def test_mesh_tls_that_allows_no_handshake_is_reported(incoming, outgoing, lacking):
    found = tls_conflicts({"Incoming": incoming, "Outgoing": outgoing})
    for word, text in zip(lacking, found, strict=True):
        assert word in text
