"""The services, watches and address of each simulated agent. Pure, so that every process computes the same layout.

Agents are numbered from 0. An instance is (agent number, ID), and its one check has the same ID.
"""

from dataclasses import dataclass

#: The service that all agents watch, where a layout has it.
HOT = "hot"
#: A node and a service with this name are registered during a failure. A view that shows them is current.
BEACON = "beacon"
#: Prefix of a check's output or an intention's source whose propagation is timed.
STAMP = "change-"
PREFIX = "agent-"


@dataclass(frozen=True)
class Layout:
    """The size of a fleet: `instances` and `watched` services per agent, and `hot` instances of HOT in total."""

    agents: int
    instances: int
    per_service: int
    watched: int
    hot: int
    has_dns: bool
    has_proxies: bool
    watches_nodes: bool
    has_acls: bool
    voters: int
    replicas: int

    @property
    def servers(self) -> list[str]:
        """The names of the voters, followed by those of the read replicas."""
        return [f"s{n + 1}" for n in range(self.voters)] + [f"r{n + 1}" for n in range(self.replicas)]

    @property
    def services(self) -> list[str]:
        return [f"service-{n}" for n in range(self._services)]

    @property
    def _services(self) -> int:
        return max(1, self.agents * self.instances // self.per_service)

    def instances_on(self, agent: int) -> dict[str, str]:
        """Return the service name of each instance on an agent, by ID."""
        first = agent * self.instances
        own = {f"own-{n}": f"service-{(first + n) % self._services}" for n in range(self.instances)}
        return own | {f"{HOT}-{n}": HOT for n in range(agent, self.hot, self.agents)}

    def watched_by(self, agent: int) -> set[str]:
        first = (agent + 1) * self.watched
        return {f"service-{(first + n) % self._services}" for n in range(self.watched)} | ({HOT} if self.hot else set())


def name_of(agent: int) -> str:
    return f"{PREFIX}{agent}"


def address_of(agent: int) -> str:
    """Return an agent's own address. Servers rate-limit new names by address, and a partition cuts off a range."""
    return f"127.1.{agent // 250}.{agent % 250 + 1}"
