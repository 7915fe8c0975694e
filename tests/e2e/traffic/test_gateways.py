"""Tokens and gateways with real Envoys, by the examples of docs/guides/traffic.md."""

import base64
import json
import shutil
import socket
import ssl
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from h2.connection import H2Connection
from h2.events import RemoteSettingsChanged

from tests.support.certificates import write_self_signed
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import ROSTRA, Agent, Answer, EchoServer, Processes, eventually, free_port, new_host
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    caller,
    calling,
    example,
    flow,
    heard,
    needs_envoy,
    over_tls,
    reaches,
    serve,
    status,
    who,
    write,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


@dataclass
class Site:
    """`outside` speaks TLS, as shop.example.com, and has the keys of the issuer on its page."""

    agent: Agent
    files: Path
    outside: App
    web: At
    billing: At

    def example(self, heading: str, replaced: dict[str, Any] | None = None) -> list[Any]:
        keys = {"sso.example.com/keys": f"{self.outside.host}:{self.outside.port}/keys", '"5m"': '"1s"'}
        return example(heading, keys | {"/etc/ssl/example": self.files} | (replaced or {}))

    def issuer(self, algorithm: str) -> Any:
        """With a new key, which is its only one. Gives a function that signs claims."""
        key: Any = (
            rsa.generate_private_key(65537, 2048) if algorithm == "RS256" else ec.generate_private_key(ec.SECP256R1())
        )
        self.outside.page = {"keys": [jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)]}
        usual = {"iss": "https://sso.example.com", "aud": "shop", "roles": ["staff", "admin"]}
        return lambda **claims: "Bearer " + jwt.encode(usual | claims, key, algorithm)

    def gateway(self, name: str, kind: str) -> At:
        port = free_port(self.agent.host)
        self.agent.api.done("/v1/agent/service/register", {"Name": name, "Kind": kind, "Port": port})
        return self.agent.host, port


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Site]:
    host = new_host()
    agent = module_processes.dev("site", ONE_THREAD, f"-hcl=ports {{ grpc = {free_port(host)} }}", host=host)
    with tempfile.TemporaryDirectory() as directory:
        files = Path(directory)
        for name in ("shop", "other"):
            write_self_signed(files / f"{name}.pem", files / f"{name}.key", name, "*.example.com", agent.host)
        shutil.copy(files / "shop.pem", files / "ca.pem")
        for one in (files, *files.iterdir()):
            one.chmod(0o755)  # Envoy has another user
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files / "shop.pem", files / "shop.key")
        context.set_ecdh_curve("prime256v1")
        write(agent, all_http())
        apps = [App(agent.host, "outside", context), *(App(agent.host, name) for name in ("old", "new", "spare"))]
        for app in apps[1:]:
            serve(agent, "spare" if app.name == "spare" else "api", app, "v2" if app.name == "new" else "v1")
        yield Site(agent, files, apps[0], *caller(agent, "web", "api", "billing"))
        for app in apps:
            app.close()


@pytest.fixture
def site(running: Site) -> Site:
    write(running.agent, all_http(), *example("Begin"), only=True)
    reaches(running.web, "old", path="/admin")
    return running


def test_jwts_are_verified_with_the_issuers_current_keys(site: Site) -> None:
    sign = site.issuer("RS256")
    write(site.agent, *site.example("Permissions and tokens"))
    reaches(site.web, 403, path="/admin")
    reaches(site.web, "old", path="/admin", authorization=sign())
    unsigned = "Bearer " + jwt.encode({"iss": "https://sso.example.com", "aud": "shop", "roles": "admin"}, "", "none")
    for wrong in (
        sign(roles=["staff"]),
        sign(aud="other"),
        sign(iss="other"),
        sign(exp=int(time.time()) - 600),
        unsigned,
    ):
        assert ask(site.web, "/admin", authorization=wrong).headers["x-rostra-denied"] == "web => api: Permissions[1]"
        assert who(ask(site.web, authorization=wrong)) == "old"
    reaches(site.web, "old", path="/admin", authorization=site.issuer("ES256")(roles="admin"))
    reaches(site.web, 403, path="/admin", authorization=sign())


def test_keys_are_not_taken_from_an_issuer_that_cannot_be_verified(site: Site) -> None:
    token = site.issuer("ES256")()
    write(site.agent, *site.example("Permissions and tokens"))
    reaches(site.web, 403, path="/admin")
    reaches(site.web, "old", path="/admin", authorization=token)
    write(site.agent, *site.example("Permissions and tokens", {"ca.pem": "other.pem"}))
    reaches(site.web, 403, path="/admin", authorization=token)


