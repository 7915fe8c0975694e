"""One real Consul agent to compare with, where ROSTRA_CONSUL_BIN names its program."""

import contextlib
import gzip
import http.client
import json
import os
import subprocess
import time
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from tests.support.ports import kept_port

CONSUL = os.environ.get("ROSTRA_CONSUL_BIN", "")
needs_consul = pytest.mark.skipif(not CONSUL, reason="ROSTRA_CONSUL_BIN names no consul binary to compare with")
START_S = 120.0


def free_ports(count: int) -> list[int]:
    return [kept_port() for _ in range(count)]


class Asked:
    """An HTTP API, asked over one connection that is kept."""

    def __init__(self, host: str, port: int) -> None:
        self._connection = http.client.HTTPConnection(host, port, timeout=20)
        self.headers: http.client.HTTPMessage  # of the last answer

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any]:
        """(status, the decoded JSON or the text)."""
        data = body if body is None or isinstance(body, (bytes, str)) else json.dumps(body)
        self._connection.request(method, path, data, headers)
        with self._connection.getresponse() as answer:
            got = answer.read()
            status = answer.status
            self.headers = answer.headers
        if self.headers.get("Content-Encoding") == "gzip":
            got = gzip.decompress(got)
        try:
            return status, json.loads(got)
        except ValueError:
            return status, got.decode().strip()

    def close(self) -> None:
        self._connection.close()


@contextlib.contextmanager
def running_consul(
    *flags: str, host: str = "127.0.0.1", ports: Sequence[int] = (), token: str = ""
) -> Iterator[tuple[str, int]]:
    """Start a fresh Consul and yield its address once it has a leader and has registered itself.

    `ports` are its HTTP, server and member ports.
    """
    http_port, server, lan = ports or free_ports(3)
    where = f"-bind={host} -client={host} -http-port={http_port} -server-port={server} -serf-lan-port={lan}"
    where += " -serf-wan-port=-1 -dns-port=-1 -grpc-port=-1"
    process = subprocess.Popen(
        [CONSUL, "agent", "-dev", "-node=o", *where.split(), *flags],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        _wait_for_leader(host, http_port, token)
        yield host, http_port
    finally:
        process.kill()
        process.wait()


def _wait_for_leader(host: str, port: int, token: str) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        ask = Asked(host, port)
        with contextlib.suppress(OSError, http.client.HTTPException):
            checks = ask("GET", "/v1/health/node/o", **{"X-Consul-Token": token})[1]  # a text where it cannot say yet
            if isinstance(checks, list) and checks and checks[0]["Status"] == "passing":
                return
        ask.close()
        time.sleep(0.05)
    pytest.fail(f"consul has no leader after {START_S:g} s")
