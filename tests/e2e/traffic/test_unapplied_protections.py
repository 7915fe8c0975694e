"""With a real Envoy: if a new protection cannot be applied, its traffic is refused, and other traffic is served."""

import base64
import json
from contextlib import closing
from types import SimpleNamespace

import jwt
import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.mesh.extensions import is_unanswered
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import REPO, eventually, free_port, new_host
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    mesh_client,
    needs_envoy,
    over_tls,
    reaches,
    serve,
    status,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
SECRET = b"s" * 33
KEYS = {"keys": [{"kty": "oct", "alg": "HS256", "k": base64.b64encode(SECRET).decode()}]}
TOKEN = "Bearer " + jwt.encode({"aud": "shop"}, SECRET)
#: tests/support/rejecting makes Envoy reject a route with this header.
REJECTED = [{"Add": {"x-rejected": "1"}}]
#: The Envoy of `start_envoy` rejects this expression.
TOO_LARGE = "/" + "a{1000}b{1000}" * 3


def provider(name, keys=KEYS, **fields):
    local = {"JWKS": base64.b64encode(json.dumps(keys).encode()).decode()}
    return entry("jwt-provider", name, JSONWebKeySet={"Local": local}, **fields)


def rule(path, required="", service="api", match="prefix", **filters):
    if required:
        filters["JWT"] = {"Providers": [{"Name": required}]}
    return {"Matches": {"Path": {"Match": match, "Value": path}}, "Filters": filters, "Services": {"Name": service}}


def route(*rules, name="shop"):
    return entry("http-route", name, Parents={"Name": "edge"}, Rules=rules)


def reports(site, service, text):
    eventually(text, lambda: text in str(status(site.agent, service)["Problems"]))


def critical_checks(site):
    return site.agent.api.get("/v1/health/state/critical").text


def register(site, name, kind, **config):
    site.agent.api.done("/v1/agent/service/register", {"Name": name, "Kind": kind, "Proxy": {"Config": config}})


def start_envoy(site, processes, service, proxy_id, api_type):
    agent = site.agent
    flags = f"-proxy-id={proxy_id}", f"-grpc-addr={site.grpc}", f"-admin-bind={agent.host}:{free_port(agent.host)}"
    bootstrap = json.loads(agent.said("connect", "envoy", "-bootstrap", *flags).replace("DELTA_GRPC", api_type))
    bootstrap["layered_runtime"]["layers"][0]["static_layer"]["re2.max_program_size.error_level"] = 5000
    processes.start(
        [find_envoy(), "--config-yaml", json.dumps(bootstrap), "--disable-hot-restart", "--concurrency", "1"]
    )
    eventually("it connects", lambda: status(agent, service)["Engines"] == ["envoy (by hand)"], 30)
    eventually("it serves", lambda: (now := status(agent, service))["Envoy"]["Current"] and not now["Problems"], 30)


@pytest.fixture(scope="module")
def running(module_processes):
    host = new_host()
    port = free_port(host)
    settings = f"-hcl=ports {{ grpc = {port} }}", "-hcl=proxy { escape_hatches = true }"
    module_processes.env["PYTHONPATH"] = str(REPO / "tests/support/rejecting")
    agent = module_processes.dev("site", ONE_THREAD, *settings, host=host)
    write(agent, all_http())
    with closing(App(host, "api")) as app:
        public = serve(agent, "api", app)
        yield SimpleNamespace(agent=agent, grpc=f"{host}:{port}", public=public, edge=(host, free_port(host)))


@pytest.fixture
def site(running):
    gateway = entry("api-gateway", "edge", Listeners={"Name": "http", "Protocol": "http", "Port": running.edge[1]})
    shop = route(rule("/"), rule("/old", "one"))
    write(running.agent, all_http(), gateway, provider("one"), provider("two"), shop, only=True)
    register(running, "edge", "api-gateway")
    eventually("it serves", lambda: ask(running.edge, "/staff").status == 200, 30)
    reaches(running.edge, "api", path="/old", authorization=TOKEN)
    return running


