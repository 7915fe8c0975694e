"""Extend a discovery chain to other sites: which sites a resolver node leads to, in which order, and by which way.

A *route* is one way to reach one target: directly, or through mesh gateways. A resolver node that can lead to another
site gets the key "SiteRoutes", with all its routes by priority. Other nodes stay as they were compiled, and cost
no watch. Every query here reads this site's own copy of the other sites' data, so no snapshot waits for another site.
"""

import math
from collections.abc import Iterator
from functools import cached_property
from typing import NamedTuple

from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.acl.intention import ANY
from rostra.agent.proxies.snapshots.gateway_endpoints import gateway_of
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import CLOSED, Route
from rostra.agent.views.prepared_query import failover_order
from rostra.connect_proxy.snapshot import PRIORITIES_MAX, can_be_server_name
from rostra.dns.name import PEER
from rostra.mesh.chain import CONNECT_TIMEOUT_NS, Options, compile_chain
from rostra.mesh.entries import key_of
from rostra.mesh.fields import Json
from rostra.mesh.server_names import external_name, internal_name
from rostra.server.state.engine.rows import ConfigEntryRow, read_row
from rostra.server.state.federation.imported import (
    IMPORTED,
    ImportedChain,
    ImportedGateways,
    ImportedService,
    ImportedServices,
)
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, LinkRow, Links
from rostra.server.state.federation.local_override import INTENTION, LocalOverrides
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import MILLISECOND, SECOND, parse_duration
from rostra.wire.values.shell import shell_words

#: `NearestSites` uses at most this many sites.
NEAREST_MAX = 16
#: The key, in each target of a peer's chain, of the service that the chain belongs to. Its export covers all targets.
EXPORTED_AS = "ExportedAs"
#: A key of each target of a resolver node that has `Failover`.
IN_FAILOVER = "InFailover"


class _Site(NamedTuple):
    link: LinkRow
    trust: SiteTrustRow


class _Timeouts(NamedTuple):
    """Connect timeouts in nanoseconds. A local gateway needs the time to give up on one remote gateway."""

    usual: int
    through_local: int


