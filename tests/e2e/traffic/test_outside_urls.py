"""A server behind a terminating gateway gets its own scheme, host and port."""

import json
import socketserver
import ssl
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import RequestReceived

from tests.support.certificates import write_self_signed
from tests.support.mesh_entries import entry
from tests.support.processes import Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]
HOST = "127.0.0.1"
SENT = {"host": "caller:81", "x_forwarded_host": "caller", "x_forwarded_port": "81", "forwarded": "host=caller"}


@contextmanager
def http2_server(context: ssl.SSLContext) -> Iterator[int]:
    """Yield the port of a server that returns the request's headers like `App`, and the negotiated protocol."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            http2 = H2Connection(H2Configuration(client_side=False, header_encoding="ascii"))
            http2.initiate_connection()
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as connection:
                while data := connection.recv(65536):
                    for event in (one for one in http2.receive_data(data) if isinstance(one, RequestReceived)):
                        seen = {name: [value] for name, value in event.headers}
                        seen |= {"host": seen[":authority"], "alpn": [connection.selected_alpn_protocol()]}
                        http2.send_headers(event.stream_id, [(":status", "200")])
                        http2.send_data(event.stream_id, json.dumps({"headers": seen}).encode(), end_stream=True)
                    connection.sendall(http2.data_to_send())

    with socketserver.ThreadingTCPServer((HOST, 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def test_external_server_gets_its_own_url(processes: Processes) -> None:
    agent = processes.dev("site", ONE_THREAD)
    with ExitStack() as stack:
        files = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        write_self_signed(files / "cert", files / "key", "far", "far.example.com", HOST)
        for one in (files, files / "cert"):
            one.chmod(0o755)  # Envoy has another user
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files / "cert", files / "key")
        context.set_ecdh_curve("prime256v1")
        context.set_alpn_protocols(["h2", "http/1.1"])
        plain, secure = (stack.enter_context(closing(App(HOST, "far", tls))).port for tls in (None, context))
        http2 = stack.enter_context(http2_server(context))
        ca = {"CAFile": f"{files}/cert"}
        sni = ca | {"SNI": "far.example.com"}
        # The service's address, port and link, then the name to which Host is rewritten.
        cases: dict[str, tuple[str, int, Any, str]] = {
            "name": ("localhost", secure, ca, "localhost"),
            "address": (HOST, secure, sni, "far.example.com"),
            "destination": (HOST, secure, sni, "far.example.com"),
            "http2": (HOST, http2, sni, "far.example.com"),
            "grpc": ("localhost", http2, ca, "localhost"),
            "disabled": (HOST, secure, sni | {"DisableAutoHostRewrite": True}, ""),
            "plain-name": ("localhost", plain, {}, "localhost"),
            "plain-address": (HOST, plain, {}, ""),
        }
        for name, (address, port, _, _) in cases.items():
            defaults = entry("service-defaults", name, Protocol=name if port == http2 else "http")
            if name == "destination":
                defaults["Destination"] = {"Addresses": [address], "Port": port}
            else:
                service = {"Service": name, "Address": address, "Port": port}
                agent.api.done("/v1/catalog/register", {"Node": "far", "Address": HOST, "Service": service})
            write(agent, defaults)
        write(
            agent, entry("terminating-gateway", "exit", Services=[{"Name": n} | case[2] for n, case in cases.items()])
        )
        gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
        agent.api.done("/v1/agent/service/register", gateway)
        for at, (name, (_, port, link, host)) in zip(caller(agent, "web", *cases), cases.items()):
            eventually(f"{name} answers", lambda at=at: ask(at).status == 200, 60, 0.2)
            seen = ask(at, **SENT).json()["headers"]
            wanted: Any = {key.replace("_", "-"): [value] for key, value in SENT.items()}
            if host:
                wanted = dict.fromkeys(wanted) | {"host": [f"{host}:{port}"], "x-forwarded-port": [str(port)]}
            elif link:
                wanted["x-forwarded-port"] = None
            if port == http2:
                wanted |= {":scheme": ["https"], "alpn": ["h2"]}
            wanted["x-forwarded-proto"] = ["https" if link else "http"]
            assert {key: seen.get(key) for key in wanted} == wanted, name
