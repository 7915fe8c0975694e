"""The applications of each host, which resolve a name, ask for an authorization, read and write; and an operator."""

import json
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from ipaddress import IPv4Address
from uuid import uuid4

from bench.processes import DNS, Failure, Node
from bench.sick_server.results import Noticed, Write, last_latency, latency_back_s, longest_delay_s
from tests.support.dns_client import records
from tests.support.isolation import in_namespace

PAUSE_S = 0.2
CHANGE_EVERY_S = 2.0
#: Above the 7 s for which an agent holds a request.
REQUEST_S = 10.0
_FIRST_ADDRESS = int(IPv4Address("10.1.0.0"))
#: Two such values exceed what a leader sends to a follower without an acknowledgement.
_LARGE_VALUE = b"x" * 300_000
_ERRORS = (OSError, HTTPException, Failure)


class Applications:
    """A context manager that runs them all. Each change moves a service, and denies one more caller of it."""

    def __init__(self, hosts: Sequence[Node], operator: Node) -> None:
        self.service = f"db-{uuid4().hex[:8]}"
        self.is_changing = True
        self._operator = operator
        self._changes_began: list[float] = []
        self._hosts = {node: _Host(node, self.service, self._changes_began) for node in hosts}
        self._stopped = threading.Event()
        steps = [
            step for host in self._hosts.values() for step in (host.resolve, host.authorize, host.read, host.write)
        ]
        self._threads = [threading.Thread(target=self._repeat, args=(step, PAUSE_S), daemon=True) for step in steps]
        self._threads.append(threading.Thread(target=self._repeat, args=(self._change, CHANGE_EVERY_S), daemon=True))

    def __enter__(self) -> Applications:
        if any(host.is_denied(0) for host in self._hosts.values()):
            raise Failure("a caller is denied without an intention")
        self._operator.put("/v1/kv/read", b"value")
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_error: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self._operator.put("/v1/catalog/deregister", {"Node": self.service})

    def have_changes(self) -> bool:
        return all(host.resolved_at and host.denied_at for host in self._hosts.values())

    def noticed(self, node: Node, since: float, until: float) -> Noticed:
        host = self._hosts[node]
        return Noticed(
            longest_delay_s(self._changes_began, host.resolved_at, since, until),
            longest_delay_s(self._changes_began, host.denied_at, since, until),
            sum(since <= at <= until for at in host.reads_failed_at),
            latency_back_s(list(host.writes), since, until),
            last_latency(list(host.writes), since, until),
        )

    def _repeat(self, step: Callable[[], None], pause_s: float) -> None:
        while not self._stopped.is_set():
            with suppress(*_ERRORS):
                step()
            self._stopped.wait(pause_s)

    def _change(self) -> None:
        if not self.is_changing:
            return
        number = len(self._changes_began)
        self._changes_began.append(time.monotonic())
        instance = {"Service": self.service, "Address": str(IPv4Address(_FIRST_ADDRESS + number)), "Port": 5432}
        self._send("PUT", "/v1/catalog/register", {"Node": self.service, "Address": "10.2.0.1", "Service": instance})
        deny = {"SourceName": f"caller-{number}", "DestinationName": self.service, "Action": "deny"}
        self._send("POST", "/v1/connect/intentions", deny)
        self._send("PUT", "/v1/kv/large", _LARGE_VALUE + str(number).encode())

    def _send(self, method: str, path: str, body: object) -> None:
        """Repeat a write until it is done."""
        while not self._stopped.is_set():
            with suppress(*_ERRORS):
                status, text, _ = self._operator.ask(method, path, body, timeout_s=REQUEST_S)
                if status == 200 or b"duplicate intention" in text:
                    return
            self._stopped.wait(PAUSE_S)


class _Host:
    def __init__(self, node: Node, service: str, changes: Sequence[float]) -> None:
        self._node = node
        self._changes = changes
        self._trust_domain = node.get("/v1/connect/ca/roots")["TrustDomain"]
        self._service = service
        self.resolved_at: list[float] = []  # when it first showed each change
        self.denied_at: list[float] = []
        self.reads_failed_at: list[float] = []
        self.writes: list[Write] = []

    def resolve(self) -> None:
        query = partial(records, self._node.address, DNS, f"{self._service}.service.consul")
        for address in in_namespace(self._node.namespace, query):
            changes = int(IPv4Address(address)) - _FIRST_ADDRESS + 1
            self.resolved_at += [time.monotonic()] * (changes - len(self.resolved_at))

    def authorize(self) -> None:
        while len(self.denied_at) < len(self._changes) and self.is_denied(len(self.denied_at)):
            self.denied_at.append(time.monotonic())

    def is_denied(self, number: int) -> bool:
        caller = f"spiffe://{self._trust_domain}/ns/default/dc/dc1/svc/caller-{number}"
        body = {"Target": self._service, "ClientCertURI": caller}
        status, text, _ = self._node.ask("POST", "/v1/agent/connect/authorize", body, timeout_s=REQUEST_S)
        return status == 200 and not json.loads(text)["Authorized"]

    def read(self) -> None:
        if not self._succeeds("GET", "/v1/kv/read"):
            self.reads_failed_at.append(time.monotonic())

    def write(self) -> None:
        began = time.monotonic()
        is_done = self._succeeds("PUT", f"/v1/kv/{self._node.name}", str(began))
        self.writes.append(Write(began, time.monotonic(), is_done))

    def _succeeds(self, method: str, path: str, body: str | None = None) -> bool:
        try:
            return self._node.ask(method, path, body, timeout_s=REQUEST_S)[0] == 200
        except _ERRORS:
            return False