class Sites:
    """The linked sites as one proxy sees them. Create and use it within one `watched.gather`.

    `problems` collects why targets cannot be reached, and `blocked` the lower-case identities at other sites that a
    local deny forbids `caller` to call.
    """

    def __init__(self, watched: WatchSet, here: Options, caller: str) -> None:
        self._watched = watched
        self._here = here
        self._caller = caller
        self.blocked: list[str] = []
        self.problems: list[str] = []
        self._problems: list[str] = []  # of the chain that is being extended

    def extended(self, chain: Json) -> tuple[Json, list[str]]:
        """Return the chain with "SiteRoutes" in each resolver node that can lead to another site, and its problems."""
        self._problems = []
        blocked_before = len(self.blocked)
        chain = _with_failover_marks(self._redirected(chain))
        routed = {
            name: node | {"SiteRoutes": routes}
            for name, node in chain["Nodes"].items()
            if "Resolver" in node and (routes := self._routes(chain, node["Resolver"]))
        }
        if len(self.blocked) > blocked_before:
            chain = chain | {"IsBlocked": True}
        problems = list(dict.fromkeys(self._problems))
        self.problems += [f"the upstream {chain['ServiceName']}: {text}" for text in problems]
        return chain | {"Nodes": chain["Nodes"] | routed} if routed else chain, problems

    @cached_property
    def _links(self) -> dict[str, LinkRow]:
        links = (read_row(LinkRow, row) for row in self._watched.rows_if_any(Links()).values())
        return {link.name: link for link in links if link.state in ACCEPTED}

    @cached_property
    def _sites(self) -> dict[str, _Site]:
        """Return the sites whose identities can be verified, nearest first."""
        trusts = self._watched.rows_if_any(SiteTrusts()) if self._links else {}
        links = sorted(self._links.values(), key=lambda one: (one.rtt_us or math.inf, one.name))
        return {one.name: _Site(one, read_row(SiteTrustRow, trusts[one.name])) for one in links if one.name in trusts}

    # -- which targets --------------------------------------------------------------------------------------------

    def _redirected(self, chain: Json) -> Json:
        """Return the peer's chain, with its routers and splitters, if `chain` only redirects to a peer."""
        resolver = chain["Nodes"][chain["StartNode"]].get("Resolver")
        target = chain["Targets"][resolver["Target"]] if resolver else {}
        if "Peer" not in target or "Peer" in chain or not (theirs := self._at_peer(target, chain["Protocol"])):
            return chain
        # The hash keeps the clusters of this chain apart from those of a failover to the same service.
        mark = f"{chain.get('CustomizationHash', '')}{theirs.get('CustomizationHash', '')}0"
        return theirs | {"ServiceName": chain["ServiceName"], "CustomizationHash": mark}

    def _at_peer(self, target: Json, protocol: str) -> Json | None:
        """Compile the chain of a peer's service from the peer's entries. Return None if they are invalid."""
        peer = target["Peer"]
        service = target["Service"]
        mode = target["MeshGateway"].get("Mode", "")
        rows = self._watched.rows_if_any(ImportedChain(peer, service)).values()
        find = {key_of(entry): entry for entry in (read_row(ConfigEntryRow, row).entry for row in rows)}.get
        try:
            chain = compile_chain(service, find, self._here._replace(protocol=protocol, mesh_gateway=mode, peer=peer))
        except BadRequest as error:
            self._problems.append(f"the entries of {service} at {peer} are invalid: {error.message}")
            return None
        more = {EXPORTED_AS: service} | ({"Port": target["Port"], "SNI": target["SNI"]} if "Port" in target else {})
        return chain.chain | {"Targets": {key: one | more for key, one in chain.chain["Targets"].items()}}

    def _routes(self, chain: Json, resolver: Json) -> tuple[Route, ...]:
        """Return the routes of a resolver node, or () if all its targets are in this datacenter."""
        named = _targets(chain, resolver)
        failover = resolver.get("Failover", {})
        others = [*self._of_query(named[0]), *self._nearest(named[0], failover.get("NearestSites", {}))]
        if not others and not any(map(self._site_of, named)):
            return ()
        for target in filter(self._site_of, named):
            self._check(target)
        if "Query" in named[0] and self._site_of(named[0]):  # its definition is not known here
            return (_closed(named[0], self._site_of(named[0]), self._here),)
        targets = [found for one in (*named, *others) for found in self._resolved(one, "Peer" in chain)]
        unique = {(self._site_of(one), one["Service"], one.get("ServiceSubset")): one for one in targets}
        timeout_ns = parse_duration(resolver["ConnectTimeout"])
        # A timeout does not depend on the state of links, because Envoy rebuilds a cluster whose timeout changes.
        remote = dict.fromkeys(site for site, *_ in unique if site)
        timeouts = {site: _timeouts(timeout_ns, self._links.get(site), rank) for rank, site in enumerate(remote)}
        timeouts[""] = _timeouts(timeout_ns, None, 0)
        ordered = sorted(unique.values(), key=lambda one: self._is_down(self._site_of(one)))
        routes = [route for one in ordered for route in self._ways(one, timeouts[self._site_of(one)])]
        return tuple(routes[:PRIORITIES_MAX]) or (_closed(named[0], self._site_of(named[0]), self._here),)

    def _resolved(self, target: Json, is_resolved: bool) -> list[Json]:
        """Apply a peer's resolver to a target that this site's entries name. None applies to a prepared query."""
        if is_resolved or "Peer" not in target or "Query" in target:
            return [target]
        chain = self._at_peer(target, "tcp")
        return _targets(chain, chain["Nodes"][chain["StartNode"]]["Resolver"]) if chain else []

    def _nearest(self, target: Json, settings: Json) -> list[Json]:
        """Return the targets of `NearestSites`. This datacenter is the nearest, if the target is in another one."""

        def takes_part(site: _Site) -> bool:
            if not site.trust.is_peer:
                return True
            imported = self._imported(site.link.name, target) if settings["Peers"] else None
            return imported is not None and imported.is_exported

        if not settings:
            return []
        names = [self._here.datacenter] if self._site_of(target) else []
        names += [name for name, site in self._sites.items() if takes_part(site)]
        chosen = sorted(names, key=self._is_down)[:NEAREST_MAX]
        return [self._moved(target, name, settings["MeshGateway"]) for name in names if name in chosen]

    def _of_query(self, target: Json) -> list[Json]:
        query = target.get("Query")
        if query is None or not (query.nearest_datacenters or query.datacenters):
            return []
        federated = [name for name, site in self._sites.items() if not site.trust.is_peer]
        names = failover_order(query, federated, [name for name in self._sites if name not in federated])[:NEAREST_MAX]
        return [self._moved(target, name.removesuffix(PEER), target["MeshGateway"]) for name in names]

    def _moved(self, target: Json, site: str, gateway: Json) -> Json:
        """Return the target with the same service at another site."""
        moved = target | {"Datacenter": site, "MeshGateway": gateway}
        if site in self._sites and self._sites[site].trust.is_peer:
            moved.pop("ServiceSubset", None)
            return moved | {"Datacenter": "", "Peer": site, "Subset": {}}
        return moved

    def _site_of(self, target: Json) -> str:
        """Return the name of the target's site, or "" for this datacenter."""
        return str(
            target.get("Peer") or ("" if target["Datacenter"] == self._here.datacenter else target["Datacenter"])
        )

    def _is_down(self, site: str) -> bool:
        link = self._links.get(site)
        return link is not None and link.state != ACTIVE

    def _imported(self, site: str, target: Json) -> ImportedService | None:
        rows = self._watched.rows_if_any(ImportedServices(site, target.get(EXPORTED_AS) or target["Service"])).values()
        return next((read_row(ImportedService, row) for row in rows), None)

    def _check(self, target: Json) -> None:
        """Record why a target at another site, which an upstream or an entry names, cannot be reached."""
        name = self._site_of(target)
        if name not in self._links:
            self._problems.append(f"there is no accepted link to {name}: see `rostra link list`")
        elif name not in self._sites:
            self._problems.append(
                f"the CA roots of {name} have not arrived: see `rostra link status {shell_words(name)}`"
            )
        elif self._sites[name].trust.is_peer != ("Peer" in target):
            kind, field = ("federated datacenter", "Datacenter") if "Peer" in target else ("peer", "Peer")
            self._problems.append(f"{name} is a {kind}: name it as the {field}")
        elif "Query" in target:
            self._problems.append(f"a prepared query of {name} cannot be an upstream: give a local query a failover")
        elif (imported := self._imported(name, target)) is not None and imported.state != IMPORTED:
            self._problems.append(imported.reason)

    # -- by which way ---------------------------------------------------------------------------------------------

    def _ways(self, target: Json, timeouts: _Timeouts) -> Iterator[Route]:
        """Yield the routes to one target. There is none if its site is unknown."""
        name = self._site_of(target)
        service = target["Service"]
        subset = target.get("ServiceSubset", "")
        site = self._sites.get(name)
        if name and (site is None or site.trust.is_peer != ("Peer" in target)):
            return
        domain = self._here.trust_domain
        datacenter = self._here.datacenter
        if site is not None:
            domain = site.trust.trust_domain
            datacenter = site.trust.datacenter
        try:
            identity = ServiceIdentity(domain, datacenter, service).uri
        except BadIdentity as error:
            self._problems.append(f"{service} at {name or datacenter} is not a valid mesh service: {error}")
            return
        if site is not None and (deny := self._local_deny(service, target.get(EXPORTED_AS) or service)):
            undo = f"rostra link unblock {shell_words(*deny)}"
            self._problems.append(f"calls to {service} at {name} are blocked in this datacenter until `{undo}`")
            self.blocked.append(identity.lower())
            return
        has_own_name = "Port" in target or "External" in target
        direct = target["SNI"] if has_own_name else internal_name(service, subset, datacenter, domain)
        cluster = internal_name(service, subset, name or datacenter, domain)
        route = Route(target, name, "", identity, direct, cluster, timeouts.usual)
        for via in self._modes(target, name) if site is not None else ("",):
            if via and site is not None:
                routed = internal_name(service, subset, datacenter, domain)
                if site.trust.is_peer:
                    routed = external_name(service, subset, site.trust.our_name_there, domain)
                route = route._replace(server_name=f"{routed}.{direct}" if "Port" in target else routed)
            yield route._replace(
                via=via, connect_timeout_ns=timeouts.through_local if via == "local" else timeouts.usual
            )

    def _local_deny(self, *names: str) -> tuple[str, str] | None:
        """Return a local deny of calls to a service with these names. Its own site does not know of that deny."""
        overrides = self._watched.rows_if_any(LocalOverrides())
        pairs = ((source, name.lower()) for source in (self._caller, ANY) for name in (*names, ANY))
        return next((pair for pair in pairs if (INTENTION, *pair) in overrides), None)

    def _modes(self, target: Json, site: str) -> tuple[str, ...]:
        """Return the ways to a target's site, in order: "" for direct, "local" or "remote" for those gateways.

        Without a mode, gateways are the fallback of the direct way. If they have a WAN address of their own, the site's
        other addresses are taken to be private, and only the gateways are used. A site whose gateways all dial out
        can be reached only through the local gateways, whatever the mode.
        """
        mode = target["MeshGateway"].get("Mode", "")
        service = target["Service"]
        theirs = self._watched.each(ImportedGateways(site), gateway_of)
        if is_dialling := bool(theirs) and all(one.dials_out for one in theirs):
            mode = "local"
        if mode == "none":
            return ("",)
        if obstacle := _needs_direct(target):
            if mode:
                fix = f"{site} can be reached only through gateways" if is_dialling else "set the mode to none"
                self._problems.append(f"a mesh gateway cannot select {obstacle} of {service}: {fix}")
            return () if mode else ("",)
        ours = self._watched.each(MeshGateways(), gateway_of) if mode == "local" or (theirs and not mode) else ()
        has_local = any(one.is_healthy for one in ours)
        if mode == "local" and not has_local:
            why = f"the gateways of {site} dial out" if is_dialling else "the mesh gateway mode is local"
            self._problems.append(f"{why}, but this datacenter has no healthy mesh gateway")
        if mode and not any(one.is_healthy for one in theirs):
            self._problems.append(f"the mesh gateway mode is {mode}, but {site} has no healthy mesh gateway")
        if mode or not theirs:
            return (mode,)
        via = "local" if has_local else "remote"
        return (via,) if any(one.wan != one.lan for one in theirs) else ("", via)


