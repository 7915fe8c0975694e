"""Unix sockets, named ports, prepared queries and exposed checks, through the built-in proxy and through Envoy."""

import socket
import socketserver
import stat
import tempfile
import threading
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, needs_envoy, reaches, serve, status, who

pytestmark = [pytest.mark.e2e, pytest.mark.slow]
ENGINES = ["builtin", pytest.param("envoy", marks=needs_envoy)]


class Hello(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello")


@pytest.fixture(scope="module")
def sockets():
    with tempfile.TemporaryDirectory() as directory:  # short, and open to an Envoy that runs as another user
        Path(directory).chmod(0o777)
        yield Path(directory)


@pytest.fixture(scope="module")
def agent(module_processes, sockets):
    return module_processes.dev("destinations", ONE_THREAD, f'-hcl=proxy {{ socket_dirs = ["{sockets}"] }}')


@pytest.fixture
def apps(agent):
    made = [App(agent.host, name) for name in ("one", "two")]
    yield made
    for app in made:
        app.close()


def register(agent, name, engine, proxy=None, **service) -> None:
    sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": {"Config": {"engine": engine}, **(proxy or {})}}
    agent.api.done("/v1/agent/service/register", {"Name": name, **service, "Connect": {"SidecarService": sidecar}})


def call(agent, name, engine, *upstreams):
    """Register a caller, and return where it reaches each upstream."""
    bound = [{"LocalBindAddress": agent.host, "LocalBindPort": free_port(agent.host), **one} for one in upstreams]
    register(agent, name, engine, {"Upstreams": bound})
    return [(agent.host, one["LocalBindPort"]) for one in bound]


def answering(at):
    return {who(ask(at)) for _ in range(20)}


def get_over(path: Path) -> bytes:
    with closing(HTTPConnection("app")) as http:
        http.sock = socket.socket(socket.AF_UNIX)
        http.sock.settimeout(5)
        try:
            http.sock.connect(str(path))
            http.request("GET", "/")
            return http.getresponse().read()
        except OSError:
            return b""


@pytest.mark.parametrize("engine", ENGINES)
def test_request_goes_from_a_unix_socket_to_a_unix_socket(agent, sockets, engine) -> None:
    served = sockets / f"{engine}-app"
    bound = sockets / f"{engine}-upstream"
    with socketserver.UnixStreamServer(str(served), Hello) as app:
        served.chmod(0o666)
        threading.Thread(target=app.serve_forever, args=(0.02,), daemon=True).start()
        register(agent, f"{engine}-db", engine, SocketPath=str(served))
        upstream = {"DestinationName": f"{engine}-db", "LocalBindSocketPath": str(bound), "LocalBindSocketMode": "0666"}
        register(agent, f"{engine}-client", engine, {"Upstreams": [upstream]})
        eventually("the application answers", lambda: get_over(bound) == b"hello")
        app.shutdown()
    assert stat.S_IMODE(bound.stat().st_mode) == 0o666
    assert not status(agent, f"{engine}-db")["Problems"]


@pytest.mark.parametrize("engine", ENGINES)
def test_both_engines_reach_the_named_ports_of_a_service(agent, apps, engine) -> None:
    name = f"{engine}-api"
    ports = [{"Name": "http", "Port": apps[0].port, "Default": True}, {"Name": "Admin UI", "Port": apps[1].port}]
    register(agent, name, engine, {"LocalServiceAddress": agent.host}, Ports=ports)
    upstreams = [{"DestinationName": name, "DestinationPort": port} for port in ("", "admin ui", "missing")]
    for other in {"builtin", engine, *(["envoy"] if not needs_envoy.args[0] else [])}:
        default, admin, missing = call(agent, f"{other}-to-{name}", other, *upstreams)
        for _ in range(3):  # with resumed sessions too
            reaches(default, "one")
            reaches(admin, "two")
        with pytest.raises(ConnectionError):
            ask(missing)


@pytest.mark.parametrize("engine", ENGINES)
def test_upstream_follows_a_prepared_query(agent, apps, engine) -> None:
    name = f"{engine}-shop"
    serve(agent, name, apps[0], "v1")
    serve(agent, name, apps[1], "v2")
    upstreams = {"DestinationType": "prepared_query", "DestinationName": name}, {"DestinationName": name}
    chosen, everyone = call(agent, f"{engine}-buyer", engine, *upstreams)
    eventually("both instances answer", lambda: answering(everyone) == {"one", "two"})

    def query(version):
        return {"Name": name, "Service": {"Service": name, "ServiceMeta": {"version": version}}}

    query_id = agent.api.request("POST", "/v1/query", query("v2")).json()["ID"]
    eventually("only v2 answers", lambda: answering(chosen) == {"two"})
    agent.api.done(f"/v1/query/{query_id}", query("v1"))
    eventually("only v1 answers", lambda: answering(chosen) == {"one"})


@needs_envoy
def test_exposed_check_runs_through_envoy(agent, apps) -> None:
    """Nothing listens at the check's own address, so it can pass only through the proxy."""
    check = {"CheckID": "up", "HTTP": f"http://127.0.0.1:{apps[0].port}/health?full=1", "Interval": "1s"}
    proxy = {"LocalServiceAddress": agent.host, "Expose": {"Checks": True}}
    register(agent, "hidden", "envoy", proxy, Port=apps[0].port, Check=check)
    eventually("the check passes", lambda: agent.api.get("/v1/agent/checks").json()["up"]["Status"] == "passing")
    listener = agent.host, agent.api.get("/v1/agent/checks").json()["up"]["ExposedPort"]
    assert who(ask(listener, "/health")) == "one"
    assert who(ask(listener, "/other")) == 404


@needs_envoy
def test_exposed_check_does_not_share_the_listener_of_an_exposed_path(agent, apps) -> None:
    """That listener accepts every source address."""
    check = {"CheckID": "private", "HTTP": f"http://127.0.0.1:{apps[0].port}/health", "Interval": "1s"}

    def expose(*paths):
        proxy = {"LocalServiceAddress": agent.host, "Expose": {"Checks": True, "Paths": paths}}
        register(agent, "shared", "envoy", proxy, Port=apps[0].port, Check=check)

    def port():
        return agent.api.get("/v1/agent/checks").json()["private"]["ExposedPort"]

    expose()
    first = eventually("the check is exposed", port)
    expose({"Path": "/metrics", "ListenerPort": first, "LocalPathPort": apps[0].port})
    eventually("the check has another port", lambda: port() not in (0, first))


@needs_envoy
def test_mesh_check_follows_a_prepared_query(agent, apps) -> None:
    agent.api.done("/v1/config", {"Kind": "service-defaults", "Name": "stock", "Protocol": "http"})
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
    sources = [{"Name": "till", "Permissions": [permission]}]
    agent.api.done("/v1/config", {"Kind": "service-intentions", "Name": "stock", "Sources": sources})
    serve(agent, "stock", apps[0])
    (at,) = call(agent, "till", "builtin", {"DestinationType": "prepared_query", "DestinationName": "near"})
    eventually("the query is missing", lambda: "FAIL  query near" in agent.rostra("mesh", "check", "till").out)
    agent.api.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "stock"}})
    reaches(at, "one")
    done = agent.rostra("mesh", "check", "till")
    assert done.status == 0, done.out
    assert "L7 permissions decide for each request" in done.out
    assert "returned 200 from the application" in done.out
