"""The port through which DNS sees the catalog, and the values that cross it.

Reading is synchronous and costs nothing at servers. The names of all services come from one watch, so a name that
nobody registered is refused from memory. The instances of a service come from a watch that starts with the first
question for it: `ServiceView.ready` is the only wait. Views go on answering what they last knew when the servers are
gone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Protocol

from rostra.dns.message import Subnet
from rostra.wire.address import pack_address

Status = Literal["passing", "warning", "critical"]


def _packed_ips(address: str, ipv4: object, ipv6: object) -> tuple[bytes, ...]:
    """Return what A and AAAA queries get, if a tagged address makes that differ from `address` alone; else nothing."""
    if not ipv6 and (not ipv4 or ipv4 == address):
        return ()
    by_size = {len(ip := pack_address(address)): ip}
    for size, tagged in ((4, ipv4), (16, ipv6)):
        if isinstance(tagged, str) and len(ip := pack_address(tagged)) == size:
            by_size[size] = ip
    return tuple(filter(None, by_size.values()))


class Instance:
    """One instance of a service as DNS needs it. Immutable by custom; derived once because it is read often."""

    __slots__ = (
        "datacenter",
        "encoded",
        "has_own_address",
        "host",
        "ip",
        "ips",
        "node",
        "port",
        "ports",
        "row",
        "status",
        "tags",
        "weight",
    )

    def __init__(
        self,
        node: str,
        datacenter: str,
        node_address: str,
        *,
        address: str = "",
        port: int = 0,
        ports: Mapping[str, int] = {},
        tags: Sequence[str] = (),
        status: Status = "passing",
        weight_passing: int = 1,
        weight_warning: int = 1,
        row: Any = None,
        ipv4: object = None,
        ipv6: object = None,
    ) -> None:
        """`row`: what the source made it of, for its prepared queries. `ports`: by lower-case name.

        `ipv4`, `ipv6`: the tagged addresses `lan_ipv4` and `lan_ipv6` of the service, or of the node if the service
        has no address.
        """
        self.row = row
        self.node = node
        self.datacenter = datacenter
        self.has_own_address = bool(address)
        reached_at = address or node_address
        self.ip = pack_address(reached_at)
        self.ips = _packed_ips(reached_at, ipv4, ipv6) if self.ip else ()
        self.host = "" if self.ip else reached_at
        self.port = min(max(port, 0), 65535)
        self.ports = ports
        self.tags = frozenset(tag.lower() for tag in tags)
        self.status = status
        self.weight = min(max(weight_warning if status == "warning" else weight_passing, 0), 65535)
        #: Its SRV record, by TTLs, zone and port: after a change of one instance `answer.py` encodes one again.
        self.encoded: dict[tuple[int, int, tuple[str, ...], str], object] = {}


class Node:
    """One node: its address and its metadata. `ip` is empty and `host` set where the address is a name."""

    __slots__ = ("datacenter", "host", "ip", "ips", "meta", "name")

    def __init__(
        self,
        name: str,
        datacenter: str,
        address: str,
        meta: Mapping[str, str] | None = None,
        tagged: Mapping[str, str] = {},
    ) -> None:
        self.name = name
        self.datacenter = datacenter
        self.ip = pack_address(address)
        self.ips = _packed_ips(address, tagged.get("lan_ipv4"), tagged.get("lan_ipv6")) if self.ip else ()
        self.host = "" if self.ip else address
        self.meta = dict(meta or {})


class LiveRows(Protocol):
    """Something live: known or not yet, told when it changes."""

    @property
    def is_ready(self) -> bool: ...

    async def ready(self, timeout_s: float) -> bool:
        """Wait until it is known; False when that takes too long."""

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """`callback()` after every change, on the loop. Keeps the view alive until the returned remover is called."""


class ServiceView(LiveRows, Protocol):
    def instances(self) -> Sequence[Instance]:
        """All instances, the unhealthy ones too."""


class NodesView(LiveRows, Protocol):
    def get(self, name: str) -> Node | None:
        """The node of this name, which is lower case."""

    def has_below(self, name: str) -> bool:
        """Whether a node's name ends in `.` and this lower-case name."""

    def by_address(self, ip: bytes) -> Node | None:
        """A node that has this packed address."""


class AddressesView(LiveRows, Protocol):
    def service_at(self, ip: bytes) -> str:
        """The name of a service of which an instance has this packed address for its own; "" where there is none."""


class PreparedQuery(Protocol):
    """What the name of one stands for: some instances of a service."""

    service: str  # in lower case
    is_connect: bool  # what accepts connections of the mesh for it
    ttl_s: int | None  # None: as for the service
    is_ordered: bool  # `choose` gives the nearest first, and anew each time
    is_for_client: bool  # nearest to whoever asks

    def choose(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        """Those of the service's instances with which it is answered."""


class QueriesView(LiveRows, Protocol):
    def find(self, name: str, client: Subnet | None = None) -> PreparedQuery | None:
        """The prepared query of this lower-case name. `client`: for whom it is asked, where not for this host."""


class Source(Protocol):
    #: Set by the resolver: a source that builds a large service in slices calls `prepare(name, instances)` with each.
    prepare: Callable[[str, Sequence[Instance]], None]

    @property
    def is_ready(self) -> bool:
        """Whether the names of services are known. They stay known when the servers go away."""

    @property
    def age_s(self) -> float:
        """Seconds since the last proof that what is known is current; 0 while connected."""

    def service(self, name: str) -> ServiceView | None:
        """The live view of the service of this lower-case name; None where none is registered."""

    def connect(self, name: str) -> ServiceView | None:
        """As `service`, of what accepts connections of the mesh for it."""

    def ingress(self, name: str) -> ServiceView | None:
        """As `service`, of the gateways that lead to it."""

    def virtual(self, name: str) -> bytes:
        """The packed address by which transparent proxies know the service; none where it is not registered."""

    @property
    def nodes(self) -> NodesView: ...

    @property
    def addresses(self) -> AddressesView: ...

    @property
    def queries(self) -> QueriesView: ...
