"""The measured requests, and the data that they read."""

import http.client
import json
from collections.abc import Callable
from typing import Any

from bench.processes import DNS, Failure, Node
from tests.support import dns_client

#: Changes of status are spread over this many checks, because earlier releases damp one check as flapping.
CHECKS = 8
HOSTS = ("host-0", "host-1", "host-2")
RULES = "\n".join(f'{resource}_prefix "" {{ policy = "write" }}' for resource in ("key", "node", "service", "session"))


def fill(server: Node, count: int) -> str:
    """Store `count` keys, and as many services for HTTP and for DNS. Return an application's token."""
    for host_number, host in enumerate(HOSTS, 1):
        server.put("/v1/catalog/register", {"Node": host, "Address": f"127.0.0.{host_number}"})
    for number in range(count):
        key = {"KV": {"Verb": "set", "Key": f"read/{number:04}", "Value": "eA=="}}
        server.put("/v1/txn", [key, *_instances(f"web-{number:04}"), *_instances(f"dns-{number:04}")])
    server.put("/v1/acl/policy", {"Name": "application", "Rules": RULES})
    token = server.put("/v1/acl/token", {"Policies": [{"Name": "application"}]})
    return json.loads(token)["SecretID"]


def _instances(name: str) -> list[dict[str, Any]]:
    operations = []
    for host in HOSTS:
        service = {"ID": name, "Service": name, "Port": 80, "Tags": ["v1"]}
        check = {"Node": host, "CheckID": name, "Name": name, "ServiceID": name, "Status": "passing"}
        operations.append({"Service": {"Verb": "set", "Node": host, "Service": service}})
        operations.append({"Check": {"Verb": "set", "Check": check}})
    return operations


class Application:
    """A client that keeps one HTTP connection to its agent open."""

    def __init__(self, agent: Node, token: str) -> None:
        self._agent = agent
        self._token = token
        self._socket = agent.socket(timeout_s=60)

    def close(self) -> None:
        self._socket.close()

    def prepare(self) -> dict[str, Callable[[int], object]]:
        """Register local services. Return a function for each kind of request, which takes the sample's number."""
        for number in range(3):
            self._register(f"local-{number}")
        for number in range(CHECKS):
            self._send("PUT", "agent/check/register", {"Name": f"check-{number}", "ServiceID": "local-1", "TTL": "1h"})
        session = self._send("PUT", "session/create", {"TTL": "1h"})["ID"]
        return {
            "first KV read": lambda number: self._send("GET", f"kv/read/{number:04}"),
            "second KV read": lambda number: self._send("GET", f"kv/read/{number:04}"),
            "repeated KV read": lambda number: self._send("GET", "kv/read/0000"),
            "KV read, new connection": self._read_on_new_connection,
            "missing key": lambda number: self._send("GET", f"kv/missing/{number:04}", status=404),
            "first health read": self._read_health,
            "TTL update, same status": lambda number: self._update_check("service:local-0", "passing"),
            "TTL update, new status": self._change_check,
            "session renew": lambda number: self._send("PUT", f"session/renew/{session}"),
            "KV put": lambda number: self._send("PUT", f"kv/{self._agent.name}/{number:04}", "value"),
            "register + deregister": self._register_and_deregister,
            "/v1/agent/services": lambda number: self._send("GET", "agent/services"),
            "first DNS lookup": self._look_up,  # last, because it leaves watches behind
        }

    def _send(self, method: str, path: str, body: Any = None, status: int = 200) -> Any:
        data = b"" if body is None else json.dumps(body).encode()
        head = f"{method} /v1/{path} HTTP/1.1\r\nHost: rostra\r\nX-Consul-Token: {self._token}\r\n"
        if method == "PUT":
            head += f"Content-Length: {len(data)}\r\n"
        self._socket.sendall(head.encode() + b"\r\n" + data)  # in one packet, so that the agent always reads once
        with http.client.HTTPResponse(self._socket) as response:
            response.begin()
            text = response.read()
        if response.status != status or response.getheader("X-Rostra-Synced") == "false":
            raise Failure(f"{method} {path}: {response.status} {text!r} {response.getheaders()}")
        return json.loads(text) if text else None

    def _read_on_new_connection(self, number: int) -> None:
        head = f"GET /v1/kv/read/0000 HTTP/1.1\r\nHost: rostra\r\nX-Consul-Token: {self._token}\r\n"
        with self._agent.socket(timeout_s=60) as connection, connection.makefile("rb") as reader:
            connection.sendall(head.encode() + b"Connection: close\r\n\r\n")
            response = reader.read()
        if not response.startswith(b"HTTP/1.1 200 "):
            raise Failure(f"GET on a new connection: {response!r}")

    def _register(self, name: str) -> None:
        self._send("PUT", "agent/service/register", {"Name": name, "Port": 80, "Check": {"TTL": "1h"}})

    def _register_and_deregister(self, number: int) -> None:
        self._register(f"job-{number:04}")
        self._send("PUT", f"agent/service/deregister/job-{number:04}")

    def _read_health(self, number: int) -> None:
        _expect_all_hosts(self._send("GET", f"health/service/web-{number:04}?passing"))

    def _look_up(self, number: int) -> None:
        _expect_all_hosts(dns_client.records(self._agent.address, DNS, f"dns-{number:04}.service.consul"))

    def _update_check(self, check: str, status: str) -> None:
        self._send("PUT", f"agent/check/update/{check}", {"Status": status, "Output": "ok"})

    def _change_check(self, number: int) -> None:
        turn, check = divmod(number, CHECKS)
        self._update_check(f"check-{check}", "passing" if turn % 2 else "warning")


def _expect_all_hosts(instances: list[Any]) -> None:
    if len(instances) != len(HOSTS):
        raise Failure(f"expected {len(HOSTS)} passing instances, got {instances}")
