"""GatewaySnapshot: the whole configuration of one mesh gateway. Only its tunnels have a certificate and a key.

The agent builds it (`agent/proxies/snapshots/mesh_gateway.py`). Its keys are a wire format, by the rules of
`../snapshot.py`.
"""

from typing import Annotated, Any, Final

from msgspec import Meta, field

from rostra.connect_proxy.snapshot import (
    TARGETS_MAX,
    Address,
    Endpoints,
    Name,
    Note,
    Part,
    SnapshotError,
    TimeoutMs,
    json_object,
)
from rostra.connect_proxy.tunnel.sites import TunnelConfig

LISTENERS_MAX: Final = 16
ROUTES_MAX: Final = 1024
#: The limit on the services that are exported to one peer, and on the addresses of this site's hosts.
NAMES_MAX: Final = 65_536
HOST_NAMES_MAX: Final = 256
#: Shorter than a caller's timeout, so that a second endpoint can be tried before the caller gives up.
CONNECT_TIMEOUT_MS: Final = 2000
#: The kinds of routes. SERVICES leads to this site's instances, and SITE to the gateways of another site.
SERVICES = "services"
SITE = "site"


class Route(Part, frozen=True):
    """The route of the server names that end in a dot and `suffix`. The longest suffix that matches applies.

    A gateway refuses the names of a route whose kind it does not know.
    """

    suffix: Name
    kind: Name
    site: Note = ""  # SITE: the destination. SERVICES: the peer that calls, if it is one
    endpoints: Endpoints = ()  # SITE
    exported: Annotated[tuple[Name, ...], Meta(max_length=NAMES_MAX)] = ()  # SERVICES: lower-case names, or "*"


class Destination(Part, frozen=True):
    """The healthy instances of a service, or of one of its subsets or named ports."""

    service: Name
    endpoints: Endpoints = ()
    stale: Endpoints = ()  # as in `Upstream`


class GatewaySnapshot(Part, frozen=True):
    """A mesh gateway's configuration."""

    proxy_id: Name = field(name="ProxyID")
    listeners: Annotated[tuple[Address, ...], Meta(max_length=LISTENERS_MAX)] = ()
    routes: Annotated[tuple[Route, ...], Meta(max_length=ROUTES_MAX)] = ()
    #: `Destination` objects by `destination_key`. There may be tens of thousands, so each is parsed at its first use.
    destinations: dict[str, Any] = field(default_factory=dict)
    #: The addresses and networks (CIDR) of this site. Only clients there may use routes to other sites.
    local_sources: Annotated[tuple[Name, ...], Meta(max_length=NAMES_MAX)] = ()
    #: The endpoint addresses that are host names. The gateway resolves them in the background.
    host_names: Annotated[tuple[Name, ...], Meta(max_length=HOST_NAMES_MAX)] = ()
    targets: Annotated[tuple[Name, ...], Meta(max_length=TARGETS_MAX)] = ()  # see runtime/network/targets.py
    connect_timeout_ms: TimeoutMs = CONNECT_TIMEOUT_MS
    #: The RPC addresses of this site's servers, to which the links of other sites go.
    servers: Endpoints = ()
    tunnels: TunnelConfig | None = None
    #: Its token is refused. Such a snapshot has no listeners or routes.
    is_closed: bool = field(name="Closed", default=False)

    @classmethod
    def from_json(cls, document: bytes | bytearray | str) -> GatewaySnapshot:
        """Parse and validate a snapshot. Raises SnapshotError, which names the invalid field."""
        value = json_object(document)
        if "Leaf" in value and not value.get("Closed"):
            raise SnapshotError("it is a sidecar's: omit -mesh-gateway")
        return cls.read(value)


def destination_key(labels: str, port_name: str = "") -> str:
    """Return the key of `[SUBSET.]SERVICE` in `destinations`. `port_name` is the server name of a named port."""
    return f"{labels} {port_name}" if port_name else labels
