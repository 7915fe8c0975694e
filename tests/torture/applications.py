"""The applications of a fleet, with their sidecars, the gateway and their config entries.

Each client runs its own two destinations, so that every call has one known path: `web-HOST` speaks HTTP behind Envoy,
and `db-HOST` speaks TCP behind the built-in proxy. Each client also runs three callers.
"""

import http.client
import itertools
import json
import socket
from contextlib import closing
from typing import Any

from dnslib import RCODE, DNSRecord

from tests.support.isolation import in_namespace
from tests.support.nodes import connect
from tests.support.processes import EchoServer, eventually
from tests.support.traffic import App
from tests.torture.facilities import LOOPBACK
from tests.torture.fleet import CLIENTS, OPERATOR_S, Fleet, FleetHost, in_parallel

WEB = "web"
DB = "db"
#: The callers: always allowed, allowed and denied in turn, and never allowed.
FRONT = "front"
BATCH = "batch"
GUEST = "guest"
GATEWAY = "edge"
GATEWAY_HOST = CLIENTS[0]
GATEWAY_PORT = 8080
#: A service without a check, for maintenance mode.
SPARE = "spare"
DNS_PORT = 8600
TIMEOUT_S = 5.0
_UPSTREAMS = list(itertools.product((FRONT, BATCH, GUEST), (WEB, DB), CLIENTS))


def upstream_port(caller: str, application: str, host_name: str) -> int:
    return 9000 + _UPSTREAMS.index((caller, application, host_name))


def next_client(name: str) -> str:
    return CLIENTS[(CLIENTS.index(name) + 1) % len(CLIENTS)]


def look_up(source: FleetHost, service: str) -> str:
    """Query a host's agent for a service of dc1. Return the addresses, or the response code if there are none."""
    with in_namespace(source.namespace, lambda: socket.socket(type=socket.SOCK_DGRAM)) as client:
        client.settimeout(TIMEOUT_S)
        client.connect((source.address, DNS_PORT))
        client.send(DNSRecord.question(f"{service}.service.dc1.consul").pack())
        response = DNSRecord.parse(client.recv(4096))
    return ",".join(str(record.rdata) for record in response.rr) or RCODE[response.header.rcode]


def call(source: FleetHost, caller: str, application: str, target: FleetHost) -> None:
    """Call an application through a caller's sidecar, on a new connection. Raises an exception if that fails."""
    port = upstream_port(caller, application, target.name)
    with connect(LOOPBACK, port, timeout_s=TIMEOUT_S, namespace=source.namespace) as connection:
        if application == WEB:
            _get(connection, target)
            return
        connection.sendall(b"\n")
        with connection.makefile("rb") as reader:
            received = reader.readline()
    assert received == f"{DB}-{target.name}\n".encode(), f"received {received!r}"


def call_gateway(source: FleetHost, target: FleetHost) -> None:
    with connect(source.address, GATEWAY_PORT, timeout_s=TIMEOUT_S, namespace=source.namespace) as connection:
        _get(connection, target)


def _get(connection: socket.socket, target: FleetHost) -> None:
    with closing(http.client.HTTPConnection(f"{target.name}.test")) as client:
        client.sock = connection
        client.request("GET", "/")
        response = client.getresponse()
        body = response.read()
    assert response.headers["x-app"] == f"{WEB}-{target.name}", f"{response.status} {body[:100].decode()}"


def http_route(name: str, rule: dict[str, Any]) -> dict[str, Any]:
    """Return the gateway's route for the host name NAME.test."""
    route = {"Kind": "http-route", "Name": name, "Parents": [{"Name": GATEWAY}]}
    return route | {"Hostnames": [f"{name}.test"], "Rules": [rule]}


