"""The leader's duty to store the trust bundles of linked sites, and what each side has confirmed about the other's.

Both travel in the site card, which every connection repeats when it changes. So nothing is lost in a partition.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping
from typing import Any

from msgspec import Struct, field

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.concurrency.token_bucket import TokenBucket
from rostra.runtime.observability import conditions
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.ca.node_certificates import bound_member
from rostra.server.ca.rotation import ROOTS_MAX
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.trust.trust_card import KEY, Bundle, bundle_in, confirmation_in, index_in, own_trust_card
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import by_node_key, handle, method_table
from rostra.server.state.engine.effects import Effects, LinkChanged, may_include
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.federation.link import ACCEPTED, LINKS_MAX, LinkRow
from rostra.server.state.federation.site_trust import (
    NodeSiteRootsRow,
    ReportSiteRoots,
    SetSiteReport,
    SetSiteTrust,
    SiteReportRow,
    SiteTrustRow,
    fingerprint_of,
    owner_of,
)
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, RostraError
from rostra.wire.methods import Done
from rostra.wire.methods.ca import CA_REPORT_SITE_ROOTS, SiteRootsReport
from rostra.wire.values.shell import shell_words

log = get("site-trust")

#: While there are links, their bundles are checked this often.
CHECK_S = 0.5
#: After a card has changed, they are checked at most this often.
CHECK_MIN_S = 0.1
#: A card with an older CA is probably from a server that lags. It applies only after this long, as after a recovery.
OLDER_CARD_S = 10.0
#: A link may cause this many writes at once. A new bundle reaches every proxy of this site.
BUNDLES_BURST = 10
#: After the burst, it may cause one write per interval.
BUNDLE_EVERY_S = 30.0
REPORTS_BURST = 30
REPORT_EVERY_S = 5.0
_EFFECTS = frozenset({LinkChanged})
_NAMED_MAX = 3


class _Site(Struct):
    """The leader's memory of one link."""

    link_index: int
    card: object = ()  # the last `TrustCard` that was validated
    bundle: Bundle = field(default_factory=Bundle)
    ca_index: int = 0
    older_since: float = math.inf
    bundles: TokenBucket = field(default_factory=lambda: TokenBucket(rate=1 / BUNDLE_EVERY_S, burst=BUNDLES_BURST))
    reports: TokenBucket = field(default_factory=lambda: TokenBucket(rate=1 / REPORT_EVERY_S, burst=REPORTS_BURST))


