"""Gather the parts of a mesh gateway's snapshot besides its routes: the servers for links, and its tunnels."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.agent.cluster.interface import Row
from rostra.agent.proxies.snapshots.gateway_endpoints import gateway_of
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.site_access import sites_of
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.connect_proxy.snapshot import NAME_CHARS_MAX, Endpoint, Leaf, Site, SnapshotError
from rostra.connect_proxy.tunnel.sites import GATEWAYS_MAX, TunnelConfig, TunnelSite
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.server.state.federation.imported import ImportedGateways
from rostra.wire.conventions.link_routing import dials_out
from rostra.wire.conventions.serving import serves

SERVERS_MAX = 64
_SERVERS = "consul"  # the reserved name and ID under which the leader registers each server


def servers_of(watched: WatchSet) -> tuple[Endpoint, ...]:
    """Return the RPC addresses of this site's servers. A failed one has weight 0. Call this within `watched.gather`."""
    return watched.each(ServiceInstances(_SERVERS), _server_of)[:SERVERS_MAX]


def _server_of(row: Row) -> Endpoint | None:
    node = read_row(NodeRow, row[0])
    service = read_row(ServiceRow, row[1])
    is_healthy = all(serves(read_row(CheckRow, check).status) for check in row[2])
    with suppress(SnapshotError):
        return Endpoint(node.address, service.port, int(is_healthy)) if service.id == _SERVERS else None
    return None


class TunnelSites(NamedTuple):
    """The sites whose gateways dial this one, and those whose gateways this one dials."""

    trust_domain: str = ""
    accepted: tuple[TunnelSite, ...] = ()
    dialled: tuple[TunnelSite, ...] = ()


class GatewayTunnels:
    """The tunnel configuration of one gateway. It holds a leaf certificate only while the gateway has a tunnel."""

    def __init__(self, leaves: Leaves, row: ServiceRow, token: str, changed: Callable[[], None]) -> None:
        self._leaves = leaves
        self._row = row
        self._token = token
        self._changed = changed
        self._leave_leaf: Callable[[], None] | None = None
        self.sites = TunnelSites()

    def gather(self, watched: WatchSet, trust_domain: str) -> TunnelSites:
        """Return the next value of `sites`. Call this within `watched.gather`."""
        is_dialling = dials_out(self._row.meta)
        found = []
        for site in sites_of(watched):
            gateways = watched.each(ImportedGateways(site.name), gateway_of)
            ends = [one for one in gateways if one.dials_out != is_dialling]
            identities = sorted({uri for one in ends if (uri := _identity(site, one.name))})[:GATEWAYS_MAX]
            # Unhealthy gateways are dialled too, so that the tunnel is there as soon as callers use them.
            ranked = sorted(ends, key=lambda one: not one.is_healthy) if is_dialling else []
            endpoints = tuple(dict.fromkeys(one.wan for one in ranked))[:GATEWAYS_MAX]
            if identities:
                found.append(TunnelSite(site.name, site.trust_domain.lower(), site.roots, tuple(identities), endpoints))
        sites = tuple(found)
        return TunnelSites(trust_domain.lower(), () if is_dialling else sites, sites if is_dialling else ())

    def config(self) -> TunnelConfig | None:
        """Return the part of the snapshot, or None if there is no tunnel or the leaf certificate has not arrived."""
        if not (self.sites.accepted or self.sites.dialled):
            self.close()
            return None
        if self._leave_leaf is None:
            self._leave_leaf = self._leaves.follow(self._row.name, self._changed, token=self._token)
        if (leaf := self._leaves.current(self._row.name, token=self._token)) is None:
            return None
        return TunnelConfig(Leaf(leaf.cert_pem, leaf.key_pem), *self.sites)

    def problems(self) -> list[str]:
        error = self._leaves.failure(self._row.name, token=self._token) if self._leave_leaf else None
        return [f"its tunnels need a leaf certificate: {error.message}"] if error is not None else []

    def close(self) -> None:
        if self._leave_leaf is not None:
            self._leave_leaf()
            self._leave_leaf = None


def _identity(site: Site, service: str) -> str:
    """Return the SPIFFE ID of a site's gateway, or "" if its name, which that site chose, cannot have one."""
    with suppress(BadIdentity):
        uri = ServiceIdentity(site.trust_domain, site.datacenter, service).uri.lower()
        return uri if len(uri) <= NAME_CHARS_MAX and uri.isprintable() else ""
    return ""