class Applications:
    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._versions = itertools.count(1)
        self._databases: dict[FleetHost, EchoServer] = {}
        #: By host: the ID of the current instance of its web application, and that instance.
        self._web: dict[FleetHost, tuple[str, App]] = {}

    def start(self) -> None:
        for name in CLIENTS:
            self._write({"Kind": "service-defaults", "Name": f"{WEB}-{name}", "Protocol": "http"})
        listener = {"Name": "http", "Port": GATEWAY_PORT, "Protocol": "http"}
        self._write({"Kind": "api-gateway", "Name": GATEWAY, "Listeners": [listener]})
        for name in CLIENTS:
            self._write(http_route(name, {"Services": [{"Name": f"{WEB}-{name}"}]}))
        allowed = [{"Name": name, "Action": "allow"} for name in (FRONT, GATEWAY)]
        self._write({"Kind": "service-intentions", "Name": "*", "Sources": allowed})
        by_path = {"Name": FRONT, "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
        self._write({"Kind": "service-intentions", "Name": f"{WEB}-{CLIENTS[-1]}", "Sources": [by_path]})
        for host in self._fleet.clients:
            self._databases[host] = in_namespace(host.name, lambda host=host: EchoServer(LOOPBACK, f"{DB}-{host.name}"))
            self._web[host] = self._new_web_instance(host)
        in_parallel(self.register, self._fleet.clients)

    def register(self, host: FleetHost) -> None:
        """Register all services of a host, each with its own token."""
        services = [
            self._web_definition(host, *self._web[host]),
            _destination(f"{DB}-{host.name}", self._databases[host].port),
            {"name": f"{SPARE}-{host.name}"},
            _caller(FRONT, [name for name in CLIENTS if name != host.name]),
            _caller(BATCH, [next_client(host.name)]),
            _caller(GUEST, [next_client(host.name)]),
        ]
        if host.name == GATEWAY_HOST:
            services.append({"name": GATEWAY, "kind": "api-gateway"})
        self._register(host, services)

    def redeploy(self, host: FleetHost) -> str:
        """Start a new instance of the web application. Then deregister the previous one, and stop it once drained."""
        previous_id, previous = self._web[host]
        instance_id, instance = self._new_web_instance(host)
        self._web[host] = (instance_id, instance)
        self._register(host, [self._web_definition(host, instance_id, instance)], "-wait=30s")

        def has_deregistered() -> bool:
            return host.ask("PUT", f"/v1/agent/service/deregister/{previous_id}").status in (200, 404)

        def is_unused() -> bool:
            rows = self._fleet.read(f"/v1/catalog/service/{WEB}-{host.name}")
            return [row["ServiceID"] for row in rows] == [instance_id] and instance.seen["/"] > 2

        eventually(f"{previous_id} is deregistered", has_deregistered, OPERATOR_S, every_s=0.5)
        eventually(f"only {instance_id} gets calls", is_unused, OPERATOR_S, every_s=0.5)
        previous.close()
        return instance_id

    def close(self) -> None:
        for _, instance in self._web.values():
            instance.close()
        for database in self._databases.values():
            database.close()

    def _write(self, entry: dict[str, Any]) -> None:
        self._fleet.write("PUT", "/v1/config", entry)

    def _new_web_instance(self, host: FleetHost) -> tuple[str, App]:
        name = f"{WEB}-{host.name}"
        return f"{name}-v{next(self._versions)}", in_namespace(host.name, lambda: App(LOOPBACK, name))

    def _web_definition(self, host: FleetHost, instance_id: str, instance: App) -> dict[str, Any]:
        return _destination(f"{WEB}-{host.name}", instance.port) | {"id": instance_id}

    def _register(self, host: FleetHost, services: list[dict[str, Any]], *flags: str) -> None:
        path = host.config_dir.with_name("services.json")
        path.write_text(json.dumps({"services": services}))

        def has_registered() -> bool:
            done = host.rostra("services", "register", "-create-token", *flags, str(path))
            assert done.status == 0, done.err
            return True

        eventually(f"{host.name} registers its services", has_registered, OPERATOR_S, every_s=1.0)


def _destination(name: str, port: int) -> dict[str, Any]:
    check = {"tcp": f"localhost:{port}", "interval": "2s", "timeout": "4s"}
    return {"name": name, "port": port, "check": check, "connect": {"sidecar_service": {}}}


def _caller(name: str, host_names: list[str]) -> dict[str, Any]:
    upstreams = [
        {"destination_name": f"{application}-{host}", "local_bind_port": upstream_port(name, application, host)}
        for application in (WEB, DB)
        for host in host_names
    ]
    return {"name": name, "port": 1, "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}}}
