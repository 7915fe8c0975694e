"""API and ingress gateways at the edge of a network, with a real Envoy."""

import http.client
import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.runtime.clients.client_tls import client_context
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Answer, EchoServer, Processes, eventually, free_port, run
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
SHOP = "shop.test"
HAPROXY = "/usr/sbin/haproxy"
CHALLENGE = "/.well-known/acme-challenge/a_B-1"
BALANCER = "127.0.0.8"
OTHER = "127.0.0.9"
CLIENT = "192.0.2.7"
V1 = f"PROXY TCP4 {CLIENT} 192.0.2.1 5000 443\r\n".encode()
V2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack(
    "!H4s4sHH", 12, *map(socket.inet_aton, (CLIENT, "192.0.2.1")), 5000, 443
)
#: The header changes of the routes, by path.
CHANGES = {
    "/added": {"Add": {"X-Forwarded-Port": "99", "X-Forwarded-Prefix": "/shop"}},
    "/removed": {"Remove": ["X-Forwarded-Port"]},
    "/renamed": {"Set": {"X-Forwarded-Host": "public.test"}},
}


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Iterator[Agent]:
    agent = module_processes.dev("site", ONE_THREAD)
    routes = [
        {"Match": {"HTTP": {"PathExact": path}}, "Destination": {"RequestHeaders": change}}
        for path, change in CHANGES.items()
    ]
    write(agent, entry("service-defaults", "api", Protocol="http"), entry("service-router", "api", Routes=routes))
    write(agent, entry("proxy-defaults", "global", AccessLogs={"Enabled": True}))
    with closing(App(agent.host, "api")) as app, closing(EchoServer(agent.host, "hello")) as echo:
        serve(agent, "echo", SimpleNamespace(name="echo", host=echo.host, port=echo.port), Config={"engine": "envoy"})
        serve(agent, "api", app)
        yield agent


@pytest.fixture(scope="module")
def upstream(agent: Agent) -> At:
    [at] = caller(agent, "web", "api")
    reaches(at, "api")
    return at


