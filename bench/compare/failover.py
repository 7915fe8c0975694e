"""Measures the time from `kill -9` of the leader until a write that was sent after the kill is acknowledged."""

import http.client
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from bench.compare import teams
from bench.compare.cluster import PATIENCE_S, ComparedCluster
from bench.compare.samples import Run, Sample, Sampler, nonzero
from bench.compare.side import Side
from bench.processes import HTTP, Failure, Node, eventually

_RETRY_S = 0.01
_WRITES_BEFORE_KILL = 50


class _Write(NamedTuple):
    key: str
    sent: float
    acknowledged: float


@dataclass(slots=True)
class _Writer:
    """Writes one new key after the other through one agent."""

    node: Node
    prefix: str
    writes: list[_Write] = field(default_factory=list)
    failed: int = 0

    def write_until(self, stop: threading.Event) -> None:
        with closing(http.client.HTTPConnection(self.node.address, HTTP, timeout=20)) as connection:
            for number in count():
                key = f"{self.prefix}/{number}"
                sent = time.monotonic()
                if is_acknowledged := _put(connection, key):
                    self.writes.append(_Write(key, sent, time.monotonic()))
                self.failed += not is_acknowledged
                if stop.wait(0 if is_acknowledged else _RETRY_S):
                    return


@contextmanager
def failover(side: Side) -> Iterator[Sampler]:
    """Four clients write: one at each follower, and two at the client agent. A lost write is an error."""
    cluster = side.cluster
    yield lambda run: _kill_leader(cluster, run)


def _kill_leader(cluster: ComparedCluster, run: Run) -> Sample:
    leader = cluster.leader()
    prefix = f"app/{teams.name(0)}/failover{run.number}/"
    stop = threading.Event()
    nodes = [node for node in cluster.fleet.servers if node is not leader] + cluster.fleet.clients * 2
    writers = [_Writer(node, f"{prefix}{number}") for number, node in enumerate(nodes)]
    with ThreadPoolExecutor(len(writers)) as pool:
        writing = [pool.submit(writer.write_until, stop) for writer in writers]
        try:
            eventually("writes", PATIENCE_S, lambda: all(len(one.writes) >= _WRITES_BEFORE_KILL for one in writers))
            leader.kill()
            killed = time.monotonic()
            eventually("writes resume", PATIENCE_S, lambda: all(one.writes[-1].sent > killed for one in writers))
        finally:
            stop.set()
            cluster.restart(leader)
    for future in writing:
        future.result()
    writes = [write for writer in writers for write in writer.writes]
    lost = sum(_count_missing(server, prefix, {write.key for write in writes}) for server in cluster.fleet.servers)
    return Sample(
        value=min(write.acknowledged for write in writes if write.sent > killed) - killed,
        errors=nonzero(lost_writes=lost),
        details={"failed_requests": sum(writer.failed for writer in writers)},
    )


def _put(connection: http.client.HTTPConnection, key: str) -> bool:
    try:
        connection.request("PUT", f"/v1/kv/{key}", b"value", {"X-Consul-Token": teams.TOKENS[0]})
        response = connection.getresponse()
        return response.read().strip() == b"true" and response.status == 200
    except OSError, http.client.HTTPException:
        connection.close()
        return False


def _count_missing(server: Node, prefix: str, keys: set[str]) -> int:
    """Return how many of `keys` a server lacks after it has had time to catch up."""

    def missing() -> set[str]:
        return keys - set(server.get(f"/v1/kv/{prefix}?keys&stale"))

    with suppress(Failure):
        eventually(f"{server.name} has all writes", PATIENCE_S, lambda: not missing(), every_s=0.1)
    return len(missing())
