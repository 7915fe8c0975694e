"""Measures the rate of an HTTP load at one agent."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.compare import teams, wrk
from bench.compare.cluster import Dataset, Place
from bench.compare.loads import Load
from bench.compare.samples import Run, Sample, Sampler
from bench.compare.side import Side
from bench.processes import HTTP


@dataclass(frozen=True, slots=True)
class HttpRate:
    """Each client has one connection and one token. With `reconnects`, it opens a new connection for each request.

    With `is_shared`, all clients use the first token. wrk then needs a third of the CPU time, which matters at the
    rates of repeated requests.
    """

    load: Load
    place: Place
    clients: int = teams.TEAMS
    dataset: Dataset | None = None
    reconnects: bool = False
    is_shared: bool = False

    @contextmanager
    def __call__(self, side: Side) -> Iterator[Sampler]:
        cluster = side.cluster
        if self.dataset:
            cluster.load(self.dataset)
        clients = wrk.Clients(
            self.load, wrk.token_headers(teams.TOKENS[: self.clients]), self.reconnects, self.is_shared
        )

        def sample(run: Run) -> Sample:
            return wrk.send(clients, f"{cluster.node(self.place).address}:{HTTP}", run, cluster.pids())

        yield sample