def test_a_token_of_one_of_several_providers_is_enough(site: Site) -> None:
    tokens = []
    providers = []
    for name in ("one", "two"):
        tokens.append(site.issuer("ES256")())
        keys = {"Local": {"JWKS": base64.b64encode(json.dumps(site.outside.page).encode()).decode()}}
        providers.append(entry("jwt-provider", name, JSONWebKeySet=keys))
    asked = {"JWT": {"Providers": [{"Name": "One"}, {"Name": "two"}]}}
    write(site.agent, *providers, intentions("api", web="allow") | asked)
    reaches(site.web, 403, authorization=site.issuer("ES256")())
    for token in tokens:
        reaches(site.web, "old", authorization=token)


@pytest.mark.smoke
def test_api_gateway_admits_by_host_path_and_jwt(site: Site) -> None:
    agent = site.agent
    at = site.gateway("edge", "api-gateway")
    sign = site.issuer("ES256")
    context = ssl.create_default_context(cafile=site.files / "ca.pem")

    def get(path: str, host: str = "shop.example.com", **headers: str) -> Answer:
        with closing(over_tls(at, context, host)) as connection:
            return ask(connection, path, **headers)

    def conditions() -> dict[str, str]:
        found = agent.api.get("/v1/config/http-route/shop").json()["Status"]["Conditions"]
        return {one["Type"]: one["Reason"] for one in found if one["Status"] != "True"}

    *gateway, plain_route = site.example("API gateway", {"8080": at[1]})
    (route,) = site.example("Require a JWT")
    write(agent, route, *example("Routes"))
    assert conditions() == {"Bound": "GatewayNotFound", "ResolvedRefs": "InvalidJWTProviderRef"}
    write(agent, *gateway, plain_route)
    eventually("it lets in", lambda: who(get("/staff")) == "old", 20)
    write(agent, route)
    eventually("nobody can verify the token", lambda: get("/staff", authorization=sign()).status == 401)
    write(agent, site.example("Permissions and tokens")[0])
    assert conditions() == {}
    eventually("a token opens", lambda: get("/staff/a", authorization=sign()).json()["path"] == "/a")
    assert who(get("/", x_user="ada")) == "new"
    assert who(get("/", "other.example.com")) == 404
    assert {get(path).status for path in ("/staff", "/a/../staff", "/%73taff")} == {401}
    assert {get(path).status for path in ("//staff", "/;a/staff", "/a/..%2fstaff")} == {400}
    write(agent, intentions("api", edge=[permission("deny", PathExact="/no")]))
    eventually("the gateway is denied", lambda: get("/no").status == 403)
    assert "x-rostra-denied" not in get("/no").headers
    write(agent, entry("rate-limit", "edge", Sources=[{"Name": "*", "RequestsPerSecond": 1}]))
    eventually("it is limited", lambda: get("/").status == 429)
    assert "file-system-certificate/shop expires at" in status(agent, "edge")["Problems"][0]
    metrics = agent.api.get("/v1/agent/metrics?format=prometheus").text
    assert "consul_mesh_gateway_cert_expiry" in metrics
    assert 'consul_mesh_proxy_problems{proxy="edge"} 0' in metrics


def test_route_has_no_effect_until_its_protocol_is_written(site: Site) -> None:
    at = site.gateway("edge", "api-gateway")
    rules = [
        {"Matches": {"Path": {"Match": "prefix", "Value": f"/{name}"}}, "Services": {"Name": name}}
        for name in ("spare", "late")
    ]
    write(site.agent, entry("service-defaults", "late", Protocol="tcp"))
    written = site.agent.api.put("/v1/config", entry("http-route", "early", Parents={"Name": "edge"}, Rules=rules))
    assert "the route has no effect while" in written.headers["X-Rostra-Warnings"]
    write(
        site.agent,
        entry("api-gateway", "edge", Listeners={"Name": "http", "Protocol": "http", "Port": at[1]}),
        entry("http-route", "r", Parents={"Name": "edge"}, Rules={"Services": {"Name": "api"}}),
    )
    reaches(at, "old")
    assert [who(ask(at, path)) for path in ("/spare", "/late")] == ["old", "old"]
    write(site.agent, entry("service-defaults", "late", Protocol="http"))
    reaches(at, "spare", path="/spare")