class TrustExchange:
    """Announces this site's bundle, and records those of the others. Without links, its task only waits."""

    def __init__(self, node: ServerNode, connections: LinkConnections) -> None:
        self._node = node
        self._connections = connections
        self._sites: dict[str, _Site] = {}
        self._changed = asyncio.Event()
        self._have_reported: set[str] = set()  # nodes whose reports are being rate limited
        self._logged = RateLimited(log, 60.0)
        self.table = method_table(handle(CA_REPORT_SITE_ROOTS, self._report, by_node_key))
        connections.card_keys[KEY] = lambda site: own_trust_card(node.tables, site)
        connections.peer_card_keys.add(KEY)
        connections.on_card(lambda site, card: self._changed.set())
        node.observers.add("trust bundles", self._on_effects)

    async def run(self) -> None:
        node = self._node
        while True:
            self._changed.clear()
            links = [link for link in node.tables.links.rows.values() if link.state in ACCEPTED]
            self._sites = {link.name: self._site(link) for link in links}
            for link in links if node.is_leader else ():
                try:
                    await self._record(link, self._sites[link.name])
                except RostraError as e:
                    log.debug("cannot record a site's trust bundle yet; retrying", site=link.name, reason=e.message)
                except Exception as e:  # the other sites' bundles must still be recorded
                    conditions.report_defect(f"trust bundle of {link.name}", e)
            await asyncio.sleep(CHECK_MIN_S if links else 0)
            await wait_at_most(CHECK_S if links else None, self._changed.wait())

    def _on_effects(self, effects: Effects) -> None:
        if may_include(effects, _EFFECTS):
            self._changed.set()

    def _site(self, link: LinkRow) -> _Site:
        known = self._sites.get(link.name)
        return known if known is not None and known.link_index == link.create_index else _Site(link.create_index)

    async def _record(self, link: LinkRow, site: _Site) -> None:
        node = self._node
        wanted = dict[str, object]()
        card = self._connections.received_card(link.name)
        if card is not None and card["cluster_id"] == link.cluster_id and self._is_newest(site, card.get(KEY)):
            if card.get(KEY) != site.card:
                site.bundle = bundle_in(card.get(KEY), link, node.datacenter)
                site.card = card.get(KEY)
            wanted = {"refusal": await self._record_bundle(link, site), **confirmation_in(site.card)}
        old = node.tables.site_reports.get(link.name)
        if old is None and not wanted:
            return
        before = old or SiteReportRow(link.name)
        row = before._replace(**wanted, **await self._own_confirmation(before))  # type: ignore[arg-type]
        if row != old and site.reports.take(node.clock()):
            await node.own_write(SetSiteReport(link.name, link.cluster_id, row._asdict()), hold_s=2)
            if row.refusal and row.refusal != before.refusal:
                self._logged.warn("refusing the trust bundle of a site", key=link.name, site=link.name, why=row.refusal)

    def _is_newest(self, site: _Site, card: Any) -> bool:
        now = self._node.clock()
        if index_in(card) < site.ca_index:
            site.older_since = min(site.older_since, now)
            if now - site.older_since < OLDER_CARD_S:
                return False
        site.ca_index = index_in(card)
        site.older_since = math.inf
        return True

    async def _record_bundle(self, link: LinkRow, site: _Site) -> str:
        """Store the site's bundle, and return why all or a part of it is refused, or "".

        A bundle that is missing or entirely refused leaves the stored one in place.
        """
        node = self._node
        bundle = site.bundle
        old = node.tables.site_trusts.get(link.name)
        if not bundle.trust_domain:
            if old is None:
                return bundle.refusal
            refusal = bundle.refusal or f"{link.name} announces no trust bundle"
            return f"{refusal}; its previous trust bundle stays in use"
        if (owner := owner_of(node.tables, bundle.trust_domain)) not in (None, link.name):
            return _taken(link.name, bundle.trust_domain, owner or "")
        if old is not None and old.trust_domain != bundle.trust_domain:
            return _not_pinned(link.name, bundle.trust_domain, old.trust_domain)
        wanted = bundle.trust_domain, bundle.roots, bundle.our_name_there, bundle.intermediates
        stored = (old.trust_domain, old.roots, old.our_name_there, old.intermediates) if old is not None else None
        is_due = stored != wanted and site.bundles.take(node.clock())
        if is_due and await node.own_write(SetSiteTrust(link.name, link.cluster_id, *wanted), hold_s=2):
            log.info(
                "trust bundle of a site changed", site=link.name, domain=bundle.trust_domain, roots=len(bundle.roots)
            )
        return bundle.refusal

    async def _own_confirmation(self, before: SiteReportRow) -> dict[str, object]:
        """Return the fields of `SiteReportRow` for which of the site's roots this site's proxies trust.

        A confirmation is final, because a proxy that starts later gets the current bundle.
        """
        tables = self._node.tables
        trust = tables.site_trusts.get(before.site)
        if trust is None or len(trust.roots) < 2:
            return {"we_trust": (), "we_wait_for": "", "lagging": ""}
        if set(map(fingerprint_of, trust.roots)) == set(before.we_trust):
            return {}
        nodes = tuple(tables.members.rows.values()), dict(tables.node_site_roots.rows)
        return dict(zip(("we_trust", "we_wait_for", "lagging"), await asyncio.to_thread(confirmed, trust, *nodes)))

    async def _report(self, peer: Peer, args: SiteRootsReport, caller: Caller | None) -> Done:
        """Store a node's report of the linked sites' roots that it trusts, if it differs from the stored one."""
        node = self._node
        trusts = args["trusts"]
        behind = args["behind"]
        if len(trusts) > ROOTS_MAX * LINKS_MAX or type(behind) is not str or len(behind) > 128:
            raise BadRequest("a report has too many roots, or too long a name")
        name = node.name if peer.local else bound_member(node, peer).name
        await node.barrier("default")
        rotating = (row for row in node.tables.site_trusts.rows.values() if len(row.roots) > 1)
        known = {fingerprint_of(root) for row in rotating for root in row.roots}
        row = NodeSiteRootsRow(name, tuple(sorted(known.intersection(trusts))), behind if behind.isprintable() else "")
        if known and node.tables.node_site_roots.get(name) != row:
            if name in self._have_reported:
                raise Conflict("at most two reports per second; try again")
            self._have_reported.add(name)
            asyncio.get_running_loop().call_later(0.5, self._have_reported.discard, name)
            await node.own_write(ReportSiteRoots(*row))
        return ()


def _not_pinned(site: str, announced: str, pinned: str) -> str:
    return (
        f"the trust bundle of {site} is refused, because its trust domain is {announced} and this link is pinned to"
        f" {pinned}. If the trust domain has really changed, as after a restore of another cluster's snapshot, run"
        f" `rostra link remove {shell_words(site)}` and make the link again"
    )


def _taken(site: str, trust_domain: str, owner: str) -> str:
    removal = f". If the domain is not that of {owner}, run `rostra link remove {shell_words(owner)}`"
    return (
        f"mesh calls to and from {site} are refused, because it has the same trust domain as"
        f" {owner or 'this datacenter'} ({trust_domain}), as after a restore of one snapshot or a migration of one"
        " Consul federation. Set up one of the two as a new cluster without `connect.ca_config.cluster_id`, and restore"
        f" its data with `rostra snapshot restore -keep=ca`{removal if owner else ''}"
    )


def confirmed(
    trust: SiteTrustRow, members: Iterable[MemberRow], reports: Mapping[str, NodeSiteRootsRow]
) -> tuple[tuple[str, ...], str, str]:
    """Finds the roots of a linked site that all proxies of this site trust, for which that site's rotation waits.

    Return the fingerprints of the roots that all nodes trust, and two texts about the nodes that lack any.

    The first text is for the other site, and names no node if that site is a peer. The second is for this one.
    """
    roots = set(map(fingerprint_of, trust.roots))
    trusted = set(roots)
    behind = []
    for member in members:
        report = reports.get(member.name) or NodeSiteRootsRow(member.name)
        if member.status == "left" or roots.issubset(report.trusts):
            continue
        trusted.intersection_update(report.trusts)
        if member.status != "alive":
            behind.append(f"{member.name} cannot be reached")
        else:
            behind.append(f"{member.name}: {report.behind or 'its agent'} has not confirmed the root")
    if not behind:
        return tuple(sorted(trusted)), "", ""
    named = "; ".join(sorted(behind)[:_NAMED_MAX])
    if len(behind) > _NAMED_MAX:
        named += f"; and {len(behind) - _NAMED_MAX} more"
    unnamed = "some of its nodes have not confirmed the root; `rostra connect ca status` there names them"
    return tuple(sorted(trusted)), unnamed if trust.is_peer else named, named
