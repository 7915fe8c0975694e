"""The CLI's HTTP client, adapted to a copier that runs for days."""

import re
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any
from urllib.parse import urlencode

from rostra.cli.api import Client, HttpReply, Query, read_response
from rostra.cli.errors import Failed
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.migration.front import RELAY_HEADER

CONNECT_S = 1.5
RESPONSE_S = 10.0
NODES_MAX = 20_000
_NO_SERVER = re.compile(
    "No cluster leader|No known Consul servers|leadership lost|rpc error getting client|i/o timeout"
)


class KeptClient(Client):
    """Keeps its connection open, and moves to the next address after a failure."""

    def __init__(self, addresses: Sequence[str], token: str, context: ssl.SSLContext | None = None) -> None:
        super().__init__(addresses[0], token=token, token_hint="a management token is needed")  # noqa: S106
        self.timeout_s = CONNECT_S
        self._addresses = list(dict.fromkeys(addresses))
        self._context = context
        #: By node: a version of its services, and the services.
        self.services_of = LimitedMap[str, tuple[object, Any]](NODES_MAX)
        self._kept: HTTPConnection | None = None
        self.headers = {"X-Consul-Token": token, RELAY_HEADER: "consul"}

    @contextmanager
    def sending(self, header: str, value: str) -> Iterator[None]:
        self.headers[header] = value
        try:
            yield
        finally:
            del self.headers[header]

    def request(self, method: str, path: str, query: Query | None = None, body: bytes | None = None) -> HttpReply:
        for _ in range(len(self._addresses) + 1 if method == "GET" else 1):
            try:
                connection = self._kept = self._kept or self._connection()
                connection.request(method, f"{path}?{urlencode(query)}" if query else path, body, self.headers)
                connection.sock.settimeout(RESPONSE_S)
                reply = read_response(connection.getresponse())
            except (OSError, HTTPException, ValueError) as error:
                problem = f"cannot reach the agent at {self.address}: {error}"
                self.move_on()
                continue
            # Not an ApiError, which would count as the refusal of one object.
            if reply.status in (429, 502, 503, 504) or (reply.status == 500 and _NO_SERVER.search(reply.text)):
                raise Failed(f"the agent at {self.address} responds with {reply.status}: {reply.text[:300]}")
            return reply
        raise Failed(problem)

    def move_on(self) -> None:
        if self._kept is not None:
            self._kept.close()
        self._kept = None
        self._addresses.append(self._addresses.pop(0))
        self.address = self._addresses[0]

    def _connection(self) -> HTTPConnection:
        if self.address.startswith("https://"):
            return HTTPSConnection(self.address.removeprefix("https://"), timeout=CONNECT_S, context=self._context)
        return super()._connection()
