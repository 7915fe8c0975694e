"""A new protection that cannot work is refused. Stored ones, and correct input that resembles one, are accepted."""

import pytest

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.server.state.mesh.intention import SetIntention
from tests.support.mesh_entries import all_http, entry, intentions

HTTP_SERVICE = {"HttpService": {"Target": {"URI": "localhost:1"}}}
AUTHZ = {"Name": "builtin/ext-authz", "Arguments": {"Config": HTTP_SERVICE}}
REQUIRED = AUTHZ | {"Required": True}
GRPC = REQUIRED | {"Arguments": {"Config": {"GrpcService": {"Target": {"URI": "localhost:1"}}}}}
MISSPELT = AUTHZ | {"Arguments": {"Config": {"HttpService": {"Target": {"URL": "localhost:1"}}}}}
SCRIPT = {"Name": "builtin/lua", "Arguments": {"Listener": "inbound", "Script": "x = 1"}}
LIMIT = entry("rate-limit", "db", InstanceLevel={"RequestsPerSecond": 1})
STRICT = {"TLSMinVersion": "TLSv1_3"}
PLAIN = {"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}
API_PLAIN = {"Name": "plain", "Port": 80, "Protocol": "http"}
API_TLS = API_PLAIN | {"Name": "tls", "Port": 443, "TLS": {"Certificates": [{"Name": "c"}]}}
JWT = {"Providers": [{"Name": "p"}]}
COPY = {"X-Rostra-Copied": "true"}


def defaults(*extensions, **fields):
    return entry("service-defaults", "db", EnvoyExtensions=extensions, **fields)


def general(*extensions, **config):
    return entry("proxy-defaults", "global", EnvoyExtensions=extensions, Config=config)


def rule(action, **match):
    return {"Action": action, "HTTP": match}


def with_sidecar(api, name="db", **proxy):
    block = {"destination_service_name": name, **proxy}
    service = {"name": f"{name}-sidecar-proxy", "kind": "connect-proxy", "port": 1, "proxy": block}
    api.servers.apply(Register("n", "10.0.0.1", service=service))


INEFFECTIVE = [
    (intentions("db", **{"web,batch": "deny"}), 'one for "web", one for "batch"'),
    (intentions("db", **{"['web']": "deny"}), 'one for "web"'),
    (intentions("db,cache", web="deny"), 'one for "db", one for "cache"'),
    (intentions("db", **{"web batch": "deny"}), 'one for "web", one for "batch"'),
    (intentions("db", **{"${caller}": "deny"}), "replace its variable"),
    (intentions("db", web=[rule("deny", PathRegex="(admin|root)/.*")]), 'write "/(admin|root)/.*"'),
    (intentions("db", web=[rule("deny", PathRegex="[.]php$")]), 'write "/.*[.]php$"'),
    (intentions("db", web=[rule("deny", PathExact="/users/{id}")]), 'PathPrefix = "/users/"'),
    (intentions("db", **{"web ": "deny"}), 'write "web"'),
    (intentions("db", **{"default/web": "deny"}), 'write "web"'),
    (intentions("db", **{"web,batch": [rule("deny", PathPrefix="/a")]}), 'one for "web"'),
    (intentions("db", web=[rule("deny", PathPrefix="/admin/*")]), 'PathPrefix = "/admin/"'),
    (intentions("db", web=[rule("deny", PathExact="/a?b=1")]), 'PathExact = "/a"'),
    (intentions("db", web=[rule("deny", PathExact="/a,/b")]), 'PathExact = "/a"'),
    (intentions("db", web=[rule("deny", PathRegex="admin/.*")]), 'write "/admin/.*"'),
    (intentions("db", web=[rule("deny", Header=[{"Name": "x-role:", "Exact": "a"}])]), 'Name = "x-role"'),
    (intentions("db", web=[rule("allow", PathPrefix="/"), rule("deny", PathPrefix="/a")]), "put the deny before"),
    (entry("rate-limit", "db", Sources=[{"Name": "a,b", "RequestsPerSecond": 1}]), 'one for "a"'),
    (defaults(MISSPELT, Protocol="http"), 'did you mean "URI"'),
    (general(requre_sni=True), "write require_sni"),
    (general(MISSPELT), 'did you mean "URI"'),
    (defaults(AUTHZ | {"Name": "builtin/ext_authz"}), "use builtin/ext-authz"),
    (defaults(AUTHZ, Destination={"Addresses": ["192.0.2.1"], "Port": 1}), "terminating gateway"),
    (defaults(REQUIRED, Protocol="tcp"), "use a GrpcService"),
    (entry("terminating-gateway", "exit", Services=[{"Name": "db", "SNI": "db.example"}]), "Add CAFile"),
    (entry("ingress-gateway", "in", TLS=STRICT, Listeners=[PLAIN]), "TLS.Enabled = true"),
    (entry("ingress-gateway", "in", Listeners=[PLAIN | {"TLS": STRICT}]), "TLS.Enabled = true"),
    (entry("api-gateway", "edge", TLS=STRICT, Listeners=[API_PLAIN]), "TLS.Certificates"),
    (
        entry(
            "http-route",
            "r",
            Rules=[{"Matches": [{"Path": {"Match": "prefix", "Value": "/admin/*"}}], "Filters": {"JWT": JWT}}],
        ),
        'Value = "/admin/"',
    ),
    (entry("mesh", "mesh", TLS={"Incoming": STRICT, "Outgoing": {"TLSMaxVersion": "TLSv1_2"}}), "allow one in both"),
]


@pytest.mark.parametrize(("given", "meant"), INEFFECTIVE)
async def test_new_entry_is_refused_with_what_was_meant(api, given, meant):
    for reply in (await api.put("/v1/config", given), await api.put("/v1/config/apply", {"Write": [given]})):
        assert reply.status == 500
        assert meant in reply.text
    assert (await api.get(f"/v1/config/{given['Kind']}")).json == []


@pytest.mark.parametrize("given", [given for given, _ in INEFFECTIVE])
async def test_stored_entry_can_be_written_back(api, given):
    api.servers.apply(ChangeEntries((given,)))
    (stored,) = (await api.get(f"/v1/config/{given['Kind']}")).json
    assert (await api.put("/v1/config", stored | {"Meta": {"other": "change"}})).json is True


@pytest.mark.parametrize("given", [given for given, _ in INEFFECTIVE])
async def test_restore_or_migration_copies_the_entry(api, given):
    assert (await api.call("PUT", "/v1/config", given, COPY)).json is True


@pytest.mark.parametrize(
    "given",
    [
        intentions("db", **{"web,batch": "allow"}),
        intentions("db", web=[rule("allow", PathPrefix="/a/*"), rule("deny", PathRegex=r"/a/\*|.*b")]),
        intentions("db", web=[rule("allow", PathPrefix="/"), rule("deny", PathPrefix="/")]),
        intentions("db", web=[rule("allow", PathPrefix="/a", Methods=["GET"]), rule("deny", PathPrefix="/a")]),
        intentions("db", web=[rule("deny", Header=[{"Name": ":authority", "Exact": "a,b"}])]),
        general(require_sni=True, my_own_key=1, envoy_gateway_remove_trailing_dot=True),
        defaults(SCRIPT, Protocol="tcp"),
        defaults(SCRIPT | {"Arguments": {"Scrpt": "x = 1"}}),
        defaults(GRPC, Protocol="tcp"),
        entry("terminating-gateway", "exit", Services=[{"Name": "a"}, {"Name": "b", "SNI": "b", "CAFile": "/ca"}]),
        entry("ingress-gateway", "in", TLS=STRICT, Listeners=[PLAIN, PLAIN | {"Port": 1, "TLS": {"Enabled": True}}]),
        entry("api-gateway", "edge", TLS=STRICT, Listeners=[API_PLAIN, API_TLS]),
    ],
)
async def test_entry_that_loses_no_protection_is_accepted(api, given):
    with_sidecar(api)
    assert (await api.put("/v1/config", given)).json is True


@pytest.mark.parametrize(("source", "destination"), [("web,batch", "db"), ("web", "db,cache"), ("web\n", "db")])
async def test_deny_intention_that_matches_nobody_is_refused(api, source, destination):
    body = {"SourceName": source, "DestinationName": destination, "Action": "deny"}
    reply = await api.call("POST", "/v1/connect/intentions", body)
    assert reply.status == 500
    assert "Name is refused" in reply.text
    assert (await api.call("POST", "/v1/connect/intentions", body | {"Action": "allow"})).status == 200


@pytest.mark.parametrize("source", ["a,b", "peer:east/a,b"])
async def test_allow_cannot_become_a_deny_that_matches_nobody(api, source):
    path = f"/v1/connect/intentions/exact?source={source}&destination=db"
    assert (await api.put(path, {"Action": "allow"})).status == 200
    assert 'one for "a"' in (await api.put(path, {"Action": "deny"})).text


async def test_deny_may_name_a_registered_service_with_a_comma(api):
    with_sidecar(api, "a,b")
    assert (await api.put("/v1/connect/intentions/exact?source=a,b&destination=db", {"Action": "deny"})).json is True


async def test_stored_deny_intention_can_be_written_back(api):
    api.servers.apply(SetIntention("a,b", "db", "deny"))
    body = {"Action": "deny", "Description": "new"}
    assert (await api.put("/v1/connect/intentions/exact?source=a,b&destination=db", body)).json is True


async def test_jwt_of_an_intention_is_accepted_only_if_its_destination_requires_it(api):
    path = "/v1/connect/intentions/exact?source=web&destination=db"
    assert "set it in service-intentions/db" in (await api.put(path, {"Action": "allow", "JWT": JWT})).text
    provider = entry("jwt-provider", "p", JSONWebKeySet={"Remote": {"URI": "https://keys.test"}})
    required = entry("service-intentions", "db", JWT=JWT, Sources=[{"Name": "web", "Action": "allow"}])
    api.servers.apply(ChangeEntries((provider, required)))
    assert (await api.put(path, (await api.get(path)).json | {"Action": "allow"})).json is True


@pytest.mark.parametrize(
    "given",
    [defaults(REQUIRED), defaults(AUTHZ), defaults(SCRIPT | {"Required": True}), general(REQUIRED), LIMIT],
)
async def test_protection_that_needs_http_is_refused_for_a_running_tcp_service(api, given):
    with_sidecar(api)
    assert 'db uses tcp: set Protocol = "http"' in (await api.put("/v1/config", given)).text


@pytest.mark.parametrize("given", [defaults(REQUIRED), LIMIT])
@pytest.mark.parametrize("source", ["registration", "transaction", "proxy-defaults", "nothing yet"])
async def test_http_may_come_from_anywhere(api, given, source):
    if source != "nothing yet":
        with_sidecar(api, config={"protocol": "http"} if source == "registration" else {})
    if source == "proxy-defaults":
        api.servers.apply(ChangeEntries((all_http(),)))
    reply = await api.put("/v1/config/apply", {"Write": [given, *[all_http()] * (source == "transaction")]})
    assert reply.json["Applied"] is True


async def test_authorization_is_refused_for_a_listener_that_an_escape_hatch_replaces(api):
    with_sidecar(api, config={"envoy_public_listener_json": "{}"})
    assert "replaces the listener" in (await api.put("/v1/config", defaults(GRPC))).text
    assert (await api.put("/v1/config", defaults(SCRIPT))).json is True


@pytest.mark.parametrize("extension", [AUTHZ, SCRIPT | {"Required": True}])
async def test_default_for_all_http_listeners_may_skip_tcp_services(api, extension):
    with_sidecar(api)
    assert (await api.put("/v1/config", general(extension))).json is True


async def test_required_default_ignores_a_tcp_service_without_a_sidecar(api):
    api.servers.apply(ChangeEntries((defaults(Protocol="tcp"),)))
    assert (await api.put("/v1/config", general(REQUIRED))).json is True


@pytest.mark.parametrize("given", [defaults(REQUIRED), LIMIT])
async def test_protocol_that_a_protection_needs_cannot_be_taken_away(api, given):
    with_sidecar(api)
    api.servers.apply(ChangeEntries((all_http(), given)))
    assert "db uses tcp" in (await api.put("/v1/config", general(protocol="tcp"))).text
    assert "db uses tcp" in (await api.call("DELETE", "/v1/config/proxy-defaults/global")).text
    both = {"Delete": ["proxy-defaults/global", f"{given['Kind']}/db"]}
    assert (await api.put("/v1/config/apply", both)).json["Applied"] is True


L7 = entry("service-intentions", "db", Sources=[{"Name": "web", "Permissions": [rule("allow", PathPrefix="/")]}])


@pytest.mark.parametrize("protocol", [all_http(), defaults(Protocol="http")])
async def test_protocol_that_l7_intentions_need_cannot_be_taken_away(api, protocol):
    with_sidecar(api)
    api.servers.apply(ChangeEntries((protocol, L7)))
    named = f"{protocol['Kind']}/{protocol['Name']}"
    assert "would deny all calls from web" in (await api.call("DELETE", f"/v1/config/{named}")).text
    assert "would deny all calls from web" in (await api.put("/v1/config", defaults(Protocol="tcp"))).text
    assert (await api.put("/v1/config/apply", {"Delete": [named, "service-intentions/db"]})).json["Applied"] is True


@pytest.mark.parametrize(
    ("stored", "sidecar"),
    [
        ((L7,), None),
        ((L7,), {"config": {"protocol": "http"}}),
        ((L7, all_http()), {}),
        ((intentions("db", web="allow"),), {}),
    ],
    ids=["no instance", "protocol of the registration", "protocol of proxy-defaults", "no L7 rule"],
)
async def test_protocol_that_no_call_needs_can_be_taken_away(api, stored, sidecar):
    if sidecar is not None:
        with_sidecar(api, **sidecar)
    api.servers.apply(ChangeEntries((defaults(Protocol="http"), *stored)))
    assert (await api.call("DELETE", "/v1/config/service-defaults/db")).status == 200


async def test_service_that_is_cut_off_already_can_change_its_defaults(api):
    with_sidecar(api)
    api.servers.apply(ChangeEntries((L7,)))
    assert (await api.put("/v1/config", defaults(Meta={"team": "a"}))).json is True


async def test_required_outbound_authorization_is_refused_for_a_tcp_upstream(api):
    outbound = defaults(REQUIRED | {"Arguments": {"Config": HTTP_SERVICE, "ListenerType": "outbound"}})
    api.servers.apply(Register("n", "10.0.0.1", service={"name": "kv"}))
    with_sidecar(api, upstreams=({"destination_name": "kv", "local_bind_port": 2},))
    assert "the upstream kv of db uses tcp" in (await api.put("/v1/config", outbound)).text
    api.servers.apply(ChangeEntries((entry("service-defaults", "kv", Protocol="http"),)))
    assert (await api.put("/v1/config", outbound)).json is True


@pytest.mark.parametrize(
    ("gateway", "words"),
    [
        (entry("terminating-gateway", "exit", Services=[{"Name": "db"}]), "exit serves db"),
        (entry("ingress-gateway", "db", Listeners=[PLAIN]), "use an API gateway"),
        (entry("api-gateway", "db", Listeners=[API_PLAIN]), 'set ProxyType = "api-gateway"'),
    ],
)
@pytest.mark.parametrize("order", [1, -1])
async def test_authorization_that_a_gateway_would_skip_is_refused_in_either_order(api, gateway, words, order):
    first, second = (gateway, defaults(GRPC))[::order]
    assert (await api.put("/v1/config", first)).json is True
    assert words in (await api.put("/v1/config", second)).text


async def test_local_deny_of_a_list_is_refused(api):
    reply = await api.put("/v1/operator/overrides/intention?source=web,batch&destination=db")
    assert reply.status == 400
    assert 'one for "web"' in reply.text