@pytest.fixture(scope="module", params=["api-gateway", "ingress-gateway"])
def gateway(request: Any, agent: Agent, tmp_path_factory: pytest.TempPathFactory) -> Any:
    """A gateway with the address of each listener as an attribute. The first three accept the PROXY protocol."""
    kind = request.param
    ports = {name: free_port(agent.host) for name in ("plain", "tls", "tcp", "to443", "to8443")}
    listeners = {name: {"Port": port, "Protocol": "tcp" if name == "tcp" else "http"} for name, port in ports.items()}
    if kind == "api-gateway":
        files = tmp_path_factory.mktemp("certificate")
        run(f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={SHOP} -keyout key -out pem".split(), cwd=files)
        pair = {"Certificate": (files / "pem").read_text(), "PrivateKey": (files / "key").read_text()}
        listeners["tls"]["TLS"] = {"Certificates": [{"Name": "shop"}]}
        parents = [{"Name": kind, "SectionName": name} for name in ("plain", "tls", "to443")]
        write(
            agent,
            entry("inline-certificate", "shop", **pair),
            entry(kind, kind, Listeners=[one | {"Name": name} for name, one in listeners.items()]),
            entry("http-route", "shop", Parents=parents, Rules=[{"Services": [{"Name": "api"}]}]),
            entry("tcp-route", "echo", Parents=[{"Name": kind}], Services=[{"Name": "echo"}]),
        )
    else:
        listeners["tls"] |= {"TLS": {"Enabled": True}, "Services": [{"Name": "api", "Hosts": [SHOP]}]}
        listeners["tcp"]["Services"] = [{"Name": "echo"}]
        default = {"Services": [{"Name": "api", "Hosts": ["*"]}]}
        write(agent, entry(kind, kind, Listeners=[default | one for one in listeners.values()]))
    config = {
        "envoy_gateway_https_redirects": {ports["to443"]: 443, ports["to8443"]: 8443},
        "envoy_gateway_proxy_protocol_sources": [BALANCER, f"{BALANCER}/32", "2001:db8::/32"],
        "envoy_gateway_proxy_protocol_ports": [ports[name] for name in ("plain", "tls", "tcp")],
    }
    found = SimpleNamespace(kind=kind, config=config, **{name: (agent.host, port) for name, port in ports.items()})
    register(agent, found)
    for at in (found.plain, found.to443):
        reaches(at, "api", path=CHALLENGE)
    reaches(found.to8443, 308)
    eventually("TLS is served", lambda: get(connect(found.tls), uses_tls=True).status == 200)
    eventually("TCP is served", lambda: greeting(connect(found.tcp, BALANCER, V1)) == b"hello")
    return found


def register(agent: Agent, gateway: Any, **config: Any) -> None:
    service = {"Name": gateway.kind, "Kind": gateway.kind, "Proxy": {"Config": gateway.config | config}}
    agent.api.done("/v1/agent/service/register", service)


def connect(at: At, source: str = OTHER, header: bytes = b"") -> socket.socket:
    connection = socket.create_connection(at, 60, (source, 0))
    connection.sendall(header)
    return connection


def get(connection: socket.socket, headers: dict[str, str] | None = None, *, uses_tls: bool = False) -> Answer:
    with connection, closing(http.client.HTTPConnection(SHOP)) as client:
        client.sock = client_context(verify=False).wrap_socket(connection) if uses_tls else connection
        client.request("GET", "/", headers=headers or {})
        response = client.getresponse()
        return Answer(response.status, response.headers, response.read())


def greeting(connection: socket.socket) -> bytes:
    with connection, suppress(ConnectionError):
        return connection.recv(5)
    return b""


def port_seen(at: At, path: str = "/", **headers: str) -> list[str]:
    return ask(at, path, **headers).json()["headers"].get("x-forwarded-port", [])


def test_application_gets_the_port_of_the_host_header(gateway: Any, upstream: At) -> None:
    for at in (gateway.plain, upstream):
        assert port_seen(at) == [str(at[1])]
        for host in (f"{SHOP}:8043", "[::1]:8043"):
            assert port_seen(at, host=host) == ["8043"]
        for host in (SHOP, f"{SHOP}:80", f"{SHOP}:443", f"{SHOP}:", "[::1]", "192.0.2.1"):
            assert port_seen(at, host=host) == []


def test_header_changes_of_a_route_override_the_port(gateway: Any, upstream: At) -> None:
    for at in (gateway.plain, upstream):
        assert [port_seen(at, path) for path in CHANGES] == [["99"], [], []]


def test_sidecar_keeps_the_url_that_a_reverse_proxy_reports(upstream: At) -> None:
    assert port_seen(upstream, x_forwarded_port="443") == ["443"]
    assert port_seen(upstream, x_forwarded_host=f"{SHOP}:8443") == ["8443"]
    assert port_seen(upstream, x_forwarded_host=SHOP) == []
    assert port_seen(upstream, forwarded=f"host={SHOP}") == []


def test_forwarding_headers_of_a_client_are_replaced(gateway: Any) -> None:
    names = ["Forwarded", "X_Forwarded_Host", "X-Forwarded_For", "X.Forwarded.Host", "X-Forwarded"]
    names += [f"X-Forwarded-{name}" for name in ("For", "Host", "Port", "Proto", "Prefix", "Ssl", "User")]
    seen = get(connect(gateway.plain), dict.fromkeys([*names, "X-Other"], "forged")).json()["headers"]
    assert [name for name, values in seen.items() if "forged" in str(values)] == ["x-other"]
    assert ask(gateway.plain, "/added", x_forwarded_prefix="/a").json()["headers"]["x-forwarded-prefix"] == ["/shop"]


def test_http_is_redirected_to_https(gateway: Any) -> None:
    for at, host, expected in (
        (gateway.to443, SHOP, SHOP),
        (gateway.to443, f"{SHOP}:8080", f"{SHOP}:443"),
        (gateway.to8443, SHOP, f"{SHOP}:8443"),
        (gateway.to8443, "[::1]:8080", "[::1]:8443"),
    ):
        answer = ask(at, "/a%2Fb?c=%20&d", "POST", host=host, x_forwarded_proto="https")
        assert (answer.status, answer.headers["location"]) == (308, f"https://{expected}/a%2Fb?c=%20&d")
    assert ask(gateway.to443, CHALLENGE).status == 200
    assert ask(gateway.to443, f"{CHALLENGE}%2F..%2Fadmin").status == 308


@pytest.mark.parametrize("header", [V1, V2], ids=["v1", "v2"])
def test_listed_proxy_reports_the_client_address(agent: Agent, gateway: Any, header: bytes) -> None:
    for at in (gateway.plain, gateway.tls):
        answer = get(connect(at, BALANCER, header), uses_tls=at == gateway.tls)
        assert answer.json()["headers"]["x-forwarded-for"] == [CLIENT]
    assert greeting(connect(gateway.tcp, BALANCER, header)) == b"hello"
    eventually("the client is logged", lambda: f"{CLIENT}:5000" in agent.process.log)


@pytest.mark.parametrize("header", [V1, V2, V1.replace(CLIENT.encode(), BALANCER.encode())], ids=["v1", "v2", "listed"])
def test_unlisted_proxy_is_refused(agent: Agent, gateway: Any, header: bytes) -> None:
    for at in (gateway.plain, gateway.tls):
        with pytest.raises((ConnectionError, ssl.SSLError)):
            get(connect(at, OTHER, header), uses_tls=at == gateway.tls)
    eventually("the refusal is logged", lambda: "proxy_header_from_unlisted_address" in agent.process.log)
    assert greeting(connect(gateway.tcp, OTHER, header)) == b""
    eventually("that refusal is logged too", lambda: '"NC"' in agent.process.log)
    assert greeting(connect(gateway.tcp, OTHER, b"no header")) == b"hello"
    with suppress(ConnectionError):
        assert get(connect(gateway.to443, BALANCER, header)).status == 400


def test_unlisted_peer_may_claim_its_own_address(gateway: Any) -> None:
    """AWS's Network Load Balancer connects from the client's address, and names itself as the destination."""
    header = V2.replace(socket.inet_aton(CLIENT), socket.inet_aton(OTHER))
    for at in (gateway.plain, gateway.tls):
        answer = get(connect(at, OTHER, header), uses_tls=at == gateway.tls)
        assert answer.json()["headers"]["x-forwarded-for"] == [OTHER]
    assert greeting(connect(gateway.tcp, OTHER, header)) == b"hello"


@pytest.mark.parametrize("source", [OTHER, CLIENT], ids=["served", "refused"])
def test_addresses_that_an_unlisted_peer_claims_are_not_logged(agent: Agent, gateway: Any, source: str) -> None:
    header = f"PROXY TCP4 {source} 192.0.2.99 4999 443\r\n".encode()
    for at in (gateway.plain, gateway.tcp):
        with connect(at, OTHER, header + b"GET / HTTP/1.1\r\nHost: a\r\n\r\n") as connection:
            real = "{}:{}".format(*connection.getsockname())
            greeting(connection)
        eventually("it is logged", lambda real=real: real in agent.process.log or "192.0.2.99" in agent.process.log)
        assert "192.0.2.99" not in agent.process.log


def test_invalid_ports_disable_the_proxy_protocol(agent: Agent, gateway: Any) -> None:
    register(agent, gateway, envoy_gateway_proxy_protocol_ports=[gateway.plain[1], "https"])
    eventually("the header is refused", lambda: get(connect(gateway.plain, BALANCER, V1)).status == 400)
    assert "envoy_gateway_proxy_protocol_ports" in str(status(agent, gateway.kind)["Problems"])
    assert get(connect(gateway.plain)).status == 200
    register(agent, gateway)
    eventually("it is accepted again", lambda: get(connect(gateway.plain, BALANCER, V1)).status == 200)
    eventually("also with TLS", lambda: get(connect(gateway.tls, BALANCER, V1), uses_tls=True).status == 200)


@pytest.mark.long
@pytest.mark.skipif(not Path(HAPROXY).exists(), reason=f"{HAPROXY} missing: run tests/programs/install.sh")
@pytest.mark.parametrize("option", ["send-proxy", "send-proxy-v2"])
def test_behind_haproxy(agent: Agent, gateway: Any, module_processes: Processes, tmp_path: Path, option: str) -> None:
    fronts = {at: (agent.host, free_port(agent.host)) for at in (gateway.plain, gateway.tls, gateway.tcp)}
    lines = ["global", "maxconn 100", "defaults", "mode tcp"]
    for (host, port), (_, front) in fronts.items():
        lines += [f"listen l{port}", f"bind {host}:{front}", f"server s {host}:{port} source {BALANCER} check {option}"]
    (tmp_path / "haproxy.cfg").write_text("\n".join([*lines, ""]))
    haproxy = module_processes.start([HAPROXY, "-db", "-f", str(tmp_path / "haproxy.cfg")])
    eventually("TCP is served", lambda: greeting(connect(fronts[gateway.tcp])) == b"hello")
    for at in (gateway.plain, gateway.tls):
        seen = get(connect(fronts[at]), uses_tls=at == gateway.tls).json()["headers"]
        assert seen["x-forwarded-for"] == [OTHER]
    assert port_seen(fronts[gateway.plain]) == [str(fronts[gateway.plain][1])]
    haproxy.stop()


@pytest.mark.long
def test_mesh_check_passes(agent: Agent, gateway: Any) -> None:
    said = agent.said("mesh", "check", gateway.kind)
    assert "the application sent data" in said
    assert said.count("a redirect to HTTPS") == 2
    assert "redirect to HTTPS port 8443" in agent.said("proxy", "routes", gateway.kind)


def test_rate_limit_counts_each_client_of_a_proxy(agent: Agent, gateway: Any) -> None:
    write(agent, entry("rate-limit", gateway.kind, Sources=[{"Name": "*", "RequestsPerSecond": 1}]))
    eventually("a client is limited", lambda: get(connect(gateway.plain, BALANCER, V1)).status == 429)
    others = [V1.replace(CLIENT.encode(), b"192.0.2.%d" % n) for n in range(20, 25)]
    assert {get(connect(gateway.plain, BALANCER, header)).status for header in others} == {200}
    agent.api.done("/v1/config/apply", {"Delete": [f"rate-limit/{gateway.kind}"]})
    for at in (gateway.plain, gateway.to443):
        reaches(at, "api", path=CHALLENGE)


# The remaining tests change the gateway's registration.


def test_trusted_hop_keeps_its_headers_and_is_not_redirected_again(agent: Agent, gateway: Any) -> None:
    register(agent, gateway, envoy_gateway_trusted_hops=1)
    reaches(gateway.to443, "api", x_forwarded_proto="https")
    assert port_seen(gateway.to443, x_forwarded_proto="https", x_forwarded_port="444") == ["444"]
    assert ask(gateway.to443, x_forwarded_proto="http").status == 308


@pytest.mark.parametrize("hops", [1, 2], ids=["Azure", "Google"])
def test_client_address_is_found_behind_an_http_load_balancer(agent: Agent, gateway: Any, hops: int) -> None:
    """Azure's Application Gateway appends the client's port too. Google's load balancer appends its own address."""

    def client_seen(*appended: str) -> list[str]:
        forwarded_for = ",".join([*appended, *["198.51.100.1"] * (hops - 1)])
        return ask(gateway.plain, x_forwarded_for=forwarded_for).json()["headers"]["x-envoy-external-address"]

    register(agent, gateway, envoy_gateway_trusted_hops=hops)
    eventually("the load balancer is trusted", lambda: client_seen(CLIENT) == [CLIENT])
    for written, address in {
        f"{CLIENT}:5000": CLIENT,
        "2001:db8::1:443": "2001:db8::1:443",
        "2001:db8::1:50000": "2001:db8::1",
        "[2001:db8::1]:443": "2001:db8::1",
    }.items():
        for forged in ([], ["203.0.113.1:1"], ["203.0.113.1", "\xff\\1"]):
            assert client_seen(*forged, " " * bool(forged) + written) == [address]
    assert get(connect(gateway.plain)).json()["headers"]["x-forwarded-for"] == [OTHER]


def test_wrong_settings_are_problems(agent: Agent, gateway: Any) -> None:
    for key, value, problem in (
        ("https_redirects", {"1": 443}, "port 1, which has no HTTP listener"),
        ("https_redirects", {"http": 443}, "must be the port of a listener"),
        ("proxy_protocol_sources", ["0.0.0.0/0"], "list only the load balancers"),
        ("proxy_protocol_sources", ["balancer.test"], "is not a network"),
    ):
        register(agent, gateway, **{f"envoy_gateway_{key}": value})
        eventually(problem, lambda problem=problem: problem in str(status(agent, gateway.kind)["Problems"]))
