"""The trust bundles of linked sites: each site's trust domain, and the mesh roots that may sign identities in it.

The leader takes them from the sites' cards (`server/federation/trust/`). They describe the cluster's links, so a backup
omits them and a restore leaves them in place.
"""

from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, UnfilteredQuery, View
from rostra.server.state.federation.link import ACCEPTED
from rostra.wire.codec import decode_row
from rostra.wire.feature_level import Since

WATCH_KEY = "table:site-trusts"
#: Among the roots that a proxy trusts (`Holder.trusts`), this prefix and a fingerprint name a root of a linked site.
#: Among the nodes that a rotation waits for, it is followed by the name of a link.
SITE_ROOT = SITE_NODE = "site:"


class SiteTrustRow(NamedTuple):
    """A linked site's trust bundle. Its roots are valid only for identities of its trust domain."""

    site: str
    is_peer: bool
    trust_domain: str
    datacenter: str
    roots: tuple[str, ...]  # PEM certificates
    our_name_there: str  # the name of the other site's link to this one
    #: Proxies need these only so that no other site's root can hide them: see `runtime/tls/anchors.py`.
    intermediates: Annotated[tuple[str, ...], Since(8)] = ()


class SiteReportRow(NamedTuple):
    """The confirmations of this site and a linked site about each other's roots, which are named by fingerprint."""

    site: str
    refusal: str = ""  # why this site refuses the other's bundle, or a root in it
    has_bundle: bool = True  # the other site stores this site's bundle
    trusts: tuple[str, ...] = ()  # this site's roots that all proxies of the other site trust
    waits_for: str = ""  # why that is not all of them
    we_trust: tuple[str, ...] = ()  # the other site's roots that all proxies here trust, while it has several
    we_wait_for: str = ""  # why that is not all of them, as the other site is told
    lagging: str = ""  # the same with the names of nodes, which a peer is not told


class NodeSiteRootsRow(NamedTuple):
    """A node's latest report of the linked sites' roots that all its proxies trust."""

    node: str
    trusts: tuple[str, ...] = ()
    behind: str = ""  # the ID of a proxy that lacks a root


@lru_cache(512)
def fingerprint_of(root_pem: str) -> str:
    """Return the name of a root in reports between sites. It does not depend on the PEM's line breaks."""
    return sha256("".join(root_pem.split()).encode()).hexdigest()[:32]


class SetSiteTrust(Struct, ServerCommand, frozen=True):
    """Store a site's trust bundle, if the link is accepted and still leads to the cluster `cluster_id`.

    The first trust domain is pinned until the link ends, because Envoy drains inbound connections when one changes.
    """

    kind: ClassVar[str] = "site-trust.set"
    site: str
    cluster_id: str
    trust_domain: str
    roots: tuple[str, ...]
    our_name_there: str
    intermediates: tuple[str, ...] = ()

    def apply(self, tx: Tx) -> bool:
        """Return False if the link has changed, or if the trust domain is taken or is not the pinned one."""
        tables = tx.tables
        link = tx.tables.links.get(self.site)
        if link is None or link.state not in ACCEPTED or link.cluster_id != self.cluster_id:
            return False
        old = tables.site_trusts.get(self.site)
        if old is not None and old.trust_domain != self.trust_domain:
            return False
        if not self.trust_domain or owner_of(tables, self.trust_domain) not in (None, self.site):
            return False
        row = SiteTrustRow(
            self.site,
            link.is_peer,
            self.trust_domain,
            link.datacenter,
            self.roots,
            self.our_name_there,
            self.intermediates,
        )
        tx.put(tables.site_trusts, self.site, row)
        _changed(tx, self.site)
        return True


class SetSiteReport(Struct, ServerCommand, frozen=True):
    """Store the `SiteReportRow` with the fields `report`, if the link is accepted and leads to `cluster_id`."""

    kind: ClassVar[str] = "site-trust.report"
    maps: ClassVar[dict[str, type]] = {"report": SiteReportRow}
    site: str
    cluster_id: str
    report: Mapping[str, object]

    def apply(self, tx: Tx) -> None:
        link = tx.tables.links.get(self.site)
        if link is not None and link.state in ACCEPTED and link.cluster_id == self.cluster_id:
            tx.put(tx.tables.site_reports, self.site, decode_row(SiteReportRow, self.report, "report", site=self.site))


class ReportSiteRoots(Struct, ServerCommand, frozen=True):
    """Store a node's `NodeSiteRootsRow`."""

    kind: ClassVar[str] = "site-trust.node"
    node: str
    trusts: tuple[str, ...] = ()
    behind: str = ""

    def apply(self, tx: Tx) -> None:
        tx.put(tx.tables.node_site_roots, self.node, NodeSiteRootsRow(self.node, self.trusts, self.behind))


def owner_of(tables: Lookups, trust_domain: str) -> str | None:
    """Return the linked site that has this trust domain, "" if it is this site's own, or None."""
    ca = tables.ca.get("")
    if ca is not None and ca.trust_domain.lower() == trust_domain:
        return ""
    return min((row.site for row in tables.site_trusts.rows.values() if row.trust_domain == trust_domain), default=None)


def _changed(tx: Tx, site: str) -> None:
    tx.invalidate(WATCH_KEY, site)
    for node in sorted(tx.tables.node_site_roots.rows.keys() - tx.tables.members.rows.keys()):
        tx.delete(tx.tables.node_site_roots, node)


class SiteTrusts(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {site: SiteTrustRow} of the accepted links. No two rows have the same trust domain, and none has ours."""

    kind: ClassVar[str] = "site-trust.list"

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        return scan(view.tables.site_trusts.order)

    def row(self, view: View, key: str) -> SiteTrustRow | None:
        row = view.tables.site_trusts.get(key)
        # A restore can give this site the trust domain of a linked one.
        return row if row is not None and owner_of(view.tables, row.trust_domain) != "" else None


class SiteTrustResource(Resource, commands=(SetSiteTrust, SetSiteReport, ReportSiteRoots), queries=(SiteTrusts,)):
    """The trust bundles of linked sites, and their reports about this site's roots."""

    def declare(self) -> None:
        self.site_trusts: Table[str, SiteTrustRow] = Table(
            "site-trusts", SiteTrustRow, key=lambda row: row.site, ordered=True, stays=True
        )
        self.site_reports: Table[str, SiteReportRow] = Table(
            "site-reports", SiteReportRow, key=lambda row: row.site, stays=True
        )
        self.node_site_roots: Table[str, NodeSiteRootsRow] = Table(
            "node-site-roots", NodeSiteRootsRow, key=lambda row: row.node, stays=True
        )

    def forget_trust(self, tx: Tx, site: str) -> None:
        """Delete a site's trust bundle and report, because its link has ended."""
        if tx.delete(self.site_trusts, site) is not None:
            _changed(tx, site)
        tx.delete(self.site_reports, site)
