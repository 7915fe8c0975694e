"""The built-in mesh gateway on a thread, with real sockets."""

import io
import json
import socket
import ssl
import threading
from contextlib import ExitStack, closing, suppress
from typing import Any

from rostra.connect_proxy.gateway.serve import Gateway
from rostra.connect_proxy.gateway.snapshot import GatewaySnapshot
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.serve import Limits
from tests.support.processes import EchoServer, free_port

HOST = "127.0.0.1"
LOCAL = "default.dc1.internal.here.consul"
PEER = "default.default.shop.external.here.consul"
FAR = "far.consul"


def client_hello(name: str | None) -> bytes:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    output = ssl.MemoryBIO()
    context.check_hostname = False
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), output, server_hostname=name).do_handshake()
    return output.read()


def endpoints(*ports: int) -> list[dict[str, Any]]:
    return [{"Address": HOST, "Port": port} for port in ports]


class Running:
    """A gateway in a thread. `web` is exported to the peer, `db` is not, and the site `far` has one gateway."""

    def __init__(self, stack: ExitStack, limits: Limits) -> None:
        self._stack = stack
        self.log = io.StringIO()
        self.port = free_port(HOST)
        self.servers = {name: stack.enter_context(closing(EchoServer(HOST, name))) for name in ("web", "db", "far")}
        self.gateway = Gateway(Log(stream=self.log), limits)
        thread = threading.Thread(target=self.gateway.run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self.gateway.stop)
        self.use()

    def use(self, web: Any = None, far: Any = None, exported: Any = ("web",), **more: Any) -> None:
        ports = {name: server.port for name, server in self.servers.items()}
        routes = [
            {"Suffix": LOCAL, "Kind": "services", "Exported": ["*"]},
            {"Suffix": PEER, "Kind": "services", "Site": "shop", "Exported": exported},
            {"Suffix": FAR, "Kind": "site", "Site": "far", "Endpoints": far or endpoints(ports["far"])},
            {"Suffix": "newer.consul", "Kind": "of a newer agent"},
        ]
        destinations = {
            "web": {"Service": "web", "Endpoints": web or endpoints(ports["web"])},
            "v2.web": {"Service": "web"},
            "db": {"Service": "db", "Endpoints": endpoints(ports["db"])},
        }
        document = {"ProxyID": "gw", "Listeners": endpoints(self.port), "Routes": routes, "LocalSources": [HOST]}
        self.gateway.use(GatewaySnapshot.from_json(json.dumps(document | {"Destinations": destinations} | more)))

    def connect(self, source: str = HOST) -> socket.socket:
        return self._stack.enter_context(socket.create_connection((HOST, self.port), 30, (source, 0)))

    def open(self, name: str, greeting: bytes, source: str = HOST) -> socket.socket:
        client = self.connect(source)
        hello = client_hello(name)
        client.sendall(hello)
        with client.makefile("rb") as file:
            assert file.read(len(greeting + hello)) == greeting + hello
        return client

    def refusal(self, name: str | None, source: str = HOST) -> bytes:
        client = self.connect(source)
        client.sendall(client_hello(name))
        with client.makefile("rb") as file:
            return file.read()

    def numbers(self) -> dict[str, dict[str, int]]:
        return json.loads(self.gateway.obey({"Numbers": True})["Numbers"])
