"""One of the two programs that are compared, and the processes that it has running."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from bench.compare.cluster import Cluster, running_cluster
from bench.compare.samples import Sampler


@dataclass
class Side:
    """`network` is the start of this side's loopback addresses. Closing `stack` stops its processes."""

    name: str
    program: Path
    network: str
    is_consul: bool = False
    stack: ExitStack = field(default_factory=ExitStack)

    @cached_property
    def cluster(self) -> Cluster:
        """The side's cluster, started by the first row that needs it."""
        return self.stack.enter_context(running_cluster(self.program, self.network, is_consul=self.is_consul))


#: Prepares a side for a row, and gives the function that measures one run.
Measurement = Callable[[Side], AbstractContextManager[Sampler]]
