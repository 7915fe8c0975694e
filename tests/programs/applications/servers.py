"""Real servers with their default settings, on loopback. Their applications are in `served/`."""

import json
import shutil
import socket
import sys
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tests.programs.site import WAIT_S, needs
from tests.support.processes import REPO, Process, Processes, eventually, free_port, run

#: Where install.sh puts the servers.
PREFIX = REPO / ".peers" / "servers"
PYTHON = PREFIX / "python/bin/python"
SERVED = Path(__file__).with_name("served")
LOOPBACK = "127.0.0.1"
#: PostgreSQL refuses to run as root. In a user namespace it has another ID, and can still read the checkout.
NOT_ROOT = "unshare --user --map-user=1 --map-group=1"

needs_servers = needs(PREFIX / "versions", PREFIX / "python/requirements.txt", shutil.which("node") or "node")

#: Each server's command, and the fields of its `service-defaults`.
SERVERS = {
    "gunicorn": ("{venv} -m gunicorn --threads=8 --bind=127.0.0.1:{port} --pythonpath={served} web:wsgi", {}),
    "uvicorn": ("{venv} -m uvicorn --port={port} --app-dir={served} web:asgi", {}),
    "node": ("node {served}/web.cjs {port}", {}),
    "nginx": ("{prefix}/sbin/nginx -e stderr -p . -c nginx.conf", {}),
    "large-headers": ("node --max-http-header-size=98304 {served}/web.cjs {port}", {"MaxRequestHeadersKB": 96}),
    # In the mesh, this one has a second instance, whose application has stopped.
    "half-stopped": ("node {served}/web.cjs {port}", {}),
    "grpc": ("{python} {served}/rpc.py serve 127.0.0.1:{port}", {"Protocol": "grpc"}),
    "postgres": (NOT_ROOT + " {prefix}/bin/postgres -D postgres -k . -h 127.0.0.1 -p {port}", {"Protocol": "tcp"}),
    "redis": ("{prefix}/bin/redis-server --bind 127.0.0.1 --port {port}", {"Protocol": "tcp"}),
}


class Server(NamedTuple):
    name: str
    port: int
    defaults: dict[str, Any]
    process: Process
    host: str = LOOPBACK


def start_servers(processes: Processes, names: Iterable[str], replies: Mapping[str, Any]) -> dict[str, Server]:
    """Start these servers, and wait until they listen. `replies` has the web applications' fixed responses by path."""
    directory = processes.directory / "servers"
    ports = {name: free_port(LOOPBACK) for name in SERVERS}
    for path in ("static/folder", "var/tmp/nginx"):
        (directory / path).mkdir(parents=True)
    (directory / "static/file").write_bytes(bytes(range(256)) * 4096)
    (directory / "replies.json").write_text(json.dumps(replies))
    nginx = (SERVED / "nginx.conf").read_text().replace("PORT", str(ports["nginx"]))
    (directory / "nginx.conf").write_text(nginx.replace("BACKEND", str(ports["node"])))
    servers = {}
    for name in names:
        if name == "postgres":
            initdb = [*NOT_ROOT.split(), PREFIX / "bin/initdb", "--no-sync", "--no-locale", "-U", "postgres", name]
            done = run(initdb, cwd=directory, timeout_s=WAIT_S)
            assert done.status == 0, done.err
        command, defaults = SERVERS[name]
        values = {"prefix": PREFIX, "venv": PYTHON, "python": sys.executable, "served": SERVED, "port": ports[name]}
        argv = [word.format(**values) for word in command.split()]
        process = processes.start(argv, env={"HOME": str(directory)}, cwd=directory)
        servers[name] = Server(name, ports[name], {"Protocol": "http"} | defaults, process)
    for name in servers:
        eventually(f"{name} listens", partial(socket.create_connection, (LOOPBACK, ports[name])), WAIT_S).close()
    if server := servers.get("large-headers"):
        servers["default-header-limit"] = server._replace(name="default-header-limit", defaults={"Protocol": "http"})
    if "nginx" in servers:
        servers["nginx-http2"] = servers["nginx"]._replace(name="nginx-http2", defaults={"Protocol": "http2"})
    return servers
