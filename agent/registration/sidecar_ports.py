"""Assign ports to sidecars that define none: the sidecar's previous port, or else the first free one in the range.

`local.py` serializes the calls. An assignment stays on disk after its sidecar is deregistered, and the port is reused
only if no other is free.

Without servers, callers know only the sidecars that the catalog had: the *listings*, which are stored too. A new
sidecar then inherits the port of a listed one that it replaces.
"""

import errno
import hashlib
from collections.abc import Callable, Collection, Container, Iterable
from typing import NamedTuple

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.registration.local_files import Files
from rostra.mesh.fields import Json
from rostra.runtime.network import listeners
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import Conflict
from rostra.wire.values.address import is_address


class Listing(NamedTuple):
    """A sidecar as its callers know it."""

    service: str
    address: str
    port: int
    application: str  # where the sidecar sends calls; "" if the service accepts none
    labels: str  # a digest of the tags and metadata, by which subsets select

    @classmethod
    def of(cls, row: ServiceRow) -> Listing:
        proxy = row.proxy or {}
        target = proxy.get("local_service_socket_path") or proxy.get("local_service_port")
        application = f"{proxy.get('local_service_address') or '127.0.0.1'}:{target}" if target else ""
        labels = hashlib.sha256(ascii((sorted(row.tags), sorted(row.meta.items()))).encode()).hexdigest()[:16]
        return cls(proxy.get("destination_service_name", ""), row.address, row.port, application, labels)

    def can_replace(self, other: Listing) -> bool:
        """Return whether the calls for `other` may arrive here. A replica must not get those for a primary."""
        is_alike = self.application == other.application or self.labels == other.labels
        return is_alike and (self.service, self.address) == (other.service, other.address)


class SidecarPorts:
    """The stored port assignments. `ports` is the inclusive range; `is_busy` tests whether something listens on
    a port.
    """

    def __init__(self, files: Files, ports: tuple[int, int], is_busy: Callable[[str, int], bool]) -> None:
        self._files = files
        self._is_busy = is_busy
        self._low, self._high = ports
        self._remembered: dict[str, int] = {}  # sidecar id -> port
        #: The IDs of the sidecars that define no port.
        self.automatic: set[str] = set()
        self._listings: dict[str, Listing] = {}  # by sidecar ID in lower case
        self._is_stored = True

    async def load(self) -> None:
        for kept in await self._files.load("sidecar-ports", _parse):
            self._remembered, self.automatic, self._listings = _parse(kept)
        await self._files.set_aside("sidecar-ports")

    def note_listed(self, folded_ids: Iterable[str], rows: Iterable[ServiceRow], *, is_complete: bool) -> None:
        """Record that the catalog has only `rows` among these IDs, or with `is_complete` among all."""
        listings = {row.id.lower(): Listing.of(row) for row in rows if row.kind == SIDECAR}
        replaced = list(self._listings) if is_complete else folded_ids
        before = {i: self._listings.pop(i) for i in replaced if i in self._listings}
        self._listings |= listings
        self._is_stored &= before == listings

    def is_listed(self, row: ServiceRow) -> bool:
        """Return whether callers know a sidecar of this service at this address and port."""
        service = (row.proxy or {}).get("destination_service_name")
        return any(
            one.port == row.port and (one.service, one.address) == (service, row.address)
            for one in self._listings.values()
        )

    def listed_ports(self, row: ServiceRow) -> list[int]:
        """Return the ports of the listings that a sidecar can replace, first those with the same application."""
        own = Listing.of(row)
        found = filter(own.can_replace, self._listings.values())
        return [one.port for one in sorted(found, key=lambda one: one.application != own.application)]

    def has_vacancy(self, taken: Container[int]) -> bool:
        return any(one.port not in taken for one in self._listings.values())

    def choose(
        self, sidecar_id: str, address: str, is_taken: Callable[[int], bool], draining: Collection[int] = ()
    ) -> int:
        """Return a port for the sidecar. `is_taken` tests whether a registration uses a port. Raises Conflict if none
        is free. The ports of `draining` proxies come last, and are closed when they are needed.
        """
        known = self._remembered.get(sidecar_id, 0)
        if self._low <= known <= self._high and not is_taken(known):
            return known
        others = {p for i, p in self._remembered.items() if i != sidecar_id}
        for avoided in ({*others, *draining}, draining):
            for port in range(self._low, self._high + 1):
                if port not in avoided and not is_taken(port) and not self._is_busy(address, port):
                    return port
        for port in draining:
            if self._low <= port <= self._high and not is_taken(port):
                return port
        raise no_free_port(self._low, self._high)

    async def keep(self, sidecar_id: str, port: int, *, still: Container[str], is_automatic: bool = True) -> None:
        """Record that `port` is assigned to this sidecar.

        If there would be more assignments than ports in the range, first forget the assignments of the sidecars whose
        IDs are not in `still`.
        """
        is_in_range = self._low <= port <= self._high  # no other port is ever chosen
        is_same = self._remembered.get(sidecar_id) == (port if is_in_range else None)
        if is_same and is_automatic == (sidecar_id in self.automatic):
            return
        ports = {i: p for i, p in self._remembered.items() if p != port and i != sidecar_id}
        if len(ports) > self._high - self._low:
            ports = {i: p for i, p in ports.items() if i in still}
        self._remembered = {**ports, sidecar_id: port} if is_in_range else ports
        (self.automatic.add if is_automatic else self.automatic.discard)(sidecar_id)
        self.automatic.intersection_update(self._remembered)
        self._is_stored = False
        await self.store()

    async def store(self) -> None:
        """Store any changes, now or when the disk allows it."""
        if not self._is_stored:
            self._is_stored = True
            listings = {sidecar_id: list(one) for sidecar_id, one in self._listings.items()}
            kept = {"ports": self._remembered, "automatic": sorted(self.automatic), "listings": listings}
            await self._files.save_or_retry("sidecar-ports", "all", kept)


def no_free_port(low: int, high: int) -> Conflict:
    return Conflict(f"no free port for a sidecar between {low} and {high} (ports.sidecar_min_port, sidecar_max_port)")


def port_is_busy_here(address: str, port: int) -> bool:
    """Return whether something on this host listens at the address and port. A host name is tested as 0.0.0.0."""
    host = address if is_address(address) else "0.0.0.0"
    try:
        with listeners.new_socket(host, dual_stack=True) as probe:
            probe.bind((host, port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _parse(kept: Json) -> tuple[dict[str, int], set[str], dict[str, Listing]]:
    ports = {sidecar_id: int(port) for sidecar_id, port in kept["ports"].items()}
    listings = {i: Listing(*one)._replace(port=int(one[2])) for i, one in kept.get("listings", {}).items()}
    return ports, set(map(str, kept.get("automatic", ()))), listings
