"""Measures how soon a change wakes the blocking queries at a client agent."""

import http.client
import selectors
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from statistics import median

from bench.compare import datasets, loads, teams, wrk
from bench.compare.cluster import ComparedCluster, Place
from bench.compare.samples import Run, Sample, Sampler, nonzero, percentile
from bench.compare.side import Side
from bench.processes import Failure, cpu_s

WATCHERS = 1_000
#: No API tells when a query has begun to block. Both programs need less than this for all queries.
_SETTLE_S = 1.5
_WAKE_S_MAX = 15


@contextmanager
def wake_time(side: Side) -> Iterator[Sampler]:
    """The teams watch the health of one service. The time runs from sending a check update to the leader."""
    cluster = side.cluster
    cluster.load(datasets.single_services)
    yield lambda run: _wake(cluster, run)


def _wake(cluster: ComparedCluster, run: Run) -> Sample:
    agent = cluster.node(Place.CLIENT)
    leader = cluster.leader()
    pids = cluster.pids()
    path = loads.health_read(teams.service(datasets.WATCHED)).path
    output = f"change {run.number}"
    query = loads.Request("GET", f"{path}&index={agent.ask('GET', path)[2]['X-Consul-Index']}&wait=60s")
    change = loads.check_update(teams.check(datasets.WATCHED, 0, output=output))
    headers = wrk.token_headers(teams.TOKENS)
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        connections = [stack.enter_context(agent.socket()) for _ in range(WATCHERS)]
        for number, connection in enumerate(connections):
            connection.sendall(query.encode(headers[number % teams.TEAMS]))
            selector.register(connection, selectors.EVENT_READ)
        time.sleep(_SETTLE_S)
        early = len(selector.select(0))
        with ThreadPoolExecutor(1) as pool:
            before_s = cpu_s(pids)
            sent = time.monotonic()
            changing = pool.submit(leader.put, change.path, change.body)
            delays_ms = [(woken - sent) * 1000 for woken in _wake_times(selector)]
            changing.result()
        used_s = cpu_s(pids) - before_s
        wrong = sum(not _has(connection, output.encode()) for connection in connections)
    errors = nonzero(early=early, wrong=wrong)
    return Sample(median(delays_ms), percentile(delays_ms, 99), used_s / WATCHERS * 1e6, errors)


def _wake_times(selector: selectors.BaseSelector) -> list[float]:
    times: list[float] = []
    while waiting := len(selector.get_map()):
        if not (events := selector.select(_WAKE_S_MAX)):
            raise Failure(f"{waiting} blocking queries did not wake within {_WAKE_S_MAX} s")
        times += [time.monotonic()] * len(events)
        for key, _ in events:
            selector.unregister(key.fileobj)
    return times


def _has(connection: socket.socket, text: bytes) -> bool:
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.status == 200 and text in response.read()
