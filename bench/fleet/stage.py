"""What a scenario plays on: three servers and a fleet, in `real.py` or `virtual.py`."""

from __future__ import annotations

from typing import Any, NamedTuple, Protocol

from bench.fleet.layout import Layout


class Used(NamedTuple):
    """Of a server so far. `cpu_s` is of its core and of the agent beside it, `rss_mb` of its core."""

    cpu_s: float
    rss_mb: float


class Stage(Protocol):
    layout: Layout
    servers: list[str]  # that run

    def now(self) -> float: ...

    def sleep(self, seconds: float) -> None: ...

    def populate(self) -> None:
        """Start the agents, gently, and return when each has its instances in the catalog and its views."""

    def tell(self, order: str, **arguments: Any) -> list[Any]:
        """Give an order to each `Crowd`, and wait for the answers."""

    def ask(self, order: str, **arguments: Any) -> Any:
        """Give it to one of them."""

    def used(self, server: str) -> Used: ...

    def metrics(self, server: str) -> dict[str, Any]:
        """See `server/methods/metrics.py`."""

    def agents_used(self) -> tuple[float, int]:
        """Processor time of all light agents so far, and the bytes that they have received, TLS included."""

    def kill(self, server: str) -> None: ...

    def cut(self, agents: int) -> None:
        """No packet reaches or leaves the first so many. 0 heals it."""