def test_no_rewrite_path_spelling_or_router_bypasses_gateway_jwt_check(site: Site) -> None:
    def rule(prefix: str, service: str, **filters: Any) -> Any:
        return {
            "Matches": {"Path": {"Match": "prefix", "Value": prefix}},
            "Services": {"Name": service},
            "Filters": filters,
        }

    at = site.gateway("edge", "api-gateway")
    rules = [
        rule("/a:b", "spare", JWT={"Providers": {"Name": "sso"}}),
        rule("/pub", "spare", URLRewrite={"Path": "/open/"}),
    ]
    write(
        site.agent,
        entry("api-gateway", "edge", Listeners={"Name": "http", "Protocol": "http", "Port": at[1]}),
        entry("http-route", "r", Parents={"Name": "edge"}, Rules=[*rules, rule("/a", "api")]),
    )
    reaches(at, "spare", path="/pub/x")
    assert [who(ask(at, path)) for path in ("/a:b", "/a%3Ab", "/pub../a:b", "/a%20")] == [401, 400, 404, "old"]
    write(site.agent, entry("service-router", "api", Routes={"Destination": {"Service": "spare"}}))
    reaches(at, 401, path="/a")


def test_listeners_sharing_a_port_and_route_each_require_their_jwts(site: Site) -> None:
    at = site.gateway("edge", "api-gateway")
    plain = {"Name": "open", "Protocol": "http", "Port": at[1]}
    guarded = plain | {"Name": "staff", "Override": {"JWT": {"Providers": {"Name": "sso"}}}}
    route = entry("http-route", "r", Parents={"Name": "edge"}, Rules={"Services": {"Name": "spare"}})
    write(site.agent, entry("api-gateway", "edge", Listeners=[plain]), route)
    reaches(at, "spare")
    write(site.agent, entry("api-gateway", "edge", Listeners=[plain, guarded]))
    reaches(at, 401)


