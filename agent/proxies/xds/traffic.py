"""`Traffic`, the configuration that Envoy needs in addition to a `ProxySnapshot`.

It has whole discovery chains, L7 intentions, and config entries. The agent builds the snapshot and `Traffic` from the
same watches (`agent/proxies/snapshots/envoy_snapshots.py`). The types here never leave the agent's process, so they may
change between versions. Their values are never modified, so a worker thread may read them.
"""

from collections.abc import Mapping
from typing import NamedTuple

from rostra.acl.intention import UNLINKED, Origin
from rostra.acl.permission import HttpIntention
from rostra.connect_proxy.gateway.snapshot import GatewaySnapshot
from rostra.connect_proxy.snapshot import ENDPOINTS_MAX, Address, Endpoint, Leaf, Site
from rostra.mesh.authorizers import Recursion
from rostra.mesh.entries import GLOBAL, EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import API_GATEWAY, INBOUND, OUTBOUND, Extension, extensions_in
from rostra.mesh.kinds.telemetry import Policy
from rostra.wire.conventions.refused_traffic import Problem

Entries = Mapping[EntryKey, Json]
#: Healthy endpoints grouped by locality priority, nearest first. No group is empty.
Priorities = tuple[tuple[Endpoint, ...], ...]
#: The `via` of a route that never has an endpoint.
CLOSED = "closed"


class DirectEndpoint(Endpoint, frozen=True):
    """An instance without an HTTP proxy. Its application decides when an idle connection closes."""


class GatewayEndpoint(Endpoint, frozen=True):
    """A terminating gateway. It serves several services and subsets at one address, selected by the server name."""


class Route(NamedTuple):
    """One way to reach one target of a chain that can lead to other sites. See `agent/proxies/snapshots/sites.py`."""

    target: Json
    site: str  # "": this datacenter
    via: str  # "" for the instances themselves, "local" or "remote" for those mesh gateways, or CLOSED
    identity: str
    server_name: str
    name: str  # in the form of a cluster's name, with the site as its datacenter
    connect_timeout_ns: int

    @property
    def id(self) -> str:
        """Return the key of the route's endpoints in `Outbound.endpoints`."""
        return f"{self.via or 'direct'}~{self.name}"


class Switchover(NamedTuple):
    """The instances whose open connections are kept or closed, all with weight 1. See `snapshots/switchover.py`."""

    kept: frozenset[Endpoint] = frozenset()
    stale: frozenset[Endpoint] = frozenset()
    #: No sidecar drains a deregistered instance, so its connections are closed once it has a replacement.
    closes_unlisted: bool = False

    @staticmethod
    def merged(those: list[Switchover]) -> Switchover | None:
        """Combine the switchovers of one listener's routes. An instance is kept if any of them keeps it."""
        if len(those) < 2:
            return those[0] if those else None
        kept = frozenset(at for one in those for at in one.kept)
        return Switchover(kept, frozenset(at for one in those for at in one.stale) - kept)

    @property
    def listed(self) -> tuple[Endpoint, ...]:
        """The stale instances, as the snapshot of a built-in proxy or gateway has them."""
        return tuple(sorted(self.stale, key=lambda one: (one.address, one.port)))[:ENDPOINTS_MAX]

    def closes(self, names: set[Endpoint]) -> bool:
        """Return whether to close a connection, given its instance's IP address and any host name."""
        return not names & self.kept and bool(names & self.stale or (self.closes_unlisted and self.kept))


class Outbound(NamedTuple):
    """One upstream: its discovery chain (mesh/chain.py), its config (mesh/proxy_config.py), and its endpoints by
    target.

    `variant` is set if the upstream leads to a prepared query or a named port. It gives the upstream's xDS resources
    names that differ from those of a plain upstream to the same service.
    """

    chain: Json
    config: Json
    endpoints: Mapping[str, Priorities]
    bind: Address | None = None
    virtual: str = ""
    variant: str = ""
    #: Replaces `bind` once the built-in proxy listens there. Open connections still need the routes.
    drained: Address | None = None
    #: Envoy has just taken this listener over, so the upstream's instances may be changing proxies as well.
    is_new: bool = False
    #: "http" or "grpc" if only `builtin/ext-authz` calls this upstream.
    authorizer: str = ""
    #: An address of the service's `Destination`. A transparent proxy sends the connections to it to this upstream.
    dialed: Address | None = None
    #: By its config entries, the service's sidecars relay TCP: see `DirectEndpoint`.
    is_relayed: bool = False
    #: The largest `MaxRequestHeadersKB` of the services that the chain leads to, or 0.
    headers_kb: int = 0
    switchover: Switchover | None = None

    @property
    def site(self) -> str:
        return str(self.chain.get("Peer") or self.chain["Datacenter"])

    @property
    def name(self) -> str:
        return str(self.chain["ServiceName"])

    @property
    def is_http(self) -> bool:
        return bool(self.chain["Protocol"] != "tcp")


