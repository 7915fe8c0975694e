"""The HTTP loads, as pure functions. A load yields the endless sequence of requests of one client."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, count, repeat
from random import Random
from typing import Any, NamedTuple

from bench.compare import teams

ZIPF_EXPONENT = 0.99  # as in YCSB
_DRAWN_AT_ONCE = 256


class Request(NamedTuple):
    method: str
    path: str
    body: bytes = b""

    def encode(self, headers: str) -> bytes:
        """Return the request as it is sent. Each line of `headers` ends with CRLF."""
        length = f"Content-Length: {len(self.body)}\r\n" if self.method != "GET" else ""
        return f"{self.method} {self.path} HTTP/1.1\r\nHost: localhost\r\n{headers}{length}\r\n".encode() + self.body


#: Takes the client's number, which is also its team, and the client's source of randomness.
Load = Callable[[int, Random], Iterator[Request]]


@dataclass(frozen=True, slots=True)
class Items:
    """A distribution over the items 0 to `count` - 1: uniform, or Zipf with item 0 as the most popular."""

    count: int
    is_zipf: bool = False

    def draw(self, random: Random) -> Iterator[int]:
        weights = _zipf_weights(self.count) if self.is_zipf else None
        while True:
            yield from random.choices(range(self.count), cum_weights=weights, k=_DRAWN_AT_ONCE)


def put_json(path: str, body: Any) -> Request:
    return Request("PUT", path, json.dumps(body).encode())


def repeated(request: Request) -> Load:
    return lambda *_: repeat(request)


def mixed(reads: Load, writes: Load, write_share: float) -> Load:
    def load(client: int, random: Random) -> Iterator[Request]:
        reading = reads(client, random)
        writing = writes(client, random)
        while True:
            yield next(writing if random.random() < write_share else reading)

    return load


def key_reads(keys: Items) -> Load:
    return lambda _, random: (Request("GET", f"/v1/kv/{teams.key(item)}") for item in keys.draw(random))


def key_writes(keys: Items) -> Load:
    """Write a new value to one of the client's own keys."""

    def load(client: int, random: Random) -> Iterator[Request]:
        for item in keys.draw(random):
            value = random.randbytes(teams.VALUE_BYTES // 2).hex().encode()
            yield Request("PUT", f"/v1/kv/{teams.key(teams.own_item(client, item, keys.count))}", value)

    return load


def health_read(service: str) -> Request:
    return Request("GET", f"/v1/health/service/{service}?passing")


def health_reads(services: Items) -> Load:
    return lambda _, random: (health_read(teams.service(item)) for item in services.draw(random))


def check_updates(services: Items) -> Load:
    """Fail an instance of one of the client's own services, and let it pass again with the next update."""

    def load(client: int, random: Random) -> Iterator[Request]:
        for near in services.draw(random):
            item = teams.own_item(client, near, services.count)
            instance = random.randrange(teams.INSTANCES)
            for status in ("critical", "passing"):
                yield check_update(teams.check(item, instance, status, f"probe {random.getrandbits(32):08x}"))

    return load


def check_update(check: dict[str, Any]) -> Request:
    return put_json("/v1/catalog/register", {"Node": check["Node"], "SkipNodeUpdate": True, "Check": check})


def agent_registrations(client: int, random: Random) -> Iterator[Request]:
    """Register an instance at the agent, and deregister it."""
    name = f"{teams.name(client)}-job"
    while True:
        service_id = f"{name}-{random.getrandbits(48):012x}"
        yield put_json("/v1/agent/service/register", {"ID": service_id, "Name": name, "Port": 8000})
        yield Request("PUT", f"/v1/agent/service/deregister/{service_id}")


def catalog_registrations(client: int, random: Random) -> Iterator[Request]:
    """Register an instance with a check and a new tag, on one of the client's eight nodes."""
    name = f"{teams.name(client)}-external"
    for number in count():
        registration = {
            "Node": f"{name}{number % 8}",
            "Address": "10.1.2.3",
            "Service": {"ID": name, "Service": name, "Port": 8000, "Tags": [f"v{random.getrandbits(32)}"]},
            "Check": {"CheckID": "alive", "Name": "alive", "Status": "passing", "ServiceID": name},
        }
        yield put_json("/v1/catalog/register", registration)


@cache
def _zipf_weights(count: int) -> list[float]:
    return list(accumulate(rank**-ZIPF_EXPONENT for rank in range(1, count + 1)))
