"""Assign ports to sidecars that define none: the sidecar's previous port, or else the first free one in the range.

`local.py` serializes the calls. An assignment stays on disk after its sidecar is deregistered, and the port is reused
only if no other is free.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Container

from rostra.agent.registration.local_files import Files
from rostra.mesh.fields import Json
from rostra.runtime import listeners
from rostra.wire.address import is_address
from rostra.wire.errors import Conflict


class SidecarPorts:
    """The stored port assignments. `ports` is the inclusive range; `is_busy` tests whether something listens on
    a port.
    """

    def __init__(self, files: Files, ports: tuple[int, int], is_busy: Callable[[str, int], bool]) -> None:
        self._files = files
        self._is_busy = is_busy
        self._low, self._high = ports
        self._remembered: dict[str, int] = {}  # sidecar id -> port

    async def load(self) -> None:
        for kept in await self._files.load("sidecar-ports", _ports_in):
            self._remembered.update(_ports_in(kept))
        await self._files.set_aside("sidecar-ports")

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
        raise Conflict(
            f"no free port for a sidecar between {self._low} and {self._high} "
            "(ports.sidecar_min_port, sidecar_max_port)"
        )

    async def keep(self, sidecar_id: str, port: int, *, still: Container[str]) -> None:
        """Record that `port` is assigned to this sidecar.

        If there would be more assignments than ports in the range, first forget the assignments of the sidecars whose
        IDs are not in `still`.
        """
        is_in_range = self._low <= port <= self._high  # no other port is ever chosen
        if self._remembered.get(sidecar_id) == (port if is_in_range else None):
            return
        ports = {i: p for i, p in self._remembered.items() if p != port and i != sidecar_id}
        if len(ports) > self._high - self._low:
            ports = {i: p for i, p in ports.items() if i in still}
        self._remembered = {**ports, sidecar_id: port} if is_in_range else ports
        await self._files.save_or_retry("sidecar-ports", "all", {"ports": self._remembered})


def port_is_busy_here(address: str, port: int) -> bool:
    """Return whether something on this host listens at the address and port. A host name is tested as 0.0.0.0."""
    host = address if is_address(address) else "0.0.0.0"
    try:
        with listeners.new_socket(host, dual_stack=True) as probe:
            probe.bind((host, port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _ports_in(kept: Json) -> dict[str, int]:
    return {sidecar_id: int(port) for sidecar_id, port in kept["ports"].items()}
