"""Compile the inbound filter chain of a sidecar's service, and of each service behind a terminating gateway."""

from rostra.agent.proxies.xds import defaults, invalid_matches, shapes, site_trust, tls
from rostra.agent.proxies.xds.authorization import jwt_reasons, rbac
from rostra.agent.proxies.xds.authorization.rules import FILTER, RULE
from rostra.agent.proxies.xds.filters import jwt, jwt_routes, limits, open_connections
from rostra.agent.proxies.xds.listeners import path_normalization
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import (
    DENIED,
    EXTENSIONS,
    ROUTES,
    SECRETS,
    UNSENT,
    Compiled,
    duration,
    extension,
    header,
    local_reply,
    some,
)
from rostra.agent.proxies.xds.traffic import Inbound
from rostra.agent.proxies.xds.upstreams import routes
from rostra.mesh.fields import Json
from rostra.wire.values.durations import MILLISECOND

#: Dial the application only once the caller is known. Envoy 1.36 ignores these fields.
_AFTER_HANDSHAKE: Json = {"upstream_connect_mode": "ON_DOWNSTREAM_TLS_HANDSHAKE", "max_early_data_bytes": 16384}
#: An HTTP/2 server that retires a connection refuses the streams that it has not processed (RFC 9113, 8.7).
_AFTER_GOAWAY = {"retry_on": "refused-stream", "num_retries": 6}
_DENYING_RULE = header(DENIED, f"%DYNAMIC_METADATA({FILTER}:{RULE})%")
_REPLIES = (
    local_reply(shapes.status_is(403), _DENYING_RULE),
    local_reply({"response_flag_filter": {"flags": ["UF", "UH", "OM"]}}, header(UNSENT, shapes.SURELY)),
    local_reply({"response_flag_filter": {"flags": ["UC", "UR"]}}, header(UNSENT, shapes.MAYBE)),
)


def secured(compiled: Compiled, inbound: Inbound, roots: tuple[str, ...]) -> Json:
    """Return the mutual TLS settings of an inbound filter chain.

    Also add to `compiled` the SDS secret that holds the CA roots and the identities of the accepted callers.
    """
    own = compiled.own
    callers = tls.add_roots(compiled, f"callers:{inbound.service}", roots, rbac.callers(compiled, inbound))
    if inbound.sites:  # under another name, because only a listener whose filters tell sites apart may use it
        sites = rbac.admitted_sites(own, inbound)
        accepted = [one for site in (None, *sites) for one in rbac.callers(compiled, inbound, site)]
        # A site that is not admitted matches no identity. Its roots serve only to name its refused callers.
        callers = site_trust.add_trust_domains(
            compiled, f"site-callers:{inbound.service}", roots, inbound.sites, accepted
        )
    compiled.sources[SECRETS, callers] = f"service-intentions/{inbound.service}"
    if inbound.protocol == "tcp":  # routes enforce the intentions of requests, whatever Envoy rejects
        tls.protect_callers(compiled, callers)
    shown = [tls.secret(tls.leaf_name(own, inbound.service))]
    return tls.from_callers(own.mesh.get("TLS", {}).get("Incoming", {}), inbound.protocol, shown, callers)


