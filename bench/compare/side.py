"""One of the two programs that are compared, and the processes that it has running."""

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from bench.compare.cluster import ComparedCluster, running_cluster
from bench.compare.samples import Sampler

_LARGE_FIRST_ADDRESS = 11


@dataclass(frozen=True, slots=True)
class LargeData:
    """Data that gets a cluster of its own. `load` writes the given number of items."""

    load: Callable[[ComparedCluster, int], None]
    count: int


@dataclass
class Side:
    """`network` is the start of this side's loopback addresses. Closing `stack` stops its processes."""

    name: str
    program: Path
    network: str
    is_consul: bool = False
    size_percent: int = 100
    stack: ExitStack = field(default_factory=ExitStack)
    _started: dict[object, Any] = field(default_factory=dict)
    _large: dict[LargeData, ComparedCluster] = field(default_factory=dict)
    _large_stack: ExitStack = field(default_factory=ExitStack)

    @cached_property
    def cluster(self) -> ComparedCluster:
        """The side's cluster, started by the first row that needs it."""
        return self.stack.enter_context(running_cluster(self.program, self.network, is_consul=self.is_consul))

    def cluster_with(self, data: LargeData) -> ComparedCluster:
        """Return one server and a client agent that hold only `data`. Stop the cluster of the previous large data."""
        if data not in self._large:
            self._large.clear()
            self._large_stack.close()
            self._large_stack = self.stack.enter_context(ExitStack())
            running = running_cluster(
                self.program, self.network, is_consul=self.is_consul, servers=1, first=_LARGE_FIRST_ADDRESS
            )
            cluster = self._large_stack.enter_context(running)
            data.load(cluster, self.scaled(data.count))
            self._large[data] = cluster
        return self._large[data]

    @property
    def latest_cluster(self) -> ComparedCluster:
        """The cluster of the last row. The rows with large data run after all others."""
        return next(iter(self._large.values()), None) or self.cluster

    def scaled(self, count: int) -> int:
        return count * self.size_percent // 100

    def start_once[T](self, start: Callable[[Side], AbstractContextManager[T]]) -> T:
        """Return what `start` gives. It starts at the first call, and runs until the side stops."""
        if start not in self._started:
            self._started[start] = self.stack.enter_context(start(self))
        return self._started[start]


def networks() -> tuple[str, str]:
    """Return the start of each side's addresses. They depend on the PID, so that several benchmarks can run at once."""
    high, low = divmod(os.getpid() % (64 * 256), 256)
    return f"127.{100 + high}.{low}.", f"127.{164 + high}.{low}."


#: Prepares a side for a row, and gives the function that measures one run.
Measurement = Callable[[Side], AbstractContextManager[Sampler]]
