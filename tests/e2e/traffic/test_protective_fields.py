"""For each field that the table of support calls protective and applied, the traffic that it must stop is sent through
each proxy that claims it.

That traffic passes without the field. With the field it is stopped, while permitted traffic still passes.
"""

import json
import ssl
from collections import defaultdict
from contextlib import closing, suppress
from dataclasses import dataclass, field

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from rostra.connect import Service
from rostra.mesh.entries import KINDS
from rostra.mesh.support import API_GATEWAYS, ENVOY_SIDECARS, INGRESS_GATEWAYS, NO_PROXY, TERMINATING_GATEWAYS, Proxy
from rostra.mesh.unapplied import declarations
from tests.support.authorization_server import AuthorizationServer
from tests.support.every_proxy import HOST_NAME, EveryProxy, restricted
from tests.support.gateway_sites import peer
from tests.support.mesh.jwt import KEY, bearer, key_set, local_keys
from tests.support.processes import REPO, ROSTRA, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, mesh_client, needs_envoy, over_tls, status

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


def protective_and_applied() -> list[tuple[str, Proxy]]:
    """Return each protective field, as `KIND:FIELD`, with each single proxy that applies it.

    The protective fields of a registration are all keys of its `config`, and are listed under proxy-defaults.
    """
    return [
        (name, proxy)
        for kind in KINDS.values()
        for name, support in declarations(kind.table, kind.name + ":")
        for proxy in support.protects & support.applied
    ]


CLAIMS = defaultdict(lambda: NO_PROXY)
for _name, _proxy in protective_and_applied():
    CLAIMS[_name] |= _proxy


@dataclass
class Trial:
    """A field's value, and the arguments of `EveryProxy.passes` for a call that it stops and for one that it permits.

    `beside` has the fields that are set both with and without this one.
    """

    value: object
    stopped: dict
    permitted: dict | None = field(default_factory=dict)
    beside: dict = field(default_factory=dict)
    block: str = ""  # if `value` is that of a block around the field


OTHER_KEY = ec.generate_private_key(ec.SECP256R1())


def permissions(*rules):
    return {"service-intentions:Sources": [{"Name": "web", "Permissions": [*rules, ALLOW_ALL]}]}


ALLOW_ALL = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
DENY_ADMIN = {"Action": "deny", "HTTP": {"PathPrefix": "/a/admin"}}
SSO = {"Providers": [{"Name": "sso"}]}
PROVIDER = {"jwt-provider:JSONWebKeySet": local_keys(KEY, OTHER_KEY)}
REQUIRED = PROVIDER | permissions() | {"service-intentions:JWT": SSO, "http-route:Rules.Filters.JWT": SSO}
CERTIFICATES = [{"Kind": "file-system-certificate", "Name": "shop"}]
NORMALIZATION = "mesh:HTTP.Incoming.RequestNormalization"
SLOW = {"RequestsPerSecond": 2}
FLOOD = {"requests": 20}
LARGE_HEADER = Trial(4, {"headers": {"x": "x" * 6000}})
NEEDS_JWT = Trial(SSO, {}, bearer(), PROVIDER)
TLS_1_2 = {"tls": {"version": ssl.TLSVersion.TLSv1_2}}
TLS_1_3 = {"tls": {"version": ssl.TLSVersion.TLSv1_3}}


def tls_trials(block, beside, prefix="TLS"):
    ciphers = [{"tls": {"cipher": f"ECDHE-ECDSA-{name}"}} for name in ("AES128-GCM-SHA256", "AES256-GCM-SHA384")]
    return {
        f"{block}.{prefix}MinVersion": Trial("TLSv1_3", TLS_1_2, TLS_1_3, beside),
        f"{block}.{prefix}MaxVersion": Trial("TLSv1_2", TLS_1_3, TLS_1_2, beside),
        f"{block}.CipherSuites": Trial(["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"], *ciphers, beside),
    }


