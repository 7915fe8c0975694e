"""Compile the listeners of a terminating gateway, which enforces intentions as a sidecar's public listener does."""

from collections.abc import Iterator

from rostra.agent.proxies.xds import defaults, shapes, tls
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.listeners import inbound
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, ROUTES, SECRETS, Compiled, header, some
from rostra.agent.proxies.xds.traffic import Inbound, Linked
from rostra.agent.proxies.xds.upstreams import attempts, clusters, remote, routes
from rostra.connect_proxy.snapshot import CONNECT_TIMEOUT_MS, Address
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import INBOUND, extensions_in
from rostra.mesh.server_names import external_name
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import MILLISECOND

_DEFAULT_PORTS = {"http": 80, "https": 443}


def add_terminating(
    compiled: Compiled, own: Inbound, binds: tuple[Address, ...], services: tuple[Linked, ...], roots: tuple[str, ...]
) -> None:
    """Add a terminating gateway's listeners.

    The SNI selects the service and subset. A connection with an unknown SNI is closed.
    """
    chains: list[Json] = []
    owners: dict[str, str] = {}
    for linked in sorted(services, key=lambda one: -len(one.inbound.service)):  # service a.b wins over b's subset a
        service = linked.inbound.service
        if "*" in service:
            text = f"the service {service} cannot be reached: a server name cannot contain *"
            compiled.problems.append(Problem(text, REFUSES_SOME))
            continue
        extensions = extensions_in([linked.inbound.entry("service-defaults")])
        if lost := [one.name for one in extensions if one.listeners == INBOUND and one.is_protective]:
            text = f"the service {service} is closed: a terminating gateway cannot run its {lost[0]}"
            compiled.problems.append(Problem(text, REFUSES_SOME))
            continue
        free = {}
        for subset, priorities in linked.endpoints.items():
            what = f"the subset {subset} of {service}" if subset else f"the service {service}"
            owner = owners.setdefault(f"{subset}.{service}".lstrip(".").lower(), what)
            if owner == what:
                free[subset] = priorities
            else:
                text = f"{what} cannot be reached: {owner} has the same server name"
                compiled.problems.append(Problem(text, REFUSES_SOME))
        chains += _of_linked(compiled, own, linked._replace(endpoints=free), roots)
    if not all(at.port for at in binds):
        compiled.problems.append(Problem("a terminating gateway needs a port in its definition"))
    for at in (at for at in binds if at.port):
        compiled.listener(
            "default",
            at,
            chains or [{}],  # Envoy requires one, but logs an unknown SNI only if no filter chain matches
            binds,
            listener_filters=tls.INSPECTOR,
            traffic_direction="INBOUND",
            **flows.of_handshakes(compiled.own, has_sites=any(one.inbound.sites for one in services)),
        )


