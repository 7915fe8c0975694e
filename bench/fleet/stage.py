"""The interface of what a scenario runs on: the servers and a fleet. `real.py` and `virtual.py` implement it."""

from typing import Any, NamedTuple, Protocol

from bench.fleet.layout import Layout


class Used(NamedTuple):
    """A server's resource use so far. `cpu_s` includes the agent on its host; `rss_mb` does not."""

    cpu_s: float
    rss_mb: float


class Stage(Protocol):
    layout: Layout
    servers: list[str]  # those that are running

    def now(self) -> float: ...

    def sleep(self, seconds: float) -> None: ...

    def populate(self) -> None:
        """Start the agents gradually, and wait until each has its instances in the catalog and in its views."""

    def tell(self, order: str, **arguments: Any) -> list[Any]:
        """Send a command to every `Crowd` and return the results."""

    def ask(self, order: str, **arguments: Any) -> Any:
        """Send a command to one `Crowd` and return the result."""

    def used(self, server: str) -> Used: ...

    def metrics(self, server: str) -> dict[str, Any]:
        """Return a server's metrics, as `server/methods/metrics.py` reports them."""

    def agents_used(self) -> tuple[float, int]:
        """Return the CPU time of all simulated agents, and the bytes that they received, including TLS."""

    def kill(self, server: str) -> None: ...

    def cut(self, agents: int) -> None:
        """Drop all packets to and from the first agents. A count of 0 heals the partition."""
