"""Memory stays within docs/reference/limits.md, however many different keys, names and filters are used.

The long test sends a million of each. Set `DISTINCT_REQUESTS` for another number.
"""

import asyncio
import os
from collections.abc import Callable
from urllib.parse import quote

import psutil
import pytest

from rostra.dns.message import NOERROR, NXDOMAIN
from tests.support.distinct_requests import get, send_dns, send_http
from tests.support.dns_floods import query
from tests.support.processes import Agent, Processes

pytestmark = [pytest.mark.e2e, pytest.mark.no_fork]

AGENT_MIB_MAX = 256
SERVER_MIB_MAX = 64
LONG = "x" * 15_000


def short_key(n: int) -> str:
    return f"/v1/kv/{n}"


def long_key(n: int) -> str:
    return f"/v1/kv/{n}{LONG}"


def with_filter(n: int) -> str:
    """Return a read with a filter. Every tenth has a regular expression, and every tenth is served by a watch."""
    expression = f'Node.Node matches "^n{n}$"' if n % 10 == 0 else f'Service.ID == "web-{n}"'
    return f"/v1/health/service/s{n // 500}?filter={quote(expression)}{'&cached' if n % 10 == 1 else ''}"


def dns_name(n: int) -> str:
    """Return a name that exists if `n` is even, and otherwise one that does not."""
    if n % 2 == 0:
        return f"{n:08x}.addr.consul"
    if n % 4 == 1:
        return f"t{n}.web.service.consul"
    return f"s{n}.service.consul"


class Meter:
    """Sends distinct requests to an agent, and records the peak growth of its two processes."""

    def __init__(self, agent: Agent) -> None:
        agent.api.done("/v1/agent/service/register", {"Name": "web"})
        self._agent = agent
        self._processes = [psutil.Process(pid) for pid in (agent.process.pid, agent.server_pid())]
        self._before = self._resident_mib()
        self.agent_mib = self.server_mib = 0

    def http(self, target: Callable[[int], str], numbers: range, status: str) -> None:
        requests = (get(target(n)) for n in numbers)
        assert asyncio.run(send_http(self._agent, requests, clients=32)) == {status: len(numbers)}
        self._measure()

    def dns(self, numbers: range) -> None:
        rcodes = send_dns(self._agent, (query(dns_name(n)) for n in numbers))
        assert rcodes == {NOERROR: len(numbers) // 2, NXDOMAIN: len(numbers) // 2}
        self._measure()

    def _resident_mib(self) -> list[int]:
        return [process.memory_info().rss >> 20 for process in self._processes]

    def _measure(self) -> None:
        agent_mib, server_mib = (now - before for now, before in zip(self._resident_mib(), self._before))
        self.agent_mib = max(self.agent_mib, agent_mib)
        self.server_mib = max(self.server_mib, server_mib)


@pytest.mark.slow
@pytest.mark.long
def test_keys_of_twice_the_size_of_the_cache_do_not_stay_in_memory(processes: Processes) -> None:
    meter = Meter(processes.dev("distinct"))
    meter.http(long_key, range(9000), "404")
    meter.http(with_filter, range(500), "200")
    meter.dns(range(2000))
    assert meter.agent_mib < 100
    assert meter.server_mib < 16


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_a_million_distinct_keys_names_and_filters_stay_within_the_limits(processes: Processes) -> None:
    meter = Meter(processes.dev("distinct"))
    step = 10_000
    for first in range(0, int(os.environ.get("DISTINCT_REQUESTS", "1000000")), step):
        numbers = range(first, first + step)
        meter.http(short_key, numbers, "404")
        meter.http(long_key, numbers[:: step // 100], "404")
        meter.http(with_filter, numbers, "200")
        meter.dns(numbers)
        print(f"{numbers.stop} of each: the agent grew by {meter.agent_mib} MiB, the server by {meter.server_mib} MiB")
        assert meter.agent_mib <= AGENT_MIB_MAX
        assert meter.server_mib <= SERVER_MIB_MAX
