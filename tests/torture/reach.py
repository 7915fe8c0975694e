"""The reach of a round's events: the parts that they may touch, and the paths that must still work.

An event declares its reach before it acts. The reach lasts until the fleet has recovered from the round.
"""

import enum
import itertools
from collections.abc import Sequence


class Part(enum.Flag):
    """The parts of a host that an event may touch."""

    #: Its HTTP API and DNS do not respond. Its proxies keep their configuration.
    AGENT = enum.auto()
    #: The servers mark it as failed, so its instances leave DNS and the mesh.
    NODE = enum.auto()
    PROXIES = enum.auto()
    #: Its server process is down or sick.
    SERVER = enum.auto()
    #: It reaches no other host.
    NETWORK = enum.auto()
    #: Its disk is slow or full. That alone harms nothing at a client.
    DISK = enum.auto()

    NOTHING = 0
    HOST = AGENT | NODE | PROXIES | SERVER


class Reach:
    """Hosts are given by name. `servers` are those of the primary, and `secondary` is a cluster of its own."""

    def __init__(self, servers: Sequence[str], secondary: str) -> None:
        self._servers = servers
        self._secondary = secondary
        self._touched: list[tuple[str, Part]] = []
        self._cuts: set[frozenset[str]] = set()
        self._redeployed: set[str] = set()

    def touch(self, host: str, parts: Part) -> None:
        self._touched.append((host, parts))

    def release(self, host: str, parts: Part) -> None:
        """Withdraw one call of `touch` early."""
        self._touched.remove((host, parts))

    def cut(self, host: str, other: str) -> None:
        self._cuts.add(frozenset((host, other)))

    def redeploy(self, host: str) -> None:
        """Declare that the host gets a new instance, which only a current caller can find."""
        self._redeployed.add(host)

    def clear(self) -> None:
        self._redeployed = set()
        self._touched = []
        self._cuts = set()

    def parts(self, host: str) -> Part:
        found = Part.NOTHING
        for name, parts in list(self._touched):
            if name == host:
                found |= parts
        return found

    def is_connected(self, host: str, other: str) -> bool:
        is_isolated = Part.NETWORK in self.parts(host) | self.parts(other)
        return host == other or not (is_isolated or frozenset((host, other)) in self._cuts)

    def reaches_majority(self, host: str) -> bool:
        """Return whether a majority of healthy servers reach each other, and the host reaches one of them."""
        healthy = [server for server in self._servers if Part.SERVER not in self.parts(server)]
        return any(
            all(self.is_connected(*pair) for pair in itertools.combinations(majority, 2))
            and any(self.is_connected(host, server) for server in majority)
            for majority in itertools.combinations(healthy, len(self._servers) // 2 + 1)
        )

    def stays_in_service(self, host: str) -> bool:
        """Return whether the host's instances must stay in DNS and the mesh."""
        parts = self.parts(host)
        if parts & (Part.NODE | Part.NETWORK):
            return False
        if Part.AGENT in parts:  # a restart, which is announced to the servers, and must be quick
            return parts == Part.AGENT and self.reaches_majority(host) and not self._is_cut(host)
        return not self._is_cut(host) or self.reaches_majority(host)

    # -- the paths that must work

    def spares_read(self, host: str) -> bool:
        """Return whether the host must serve current data of the primary."""
        needed = Part.AGENT | Part.SERVER if host == self._secondary else Part.AGENT
        return not self.parts(host) & needed and self.reaches_majority(host)

    def spares_lookup(self, source: str, target: str) -> bool:
        """A lookup needs no server, except that the secondary's own server asks the primary."""
        is_served = self.spares_read(source) if source == self._secondary else Part.AGENT not in self.parts(source)
        return is_served and self.stays_in_service(target)

    def spares_call(self, source: str, target: str) -> bool:
        """A call needs neither a server nor an agent."""
        if target in self._redeployed and not self.spares_read(source):
            return False
        has_proxies = Part.PROXIES not in self.parts(source) | self.parts(target)
        return has_proxies and self.is_connected(source, target) and self.stays_in_service(target)

    def _is_cut(self, host: str) -> bool:
        return any(frozenset((host, server)) in self._cuts for server in self._servers)
