"""Which agent has and watches what, and where it is. Pure: the scenarios and every process of agents compute the same.

Agents have numbers from 0. An instance is (number of its agent, id); its one check has the same id.
"""

from __future__ import annotations

from dataclasses import dataclass

#: The service that all agents watch, where a layout has it.
HOT = "hot"
#: A node and a service of that name are registered while a fault lasts. A view that shows them is current.
BEACON = "beacon"
#: The output of a check, or the source of an intention, begins so where its way is timed.
STAMP = "change-"
PREFIX = "agent-"


@dataclass(frozen=True)
class Layout:
    """`instances` and `watched` services are each agent's. `hot`: the instances of HOT in the whole fleet."""

    agents: int
    instances: int
    per_service: int
    watched: int
    hot: int
    has_dns: bool
    has_proxies: bool
    watches_nodes: bool

    @property
    def services(self) -> list[str]:
        return [f"service-{n}" for n in range(self._services)]

    @property
    def _services(self) -> int:
        return max(1, self.agents * self.instances // self.per_service)

    def instances_on(self, agent: int) -> dict[str, str]:
        """The name of the service, by id."""
        first = agent * self.instances
        own = {f"own-{n}": f"service-{(first + n) % self._services}" for n in range(self.instances)}
        return own | {f"{HOT}-{n}": HOT for n in range(agent, self.hot, self.agents)}

    def watched_by(self, agent: int) -> set[str]:
        first = (agent + 1) * self.watched
        return {f"service-{(first + n) % self._services}" for n in range(self.watched)} | ({HOT} if self.hot else set())


def name_of(agent: int) -> str:
    return f"{PREFIX}{agent}"


def address_of(agent: int) -> str:
    """Each has its own: servers pace new names by address, and a cut takes a range of them."""
    return f"127.1.{agent // 250}.{agent % 250 + 1}"
