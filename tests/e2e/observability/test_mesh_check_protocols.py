"""`mesh check` speaks a service's protocol, and names the cause of a failed call."""

import io
import socket
import socketserver
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stdout
from types import SimpleNamespace

import pytest

from rostra.cli.main import main
from tests.support.mesh_entries import entry, intentions, permission
from tests.support.processes import EchoServer, eventually, free_port
from tests.support.traffic import ONE_THREAD, caller, flow, needs_envoy, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

OK = "HTTP/1.1 200 OK\r\nConnection: close\r\n"
CHUNKED = "Transfer-Encoding: chunked\r\n"
EMPTY = "Content-Length: 0\r\n"
#: Each response, with what the check says of it. Envoy accepts those with "".
RESPONSES = [
    (f"{OK}{CHUNKED}\r\n0\r\n\r\n", ""),
    (f"HTTP/1.1 100 Continue\r\n\r\n{OK}{EMPTY}\r\n", ""),
    (f"{OK}A: b\r\n c\r\n{EMPTY}\r\n", ""),
    (f"{OK}no-colon\r\n{EMPTY}\r\n", "no colon"),
    (f"{OK}{CHUNKED * 2}\r\n0\r\n\r\n", "Transfer-Encoding is repeated"),
    (f"{OK}{EMPTY * 2}\r\n", "Content-Length is repeated"),
    (f"{OK}{CHUNKED}{EMPTY}\r\n0\r\n\r\n", "both Transfer-Encoding and"),
    (f"{OK}Transfer-Encoding: identity\r\n\r\n", "is not `chunked`"),
    (f"{OK}Content-Length: -1\r\n\r\n", "not a number"),
    (f"{OK}My Name: b\r\n{EMPTY}\r\n", "'My Name' has an invalid character"),
    (f"{OK}Name: a\x01b\r\n{EMPTY}\r\n", "Name has a control character"),
    (f"{OK.replace('200', '204')}{CHUNKED}\r\n", "204, but also Transfer-Encoding"),
    (f"{OK.replace('200', '204')}Content-Length: 2\r\n\r\n", "204, but also Content-Length"),
    (f"{OK}{CHUNKED}\r\nplain text\r\n", "its body is not chunked"),
    (OK + "A: b\r\n" * 1100 + f"{EMPTY}\r\n", "limit of 1,000 headers"),
    (f"{OK}A: {'b' * 300_000}\r\n{EMPTY}\r\n", "limit of 256 KiB"),
    ("HTTP/1.1 OK\r\n\r\n", "status line"),
    ("-ERR unknown command\r\n", "not HTTP/1"),
]


class Canned(socketserver.StreamRequestHandler):
    def handle(self):
        if request := self.request.recv(65536).split():
            self.wfile.write(RESPONSES[int(request[1][1:] or 0)][0].encode())


@pytest.fixture(scope="module")
def agent(module_processes):
    return module_processes.dev("n1", ONE_THREAD)


@pytest.fixture(scope="module")
def rpc(agent):
    grpc = pytest.importorskip("grpc")
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads)
        port = server.add_insecure_port(f"{agent.host}:0")
        server.start()
        yield SimpleNamespace(name="rpc", host=agent.host, port=port)
        server.stop(None).wait()


def shows(agent, words, status, text):
    def look():
        with redirect_stdout(io.StringIO()) as out:
            found = main(["mesh", "check", f"-http-addr={agent.api.address}", *words.split()])
        assert (found, text in out.getvalue()) == (status, True), out.getvalue()
        return True

    eventually(f"mesh check {words} shows {text}", look, 20, 0.2)


def test_grpc_service_gets_a_grpc_call(agent, rpc):
    write(agent, entry("service-defaults", "rpc", Protocol="grpc"))
    serve(agent, "rpc", rpc)
    caller(agent, "web", "rpc")
    shows(agent, "web rpc", 0, "returned UNIMPLEMENTED from the application")
    write(agent, intentions("rpc", web=[permission("deny", PathPrefix="/grpc.")]))
    shows(agent, "web rpc", 3, "denied by web => rpc")
    shows(agent, "-path=/shop.Cart/Get web rpc", 0, "from the application")
    serve(agent, "rpc", SimpleNamespace(name="rpc", host=agent.host, port=free_port(agent.host)))
    shows(agent, "-path=/shop.Cart/Get web rpc", 2, "UNAVAILABLE from a proxy")


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["grpc", "http2"])
def test_grpc_service_passes_behind_gateways(agent, rpc, protocol):
    listener = {"Port": free_port(agent.host), "Protocol": protocol, "Services": [{"Name": protocol}]}
    write(
        agent,
        entry("service-defaults", protocol, Protocol=protocol),
        entry("terminating-gateway", "exit", Services=[{"Name": protocol}]),
        entry("ingress-gateway", "edge", Listeners=[listener], TLS={"Enabled": protocol == "grpc"}),
    )
    for service in (
        {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)},
        {"Name": "edge", "Kind": "ingress-gateway"},
        {"Name": protocol, "Address": rpc.host, "Port": rpc.port},
    ):
        agent.api.done("/v1/agent/service/register", service)
    caller(agent, "web", protocol)
    for source in ("web", "edge"):
        shows(agent, f"{source} {protocol}", 0, "from the application")


def test_malformed_response_is_named(agent):
    with socketserver.ThreadingTCPServer((agent.host, 0), Canned) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            write(agent, entry("service-defaults", "api", Protocol="http"))
            serve(agent, "api", SimpleNamespace(name="api", host=agent.host, port=server.server_address[1]))
            caller(agent, "web", "api")
            for i, (_, defect) in enumerate(RESPONSES):
                for words in ("web api", "api"):
                    shows(agent, f"-path=/{i} {words}", 2 if defect else 0, defect)
            write(agent, entry("service-defaults", "api", Protocol="http2"))
            shows(agent, "web api", 2, "it is HTTP/1, but")
        finally:
            server.shutdown()


@pytest.mark.parametrize("limit", ["MaxConnections", pytest.param("MaxInboundConnections", marks=pytest.mark.long)])
def test_limit_of_the_builtin_proxy_is_named(agent, limit):
    name = limit.lower()
    with closing(EchoServer(agent.host, name)) as db:
        db.name = name
        if limit == "MaxConnections":
            write(agent, entry("service-defaults", f"to-{name}", UpstreamConfig={"Defaults": {"Limits": {limit: 1}}}))
        else:
            write(agent, entry("service-defaults", name, MaxInboundConnections=1))
        serve(agent, name, db)
        (at,) = caller(agent, f"to-{name}", name)

        def connect():
            with socket.create_connection(at, 60) as connection:
                return connection.recv(64) and connection.dup()

        with eventually("a connection is relayed", connect, 20):
            shows(agent, f"to-{name}", 2, "Fix: raise or remove it")
        shows(agent, f"to-{name}", 0, f'the limit "{limit}"')
        flow(agent, f"destination={name}", LimitedBy=[limit])
