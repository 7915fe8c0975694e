"""Gather what a proxy needs to authorize callers from other sites: their trust bundles, intentions and exports.

A cluster without links watches only the empty list of trust bundles.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple, cast

from rostra.acl.intention import precedence
from rostra.acl.permission import HttpIntention
from rostra.agent.cluster.interface import Row
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.connect_proxy.snapshot import Action, Rule, Site
from rostra.mesh.kinds.intentions import intentions_of
from rostra.runtime.tls.anchors import pooled_anchors
from rostra.server.state.engine.rows import ConfigEntryRow, RootRow, read_row
from rostra.server.state.federation.exports import ExportedPeers
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.server.state.mesh.peer_intention import PeerIntentions


class SiteAccess(NamedTuple):
    """The linked sites, the intentions with a `Peer` for one service, and the sites to which it is exported."""

    sites: tuple[Site, ...] = ()
    intentions: tuple[HttpIntention, ...] = ()
    exported_to: tuple[str, ...] = ()

    @property
    def rules(self) -> tuple[Rule, ...]:
        """Return the intentions in the form that a snapshot holds."""
        return tuple(
            Rule(
                source=i.source,
                action=cast(Action, i.action),
                precedence=precedence(i.source, i.destination),
                destination=i.destination,
                drain_ms=i.drain_ms,
                peer=i.peer,
            )
            for i in self.intentions
        )


def site_of(row: Row) -> Site:
    one = read_row(SiteTrustRow, row)
    roots = tuple(one.roots)
    intermediates = tuple(one.intermediates)
    return Site(one.site, one.trust_domain, one.datacenter, one.is_peer, roots, one.our_name_there, intermediates)


def sites_of(watched: WatchSet) -> tuple[Site, ...]:
    """Return the linked sites whose roots are known. Call this within `watched.gather`."""
    return watched.each(SiteTrusts(), site_of)


def site_access(watched: WatchSet, service: str) -> SiteAccess:
    """Return the rules for calls from other sites to `service`. Call this within `watched.gather`."""
    sites = sites_of(watched)
    if not sites:
        return SiteAccess()
    intentions = tuple(one for those in watched.each(PeerIntentions(service), peer_intentions_of) for one in those)
    exported = watched.rows(ExportedPeers(service)) if any(site.is_peer for site in sites) else {}
    return SiteAccess(sites, intentions, tuple(sorted(map(str, exported))))


def peer_intentions_of(row: Row) -> list[HttpIntention]:
    """Return the intentions in one row of `PeerIntentions`."""
    return intentions_of(read_row(ConfigEntryRow, row).entry)


def issuers_of(roots: Iterable[RootRow]) -> tuple[str, ...]:
    """Return the certificates of this site's roots and intermediates."""
    return tuple(pem for root in roots for pem in (root.cert_pem, *root.intermediates_pem))


@lru_cache(4)
def anchors_of(local: tuple[str, ...], sites: tuple[Site, ...]) -> tuple[str, ...]:
    """Return the trust anchors of `sites`. `local` has this site's roots and intermediates."""
    roots = {site.trust_domain: site.roots for site in sites}
    return pooled_anchors(local, roots, {site.trust_domain: site.intermediates for site in sites}) if sites else ()