def test_an_api_gateway_relays_tcp_and_weighs_services(site: Site) -> None:
    agent = site.agent
    tcp = site.gateway("edge", "api-gateway")
    http = agent.host, free_port(agent.host)
    listeners = [{"Name": name, "Protocol": name, "Port": at[1]} for name, at in (("tcp", tcp), ("http", http))]
    write(
        agent,
        entry("service-defaults", "db", Protocol="tcp"),
        entry("api-gateway", "edge", Listeners=listeners),
        *(entry("tcp-route", name, Parents={"Name": "edge"}, Services={"Name": "db"}) for name in ("a", "b")),
        entry("http-route", "both", Parents={"Name": "edge"}, Rules={"Services": [{"Name": "api"}, {"Name": "spare"}]}),
    )
    with closing(EchoServer(agent.host, "db")) as db:
        serve(agent, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        eventually("db greets", lambda: heard(tcp) == b"db", 20)
    reaches(http, "old", "spare")
    h2_client = H2Connection()
    h2_client.initiate_connection()
    with socket.create_connection(http, 60) as connection:
        connection.sendall(h2_client.data_to_send())
        while not any(isinstance(one, RemoteSettingsChanged) for one in h2_client.receive_data(connection.recv(9999))):
            pass
    assert h2_client.remote_settings.max_concurrent_streams * h2_client.remote_settings.initial_window_size < 32 << 20
    assert "RouteConflict" in agent.api.get("/v1/config/tcp-route/b").text
    behind = agent.api.get("/v1/catalog/gateway-services/edge").json()
    assert [one["Service"]["Name"] for one in behind] == ["api", "db", "spare"]


@pytest.mark.smoke
def test_an_ingress_gateway_is_found_by_dns_and_has_its_names_in_its_leaf(site: Site) -> None:
    agent = site.agent
    at = site.gateway("ingress", "ingress-gateway")
    eventually("it has a leaf without names", lambda: "leads nowhere" in status(agent, "ingress")["Problems"][0], 20)
    assert agent.dig("api.ingress.consul") == []
    write(agent, *site.example("Ingress host names", {"8080": at[1]}))
    context = ssl.create_default_context(cadata=agent.api.get("/v1/connect/ca/roots?pem=true").text)

    def get(host: str) -> Any:
        with closing(over_tls(at, context, host)) as connection:
            return who(ask(connection))

    eventually("it lets in", lambda: (get("api.ingress.consul"), get("spare.example.com")) == ("old", "spare"))
    eventually("DNS has it", lambda: agent.dig("api.ingress.consul") == [agent.host])
    assert [one["Service"]["ID"] for one in agent.api.get("/v1/health/ingress/api").json()] == ["ingress"]


def test_ingress_wildcard_has_a_dns_name_only_while_the_service_has_a_sidecar(site: Site) -> None:
    agent = site.agent
    write(agent, *site.example("Ingress host names", {"8080": site.gateway("ingress", "ingress-gateway")[1]}))
    write(agent, entry("service-defaults", "plain", Protocol="http"))
    node = {"Node": "elsewhere", "Address": agent.host}
    agent.api.done("/v1/catalog/register", node | {"Service": {"Service": "plain"}})
    eventually("DNS is current", lambda: agent.dig("api.ingress.consul") and agent.dig("plain.service.consul"))
    assert agent.dig("plain.ingress.consul") == agent.api.get("/v1/health/ingress/plain").json() == []
    sidecar = {"Kind": "connect-proxy", "Service": "plain-sidecar-proxy", "Port": free_port(agent.host)}
    agent.api.done("/v1/catalog/register", node | {"Service": sidecar | {"Proxy": {"DestinationServiceName": "plain"}}})
    eventually("the name appears", lambda: agent.dig("plain.ingress.consul") == [agent.host])
    agent.api.done("/v1/catalog/deregister", node | {"ServiceID": "plain-sidecar-proxy"})
    eventually("the name disappears", lambda: not agent.dig("plain.ingress.consul"))
    agent.api.done("/v1/catalog/deregister", node)


def test_a_gateway_is_registered_and_started_by_hand_with_consuls_flags(site: Site, processes: Processes) -> None:
    agent = site.agent
    at, ready, admin = ((agent.host, free_port(agent.host)) for _ in range(3))
    listener = {"Port": at[1], "Protocol": "http", "Services": [{"Name": "api"}]}
    write(agent, entry("ingress-gateway", "by-hand", Listeners=[listener]))
    flags = "-gateway=ingress", "-register", "-service=by-hand", f"-http-addr={agent.api.address}"
    addresses = "-address={}:{}".format(*ready), "-admin-bind={}:{}".format(*admin)
    processes.start([*ROSTRA, "connect", "envoy", *flags, *addresses, "--", "-l", "warn"])
    reaches(at, "old", host="api.ingress.consul")
    eventually("it is ready", lambda: ask(ready, "/ready").status == 200)
    assert status(agent, "by-hand")["Engines"] == ["envoy (by hand)"]
    agent.api.done("/v1/agent/service/deregister/by-hand")


@pytest.mark.smoke
def test_terminating_gateway_gives_external_service_identity_and_intentions(site: Site) -> None:
    agent = site.agent
    outside = {"Service": "billing", "Port": site.outside.port}
    agent.api.done("/v1/catalog/register", {"Node": "far", "Address": site.outside.host, "Service": outside})
    site.gateway("exit", "terminating-gateway")
    (by_builtin,) = caller(agent, "old-style", "billing", engine="builtin")
    write(agent, *site.example("Terminating gateway"))
    for at in (site.billing, by_builtin):
        reaches(at, "outside")
    write(agent, intentions("billing", web=[permission("deny", PathPrefix="/refund")]))
    reaches(site.billing, 403, path="/refund")
    write(agent, *site.example("Terminating gateway", {"shop.example.com": "elsewhere.org"}))
    reaches(site.billing, 503)
    flow(agent, "destination=billing&denied&by=source,route", Source="web", Route="/refund")
    write(agent, intentions("billing", any="deny"))
    with calling(by_builtin, 0.2):
        flow(agent, "destination=billing&denied&by=source,rule", Source="old-style", Rule="* => billing")


def test_terminating_gateway_logs_a_connection_for_an_unknown_service(processes: Processes, tmp_path: Path) -> None:
    agent = processes.dev("logs", f'-hcl=access_log_dir="{tmp_path}"')
    port = free_port(agent.host)
    write(agent, entry("proxy-defaults", "global", AccessLogs={"Enabled": True, "Type": "file", "Path": "all"}))
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "billing"}]))
    agent.api.done("/v1/agent/service/register", {"Name": "exit", "Kind": "terminating-gateway", "Port": port})
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    def is_logged() -> bool:
        with (
            socket.create_connection((agent.host, port), 5) as connection,
            pytest.raises((ssl.SSLEOFError, ConnectionError)),
        ):
            context.wrap_socket(connection, server_hostname="unknown.example")
        return "unknown.example" in (tmp_path / "all").read_text()

    eventually("the access log has the server name", is_logged, 15)
