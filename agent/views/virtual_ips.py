"""Decide which of two colliding services keeps its virtual IP. DNS and transparent proxies must agree on that."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.mesh.virtual import collisions, oldest_first, spare_address, virtual_address
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import ServiceRow, read_row


class VirtualIps:
    """The addresses of a set of services. `names` may include their sidecars' names."""

    def __init__(self, names: Iterable[str]) -> None:
        groups = collisions(name.lower().removesuffix(SIDECAR_SUFFIX) for name in names)
        self._rivals = {name: group for group in groups for name in group}

    def queries(self, service: str) -> list[ServiceInstances]:
        """Return the queries whose rows `address_of` reads. There are none unless the name collides."""
        return [query for name in self._rivals.get(service.lower(), ()) for query in _queries_of(name)]

    def address_of(self, service: str, rows: Callable[[ServiceInstances], Mapping[Key, Row]]) -> str:
        def create_indexes(name: str) -> Iterator[int]:
            for query in _queries_of(name):
                yield from (read_row(ServiceRow, row[1]).create_index for row in rows(query).values())

        later = oldest_first(self._rivals.get(service.lower(), ()), create_indexes)[1:]
        return spare_address(service) if service.lower() in later else virtual_address(service)


def _queries_of(name: str) -> tuple[ServiceInstances, ...]:
    return ServiceInstances(name), ServiceInstances(name + SIDECAR_SUFFIX)
