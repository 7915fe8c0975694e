"""Describe for `rostra mesh check` how an upstream leads to other sites, and the state of those sites.

The routes come from the code that configures the proxies (`sites.py`), so the check cannot disagree with them. Call
these functions within `watched.gather`.
"""

from collections.abc import Iterator

from rostra.agent.cluster.interface import Row
from rostra.agent.proxies.snapshots.gateway_endpoints import gateway_of
from rostra.agent.proxies.snapshots.sites import EXPORTED_AS, Sites
from rostra.agent.proxies.snapshots.upstreams import endpoints_of, instances_of, options_of, routes_of, source_of
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import CLOSED, Route
from rostra.mesh.chain import Options
from rostra.mesh.fields import Json
from rostra.runtime.clocks.timestamps import show_time
from rostra.server.state.engine.rows import NodeRow, ServiceRow, read_row
from rostra.server.state.federation.imported import (
    ImportedGateways,
    ImportedInstances,
    ImportedService,
    ImportedServices,
)
from rostra.server.state.federation.link import LinkRow, Links
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.server.state.federation.site_trust import SiteTrustRow, SiteTrusts
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE, MeshRule
from rostra.wire.values.address import host_port
from rostra.wire.values.durations import parse_duration

LISTED_MAX = 64


def linked_sites(watched: WatchSet) -> dict[str, Json]:
    """Return the state of each link, with the site's identity and its mesh gateways."""
    found = {}
    trusts = watched.rows_if_any(SiteTrusts())
    for link in (read_row(LinkRow, row) for row in watched.rows_if_any(Links()).values()):
        trust = read_row(SiteTrustRow, trusts[link.name]) if link.name in trusts else None
        found[link.name] = {
            "IsPeer": link.is_peer,
            "State": link.state,
            "Since": show_time(link.since_ms / 1000),
            "Reason": link.reason,
            "Datacenter": link.datacenter,
            "TrustDomain": trust.trust_domain if trust else "",
            "OurName": trust.our_name_there if trust else "",
            "Gateways": gateway_counts(watched, link.name),
        }
    return found


def gateway_counts(watched: WatchSet, site: str) -> Json:
    """Count the mesh gateways of a site, or of this one for "", and list the first of them."""
    gateways = watched.each(ImportedGateways(site) if site else MeshGateways(), _gateway)
    healthy = sum(one["Healthy"] for one in gateways)
    return {"Healthy": healthy, "Total": len(gateways), "Instances": gateways[:LISTED_MAX]}


def _gateway(row: Row) -> Json | None:
    if (found := gateway_of(row)) is None:
        return None
    lan, wan = (host_port(one.address, one.port) for one in (found.lan, found.wan))
    names = {"Node": read_row(NodeRow, row[0]).name, "ID": read_row(ServiceRow, row[1]).id}
    return names | {"LAN": lan, "WAN": wan, "Healthy": found.is_healthy}


def upstream_path(watched: WatchSet, upstream: Json, here: Options, caller: str, rule: MeshRule = DEFAULT_RULE) -> Json:
    """Return where an upstream leads. Raises BadRequest if its chain is invalid.

    "Routes" has one list for each route of the chain, which has one list of targets for each split, in failover order.
    It is empty if the upstream stays in this datacenter.
    """
    protocol = (upstream.get("config") or {}).get("protocol", "")
    options = options_of(upstream, here)._replace(protocol=protocol if isinstance(protocol, str) else "")
    chain, problems = Sites(watched, here, caller).extended(source_of(upstream, watched).chain(options))
    nodes = chain["Nodes"]
    routes = []
    timeouts_ns = [0]
    if any("SiteRoutes" in node for node in nodes.values()):
        for route in nodes[chain["StartNode"]].get("Routes", [{"NextNode": chain["StartNode"]}]):
            name = route["NextNode"]
            splits = nodes[name].get("Splits", [{"NextNode": name, "Weight": 100}])
            resolvers = [nodes[split["NextNode"]] for split in splits if split.get("Weight")]
            routes.append([list(_targets(watched, chain, node, here, rule)) for node in resolvers])
            timeouts_ns += map(_longest_timeout_ns, resolvers)
    return {
        "Protocol": chain["Protocol"],
        "Routes": routes,
        "Problems": problems,
        "ConnectTimeoutSeconds": max(timeouts_ns) / 1e9,
    }


def _longest_timeout_ns(node: Json) -> int:
    timeouts_ns = (route.connect_timeout_ns for route in node.get("SiteRoutes", ()))
    return max(timeouts_ns, default=parse_duration(node["Resolver"]["ConnectTimeout"]))


def _targets(watched: WatchSet, chain: Json, node: Json, here: Options, rule: MeshRule) -> Iterator[Json]:
    """Yield the targets of a resolver node. A target that has no route, because its site is unusable, has no "Via"."""
    resolver = node["Resolver"]
    ways = dict[tuple[str, str, str], list[Route]]()
    named = [chain["Targets"][one] for one in (resolver["Target"], *resolver.get("Failover", {}).get("Targets", ()))]
    sites = [one.get("Peer") or one["Datacenter"] * (one["Datacenter"] != here.datacenter) for one in named]
    routes = routes_of(chain, node).values()
    if not any(endpoints_of(route, watched, rule) for route in routes):
        rule = rule.lenient
    for route in (one for one in routes if one.via != CLOSED):
        ways.setdefault((route.site, route.target["Service"], route.target.get("ServiceSubset", "")), []).append(route)
    reached = {(route.site, "Peer" in route.target) for those in ways.values() for route in those}
    for target, site in zip(named, sites):
        if site and (site, "Peer" in target) not in reached:
            yield _target(watched, target, site, [], rule)
    for those in ways.values():
        yield _target(watched, those[0].target, those[0].site, those, rule)


def _target(watched: WatchSet, target: Json, site: str, routes: list[Route], rule: MeshRule) -> Json:
    service = target["Service"]
    found = {"Site": site, "IsPeer": "Peer" in target, "Service": service, "Subset": target.get("ServiceSubset", "")}
    found["Via"] = [route.via or "direct" for route in routes]
    if not site:
        query, subset = instances_of(target, watched, rule)
        return found | {"Healthy": len(watched.each(query, subset)), "Total": len(watched.rows(query))}
    for row in watched.rows_if_any(ImportedServices(site, target.get(EXPORTED_AS) or service)).values():
        imported = read_row(ImportedService, row)
        found |= {"Import": imported.state, "ImportReason": imported.reason}
    healthy = endpoints_of(routes[0]._replace(via=""), watched, rule) if routes else ()
    total = watched.rows_if_any(ImportedInstances(site, service, connect=True))
    return found | {"Healthy": len(healthy), "Total": len(total)}