def test_rejected_rule_keeps_its_previous_version_unless_it_has_a_new_jwt_requirement(site):
    others = rule("/", Headers=REJECTED), rule("/old", "one")
    write(site.agent, route(*others))
    reports(site, "edge", "http-route/shop Rules[0]")
    reaches(site.edge, "api", path="/staff")

    write(site.agent, route(*others, rule("/staff", "one", Headers=REJECTED), rule("/new", "one")))
    reaches(site.edge, 503, path="/staff")
    assert ask(site.edge, "/staff").text == "configuration rejected"
    assert [ask(site.edge, path).status for path in ("/", "/old", "/new", "//staff")] == [200, 401, 401, 400]
    assert ask(site.edge, "/old", authorization=TOKEN).status == 200
    reports(site, "edge", "the affected traffic is refused")

    write(site.agent, route(*others))
    reaches(site.edge, "api", path="/staff")
    write(site.agent, route(rule("/"), rule("/staff", "one")))
    reaches(site.edge, 401, path="/staff")


def test_rejected_jwt_filter_closes_only_the_changed_provider(site):
    write(site.agent, route(rule("/old", "one"), rule("/staff", "two")))
    reaches(site.edge, 401, path="/staff")
    reaches(site.edge, "api", path="/staff", authorization=TOKEN)
    write(site.agent, entry("jwt-provider", "two", JSONWebKeySet={"Local": {"Filename": "/no/such"}}, Audiences=["a"]))
    reaches(site.edge, 401, path="/staff", authorization=TOKEN)
    assert ask(site.edge, "/old", authorization=TOKEN).status == 200
    write(site.agent, provider("two"))
    reaches(site.edge, "api", path="/staff", authorization=TOKEN)


def test_waiting_route_refuses_the_requests_that_need_a_jwt(site):
    early = route(rule("/staff", "two", "late"), rule("/open", service="late"), name="early")
    write(site.agent, entry("service-defaults", "late", Protocol="tcp"), early)
    reaches(site.edge, 401, path="/staff")
    assert [ask(site.edge, path, authorization=TOKEN).status for path in ("/staff", "/open")] == [503, 200]
    assert "http-route/early: " in site.agent.rostra("mesh", "check", "edge").out


def test_invalid_https_redirect_refuses_plain_http(site):
    for redirects in ({site.edge[1]: "https"}, {site.edge[1]: 0}, {"http": 443}, "443"):
        register(site, "edge", "api-gateway", envoy_gateway_https_redirects=redirects)
        reaches(site.edge, 503)
        reports(site, "edge", "refuses plain HTTP")
        register(site, "edge", "api-gateway", envoy_gateway_https_redirects={"1": "another listener's"})
        reaches(site.edge, "api")


@pytest.mark.parametrize(
    "tracing", ['{"provider": {"name": "unknown"}}', '{"unknown": 1}'], ids=["nack", "unencodable"]
)
def test_rejected_listener_with_new_tls_serves_no_plain_text(site, tracing):
    plain, secured = ((site.agent.host, free_port(site.agent.host)) for _ in range(2))
    services = {"Name": "api", "Hosts": ["shop.test"]}
    listeners = [{"Port": at[1], "Protocol": "http", "Services": services} for at in (plain, secured)]
    write(site.agent, entry("ingress-gateway", "in", Listeners=listeners))
    register(site, "in", "ingress-gateway")
    reaches(secured, "api", host="shop.test")
    register(site, "in", "ingress-gateway", envoy_listener_tracing_json=tracing)
    reports(site, "in", "the listener")
    reaches(secured, "api", host="shop.test")

    def is_closed():
        try:
            return not ask(secured, host="shop.test").status
        except ConnectionError:
            return True

    write(
        site.agent, entry("ingress-gateway", "in", Listeners=[listeners[0], listeners[1] | {"TLS": {"Enabled": True}}])
    )
    eventually("plain text is refused", is_closed)
    reaches(plain, "api", host="shop.test")
    register(site, "in", "ingress-gateway")
    context = mesh_client(site.agent, "web")

    def serves_tls():
        with closing(over_tls(secured, context, "shop.test")) as connection:
            return ask(connection).status == 200

    eventually("TLS is served", serves_tls)


