"""Measures the memory and CPU use of an agent, including its server process, without load."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.compare.cluster import Place
from bench.compare.samples import Run, Sample, Sampler
from bench.compare.side import Side
from bench.processes import cpu_s, rss_mb


@dataclass(frozen=True, slots=True)
class IdleMemory:
    place: Place

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        # Finding the client agent's server would put load on it.
        node = side.cluster.fleet.clients[0] if self.place is Place.CLIENT else side.cluster.node(self.place)
        yield lambda _: Sample(sum(map(rss_mb, node.tree())))


@contextmanager
def idle_cpu(side: Side) -> Iterator[Sampler]:
    """The mean of the three servers, as a percentage of one core."""
    servers = side.cluster.fleet.servers
    pids = [pid for server in servers for pid in server.tree()]

    def sample(run: Run) -> Sample:
        before_s = cpu_s(pids)
        time.sleep(run.duration_s)
        return Sample((cpu_s(pids) - before_s) / run.duration_s / len(servers) * 100)

    yield sample
