"""`rostra troubleshoot proxy|upstreams|ports`: Consul's diagnostic commands.

Consul's commands query an Envoy's admin port. Rostra's query the agent, which knows all proxies on its host. `proxy`
runs `rostra mesh check`, and `upstreams` lists the upstreams that can be checked.
"""

import os
import socket
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from rostra.cli import diagnosis
from rostra.cli.api import is_port, path
from rostra.cli.command import FORMAT, Call, Command, Flag, unsupported
from rostra.cli.commands.service_mesh import mesh
from rostra.cli.commands.service_mesh.proxy import proxies_of
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import columns, note, say
from rostra.runtime.clients.client_settings import address_from
from rostra.wire.values.shell import shell_words

#: The default TCP ports: RPC and Raft, joins and probes, HTTP, HTTPS, gRPC, gRPC with TLS, DNS.
_PORTS = "8300,8301,8500,8501,8502,8503,8600"
_PORTS_MAX = 64
_CONNECT_S = 5.0


def _upstreams_here(call: Call) -> list[tuple[str, dict[str, Any]]]:
    """Return (proxy ID, upstream) for each explicit upstream of the named service, or of all proxies on the host."""
    found = []
    for proxy in proxies_of(call.client, *call.args):
        settings = call.client.get(path("agent", "service", proxy["ID"])).get("Proxy") or {}
        found += [(proxy["ID"], upstream) for upstream in settings.get("Upstreams") or ()]
    return found


def _upstreams(call: Call) -> None:
    rows = [
        [proxy_id, one["DestinationName"], one.get("LocalBindSocketPath") or _bind_address(one)]
        for proxy_id, one in _upstreams_here(call)
    ]
    if call.print_if_json([dict(zip(("Proxy", "Upstream", "LocalAddress"), row)) for row in rows]):
        return
    say(columns([["Proxy", "Upstream", "Local address"], *rows]) if rows else "No explicit upstreams")
    note("Check one with `rostra mesh check SERVICE UPSTREAM`; `rostra proxy clusters SERVICE` lists all endpoints")


def _bind_address(upstream: Mapping[str, object]) -> str:
    port = upstream.get("LocalBindPort")
    return f"{upstream.get('LocalBindAddress') or '127.0.0.1'}:{port}" if port else "-"


def _proxy(call: Call) -> int:
    upstream = call["upstream-envoy-id"]
    proxy_ids = [proxy["ID"] for proxy in proxies_of(call.client, *call.args)]
    if upstream and not call.args:
        proxy_ids = [proxy_id for proxy_id, one in _upstreams_here(call) if one["DestinationName"] == upstream]
    if not proxy_ids:
        which = f"with the upstream {upstream}" if upstream else "that the token may see"
        raise Failed(f"this agent has no proxy {which}; see `rostra troubleshoot upstreams`, or name the SERVICE")
    results = {}
    for proxy_id in dict.fromkeys(proxy_ids):
        if call["format"] != "json":
            say(f"==> rostra mesh check {shell_words(*filter(None, (proxy_id, upstream)))}")
        results[proxy_id] = mesh.run_check(Call({**call.flags, "path": ""}, []), proxy_id, upstream)
    call.print_if_json([mesh.report(proxy_id, found) for proxy_id, found in results.items()])
    return diagnosis.exit_status([one for found in results.values() for one in found], mesh.FAILED)


def _ports(call: Call) -> int:
    host = call["host"] or address_from(os.environ)
    ports = (call["ports"] or _PORTS).split(",")
    if host.count(":") == 1 or "//" in host or host.startswith("["):  # an agent's address, with a port or a scheme
        try:
            host = urlsplit(host if "//" in host else f"//{host}").hostname or ""
        except ValueError:
            host = ""
    if not host:
        raise UsageError("give the host's name or IP address with -host or CONSUL_HTTP_ADDR")
    if len(ports) > _PORTS_MAX or not all(is_port(port) and int(port) for port in ports):
        raise UsageError(f"-ports takes at most {_PORTS_MAX} ports from 1 to 65535, separated by commas")
    with ThreadPoolExecutor(len(ports)) as pool:
        errors = list(pool.map(lambda port: _connect(host, int(port)), ports))
    source = _source_address(host, int(ports[0]))
    rows = [{"Host": host, "Port": int(p), "Open": not e, "Error": e, "Source": source} for p, e in zip(ports, errors)]
    if call.print_if_json(rows):
        return 0
    origin = f" (source address {source})" if source else ""
    for port, error in zip(ports, errors):
        say(f"TCP: Port {port} on {host} is " + (f"closed or unreachable: {error}{origin}" if error else "open."))
    return 0


def _connect(host: str, port: int) -> str:
    """Try to open a connection. Return the reason if that fails, or ""."""
    try:
        socket.create_connection((host, port), _CONNECT_S).close()
    except (OSError, UnicodeError) as e:
        return getattr(e, "strerror", None) or str(e)
    return ""


def _source_address(host: str, port: int) -> str:
    """Return the source address that routing chooses for each address of `host`, separated by commas."""
    sources = []
    with suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)  # sends nothing
                sources.append(probe.getsockname()[0])
    return ", ".join(dict.fromkeys(sources))


_ADMIN = unsupported(
    "envoy-admin-endpoint",
    "the agent is asked instead of Envoy; name the SERVICE, and another host with -http-addr",
    accepts="localhost:19000",
)

COMMANDS = {
    "proxy": Command(
        "troubleshoot proxy [options] [SERVICE]",
        "Run `mesh check` for the proxies of this host",
        _proxy,
        (
            Flag("upstream-envoy-id", "Check only the upstream with this name.", default=""),
            *unsupported("upstream-ip", "give the upstream's name with -upstream-envoy-id, and name the SERVICE"),
            *_ADMIN,
            FORMAT,
        ),
        http_flags="server",
        max_args=1,
        text="It sends a real request to each HTTP upstream, and connects to each TCP one. A proxy's tests stop"
        " at the first failure. Exit status: 2 if a test failed, 3 if some were skipped.",
        example="rostra troubleshoot proxy web",
    ),
    "upstreams": Command(
        "troubleshoot upstreams [options] [SERVICE]",
        "List the explicit upstreams of the proxies of this host",
        _upstreams,
        (*_ADMIN, FORMAT),
        http_flags="server",
        max_args=1,
        example="rostra troubleshoot upstreams web",
    ),
    "ports": Command(
        "troubleshoot ports [options]",
        "Test whether the TCP ports of a host accept connections",
        _ports,
        (
            Flag("host", "Name or IP address of the host. Default: that of ROSTRA_HTTP_ADDR or CONSUL_HTTP_ADDR."),
            Flag("ports", f"Ports, separated by commas. Default: {_PORTS}."),
            FORMAT,
        ),
        text="As in Consul, the exit status is 0 even if a port is closed. Routing chooses the source address."
        " An agent also tries its bind_addr, which a firewall may treat differently.",
        example="rostra troubleshoot ports -host=10.0.0.11 -ports=8300,8301",
    ),
}