def mesh_tls_trials(block):
    curves = Trial(["P-384"], TLS_1_3, {"tls": {"curve": "secp384r1"}})
    return tls_trials(block, {}) | {f"{block}.ECDHCurves": curves}


TRIALS = {
    "proxy-defaults:Config.require_sni": Trial(True, {"has_sni": False}),
    "proxy-defaults:Config.max_inbound_connections": Trial(1, {"connections": 2}),
    "proxy-defaults:Config.max_request_headers_kb": LARGE_HEADER,
    "service-defaults:MaxInboundConnections": Trial(1, {"connections": 2}),
    "service-defaults:MaxRequestHeadersKB": LARGE_HEADER,
    "service-defaults:RateLimits.InstanceLevel": Trial(SLOW, FLOOD),
    "service-intentions:Sources": Trial([{"Name": "web", "Action": "deny"}], {}, {"source": "other"}),
    "service-intentions:Sources.Permissions": Trial([DENY_ADMIN, ALLOW_ALL], {"path": "/a/admin"}, {}, permissions()),
    "service-intentions:Sources.Permissions.JWT": Trial(
        [ALLOW_ALL | {"JWT": SSO}, ALLOW_ALL | {"Action": "deny"}],
        {},
        bearer(),
        PROVIDER | permissions(),
        "service-intentions:Sources.Permissions",
    ),
    "service-intentions:JWT": Trial(SSO, {}, bearer(), PROVIDER | permissions()),
    "jwt-provider:Issuer": Trial("sso", bearer(iss="other"), bearer(), REQUIRED),
    "jwt-provider:Audiences": Trial(["shop"], bearer(aud="other"), bearer(), REQUIRED),
    "jwt-provider:JSONWebKeySet": Trial(local_keys(KEY), bearer(OTHER_KEY), bearer(), REQUIRED),
    **mesh_tls_trials("mesh:TLS.Incoming"),
    f"{NORMALIZATION}.MergeSlashes": Trial(True, {"path": "/a//admin"}),
    f"{NORMALIZATION}.PathWithEscapedSlashesAction": Trial("REJECT_REQUEST", {"path": "/a%2Fb"}),
    f"{NORMALIZATION}.HeadersWithUnderscoresAction": Trial("REJECT_REQUEST", {"headers": {"x_user": "a"}}),
    "ingress-gateway:TLS.Enabled": Trial(True, {}, TLS_1_3),
    "ingress-gateway:Listeners.TLS.Enabled": Trial(True, {}, TLS_1_3),
    **tls_trials("ingress-gateway:TLS", {"ingress-gateway:TLS.Enabled": True}),
    **tls_trials("ingress-gateway:Listeners.TLS", {"ingress-gateway:Listeners.TLS.Enabled": True}),
    "api-gateway:Listeners.MaxRequestHeadersKB": LARGE_HEADER,
    "api-gateway:Listeners.TLS.Certificates": Trial(CERTIFICATES, {}, TLS_1_3),
    **tls_trials("api-gateway:TLS", {"api-gateway:Listeners.TLS.Certificates": CERTIFICATES}),
    **tls_trials("api-gateway:Listeners.TLS", {"api-gateway:Listeners.TLS.Certificates": CERTIFICATES}, prefix=""),
    "api-gateway:Listeners.Default.JWT": NEEDS_JWT,
    "api-gateway:Listeners.Override.JWT": NEEDS_JWT,
    "http-route:Rules.Filters.JWT": NEEDS_JWT,
    "http-route:Rules.Services.Filters.JWT": NEEDS_JWT,
    "rate-limit:InstanceLevel": Trial(SLOW, FLOOD),
    "rate-limit:Sources (*)": Trial([{"Name": "*", **SLOW}], FLOOD),
    "rate-limit:Sources": Trial([{"Name": "web", **SLOW}], FLOOD, FLOOD | {"source": "other"}),
}
OUTGOING_TRIALS = mesh_tls_trials("mesh:TLS.Outgoing")
CUSTOM_LISTENER = "proxy-defaults:Config.envoy_public_listener_json"
PEER = "service-intentions:Sources.Peer"
KEY_SET_CA = "jwt-provider:JSONWebKeySet.Remote.JWKSCluster.TLSCertificates.TrustedCA"
EXTERNAL_CA = "terminating-gateway:Services.CAFile"
EXTERNAL_NAME = "terminating-gateway:Services.SNI"
_TRANSPARENT = "mesh/test_transparent.py", "test_destination_is_reached_through_its_gateway_and_only_if_allowed"
_EDGE = API_GATEWAYS | INGRESS_GATEWAYS, "traffic/test_gateway_edge.py"
#: Fields that need another topology: the proxies that their test covers, its file, and its name.
_FILTERS = (Proxy.API_HTTP | Proxy.API_TCP, "traffic/test_gateway_filters.py")
ELSEWHERE = {
    "http-route:Rules.Filters.ClientNetworks": (*_FILTERS, "test_forged_address_passes_no_network_list"),
    "http-route:Rules.Filters.MaxRequestBytes": (*_FILTERS, "test_claim_of_an_upgrade_lifts_no_limit"),
    "tcp-route:Filters.ClientNetworks": (
        *_FILTERS,
        "test_tcp_route_greets_only_listed_clients_and_keeps_their_connections",
    ),
    "proxy-defaults:Config.envoy_gateway_https_redirects": (*_EDGE, "test_http_is_redirected_to_https"),
    "proxy-defaults:Config.envoy_gateway_proxy_protocol_sources": (*_EDGE, "test_unlisted_proxy_is_refused"),
    "proxy-defaults:Config.envoy_gateway_proxy_protocol_ports": (*_EDGE, "test_unlisted_proxy_is_refused"),
    "service-defaults:Destination": (ENVOY_SIDECARS | TERMINATING_GATEWAYS, *_TRANSPARENT),
    "mesh:TransparentProxy.MeshDestinationsOnly": (ENVOY_SIDECARS, *_TRANSPARENT),
    "proxy-defaults:Config.local_networks": (
        Proxy.MESH_GATEWAY,
        "sites/test_mesh_gateway.py",
        "test_envoy_replaces_the_gateways_of_both_sites",
    ),
}
EXTENSIONS = [name for name in CLAIMS if "EnvoyExtensions" in name]
SCRIPT = """function envoy_on_request(request)
  if request:headers():get(":path") == "/no" then request:respond({[":status"] = "403"}, "no") end
  if request:headers():get(":path") == "/bug" then error("a bug") end
end"""


