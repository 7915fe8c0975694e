"""Overload slows requests down or refuses them with 429. It never causes an election."""

import asyncio
import base64
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import count, takewhile

import pytest

from tests.support.distinct_requests import get, put, send_http
from tests.support.processes import Agent, ProcessCluster, Processes

pytestmark = [pytest.mark.long, pytest.mark.e2e]

FLOOD_S = 30.0
KEYS = 20_000
#: For each load: its nth request, and its connections to each agent. An agent accepts 200 from one address.
LOADS: dict[str, tuple[Callable[[int], bytes], int]] = {
    "distinct keys": (lambda n: get(f"/v1/kv/absent/{n}"), 64),
    "consistent reads": (lambda n: get(f"/v1/kv/list/{n % KEYS}?consistent"), 16),
    "large lists": (lambda n: get(f"/v1/kv/list/?{'keys' if n % 2 else 'recurse'}"), 16),
    "distinct lists": (lambda n: get(f"/v1/kv/list/{n % 200}?recurse"), 16),
    "small writes": (lambda n: put(f"/v1/kv/list/{n % KEYS}", b"%d" % n), 64),  # they invalidate the lists
    "large writes": (lambda n: put(f"/v1/kv/large/{n % 20}", bytes(500_000)), 8),
}


def fill(agent: Agent) -> None:
    value = base64.b64encode(bytes(100)).decode()
    for first in range(0, KEYS, 50):
        keys = (f"list/{n}" for n in range(first, first + 50))
        agent.api.done("/v1/txn", [{"KV": {"Verb": "set", "Key": key, "Value": value}} for key in keys])


def until(deadline: float, request: Callable[[int], bytes]) -> Iterator[bytes]:
    return map(request, takewhile(lambda _: time.monotonic() < deadline, count()))


async def flood(agents: list[Agent]) -> dict[str, Counter[str]]:
    """Send every load to every agent at once, and return the statuses of each load."""
    deadline = time.monotonic() + FLOOD_S

    async def send(request: Callable[[int], bytes], clients: int) -> Counter[str]:
        requests = until(deadline, request)
        return sum(await asyncio.gather(*(send_http(agent, requests, clients) for agent in agents)), Counter())

    return dict(zip(LOADS, await asyncio.gather(*(send(*load) for load in LOADS.values()))))


def term(agent: Agent) -> int:
    return int(agent.api.get("/v1/agent/self").json()["Stats"]["raft"]["term"])


def test_overload_causes_no_election_and_no_error_but_429(processes: Processes) -> None:
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"])
    cluster.start()
    cluster.wait_until_healthy(60)
    servers = list(cluster.agents.values())
    fill(cluster.leading())
    before = [term(server) for server in servers]

    statuses = asyncio.run(flood(servers))

    print(statuses)
    assert [term(server) for server in servers] == before
    for load, counted in statuses.items():
        assert counted.keys() - {"429"} == {"404" if load == "distinct keys" else "200"}, (load, counted)
    cluster.wait_until_healthy()
