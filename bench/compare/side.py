"""One of the two programs that are compared, and the processes that it has running."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar

from bench.compare.cluster import Cluster, running_cluster
from bench.compare.samples import Sampler

T = TypeVar("T")


@dataclass
class Side:
    """`network` is the start of this side's loopback addresses. Closing `stack` stops its processes."""

    name: str
    program: Path
    network: str
    is_consul: bool = False
    stack: ExitStack = field(default_factory=ExitStack)
    _started: dict[object, Any] = field(default_factory=dict)

    @cached_property
    def cluster(self) -> Cluster:
        """The side's cluster, started by the first row that needs it."""
        return self.stack.enter_context(running_cluster(self.program, self.network, is_consul=self.is_consul))

    def start_once(self, start: Callable[[Side], AbstractContextManager[T]]) -> T:
        """Return what `start` gives. It starts at the first call, and runs until the side stops."""
        if start not in self._started:
            self._started[start] = self.stack.enter_context(start(self))
        return self._started[start]


#: Prepares a side for a row, and gives the function that measures one run.
Measurement = Callable[[Side], AbstractContextManager[Sampler]]
