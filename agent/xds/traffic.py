"""Envoy's configuration beyond a `ProxySnapshot`: whole discovery chains, L7 intentions, and config entries.

The agent builds both from the same watches (`agent/proxycfg/envoy_snapshots.py`). These values never leave its process,
so they are not a contract between versions. They are never modified, so a thread may read them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rostra.acl.permission import HttpIntention
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf
from rostra.mesh.entries import EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.telemetry import Policy

Entries = Mapping[EntryKey, Json]
#: Healthy endpoints grouped by locality priority, nearest first. No group is empty.
Priorities = tuple[tuple[Endpoint, ...], ...]


class Outbound(NamedTuple):
    """One upstream: its chain (mesh/chain.py), its config (mesh/proxy_config.py), and its endpoints by target.

    `variant` names an upstream to a prepared query or a named port, which shares no resource with the service's own.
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

    @property
    def name(self) -> str:
        return str(self.chain["ServiceName"])

    @property
    def is_http(self) -> bool:
        return bool(self.chain["Protocol"] != "tcp")


class Inbound(NamedTuple):
    """A service whose inbound mesh traffic the proxy accepts. A gateway uses only `entries` and `config`."""

    service: str
    config: Json
    intentions: tuple[HttpIntention, ...]
    entries: Entries

    @property
    def protocol(self) -> str:
        return str(self.config.get("protocol", "tcp"))

    def entry(self, kind: str) -> Json:
        """Return the service's own config entry of this kind, or {}."""
        return self.entries.get((kind, self.service.lower()), {})


class Linked(NamedTuple):
    """A service behind a terminating gateway: `link` is its part of the entry, `endpoints` by subset ("" is all)."""

    inbound: Inbound
    leaf: Leaf
    link: Json
    endpoints: Mapping[str, Priorities]


class Traffic(NamedTuple):
    """One proxy's traffic configuration. `binds` are a gateway's addresses, `redirected` a transparent proxy's."""

    kind: str
    own: Inbound
    outbound: tuple[Outbound, ...] = ()
    linked: tuple[Linked, ...] = ()
    exposed: tuple[Json, ...] = ()
    binds: tuple[Address, ...] = ()
    redirected: tuple[Address, ...] = ()
    has_public: bool = True  # else the built-in proxy has that listener
    has_pages: bool = False  # stats listeners come by xDS, not in the bootstrap
    flow_log: str = ""  # see `Own`
    records: str = ""
    telemetry: Policy = Policy()
    problems: tuple[str, ...] = ()
    drains_public: bool = False  # the built-in proxy has taken that listener, and open connections need its routes
    shares_ports: bool = False  # see `Own`
