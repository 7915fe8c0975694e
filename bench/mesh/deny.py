"""Measure how soon a deny intention closes an open connection, and how soon DNS follows a failing check.

    python -m bench.mesh.deny [--rounds 10]

The cluster has three servers and two client agents; `web` on one calls `api` on the other through their sidecars. Each
round opens a connection, writes a deny at a server, times the close, checks that a new connection is refused, and
allows the call again. Then api's HTTP check is toggled, and DNS is polled at a server's agent and at the other client
until it changes. Exits with 1 if a target is missed.
"""

import random
import socket
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from bench.processes import DNS, Failure, Fleet, Node, Verdicts, eventually, guarded, median, parser, spread

UPSTREAM = 9191
BACKEND = 9001
HEALTH = 9002
INTERVAL_S = 1.0


class Backend:
    """The application behind `api`: a TCP echo port, and an HTTP endpoint for its check."""

    def __init__(self, host: str) -> None:
        self.healthy = True
        backend = self

        class Page(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200 if backend.healthy else 503)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._page = ThreadingHTTPServer((host, HEALTH), Page)
        self._page.daemon_threads = True
        self._listener = socket.create_server((host, BACKEND))
        for work in (self._page.serve_forever, self._accept):
            threading.Thread(target=work, daemon=True).start()

    def _accept(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            threading.Thread(target=self._echo, args=(connection,), daemon=True).start()

    def _echo(self, connection: socket.socket) -> None:
        with connection:
            try:
                while data := connection.recv(4096):
                    connection.sendall(data)
            except OSError:
                pass


def reach(host: str) -> socket.socket:
    """Open a connection to `api` through web's sidecar and verify it with an echo. Raises OSError."""
    connection = socket.create_connection((host, UPSTREAM), 2.0)
    try:
        connection.sendall(b"hello")
        if connection.recv(5, socket.MSG_WAITALL) != b"hello":
            raise OSError("no echo")
        return connection
    except OSError:
        connection.close()
        raise


def set_intention(node: Node, action: str) -> None:
    node.put("/v1/connect/intentions/exact?source=web&destination=api", {"Action": action})


def deny_once(at: Node, host: str) -> float:
    """Return the seconds from sending a deny intention until the open connection closes."""
    set_intention(at, "allow")
    with eventually("api through the sidecars", 15, lambda: reach(host)) as connection:
        time.sleep(0.3 + random.random() / 5)  # let earlier changes arrive, so that only the deny can close it
        connection.sendall(b"again")
        if connection.recv(5, socket.MSG_WAITALL) != b"again":
            raise Failure("an allowed connection ended by itself")
        connection.settimeout(10)
        began = time.monotonic()
        set_intention(at, "deny")
        try:
            ended = connection.recv(1) == b""
        except TimeoutError:
            return float("inf")
        except OSError:
            ended = True  # a reset
        took = time.monotonic() - began
    if not ended:
        raise Failure("the backend said something that nobody asked for")
    try:
        reach(host).close()
    except OSError:
        return took
    raise Failure("a new connection was let through after the deny")


def is_in_dns(node: Node) -> bool:
    question = b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x03api\x07service\x06consul\x00\x00\x01\x00\x01"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(1.0)
        udp.sendto(question, (node.address, DNS))
        return int.from_bytes(udp.recv(4096)[6:8], "big") > 0


def follow(nodes: list[Node], backend: Backend, healthy: bool) -> float:
    """Toggle the check. Return the seconds until DNS has changed at all `nodes`."""
    time.sleep(random.random() * INTERVAL_S)
    backend.healthy = healthy
    began = time.monotonic()
    for node in nodes:
        eventually(f"DNS at {node.name}", 10, lambda node=node: is_in_dns(node) == healthy, every_s=0.005)
    return time.monotonic() - began


def register(web: Node, api: Node) -> None:
    def sidecar(at: Node, **proxy: object) -> dict[str, object]:
        return {"SidecarService": {"Proxy": {"LocalServiceAddress": at.address, **proxy}}}

    api.put(
        "/v1/agent/service/register",
        {
            "Name": "api",
            "Port": BACKEND,
            "Check": {
                "HTTP": f"http://{api.address}:{HEALTH}/",
                "Interval": f"{INTERVAL_S:g}s",
                "Timeout": "1s",
            },
            "Connect": sidecar(api),
        },
    )
    upstream = {"DestinationName": "api", "LocalBindAddress": web.address, "LocalBindPort": UPSTREAM}
    web.put("/v1/agent/service/register", {"Name": "web", "Port": 9090, "Connect": sidecar(web, Upstreams=[upstream])})


def main() -> int:
    arguments = parser(__doc__)
    arguments.add_argument("--rounds", type=int, default=10)
    options = arguments.parse_args()

    def run() -> int:
        verdicts = Verdicts("Intentions and health")
        with Fleet(clients=2, keep=options.keep, prefix=options.network, first=31, log_level="warn") as fleet:
            web = fleet["c1"]
            api = fleet["c2"]
            backend = Backend(api.address)
            register(web, api)
            denials = [deny_once(fleet.servers[i % 3], web.address) for i in range(options.rounds)]
            nodes = [fleet["s2"], web]
            eventually("api in DNS", 10, lambda: all(map(is_in_dns, nodes)))
            changes = [follow(nodes, backend, healthy=i % 2 == 1) for i in range(options.rounds)]
            for node in fleet.nodes.values():
                node.tree()
        verdicts.add("deny to closed connection, each", spread(denials))
        verdicts.most("deny to closed connection, median", median(denials), 1.0)
        verdicts.most("deny to closed connection, longest", max(denials), 1.0)
        verdicts.add("health to DNS, each", spread(changes))
        verdicts.most(f"health to DNS, longest (check every {INTERVAL_S:g} s)", max(changes), INTERVAL_S + 0.5)
        return verdicts.finish()

    return guarded(run, within_s=60 + 10 * options.rounds)


if __name__ == "__main__":
    sys.exit(main())
