"""Compile a proxy's `ProxySnapshot` and `Traffic` configuration to its xDS resources.

The resources are compiled in parts, such as one upstream or the public listener. A part is compiled again only when its
inputs have changed.
"""

from collections.abc import Callable, Iterator

from rostra.agent.proxies.xds import bootstrap, defaults, proxy_protocol, site_trust, tls
from rostra.agent.proxies.xds.filters import forwarded, older_connections, open_connections
from rostra.agent.proxies.xds.filters.envoy_extensions import Extensions, extend
from rostra.agent.proxies.xds.listeners import gateways, mesh_gateway, sidecar, terminating
from rostra.agent.proxies.xds.observability import telemetry
from rostra.agent.proxies.xds.shapes import EXTENSIONS, KINDS, LISTENERS, ROUTES, Compiled, Own
from rostra.agent.proxies.xds.traffic import Traffic
from rostra.agent.proxies.xds.upstreams import repeats, switchover
from rostra.connect_proxy.snapshot import Address, ProxySnapshot
from rostra.mesh.entries import GLOBAL
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, INGRESS, TERMINATING
from rostra.mesh.kinds.parts import ROUTE_DEFAULTS
from rostra.runtime.observability.tracebacks import describe
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem

#: A part's name, the function that adds its resources, and that function's arguments.
_Part = tuple[str, Callable[..., object], tuple[object, ...]]
#: The parts whose listeners a sidecar's own application calls.
_UPSTREAMS = (sidecar.add_upstream, sidecar.add_redirected)
#: The parts through which requests enter the mesh.
_OUTBOUND = (*_UPSTREAMS, gateways.add_api, gateways.add_ingress)


class Compiler:
    """The caching xDS compiler of one proxy.

    Equal inputs give equal resources. Resources whose inputs are unchanged since the last call are the same objects.
    """

    def __init__(self, scope: str = "") -> None:
        self._scope = scope
        self._parts: dict[str, tuple[tuple[object, ...], Compiled]] = {}
        self._marked_routes: dict[str, Json] = {}

    def compile(self, snapshot: ProxySnapshot, traffic: Traffic, *, drains: bool = False) -> Compiled:
        """Return the proxy's resources. With `drains`, leave out its listeners."""
        s = snapshot
        mesh = traffic.own.entries.get(("mesh", "mesh"), {})
        own = Own(s.service, s.trust_domain, s.datacenter, s.default_allow, mesh, s.targets, self._scope)
        own = own._replace(setting=traffic.setting, replaces_forwarded=traffic.replaces_forwarded, node=s.node)
        general = traffic.own.entries.get(GLOBAL, {}).get(ROUTE_DEFAULTS, {})
        own = own._replace(route_defaults=general, is_edge=traffic.kind in (INGRESS, API))
        if traffic.setting.connections_log:
            own = own._replace(proxy_id=s.proxy_id)
        if is_observed := any(traffic.telemetry):
            own = own._replace(telemetry=traffic.telemetry, records=traffic.setting.records, proxy_id=s.proxy_id)
        whole = Compiled(own, problems=[*traffic.problems, *map(Problem, switchover.unapplied(traffic))])
        before = self._parts
        self._parts = {}
        extensions = Extensions.of(traffic)
        for name, add, given in _parts(snapshot, traffic):
            previous, compiled = before.get(name, (None, whole))
            if (previous, compiled.own) != ((given, extensions), own):
                compiled = Compiled(own)
                try:
                    add(compiled, *given)
                    if add in _OUTBOUND:
                        forwarded.send_port(compiled)
                        proxy_protocol.unclaim_routes(compiled)
                        repeats.limit(compiled)
                    if own.setting.connections_log:
                        open_connections.add_reports(compiled, extensions.items, traffic)
                    if extensions.items:
                        extend(compiled, extensions)
                    if is_observed:
                        telemetry.observe(compiled, own.is_edge)
                except Exception as error:  # an upstream's entries are untrusted, and must not block a deny
                    text = f"{name} cannot be configured, and is closed: {describe(error)}"
                    compiled = Compiled(own, problems=[Problem(text, REFUSES_SOME)])
                    if add is sidecar.add_public:
                        compiled.public_refusal = text
            self._parts[name] = (given, extensions), compiled
            is_closed = compiled.addresses & traffic.released if add in _UPSTREAMS else traffic.refuses_inbound
            if drains or compiled.drains or is_closed:
                whole.resources |= {key: body for key, body in compiled.resources.items() if key[0] != LISTENERS}
            else:
                whole.resources |= compiled.resources
                whole.extensions += compiled.extensions
            whole.problems += compiled.problems
            whole.notes += compiled.notes
            whole.public_refusal = whole.public_refusal or compiled.public_refusal
            whole.required_marks |= compiled.required_marks
            whole.origins |= compiled.origins
            whole.sources |= compiled.sources
            whole.replaceable |= compiled.replaceable
            whole.alternatives |= compiled.alternatives
            whole.chains |= compiled.chains
            whole.switchovers |= compiled.switchovers
            whole.addresses |= compiled.addresses
        self._require_marks(whole)
        if is_observed and not traffic.setting.records:
            whole.notes.append("a manually started Envoy creates no spans, and logs as JSON to its own output")
        return whole

    def _require_marks(self, whole: Compiled) -> None:
        before = self._marked_routes
        self._marked_routes = {}
        for name, marks in whole.required_marks.items():
            if (ROUTES, name) in whole.resources:
                table = older_connections.requiring(whole.resources[ROUTES, name], marks)
                self._marked_routes[name] = before[name] if before.get(name) == table else table
                whole.resources[ROUTES, name] = self._marked_routes[name]