def test_every_claim_has_a_test():
    here = {*TRIALS, *EXTENSIONS, *OUTGOING_TRIALS, CUSTOM_LISTENER, PEER, KEY_SET_CA, EXTERNAL_CA, EXTERNAL_NAME}
    assert here | ELSEWHERE.keys() == {name for name, _ in protective_and_applied()}
    for name, (proxies, file, test) in ELSEWHERE.items():
        assert CLAIMS[name] in proxies
        assert f"def {test}(" in (REPO / "tests/e2e" / file).read_text()


@pytest.fixture(scope="module")
def mesh(module_processes):
    with EveryProxy(module_processes.server("here", ONE_THREAD, "-hcl=proxy { escape_hatches = true }")) as running:
        yield running


def expect(mesh, proxies, passes, call):
    for proxy in proxies:
        outcome = f"{call} {'passes' if passes else 'is stopped by'} {proxy}"
        eventually(outcome, lambda proxy=proxy: mesh.passes(proxy, **call) == passes)


def run_trial(mesh, name, trial, proxies=None):
    proxies = proxies or CLAIMS[name]
    mesh.configure(proxies, trial.beside)
    expect(mesh, proxies, True, trial.stopped)
    mesh.configure(proxies, trial.beside | {trial.block or name.partition(" ")[0]: trial.value})
    expect(mesh, proxies, False, trial.stopped)
    eventually("each port has one proxy", lambda: not mesh.shares_a_port(), 20)
    if name in EXTENSIONS:  # a script moves its sidecar, and the first refusal may have come from the other Envoy
        eventually("each Envoy has its configuration", mesh.envoys_are_current, 20)
    if trial.permitted is not None:
        expect(mesh, proxies, True, trial.permitted)
    assert [proxy for proxy in proxies if mesh.passes(proxy, **trial.stopped)] == []


