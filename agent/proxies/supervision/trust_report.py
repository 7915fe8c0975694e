"""Report to the servers which CA roots this host's agent and proxies trust, while a site has more than one root.

A CA rotation waits for these reports: see `server/ca/rotation.py`, and `server/federation/trust/` for that of a linked
site. For each proxy, a report has the trust bundle that the proxy has acknowledged, which may be older than the last
bundle sent to it.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.supervision.host import ProxyHost
from rostra.agent.registration.proxy_choice import wants_supervision
from rostra.mesh.gateways import MESH
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import RootRow, read_row
from rostra.server.state.federation.site_trust import SITE_ROOT, SiteTrustRow, SiteTrusts, fingerprint_of
from rostra.server.state.mesh.authority import HOLDERS_MAX, Holder, edition_of
from rostra.server.state.mesh.ca import Roots
from rostra.wire.errors import RostraError
from rostra.wire.methods import Done, Method
from rostra.wire.methods.ca import CA_REPORT_SITE_ROOTS, CA_REPORT_TRUST, SiteRootsReport, TrustReport

log = _log.get("agent.bundles")

LOOK_S = 1.0
_IDLE_S = 60.0


async def report_trust_bundles(agent: ProxyHost) -> None:
    """Send a report whenever the trusted roots change during a rotation. Runs until cancelled."""
    await _keep_reporting(agent, Roots(), CA_REPORT_TRUST, _of_own_roots)


async def report_site_roots(agent: ProxyHost) -> None:
    """Send a report whenever the trusted roots change during a linked site's rotation. Runs until cancelled."""
    await _keep_reporting(agent, SiteTrusts(), CA_REPORT_SITE_ROOTS, _of_site_roots)


async def _keep_reporting[Report: (TrustReport, SiteRootsReport)](
    agent: ProxyHost,
    query: Query[object],
    method: Method[Report, Done],
    report_of: Callable[[ProxyHost, Mapping[Key, Row]], Report | None],
) -> None:
    """Send each new report about the roots that `query` returns. `report_of` returns None outside a rotation."""
    told: object = None
    while True:
        try:
            live = agent.results.live(query)
            report = report_of(agent, live.rows)
            if report is None:
                await live.wait_change(live.version, _IDLE_S)
                continue
            if told != (now := (report, live.version)):
                await agent.servers.call(method, report)
                told = now
        except RostraError as error:
            log.debug("cannot report which roots this host trusts", method=method, error=error.message)
        await asyncio.sleep(LOOK_S)


def _of_own_roots(agent: ProxyHost, rows: Mapping[Key, Row]) -> TrustReport | None:
    roots = {str(key): read_row(RootRow, row) for key, row in rows.items() if key}
    if len(roots) < 2:
        return None
    holders = [holder._asdict() for holder in some_of_each(_holders(agent, roots))]
    return {"edition": edition_of(roots), "holders": holders}


def _of_site_roots(agent: ProxyHost, rows: Mapping[Key, Row]) -> SiteRootsReport | None:
    """Return the roots of rotating sites that all proxies have acknowledged, and the first proxy that lacks one.

    Programs that cannot report, such as Connect-native applications, are left out.
    """
    sites = [read_row(SiteTrustRow, row) for row in rows.values()]
    roots = {fingerprint_of(root) for site in sites if len(site.roots) > 1 for root in site.roots}
    if not roots:
        return None
    trusted = set(roots)
    behind = ""
    for holder in _proxy_holders(agent):
        missing = {root for root in roots if SITE_ROOT + root not in holder.trusts}
        if holder.can_say and missing:
            trusted = trusted - missing
            behind = behind or holder.name
    return {"trusts": sorted(trusted), "behind": behind}


def _holders(agent: ProxyHost, roots: dict[str, RootRow]) -> Iterator[Holder]:
    active_id = next((root.id for root in roots.values() if root.active), "")
    yield Holder("", tuple(sorted(roots)), min(agent.leaves.root_ids() - {active_id}, default=active_id))
    for holder in _proxy_holders(agent):
        yield holder._replace(trusts=tuple(root for root in holder.trusts if not root.startswith(SITE_ROOT)))


def _proxy_holders(agent: ProxyHost) -> Iterator[Holder]:
    """Yield what each proxy and Connect-native service of this host trusts, including the roots of linked sites."""
    for service_id, service in sorted(agent.local.services.items()):
        if service_id in agent.proxies.revocations.closed:
            continue  # it has no connections, and gets the current roots when it reopens
        if service.row.kind == MESH:
            continue  # it verifies no certificates
        feed = agent.envoys.feed_of(service_id)
        if has_envoy := feed or agent.envoys.name_of(service_id):
            yield ((feed and feed.proxies[service_id].held) or Holder(""))._replace(name=service_id[:128])
        if agent.envoys.runs_builtin(service_id) if has_envoy else service.row.kind or service.row.native:
            unheard = Holder("", can_say=service.row.kind == SIDECAR and wants_supervision(service))
            yield (agent.proxies.held_by(service_id) or unheard)._replace(name=service_id[:128])


def some_of_each(holders: Iterable[Holder]) -> list[Holder]:
    """Select at most HOLDERS_MAX of `holders`, each of which describes the trust bundle of one proxy or of the agent.

    Every distinct bundle is selected once before any is selected twice, so that the limit hides no outdated bundle.
    """
    seen: Counter[tuple[object, ...]] = Counter()
    ranked = []
    for holder in holders:
        seen[holder[1:]] += 1
        ranked.append((seen[holder[1:]], holder))
    return [holder for _, holder in sorted(ranked)[:HOLDERS_MAX]]