def filters(compiled: Compiled, inbound: Inbound, name: str, action: Json, attempts: Json | None = None) -> list[Json]:
    """Return the network filters that enforce intentions on a service's inbound traffic and forward it.

    `name` is the stat prefix and the name of the route configuration. `action` is a route action with a `cluster`.
    `attempts` has the fields with which a TCP proxy dials more than once.
    """
    compiled.destinations[compiled.own.stat(name)] = inbound.service
    most = inbound.config.get("max_inbound_connections")
    limit = "filters.network.connection_limit.v3.ConnectionLimit"
    limited = [extension(limit, stat_prefix="inbound_connection_limit", max_connections=most)] if most else []
    if inbound.protocol != "tcp":
        return [*limited, _of_requests(compiled, inbound, name, action)]
    if compiled.own.setting.connections_log:
        # Idle HTTP connections from before a change of protocol are not reported, so their routes must stay current.
        as_http = Compiled(compiled.own)
        _of_requests(as_http, inbound, name, action)
        compiled.resources |= {key: body for key, body in as_http.resources.items() if key[0] == ROUTES}
    relay = shapes.tcp_proxy(
        compiled.own.stat(name),
        action["cluster"],
        **_AFTER_HANDSHAKE,
        **attempts or {},
        **flows.of_connections(compiled.own, inbound.service),
    )
    # Stop reading until the application is connected. Envoy would drop what it has read if it met a reset.
    relay["typed_config"]["max_early_data_bytes"] = 0
    intentions = open_connections.discovered(compiled, name, rbac.of_connections(compiled.own, inbound))
    compiled.sources[EXTENSIONS, intentions["name"]] = f"service-intentions/{inbound.service}"
    return [intentions, *limited, relay]


def _of_requests(compiled: Compiled, inbound: Inbound, name: str, action: Json) -> Json:
    intentions = tuple(invalid_matches.of_intention(compiled, one) for one in inbound.intentions)
    inbound = inbound._replace(intentions=intentions)
    config = inbound.config
    http = compiled.own.mesh.get("HTTP", {})
    domain = compiled.own.trust_domain
    action = action | {
        "timeout": duration(config.get("local_request_timeout_ms", 0) * MILLISECOND),
        "idle_timeout": duration(config.get("local_idle_timeout_ms", 0) * MILLISECOND),
    }
    if inbound.protocol not in ("tcp", "http"):
        action.setdefault("retry_policy", _AFTER_GOAWAY)
    route = {"match": {"prefix": "/"}, "route": action}
    host = routes.host(name, limits.with_faults(compiled, inbound, route, domain))
    host["typed_per_filter_config"] = rbac.of_requests(compiled, inbound) | limits.rates(compiled, inbound, domain)
    verifying = []
    if providers := jwt.providers_in(inbound.entries):
        verifier = jwt.add_filter(compiled, name, providers)
        verifying = [verifier.http_filter()]
        host["routes"] = list(jwt_routes.split(compiled.own, inbound, verifier, host["routes"]))
    host = routes.guarded(host)
    named = compiled.add(ROUTES, name, {"virtual_hosts": [host], "request_headers_to_remove": [*limits.OWN_HEADERS]})
    tells = "SanitizeXForwardedClientCert" not in http
    plain = http.get("Incoming", {}).get("RequestNormalization", {})
    underscores = some(**protective(headers_with_underscores_action=plain.get("HeadersWithUnderscoresAction")))
    bridge = [extension("filters.http.grpc_http1_bridge.v3.Config")] if inbound.protocol == "grpc" else []
    policy = [
        *verifying,
        *rbac.http_filters(compiled.own, inbound, has_jwt_filter=bool(verifying)),
        *limits.http_filters(),
    ]
    early = limits.early_headers("%DOWNSTREAM_PEER_URI_SAN%", has_jwt_filter=bool(verifying))
    return shapes.http_proxy(
        compiled.own.stat(name),
        named,
        config,
        [*shapes.grpc_stats(inbound.protocol), *bridge, *policy],
        [*jwt_reasons.replies(403, _DENYING_RULE), *_REPLIES] if verifying else _REPLIES,
        {"suppress_envoy_headers": True},  # the caller's Envoy would only replace them
        allows_resets=compiled.own.setting.allows_resets,
        **protective(early_header_mutation_extensions=early),
        forward_client_cert_details=tells and "SANITIZE_SET",
        set_current_client_cert_details=tells and {"uri": True},
        **path_normalization.at_service(inbound, host, plain),
        **defaults.for_inbound(config, inbound.protocol, underscores),
        **flows.of_requests(compiled.own, inbound.protocol, inbound.service, has_jwt_filter=bool(verifying)),
    )
