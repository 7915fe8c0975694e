"""Apply `MaxConnections` to a TCP upstream whose cluster can be an aggregate one.

Envoy's TCP proxy tests only the circuit breaker of the cluster that it names, and an aggregate cluster counts no
connection. So the filter chain counts them. A filter chain must not change with the endpoints or with the links between
sites, so it has the filter whenever the upstream's attempts can span several routes.
"""

from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.shapes import Compiled, extension
from rostra.agent.proxies.xds.traffic import Outbound
from rostra.agent.proxies.xds.upstreams import attempts, routes
from rostra.mesh.fields import Json


def tcp_filters(compiled: Compiled, outbound: Outbound) -> list[Json]:
    """Return the network filters for a TCP upstream, and add its cluster."""
    relay = routes.of_connections(compiled, outbound)
    node = outbound.chain["Nodes"][outbound.chain["StartNode"]]
    most = outbound.config.get("limits", {}).get("max_connections")
    if not most or "SiteRoutes" not in node:
        return [relay]
    if attempts.of_upstream(compiled.own, outbound, node) == attempts.TO_ONE_SITE:
        return [relay]
    target = outbound.chain["Targets"][node["Resolver"]["Target"]]
    site = "" if outbound.site == compiled.own.datacenter else outbound.site
    # The TCP proxy has not looked up its cluster for a refused connection, so its own log cannot name the target.
    logs = relay["typed_config"].get("access_log", [])
    logs += flows.of_limited_connections(compiled.own, target, site)
    limit = "filters.network.connection_limit.v3.ConnectionLimit"
    return [extension(limit, stat_prefix=relay["typed_config"]["stat_prefix"], max_connections=most), relay]