def _of_linked(compiled: Compiled, own: Inbound, linked: Linked, roots: tuple[str, ...]) -> Iterator[Json]:
    service = linked.inbound.service
    link = linked.link
    resolver = linked.inbound.entry("service-resolver")
    tls.add_leaf(compiled, service, linked.leaf)
    secured = inbound.secured(compiled, linked.inbound, roots)
    timeout_ns = (own.config.get("connect_timeout_ms") or CONNECT_TIMEOUT_MS) * MILLISECOND
    settings: Json = {"connect_timeout": shapes.duration(timeout_ns)}
    settings |= defaults.application_pool(linked.inbound.protocol, own.config) | defaults.unlimited()
    plan = attempts.WITHIN_SITE if linked.inbound.protocol == "tcp" else None
    if plan:
        settings |= plan.of_cluster(timeout_ns, is_default="connect_timeout_ms" not in own.config)
    settings |= clusters.balancing(
        resolver.get("LoadBalancer", {}),
        {},
        linked.inbound.protocol,
        ejects_all=any(map(clusters.can_strand, linked.endpoints.values())),
        has_fallback=any(len(priorities) > 1 for priorities in linked.endpoints.values()),
    )
    settings |= remote.KEEPALIVE
    if "CAFile" in link:
        files = [tls.certificate("filename", link["CertFile"], link["KeyFile"])] if "CertFile" in link else []
        shown = [tls.secret(compiled.add(SECRETS, f"client:{service}", one)) for one in files]
        settings |= tls.to_outside(tls.add_trusted(compiled, {"filename": link["CAFile"]}), link.get("SNI", ""), shown)
    action = some(auto_host_rewrite="DisableAutoHostRewrite" not in link, hash_policy=routes.hash_policies(resolver))
    action["retry_policy"] = routes.connect_retries()
    peers = [site.name for site in rbac.admitted_sites(compiled.own, linked.inbound) if site.is_peer]
    for subset, priorities in linked.endpoints.items():
        target = ".".join(filter(None, (subset, service, "default")))
        datacenter = compiled.own.datacenter
        sni = f"{target}.{datacenter}.internal.{compiled.own.trust_domain}"
        to = action | {"cluster": clusters.add_cluster(compiled, sni, priorities, settings, plan)}
        stat = f"upstream.{target}.default.{datacenter}"
        filters = inbound.filters(compiled, linked.inbound, stat, to, plan.of_filter() if plan else None)
        if "CAFile" in link:
            flows.add_upstream_tls(compiled.own, filters[-1]["typed_config"], service)
        if linked.inbound.protocol != "tcp":
            rewrite(compiled, linked, to["cluster"], filters[-1]["typed_config"])
        names = [sni, *(external_name(service, subset, peer, compiled.own.trust_domain) for peer in peers)]
        yield secured | {"filter_chain_match": {"server_names": [*map(str.lower, names)]}, "filters": filters}


def rewrite(compiled: Compiled, linked: Linked, cluster: str, manager: Json) -> None:
    """Give a server behind a terminating gateway its own scheme, host and port, in place of those that the caller used.

    Adjust a subset's cluster, HTTP connection manager and routes, which have just been compiled.

    A plain-text server whose Host is not rewritten keeps the caller's whole URL, like an application with a sidecar.
    """
    link = linked.link
    is_tls = "CAFile" in link
    scheme = "https" if is_tls else "http"
    sni = link.get("SNI", "") if is_tls else ""
    with_names = compiled.resources[CLUSTERS, cluster].get("load_assignment")
    ports = set()
    if with_names or sni:
        ports = _set_hostnames(with_names or compiled.resources[ENDPOINTS, cluster], sni, _DEFAULT_PORTS[scheme])
    rewrites_host = bool(with_names or sni) and "DisableAutoHostRewrite" not in link
    if not (is_tls or rewrites_host):
        return
    added = [header("x-forwarded-proto", scheme)]
    removed = ["x-forwarded-port"]
    if rewrites_host:
        removed += ["x-forwarded-host", "forwarded"]
        if len(ports) == 1:  # Envoy sets headers before it chooses the instance
            added.append(header("x-forwarded-port", str(*ports)))
    table = compiled.resources[ROUTES, manager["rds"]["route_config_name"]]
    table["request_headers_to_add"] = [*table.get("request_headers_to_add", ()), *added]
    table["request_headers_to_remove"] = [*table.get("request_headers_to_remove", ()), *removed]
    if is_tls and linked.inbound.protocol != "http":  # only HTTP/2 sends :scheme
        manager["scheme_header_transformation"] = {"match_upstream": True}


def _set_hostnames(assignment: Json, sni: str, default_port: int) -> set[int]:
    """Set the Host header that `auto_host_rewrite` sends to each endpoint, and return the endpoints' ports."""
    ports = set()
    for endpoint in (one["endpoint"] for group in assignment["endpoints"] for one in group["lb_endpoints"]):
        at = endpoint["address"]["socket_address"]
        host = endpoint.get("hostname", at["address"])
        host = sni if sni and is_address(host) else host
        host = f"[{host}]" if ":" in host else host
        endpoint["hostname"] = host if at["port_value"] == default_port else f"{host}:{at['port_value']}"
        ports.add(at["port_value"])
    return ports
