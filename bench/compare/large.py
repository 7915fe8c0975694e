"""Measures single requests, first reads and memory at a server that holds large data.

CPU time covers the server and the client agent. Each read follows a write to the same table, and a token's deletion is
measured until the nodes are quiet. Memory is measured after loading, and covers the server's agent and server process.
"""

import selectors
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from http.client import HTTPConnection
from itertools import count, cycle
from statistics import mean
from typing import Any
from uuid import uuid4

from bench.compare import large_data, loads, teams, wrk
from bench.compare.alternate import wait_until_quiet
from bench.compare.cluster import PATIENCE_S, ComparedCluster
from bench.compare.samples import Run, Sample, Sampler, nonzero
from bench.compare.side import LargeData, Side
from bench.processes import HTTP, Failure, cpu_s, rss_mb

KEYS = LargeData(large_data.keys, large_data.KEYS)
INSTANCES = LargeData(large_data.instances, large_data.INSTANCES)
SERVICES = LargeData(large_data.services, large_data.SERVICES)
TOKENS = LargeData(large_data.tokens, large_data.TOKENS)
WATCHERS = 2_000
_WATCHED = "/v1/kv/jobs/0/watched"


@dataclass(frozen=True, slots=True)
class ServerMemory:
    """The resident memory of the server's agent and its server process."""

    data: LargeData

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        server = side.cluster_with(self.data).leader()
        yield lambda _: Sample(sum(map(rss_mb, server.tree())))


@contextmanager
def folder_listing(side: Side) -> Iterator[Sampler]:
    cluster = side.cluster_with(KEYS)

    def write() -> None:
        cluster.leader().put(f"/v1/kv/{large_data.key(0)}", uuid4().bytes)

    yield _read_after(write, cluster, "/v1/kv/app/vault/?keys&separator=/", lambda found: found == large_data.FOLDERS)


@dataclass(frozen=True, slots=True)
class CatalogRead:
    """A read of `path` after an instance on a node of rack r1 has been registered with a new port and check output."""

    path: str
    is_correct: Callable[[Any], bool]

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        cluster = side.cluster_with(INSTANCES)
        check = large_data.check(1, side.scaled(INSTANCES.count))
        ports = cycle(range(20_000, 30_000))

        def write() -> None:
            service = {"ID": check["ServiceID"], "Service": teams.service(0), "Port": next(ports)}
            change = {"Service": service, "Check": check | {"Output": str(uuid4())}}
            cluster.leader().put("/v1/catalog/register", {"Node": check["Node"], "SkipNodeUpdate": True, **change})

        yield _read_after(write, cluster, self.path, self.is_correct)


@contextmanager
def token_deletion(side: Side) -> Iterator[Sampler]:
    """The CPU time in ms from a deletion until the cluster is quiet, because work for other tokens may follow it."""
    cluster = side.cluster_with(TOKENS)
    agent = cluster.fleet.clients[0]
    pids = cluster.pids()
    numbers = count(TOKENS.count)

    def delete() -> float:
        (token,) = cluster.put_all("/v1/acl/token", [large_data.token(next(numbers))])
        wait_until_quiet(pids, PATIENCE_S)
        before_s = cpu_s(pids)
        status, body, _ = agent.ask("DELETE", f"/v1/acl/token/{token['AccessorID']}", timeout_s=PATIENCE_S)
        if status != 200:
            raise Failure(f"cannot delete a token: {status} {body[:200]!r}")
        wait_until_quiet(pids, PATIENCE_S)
        return cpu_s(pids) - before_s

    with blocking_queries(cluster, side.scaled(WATCHERS)) as selector:
        yield lambda run: Sample(_mean_ms(delete, run), errors=nonzero(woken=len(selector.select(0))))


@dataclass(frozen=True, slots=True)
class FirstReads:
    """Each client reads its share of the items in order, and each run continues behind the previous one.

    At full size, an item comes up again only after the agent's cache has evicted it.
    """

    data: LargeData
    items: int
    request: Callable[[int], loads.Request]

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        cluster = side.cluster_with(self.data)
        items = side.scaled(self.items)
        start = 0

        def load(client: int, _: object) -> Iterator[loads.Request]:
            for item in count(start + client, teams.TEAMS):
                yield self.request(item % items)

        def sample(run: Run) -> Sample:
            nonlocal start
            clients = wrk.Clients(load, wrk.token_headers(teams.TOKENS))
            found = wrk.send(clients, f"{cluster.leader().address}:{HTTP}", run.only_for(side.name), cluster.pids())
            start += int(2 * found.value * run.duration_s)  # some clients get further than the mean
            return found

        yield sample


first_key_reads = FirstReads(KEYS, KEYS.count, lambda item: loads.Request("GET", f"/v1/kv/{large_data.key(item)}"))
first_health_reads = FirstReads(SERVICES, SERVICES.count, lambda item: loads.health_read(teams.service(item)))


def _read_after(
    write: Callable[[], None], cluster: ComparedCluster, path: str, is_correct: Callable[[Any], bool]
) -> Sampler:
    """Return a sampler of the cluster's CPU time in ms for a team's read at the client agent, without the write."""
    agent = replace(cluster.fleet.clients[0], token=teams.TOKENS[0])
    pids = cluster.pids()

    def read() -> float:
        write()
        before_s = cpu_s(pids)
        found = agent.get(path, timeout_s=PATIENCE_S)
        used_s = cpu_s(pids) - before_s
        if not is_correct(found):
            raise Failure(f"GET {path} returned a wrong result: {str(found)[:200]}")
        return used_s

    return lambda run: Sample(_mean_ms(read, run))


def _mean_ms(measure_s: Callable[[], float], run: Run) -> float:
    """Repeat a measurement for the duration of the run, and at least once."""
    ends = time.monotonic() + run.duration_s
    times_s = [measure_s()]
    while time.monotonic() < ends:
        times_s.append(measure_s())
    return mean(times_s) * 1000


@contextmanager
def blocking_queries(cluster: ComparedCluster, tokens: int) -> Iterator[selectors.BaseSelector]:
    """Hold one blocking query for each of the first tokens. The selector reports those that have returned."""
    agent = cluster.fleet.clients[0]
    agent.put(_WATCHED)
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for number in range(tokens):
            headers = {"X-Consul-Token": large_data.token(number)["SecretID"]}
            connection = stack.enter_context(closing(HTTPConnection(agent.address, HTTP, timeout=PATIENCE_S)))
            connection.request("GET", _WATCHED, headers=headers)
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise Failure(f"token {number} cannot read {_WATCHED}: {response.status} {body[:200]!r}")
            index = response.headers["X-Consul-Index"]
            connection.request("GET", f"{_WATCHED}?index={index}&wait=10m", headers=headers)
            selector.register(connection.sock, selectors.EVENT_READ)
        yield selector