def dump(compiled: Compiled) -> Json:
    """Return the resources grouped by kind, for display. Private keys and local JWKS are redacted."""
    ordered = sorted(compiled.resources.items())
    grouped = {kind: [_redacted(body) for (its, _), body in ordered if its == kind] for kind in KINDS}
    return {kind: bodies for kind, bodies in grouped.items() if bodies or kind != EXTENSIONS}


def _redacted(value: object) -> object:
    if isinstance(value, dict):
        hidden = {key: {"inline_string": "***"} for key in ("private_key", "privateKey", "local_jwks")}
        return {str(key): hidden.get(key) or _redacted(one) for key, one in value.items()}
    return [*map(_redacted, value)] if isinstance(value, list | tuple) else value


def _parts(s: ProxySnapshot, traffic: Traffic) -> Iterator[_Part]:
    own = traffic.own
    upstreams = [one for one in traffic.outbound if not one.authorizer]
    if traffic.mesh_gateway is not None:
        yield from mesh_gateway.parts(traffic.mesh_gateway)
        return
    yield "the leaf", tls.add_leaf, (s.service, s.leaf)
    yield "the roots", tls.add_roots, ("roots", s.roots)
    for site in s.sites:
        yield f"the roots of {site.name}", site_trust.add_site_roots, (site,)
    if traffic.has_pages:
        yield "the pages of counters", bootstrap.add_pages, (own.config,)
    if traffic.kind == TERMINATING:
        yield "the gateway", terminating.add_terminating, (own, traffic.binds, traffic.linked, s.roots)
    elif traffic.kind in (INGRESS, API):
        add = gateways.add_api if traffic.kind == API else gateways.add_ingress
        own = own._replace(config=defaults.for_outbound(own.config, upstreams, is_trusted=False))
        yield "the gateway", add, (own, traffic.binds, {one.name.lower(): one for one in upstreams})
    elif s.public is not None:
        # If two upstreams share a cluster, the settings of the later one apply.
        for one in sorted(upstreams, key=lambda one: len(one.config)):
            yield (
                f"the upstream {one.name} at {one.bind or one.drained or one.dialed or one.virtual}",
                sidecar.add_upstream,
                (one, own.config),
            )
        for at in traffic.redirected:
            dialled = tuple(one._replace(endpoints={}) for one in upstreams if one.virtual or one.dialed)
            yield f"the listener {at}", sidecar.add_redirected, (at, dialled, own.config)
        for port in sorted({path["listener_port"] for path in traffic.exposed}):
            paths = tuple(path for path in traffic.exposed if path["listener_port"] == port)
            yield f"the exposed port {port}", sidecar.add_exposed, (paths, Address(s.public.host, port), s.local)
        if traffic.has_public:
            yield (
                "the public listener" + " (draining)" * traffic.drains_public,
                sidecar.add_drained_public if traffic.drains_public else sidecar.add_public,
                (own, s.public, s.local, s.roots, bool(traffic.redirected), s.ports),
            )