@pytest.mark.parametrize("name", TRIALS)
def test_field_stops_a_caller(mesh, name):
    run_trial(mesh, name, TRIALS[name])


@pytest.mark.parametrize("name", OUTGOING_TRIALS)
def test_field_stops_calls_to_a_server_with_other_tls_settings(mesh, name, request):
    request.addfinalizer(mesh.replace_backends)
    trial = OUTGOING_TRIALS[name]
    call = {"outgoing": True}
    mesh.replace_backends(**trial.stopped["tls"])
    run_trial(mesh, name, Trial(trial.value, call, None))
    mesh.replace_backends(**trial.permitted["tls"])
    expect(mesh, CLAIMS[name], True, call)


@pytest.mark.parametrize("name", [EXTERNAL_CA, EXTERNAL_NAME])
def test_field_stops_calls_to_an_unverified_external_service(mesh, name, request):
    request.addfinalizer(lambda: mesh.terminate_at(mesh.app))
    mesh.terminate_at(mesh.secure_app)
    right = {EXTERNAL_CA: str(mesh.files / "shop.pem"), EXTERNAL_NAME: HOST_NAME}
    wrong = {EXTERNAL_CA: str(mesh.files / "other.pem"), EXTERNAL_NAME: "other.example.com"}
    run_trial(mesh, name, Trial(wrong[name], {}, None, right))


@pytest.mark.parametrize("name", EXTENSIONS)
def test_extension_stops_calls_that_it_does_not_approve(mesh, name):
    extension, variant, listeners = name.removesuffix(")").partition("(")[2].split(", ")
    call = {"outgoing": listeners == "outbound"}
    direction = "inbound" if listeners == "inbound" else "outbound"
    arguments = {"ProxyType": "api-gateway" if listeners == "api-gateway" else "connect-proxy"}
    if extension == "builtin/lua":
        value = {
            "Name": extension,
            "Required": True,
            "Arguments": arguments | {"Listener": direction, "Script": SCRIPT},
        }
        run_trial(mesh, name, Trial([value], call | {"path": "/no"}, call))
        assert not any(mesh.passes(proxy, path="/bug", **call) for proxy in CLAIMS[name])
        value["Arguments"]["Script"] = "this is not Lua"
        run_trial(mesh, name, Trial([value], call, None))
        return
    with closing(AuthorizationServer(variant)) as server:
        value = {"Name": extension, "Arguments": arguments | {"ListenerType": direction, "Config": server.config()}}
        server.verdict = "deny"
        run_trial(mesh, name, Trial([value], call, None))
        server.verdict = "allow"
        expect(mesh, CLAIMS[name], True, call)
        for server.verdict in ("deny", "hang", "fail"):
            assert not any(mesh.passes(proxy, path="/stopped", **call) for proxy in CLAIMS[name]), server.verdict
    assert not any(mesh.passes(proxy, path="/stopped", **call) for proxy in CLAIMS[name])
    assert not any(app.seen["/stopped"] for app in mesh.apps)


def test_keys_from_an_unverified_provider_admit_nobody(mesh, monkeypatch):
    provider = mesh.secure_app
    monkeypatch.setattr(provider, "page", key_set(KEY))
    remote = {"jwt-provider:JSONWebKeySet": {"Remote": {"URI": f"https://{provider.host}:{provider.port}/keys"}}}
    right, wrong = ({"Filename": str(mesh.files / f"{name}.pem")} for name in ("shop", "other"))
    verified = REQUIRED | remote | {KEY_SET_CA: right}
    # Calls also fail while Envoy fetches the keys, so the trial must not begin under the previous configuration.
    for fields, passes_without_token in (({}, True), (verified, False)):
        mesh.configure(CLAIMS[KEY_SET_CA], fields)
        expect(mesh, CLAIMS[KEY_SET_CA], passes_without_token, {})
    run_trial(mesh, KEY_SET_CA, Trial(wrong, bearer(), None, verified))