class Inbound(NamedTuple):
    """A service whose inbound mesh traffic the proxy accepts.

    The type also describes a gateway itself, for which only `entries` and `config` are used.
    """

    service: str
    config: Json
    intentions: tuple[HttpIntention, ...]
    entries: Entries
    sites: tuple[Site, ...] = ()  # the linked sites, from which callers may come
    exported_to: tuple[str, ...] = ()
    recursion: Recursion = Recursion()

    @property
    def protocol(self) -> str:
        return str(self.config.get("protocol", "tcp"))

    def origin(self, trust_domain: str) -> Origin:
        """Return the site that has this trust domain, which must not be ours."""
        site = next((site for site in self.sites if site.trust_domain == trust_domain), None)
        return Origin(site.name, site.is_peer, site.name in self.exported_to) if site else UNLINKED

    def entry(self, kind: str) -> Json:
        """Return the service's own config entry of this kind, or {}."""
        return self.entries.get((kind, self.service.lower()), {})

    def extensions(self, kind: str) -> tuple[Extension, ...]:
        """Return the Envoy extensions that apply to the service's proxy, which is of this kind."""
        listeners = {"connect-proxy": (INBOUND, OUTBOUND), API_GATEWAY: (API_GATEWAY,)}.get(kind, ())
        found = extensions_in((self.entries.get(GLOBAL, {}), self.entry("service-defaults")))
        return tuple(one for one in found if one.listeners in listeners and one not in self.recursion.exempt)


class Linked(NamedTuple):
    """A service behind a terminating gateway.

    `link` is the service's item in the `Services` of the gateway's config entry. `endpoints` is keyed by subset name,
    and the key "" has all instances.
    """

    inbound: Inbound
    leaf: Leaf
    link: Json
    endpoints: Mapping[str, Priorities]
    switchovers: Mapping[str, Switchover] = {}


class Setting(NamedTuple):
    """Settings of one connected Envoy and its host."""

    #: Such an Envoy serves all listeners of its proxy, so that none is left to the built-in proxy.
    is_started_by_hand: bool = False
    takes_hatches: bool = False
    node_meta: dict[str, str] = {}
    loopbacks: tuple[str, ...] = ()
    #: The FIFO through which Envoy feeds the flow log, or "".
    flow_log: str = ""
    #: The FIFO for spans and access logs, or "".
    records: str = ""
    node_address: str = ""
    #: Whether the listeners that can move to the built-in proxy allow it to listen on their ports.
    shares_ports: bool = False
    #: The FIFO to which Envoy reports open connections and streams, or "". See `filters/open_connections.py`.
    connections_log: str = ""
    #: The FIFO to which Envoy reports tokens that no key verifies, or "".
    unknown_keys_log: str = ""
    #: Whether the listeners for the mesh and for local applications let a client cancel streams at any rate.
    allows_resets: bool = False
    #: How many connections the Envoy accepts, or 0 if that is unknown.
    connections_max: int = 0


class Traffic(NamedTuple):
    """The part of one proxy's configuration that only Envoy needs: its inbound service, upstreams and listeners.

    `binds` has a gateway's listen addresses, and `redirected` those at which a transparent proxy receives outbound
    traffic.
    """

    kind: str
    own: Inbound
    outbound: tuple[Outbound, ...] = ()
    linked: tuple[Linked, ...] = ()
    exposed: tuple[Json, ...] = ()
    binds: tuple[Address, ...] = ()
    redirected: tuple[Address, ...] = ()
    has_public: bool = True  # else the built-in proxy has that listener
    has_pages: bool = False  # stats listeners come by xDS, not in the bootstrap
    setting: Setting = Setting()
    telemetry: Policy = Policy()
    problems: tuple[Problem, ...] = ()
    drains_public: bool = False  # the built-in proxy has taken that listener, and open connections need its routes
    mesh_gateway: GatewaySnapshot | None = None
    may_run_scripts: bool = False
    replaces_forwarded: bool = False  # see `Own`
    refuses_inbound: bool = False  # see `ListenerPlan`
    released: frozenset[tuple[str, int]] = frozenset()  # see `ListenerPlan`
