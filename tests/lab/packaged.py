"""A lab host that runs a one-node cluster from the Debian packages, under their units."""

import http.client
import json
import socket
import sys
from pathlib import Path
from typing import Any

from tests.lab import hosts
from tests.lab.checkout import write_files
from tests.support.isolation import in_namespace
from tests.support.lab.builds import built
from tests.support.lab.packages import UNITS, install
from tests.support.processes import REPO, eventually

#: Responds to every request with /srv/response, if that exists. Its arguments: a port or a path, and optionally a
#: certificate, its key, and the CA of its clients.
APPLICATION = """#!/usr/bin/python3
import http.server, os, socketserver, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.wfile.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%s" % (len(body), body))
    do_POST = do_GET
body = open("/srv/response", "rb").read() if os.path.exists("/srv/response") else b""
os.umask(0o007)
where, *files = sys.argv[1:]
if where.isdigit():
    server = http.server.ThreadingHTTPServer(("", int(where)), Handler)
else:
    server = socketserver.ThreadingUnixStreamServer(where, Handler)
if files:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*files[:2])
    for authority in files[2:]:
        context.load_verify_locations(authority)
        context.verify_mode = ssl.CERT_REQUIRED
    server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"""


def add_host(lab: hosts.Lab, name: str) -> hosts.Host:
    """Add a host with the packages, and with the application on port 8080."""
    host = lab.add(name)
    for target in ("deb", "envoy-deb"):
        install(host, built(target))
    start_application(host, "8080")
    return host


def packages_of(archive: Path, suffix: str = "deb") -> list[Path]:
    """Build the packages of a bundle's archive beside it. `rostra` is the last."""
    builder = REPO / f"deploy/packages/{suffix}.py"
    printed = hosts.run(sys.executable, str(builder), str(archive.parent), f"--archive={archive}")
    return [Path(line) for line in printed.splitlines()]


def start_application(host: hosts.Host, *arguments: str) -> None:
    if not (host.directory / "root/opt/application").exists():  # an instance that is starting would read an empty file
        write_files(host.directory / "root", {"opt/application": APPLICATION})
    host.said("systemd-run", "--gid=rostra", "/opt/application", *arguments)


def start_node(host: hosts.Host, **settings: Any) -> None:
    alone = {"server": True, "bootstrap_expect": 1, "bind_addr": host.address, "data_dir": "/var/lib/rostra"}
    config = alone | {"connect": {"enabled": True}} | settings
    write_files(host.directory / "root", {"etc/rostra.d/node.json": json.dumps(config)})
    host.said("rostra", "validate", "/etc/rostra.d")
    host.said("systemctl", "enable", "--now", *UNITS)


def service(name: str, upstreams: dict[str, int] | None = None, **proxy: Any) -> dict[str, Any]:
    """Define a service of the application, with a sidecar."""
    listed = [{"destination_name": to, "local_bind_port": port} for to, port in (upstreams or {}).items()]
    return {"name": name, "port": 8080, "connect": {"sidecar_service": {"proxy": {"upstreams": listed, **proxy}}}}


def connect(namespace: str, port: int, address: str = "127.0.0.1") -> socket.socket:
    return in_namespace(namespace, lambda: socket.create_connection((address, port), 60))


def get(connection: socket.socket, headers: str = "") -> http.client.HTTPResponse:
    """Send a request to which both the application and the agent respond."""
    connection.sendall(f"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        response.read()
    return response


def served_connection(host: hosts.Host, port: int) -> socket.socket:
    """Wait until a listener leads to the application, and return a connection through it."""

    def is_served() -> bool:
        with connect(host.namespace, port) as probe:
            return get(probe).status == 200

    eventually(f"port {port} is served", is_served, 60)
    connection = connect(host.namespace, port)
    assert get(connection).status == 200
    return connection


def findings(host: hosts.Host, test: str) -> list[tuple[str, str]]:
    """Return the status and the text of each finding of one of doctor's tests."""
    report = json.loads(host.call("rostra", "doctor", "-format=json").stdout)
    return [(one["Status"], one["Found"]) for one in report["Findings"] if one["Name"] == test]


def replace_libc(host: hosts.Host) -> None:
    """Replace the file as dpkg does in an update."""
    host.said("sh", "-ec", "cd /usr/lib/$(uname -m)-linux-gnu; cp -p libc.so.6 libc.new; mv libc.new libc.so.6")


def main_pid(host: hosts.Host, unit: str) -> str:
    return host.said("systemctl", "show", "--value", "--property=MainPID", unit).strip()


def serving_processes(host: hosts.Host) -> set[str]:
    """Return the IDs of the built-in proxies and the Envoys."""
    return set(host.call("pgrep", "-f", r"rostra\.connect_proxy|envoy .*--concurrency").stdout.split())