@pytest.mark.parametrize("proxy", CLAIMS[CUSTOM_LISTENER])
@pytest.mark.long
def test_custom_listener_applies_its_own_filters(mesh, proxy):
    filters = "type.googleapis.com/envoy.extensions.filters.network"
    deny = {"@type": f"{filters}.rbac.v3.RBAC", "stat_prefix": "deny", "rules": {}}
    relay = {"@type": f"{filters}.tcp_proxy.v3.TcpProxy", "stat_prefix": "relay", "cluster": "local_app"}

    def listener(*configs):
        address = {"socket_address": {"address": mesh.agent.host, "port_value": mesh.ports[proxy]}}
        chain = {"filters": [{"name": one["stat_prefix"], "typed_config": one} for one in configs]}
        return json.dumps({"address": address, "filter_chains": [chain]})

    run_trial(mesh, CUSTOM_LISTENER, Trial(listener(deny, relay), {}, None), proxy)
    mesh.configure(proxy, {CUSTOM_LISTENER: listener(relay)})
    expect(mesh, proxy, True, {})


def test_library_and_unregistered_proxy_apply_the_tls_settings(mesh, processes):
    agent = mesh.agent
    mesh.configure(Proxy.BUILTIN, {})
    at = agent.host, free_port(agent.host)
    flags = (
        f"-http-addr={agent.api.address}",
        "-listen={}:{}".format(*at),
        f"-service-addr={agent.host}:{mesh.app.port}",
    )
    processes.start([*ROSTRA, "connect", "proxy", "-service=ad-hoc", *flags])

    def accepts(address, call):
        context = restricted(mesh_client(agent, "web"), **call["tls"])
        with suppress(ssl.SSLError, ConnectionResetError), closing(over_tls(address, context, "name")) as connection:
            return ask(connection).status == 200
        return False

    with Service("own", http_addr=agent.api.address) as own, closing(App(agent.host, "own", own.ssl_context())) as app:
        addresses = at, (app.host, app.port)
        eventually("TLS 1.2 is accepted", lambda: all(accepts(one, TLS_1_2) for one in addresses))
        mesh.configure(Proxy.BUILTIN, {f"mesh:TLS.{way}.TLSMinVersion": "TLSv1_3" for way in ("Incoming", "Outgoing")})
        eventually("TLS 1.2 is refused", lambda: not any(accepts(one, TLS_1_2) for one in addresses))
        assert all(accepts(one, TLS_1_3) for one in addresses)
        assert own.ssl_context(server_side=False).minimum_version == ssl.TLSVersion.TLSv1_3


def test_curves_that_the_builtin_proxy_cannot_apply_are_a_problem(mesh):
    mesh.configure(Proxy.BUILTIN, {"mesh:TLS.Incoming.ECDHCurves": ["X25519"]})
    eventually("it is reported", lambda: "ECDHCurves has no effect" in status(mesh.agent, "builtin")["Problems"][0])
    assert mesh.passes(Proxy.BUILTIN)


def test_deny_of_a_peers_service_stops_only_that_caller(mesh, module_processes):
    west = module_processes.server("west")
    peer(mesh.agent, west)
    sources = [{"Name": "web", "Action": "allow"}, {"Name": "*", "Peer": "west", "Action": "allow"}]
    exported = {"exported-services:Services": [{"Name": "*", "Consumers": [{"Peer": "west"}]}]}
    denied = [*sources, {"Name": "web", "Peer": "west", "Action": "deny"}]
    trial = Trial(
        denied, {"site": west}, {}, exported | {"service-intentions:Sources": sources}, "service-intentions:Sources"
    )
    run_trial(mesh, PEER, trial)
