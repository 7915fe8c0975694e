"""Small clients of the HTTP API and of DNS, which check each response. They know only Consul's ports and tokens."""

import base64
import bisect
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from dnslib import RCODE, DNSRecord

from tests.programs.migration.hosts import DNS_PORT, WAIT_S, Connection, Host, wait_until
from tests.programs.migration.record import Record

EVERY_S = 0.3


def read(connection: Connection, path: str) -> Any:
    """Send a GET, and repeat it once if its connection breaks, as Go's HTTP client does."""
    try:
        return connection.request("GET", f"/v1/{path}")
    except ConnectionError:
        return connection.request("GET", f"/v1/{path}")


def number_in_key(rows: Any) -> int:
    return int(base64.b64decode(rows[0]["Value"]))


def number_in_service(rows: Any) -> int:
    assert rows, "the service is missing"
    return int(rows[0]["Service"]["Meta"]["number"])


class Counter:
    """A key that several hosts increment with compare-and-set."""

    PATH = "kv/app/counter"

    def __init__(self, record: Record, hosts: list[Host], token: str) -> None:
        self._record = record
        self._guard = threading.Lock()
        #: When each value was acknowledged.
        self.acknowledged: dict[int, float] = {}
        #: The values of writes that are in flight or have failed, and so may have been applied.
        self._unknown: list[int] = []
        self._highest = 0
        hosts[0].ask(token, "PUT", self.PATH, 0)
        for host in hosts:
            record.repeat("counter", host, EVERY_S, partial(self._increment, host.connect(token)), is_write=True)

    def _increment(self, connection: Connection) -> None:
        require = self._record.require
        highest = self._highest
        rows = read(connection, f"{self.PATH}?consistent").json()
        value = number_in_key(rows)
        require(value >= highest, f"the counter is {value} after {highest} was acknowledged")
        with self._guard:
            is_explained = value == 0 or value in self.acknowledged or value in self._unknown
            require(is_explained, f"the counter is {value}, although every write of that value was refused")
            value += 1
            self._unknown.append(value)
        is_applied = connection.call("PUT", f"{self.PATH}?cas={rows[0]['ModifyIndex']}", value)
        with self._guard:
            self._unknown.remove(value)
            if is_applied:
                require(value not in self.acknowledged, f"the increment to {value} was acknowledged twice")
                self.acknowledged[value] = time.monotonic()
                self._highest = max(self._highest, value)


class Registrar:
    """Registers a service again and again, with a rising number in its metadata."""

    PATH = "health/service/changing"

    def __init__(self, record: Record, host: Host, token: str) -> None:
        self._connection = host.connect(token)
        self.acknowledged: dict[int, float] = {}
        self._register()
        wait_until("the service is in the catalog", lambda: host.ask(token, "GET", self.PATH))
        self.acknowledged[0] = time.monotonic()
        record.repeat("registration", host, 1.0, self._register, is_write=True)

    def _register(self) -> None:
        number = len(self.acknowledged)
        self._connection.call("PUT", "agent/service/register", {"Name": "changing", "Meta": {"number": str(number)}})
        self.acknowledged[number] = time.monotonic()


class Watcher:
    """Follows a writer's number with blocking queries, and measures how late it sees each one."""

    def __init__(
        self, record: Record, host: Host, token: str, writer: Counter | Registrar, number_in: Callable[[Any], int]
    ) -> None:
        self._connection = host.connect(token)
        self._writer = writer
        self._number_in = number_in
        self._index = 0
        self._seen: list[tuple[int, float]] = [(-1, 0.0)]  # rising numbers, and when each was first seen
        self.name = record.repeat(f"watch {writer.PATH.partition('/')[0]}", host, 0.1, self._wait).name

    def _wait(self) -> None:
        response = read(self._connection, f"{self._writer.PATH}?index={self._index}&wait={2 * WAIT_S}s")
        number = self._number_in(response.json())
        index = int(response.headers["X-Consul-Index"])
        self._index = index if index >= self._index else 0  # as Consul's documentation asks
        if number > self._seen[-1][0]:
            self._seen.append((number, time.monotonic()))

    def await_latest(self) -> None:
        latest = max(self._writer.acknowledged.copy())
        wait_until(f"{self.name} sees {latest}", lambda: self._seen[-1][0] >= latest)

    def longest_delay_s(self) -> float:
        seen = [*self._seen, (float("inf"), time.monotonic())]
        written = self._writer.acknowledged.copy()
        return max(seen[bisect.bisect_left(seen, (number, 0.0))][1] - at for number, at in written.items())


class ContendedLock:
    """A lock that hosts acquire and release in turns. Their sessions outlast every fault, so a holder can be sure."""

    PATH = "kv/app/turns"

    def __init__(self, record: Record, hosts: list[Host], token: str) -> None:
        self._record = record
        self._holders: set[str] = set()
        self._must_release: set[str] = set()
        self.turns = 0
        #: The latest fencing token.
        self._lock_index = 0
        for host in hosts:
            session = host.ask(token, "PUT", "session/create", {"TTL": "1h", "Checks": [], "NodeChecks": []})["ID"]
            turn = partial(self._take_turn, host.connect(token), session)
            record.repeat("contended lock", host, EVERY_S, turn, is_write=True)

    def _take_turn(self, connection: Connection, session: str) -> None:
        if session in self._must_release:
            self._holders.discard(session)
            connection.call("PUT", f"{self.PATH}?release={session}")
            self._must_release.remove(session)
        elif connection.call("PUT", f"{self.PATH}?acquire={session}"):
            self._must_release.add(session)
            self._holders.add(session)
            self.turns += 1
            self._record.require(len(self._holders) == 1, "the contended lock has two holders")
            [row] = read(connection, f"{self.PATH}?consistent").json()
            self._record.require(row.get("Session") == session, "the holder of the contended lock has lost it")
            is_allowed = row["LockIndex"] > self._lock_index or self._record.is_going_back
            self._record.require(is_allowed, f"LockIndex went from {self._lock_index} to {row['LockIndex']}")
            self._lock_index = row["LockIndex"]


def look_up(name: str, *expected: Host) -> bool:
    """Send one DNS query over UDP, without a retry. The response must list exactly these hosts."""
    response = DNSRecord.parse(DNSRecord.question(f"{name}.service.consul").send("127.0.0.1", DNS_PORT, timeout=15))
    addresses = {str(record.rdata) for record in response.rr}
    assert addresses == {host.address for host in expected}, f"{name}: {RCODE[response.header.rcode]} {addresses}"
    return True
