"""The interface through which DNS reads the catalog, and the types of the values that it returns.

DNS reads from *views*: local copies of catalog data that watches on the servers keep current. Reads are therefore
synchronous and put no load on the servers. One watch supplies all service names, so a query for an unknown name is
answered from memory. The first query for a service starts the watch of its instances, and `ServiceView.ready` is the
only call that waits. While the servers are unreachable, views serve their last known data.

Each linked datacenter has a `Source` of its own, which `Source.datacenters` supplies.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from rostra.dns.message import Subnet
from rostra.wire.conventions.serving import Status
from rostra.wire.values.address import pack_address


class NeedsSteps(Exception):
    """A view has too much data for one step of the event loop. Repeat the work within `Source.in_steps`."""


def _packed_ips(address: str, ipv4: object, ipv6: object) -> tuple[bytes, ...]:
    """Return the packed IPs for A and AAAA answers, where the tagged addresses `ipv4` and `ipv6` override `address`.

    Return () if there is no tagged address that could change the answer.
    """
    if not ipv6 and (not ipv4 or ipv4 == address):
        return ()
    by_size = {len(ip := pack_address(address)): ip}
    for size, tagged in ((4, ipv4), (16, ipv6)):
        if isinstance(tagged, str) and len(ip := pack_address(tagged)) == size:
            by_size[size] = ip
    return tuple(filter(None, by_size.values()))


class Instance:
    """A service instance, with the values that DNS needs precomputed. Treat it as immutable."""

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
        "status_by_tag",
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
        status_by_tag: Mapping[str, Status] = {},
        weight_passing: int = 1,
        weight_warning: int = 1,
        row: Any = None,
        ipv4: object = None,
        ipv6: object = None,
    ) -> None:
        """Create an instance. `row` is the catalog row, which prepared queries filter on. `ports` has lower-case names.

        `ipv4` and `ipv6` are the tagged addresses `lan_ipv4` and `lan_ipv6` of the service, or of the node if the
        service has no address. `status_by_tag` replaces `status` in the lookups of those tags.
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
        self.status_by_tag = status_by_tag
        self.weight = min(max(weight_warning if status == "warning" else weight_passing, 0), 65535)
        #: Cache of its SRV records by TTLs, zone and port, so that only a changed instance is encoded again.
        self.encoded: dict[tuple[int, int, tuple[str, ...], str], object] = {}


class Node:
    """A node's address and metadata. If the address is a host name, it is in `host`, and `ip` is empty."""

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


class Loading(Protocol):
    """Data that a query can wait for."""

    @property
    def is_ready(self) -> bool: ...

    async def ready(self, timeout_s: float) -> bool:
        """Wait until the data has been loaded for the first time. Return False on timeout."""


class LiveRows(Loading, Protocol):
    """A local copy of some catalog data that a watch keeps current. It may still be loading, and it reports changes."""

    @property
    def age_s(self) -> float:
        """Return the seconds since the data was last known to be current; 0 while it is current."""

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` on the event loop after each change of the data.

        Return a function that unregisters the callback. The watch keeps running at least until that function is called.
        """


class ServiceView(LiveRows, Protocol):
    def instances(self) -> Sequence[Instance]:
        """Return all instances, including unhealthy ones.

        The sequence's type makes loops over a large service pause, so give a selection from it the same type.
        """


class NodesView(LiveRows, Protocol):
    def get(self, name: str) -> Node | None:
        """Return the node with this lower-case name, or None."""

    def has_below(self, name: str) -> bool:
        """Return whether any node's name ends with a dot and this lower-case name."""

    def by_address(self, ip: bytes) -> Node | None:
        """Return a node with this packed address, or None."""


class AddressesView(LiveRows, Protocol):
    def service_at(self, ip: bytes) -> str:
        """Return the name of a service that has an instance with the service address `ip` (packed), or "" if
        none has.
        """


class PreparedQuery(Protocol):
    """A prepared query, which selects instances of a service."""

    service: str  # in lower case
    is_connect: bool  # selects the service's mesh endpoints
    ttl_s: int | None  # None: the service's TTL
    is_ordered: bool  # `choose` sorts by distance, so its result is not cached
    is_for_client: bool  # the distance is measured from the client
    has_failover: bool

    def failover(self, others: Sequence[str]) -> Sequence[str]:
        """Return the datacenters to try in turn if no instance is selected. `others` are all, nearest first."""

    def choose(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        """Return the instances that the query selects."""


class QueriesView(LiveRows, Protocol):
    def find(self, name: str, client: Subnet | None = None) -> PreparedQuery | None:
        """Return the prepared query with this lower-case name, or None. `client` is the EDNS client subnet, if any."""

    def has_below(self, name: str) -> bool:
        """Return whether a prepared query's name ends with a dot and this lower-case name."""


class DatacentersView(LiveRows, Protocol):
    """This datacenter and the linked ones. It changes when a link is made or removed, or changes its state."""

    def names(self) -> Sequence[str]:
        """Return the names of all datacenters, nearest first. The first is this one."""

    def source(self, name: str) -> Source | None:
        """Return the catalog of the datacenter with this name in any letter case, or None if there is none."""

    def problem(self, name: str) -> str:
        """Return why a datacenter is known to be unreachable, or ""."""


class Source(Protocol):
    def in_steps(self, work: Callable[[], None]) -> Iterator[None]:
        """Run `work`, and yield whenever it has read a step's worth of data from the views."""

    @property
    def is_ready(self) -> bool:
        """Return whether the service names have been loaded. This stays true when the servers become unreachable."""

    @property
    def age_s(self) -> float:
        """Return the seconds since the data was last known to be current; 0 while connected."""

    def service(self, name: str) -> ServiceView | None:
        """Return the watched instances of the service with this lower-case name, or None if it is not registered.

        While `is_ready` is false, None means that it is not known yet.
        """

    def connect(self, name: str) -> ServiceView | None:
        """Return the watched mesh endpoints of a service, or None."""

    def ingress(self, name: str) -> ServiceView | None:
        """Return the watched instances of the ingress gateways that expose a service, or None."""

    def virtual(self, name: str) -> bytes | LiveRows:
        """Return the packed virtual IP of a service or `Destination`, b"" if there is none, or data to wait for."""

    @property
    def is_closed(self) -> bool:
        """Return whether the source has ended, as that of a datacenter does when its link is removed."""

    @property
    def refusal(self) -> str:
        """Return why the servers refuse to supply the data, or ""."""

    @property
    def names(self) -> LiveRows:
        """Return the watch of the service names, which changes when a service appears or disappears."""

    @property
    def datacenters(self) -> DatacentersView: ...

    @property
    def nodes(self) -> NodesView: ...

    @property
    def addresses(self) -> AddressesView: ...

    @property
    def queries(self) -> QueriesView: ...