def _targets(chain: Json, resolver: Json) -> list[Json]:
    return [chain["Targets"][one] for one in (resolver["Target"], *resolver.get("Failover", {}).get("Targets", ()))]


def _with_failover_marks(chain: Json) -> Json:
    resolvers = (node["Resolver"] for node in chain["Nodes"].values() if "Failover" in node.get("Resolver", ()))
    marked = {one["ID"]: one | {IN_FAILOVER: True} for resolver in resolvers for one in _targets(chain, resolver)}
    return chain | {"Targets": chain["Targets"] | marked} if marked else chain


def _closed(target: Json, site: str, here: Options) -> Route:
    """Return a route that never has an endpoint, for a node whose targets are all unusable."""
    name = internal_name(target["Service"], target.get("ServiceSubset", ""), site, here.trust_domain)
    identity = ServiceIdentity(here.trust_domain, "unreachable", "unreachable").uri
    return Route(target, site, CLOSED, identity, name, name, CONNECT_TIMEOUT_NS)


#: What the shortest server name leaves for the name of a service.
_GATEWAY_NAME_CHARS_MAX = 190


def _needs_direct(target: Json) -> str:
    """Name what a server name cannot express about a target, or return "" if gateways can route to it."""
    query = target.get("Query")
    if query is not None and (query.tags or query.node_meta or query.service_meta):
        return "the instances that a prepared query filters"
    if not can_be_server_name(target["Service"]) or len(target["Service"]) > _GATEWAY_NAME_CHARS_MAX:
        return f"a name with spaces, non-ASCII or more than {_GATEWAY_NAME_CHARS_MAX} characters, like that"
    return "the ExternalSNI" if "External" in target else ""


def _timeouts(configured_ns: int, link: LinkRow | None, rank: int) -> _Timeouts:
    """Return the connect timeouts at a site. `rank` counts the remote sites that are tried before it.

    The default is 1.5 s plus four round trips, rounded up to half a second. The requests that arrive while a dead
    site is dialed all wait this long, and then connect to the next site together. That site therefore gets twice the
    time, up to the usual timeout.
    """
    if configured_ns != CONNECT_TIMEOUT_NS:
        return _Timeouts(configured_ns, configured_ns)
    halves = max(1, math.ceil(4 * (link.rtt_us if link else 0) / 500_000))
    usual_ns = (1500 + 500 * halves) * MILLISECOND << rank
    return _Timeouts(min(usual_ns, configured_ns), min(usual_ns + SECOND, configured_ns))