@pytest.mark.long
def test_rejected_cluster_with_new_tls_settings_gets_no_traffic(site):
    def configure(**tls):
        given = {"type": "STATIC", "load_assignment": {"cluster_name": "a", "endpoints": [{"lb_endpoints": [member]}]}}
        serve(site.agent, "hatched", app, Config={"envoy_local_cluster_json": json.dumps(given | tls)})

    with closing(App(site.agent.host, "hatched")) as app:
        member = {"endpoint": {"address": {"socket_address": {"address": app.host, "port_value": app.port}}}}
        write(site.agent, route(rule("/", service="hatched")))
        configure()
        reaches(site.edge, "hatched")
        configure(transport_socket={"name": "unknown"})
        reports(site, "hatched", "the affected traffic is refused")
        reaches(site.edge, 503)
        eventually("it is critical", lambda: "Envoy rejected the cluster local_app" in critical_checks(site), 30)
        configure()
        reaches(site.edge, "hatched")
        eventually("it recovers", lambda: "_refusing:hatched" not in critical_checks(site))


def test_rejected_listener_without_a_new_protection_still_serves_callers_with_permissions(site):
    def trace(tracing):
        serve(site.agent, "traced", app, Config={"bind_port": public[1], "envoy_listener_tracing_json": tracing})

    def statuses():
        with closing(over_tls(public, context, "any")) as connection:
            return [ask(connection, path).status for path in ("/", "/a", "/b")]

    context = mesh_client(site.agent, "web")
    write(site.agent, intentions("traced", web=[permission("deny", PathExact="/a")]))
    public = site.agent.host, free_port(site.agent.host)
    with closing(App(site.agent.host, "traced")) as app:
        trace('{"verbose": true}')
        eventually("it serves", lambda: statuses() == [200, 403, 200], 30)
        trace('{"provider": {"name": "unknown"}}')
        reports(site, "traced", "the listener")
        write(site.agent, intentions("traced", web=[permission("deny", PathExact="/b")]))
        eventually("the new permission applies", lambda: statuses() == [200, 200, 403])


@pytest.mark.long
def test_rejected_match_with_a_jwt_closes_the_paths_that_it_might_match(site, processes):
    start_envoy(site, processes, "edge", "edge", "GRPC")
    reaches(site.edge, "api")
    write(site.agent, route(rule("/"), rule(f"/staff{TOO_LARGE}", "one", match="regex")))
    reaches(site.edge, 503, path="/staff/a")
    reaches(site.edge, "api")
    write(site.agent, route(rule("/")))
    reaches(site.edge, "api", path="/staff/a")


@pytest.mark.long
def test_rejected_permissions_deny_their_caller_on_an_open_connection(site, processes):
    start_envoy(site, processes, "api", "api-sidecar-proxy", "DELTA_GRPC")
    with closing(over_tls(site.public, mesh_client(site.agent, "web"), "any")) as connection:
        assert ask(connection).status == 200
        write(site.agent, intentions("api", web=[permission("deny", PathRegex=f"/|{TOO_LARGE}")]))
        eventually("it is denied", lambda: "Envoy rejected" in str(ask(connection).headers["x-rostra-denied"]))
    reaches(site.edge, "api")


@pytest.mark.parametrize("is_required", [True, False])
def test_rejected_listener_keeps_its_previous_script_only_if_that_is_optional(site, is_required):
    def configure(paths, **settings):
        source = f"""function envoy_on_request(handle)
          if string.find("{paths}", handle:headers():get(":path"), 1, true) then
            handle:respond({{[":status"] = "403"}}, "")
          end
        end"""
        arguments = {"ProxyType": "api-gateway", "Listener": "outbound", "Script": source}
        script = {"Name": "builtin/lua", "Required": is_required, "Arguments": arguments}
        listener = {"Name": "http", "Protocol": "http", "Port": site.edge[1], **settings}
        defaults = entry("service-defaults", "edge", EnvoyExtensions=[script])
        write(site.agent, defaults, entry("api-gateway", "edge", Listeners=listener))

    reaches(site.edge, "api", path="/c")  # the script of an earlier test is gone
    configure("/a")
    reaches(site.edge, 403, path="/a")
    configure("/a", MaxRequestHeadersKB=77)
    reports(site, "edge", "the listener")
    reaches(site.edge, "api", path="/c")

    configure("/a /c", MaxRequestHeadersKB=77)
    if is_required:
        eventually("the listener is closed", lambda: is_unanswered(site.edge))
        reports(site, "edge", "the affected traffic is refused")
    else:
        reaches(site.edge, 403, path="/a")
    configure("/a /c")
    reaches(site.edge, 403, path="/c")
