"""The sites from which calls may come: their trust bundles as a route, and their status for routes that authorize."""

from typing import NamedTuple

from msgspec import to_builtins

from rostra.acl.intention import HERE, Intention, Origin, decide
from rostra.agent.api.acl.lookups import rows_of
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import at_servers
from rostra.agent.http.parameters import read_parameters
from rostra.agent.http.routing import Request, Response, Route, dump_json
from rostra.agent.proxies.snapshots.site_access import anchors_of, issuers_of, peer_intentions_of, site_of
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.agent.views.api_json import Shape
from rostra.connect_proxy.snapshot import Site
from rostra.mesh.entries import MESH_KEY
from rostra.runtime import fast_json
from rostra.server.state.engine.rows import IntentionRow, RootRow, read_row
from rostra.server.state.federation.exports import ExportedPeers
from rostra.server.state.federation.site_trust import SiteTrusts
from rostra.server.state.mesh.ca import Roots
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.intention import IntentionsFor
from rostra.server.state.mesh.peer_intention import PeerIntentions

_SITE = Shape(lambda key, row: to_builtins(site_of(row)))


class SiteDecision(NamedTuple):
    """The decision about a source at another site. `origin` is None if no such site is linked."""

    allowed: bool
    winner: Intention | None
    origin: Origin | None


async def site_roots(request: Request, agent: Agent) -> Response:
    """Returns the trust bundles of the linked sites and the `TLS` of the `mesh` entry, for services without a sidecar.

    Beyond Consul: each site has its own trust domain. To accept callers from other sites, trust `Anchors` besides the
    local roots: they are the sites' roots with name constraints. Never add a site's `Roots` to a common store, because
    that site could then sign any identity. Use them only to verify a server of that site's trust domain.
    """
    request.reads.serve_from_cache()
    roots = (await request.reads.rows(Roots(), may_cache=True)).rows
    issuers = issuers_of(read_row(RootRow, row) for key, row in sorted(roots.items()) if key)
    mesh = await request.reads.rows(ConfigEntries(*MESH_KEY), may_cache=True)
    tls = entries_in(mesh.rows).get(MESH_KEY, {}).get("TLS", {})

    def join(parts: list[bytes]) -> bytes:
        sites = tuple(Site.read(fast_json.loads(part)) for part in parts)
        return dump_json({"Sites": to_builtins(sites), "Anchors": anchors_of(issuers, sites), "TLS": tls})

    return await request.reads.answer(SiteTrusts(), _SITE.view(issuers, repr(tls), join=join))


async def linked_sites(request: Request) -> list[Site]:
    """Return the linked sites whose trust bundles are known."""
    return [*map(site_of, (await rows_of(request, SiteTrusts())).values())]


async def origin_of(request: Request, name: str, destination: str) -> Origin | None:
    """Return the status of the site `name` for calls to `destination`, or None if it is not linked."""
    if not name:
        return HERE
    site = next((site for site in await linked_sites(request) if site.name == name), None)
    if site is None:
        return None
    is_exported = site.is_peer and name in await rows_of(request, ExportedPeers(destination))
    return Origin(name, site.is_peer, is_exported)


async def decide_for_site(
    request: Request, site: str, source: str, destination: str, default_allow: bool
) -> SiteDecision:
    """Decide whether the service `source` of another site may connect to `destination`."""
    rows = await rows_of(request, IntentionsFor(destination, source))
    origin = await origin_of(request, site, destination)
    if origin is None:
        return SiteDecision(False, None, None)
    intentions: list[Intention] = [read_row(IntentionRow, row) for row in rows.values()]
    for row in (await rows_of(request, PeerIntentions(destination))).values():
        intentions += peer_intentions_of(row)
    return SiteDecision(*decide(source, destination, intentions, default_allow, origin), origin)


ROUTES = (Route("GET", "/v1/agent/connect/ca/site-roots", site_roots, at_servers, query=read_parameters()),)
