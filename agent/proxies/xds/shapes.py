"""Builders for small messages of Envoy's API v3, such as addresses, durations and header matchers.

This module also defines `Compiled`, which collects a proxy's xDS resources while they are compiled.
"""

import re
import socket
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from rostra.acl.headers import with_ascii_host
from rostra.agent.proxies.xds import defaults, spellings
from rostra.agent.proxies.xds.protections import Protective
from rostra.agent.proxies.xds.traffic import Setting, Switchover
from rostra.connect_proxy.snapshot import Address
from rostra.mesh import expressions
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import Extension
from rostra.mesh.kinds.telemetry import Policy
from rostra.runtime.network.listeners import implies_ipv4
from rostra.wire.conventions.refused_traffic import Problem
from rostra.wire.values.durations import MILLISECOND, SECOND

KINDS = ("secrets", "clusters", "endpoints", "extensions", "listeners", "routes")
SECRETS, CLUSTERS, ENDPOINTS, EXTENSIONS, LISTENERS, ROUTES = KINDS
#: The kind and name of a resource.
Key = tuple[str, str]
BY_ADS = {"ads": {}, "resource_api_version": "V3"}
#: A JWT filter's resource is named by its listener's stat prefix and this suffix.
JWT_SUFFIX = "~jwt"
#: A key of a route while it is compiled: its `Origin`. Envoy never gets it.
ORIGIN = "@origin"
#: A response header: why Envoy itself generated the response.
REASON = "x-rostra-reason"
#: A response header: which rule denied the request.
DENIED = "x-rostra-denied"
#: A response header between proxies, with one of the two values below.
UNSENT = "x-rostra-unsent"
#: The application surely never got the request.
SURELY = "1"
#: The application closed the connection without a response.
MAYBE = "maybe"
#: The variables allowed in a header value. Others reveal Envoy's environment, or multiply headers until memory runs
#: out.
_VARIABLE = re.compile(
    r"%(?:(?:DOWNSTREAM_(?:REMOTE|LOCAL)|UPSTREAM_REMOTE)_ADDRESS(?:_WITHOUT_PORT)?|HOSTNAME|PROTOCOL|START_TIME|)%|%"
)
ADDED_HEADERS_MAX = 1000
#: Envoy's limit on the name of a query parameter.
_PARAMETER_BYTES_MAX = 1024
_QUERY = r"(?:\?\C*)?"
#: Envoy stores nanoseconds in 63 bits and adds to them, so durations are capped well below that.
_DURATION_NS_MAX = 10**9 * SECOND


class Own(NamedTuple):
    """The identity and settings of the proxy whose resources are being compiled.

    If several proxies share one Envoy, `scope` is the prefix of this proxy's resource names. Otherwise it is "".
    """

    service: str
    trust_domain: str
    datacenter: str
    default_allow: bool
    mesh: Json
    targets: tuple[str, ...]
    scope: str
    setting: Setting = Setting()
    telemetry: Policy = Policy()
    #: `setting.records` if the proxy has telemetry, and the proxy ID that is written into its records and reports.
    records: str = ""
    proxy_id: str = ""
    #: The agent's setting `proxy.replace_forwarded_headers`.
    replaces_forwarded: bool = False
    node: str = ""
    #: The `RouteDefaults` of proxy-defaults.
    route_defaults: Json = {}
    #: Whether the proxy is an API or ingress gateway.
    is_edge: bool = False

    def upstream_stat(self, target: str, site: str) -> str:
        """Return the stat prefix of a filter chain that leads to `[SUBSET.]SERVICE`."""
        return self.stat(f"upstream.{target}.default.default.{site}")

    def stat(self, name: str) -> str:
        """Return the stat prefix for `name`.

        If several proxies share the Envoy, this proxy's service is appended, and bootstrap.py turns it into a stats
        tag.
        """
        source = re.sub(r"[^\w-]", "_", self.service)
        return name.replace(":", "_") + (f".source~{source}" if self.scope else "")


class Origin(NamedTuple):
    """The entry and rule that a route comes from. With `has_default`, a later route has the same protections."""

    name: str = ""
    has_default: bool = False


class Alternatives(NamedTuple):
    """The rule that gives the endpoints of a TCP cluster further addresses. See `upstreams/clusters.py`."""

    addresses: int
    seed: str = ""
    #: The endpoints are mesh gateways, or only those of the last priority, which lead to the instances of the others.
    are_gateways: bool = False
    ends_with_gateways: bool = False


class AppliedExtension(NamedTuple):
    """An extension in one filter chain. `cluster` leads to its authorization server, or tests its script."""

    extension: Extension
    stat_prefix: str
    cluster: str
    has_endpoints: bool = True


@dataclass
class Compiled:
    """A proxy's compiled xDS resources, with messages about configuration that could not be applied as written.

    An operator has to fix `problems`. `notes` are for information only.
    """

    own: Own
    resources: dict[Key, Json] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    extensions: list[AppliedExtension] = field(default_factory=list)
    #: The problem that makes a sidecar's public listener refuse every call, or "".
    public_refusal: str = ""
    #: By route configuration: see older_connections.py.
    required_marks: dict[str, tuple[str, ...]] = field(default_factory=dict)
    #: By stat prefix: the service whose intentions an inbound filter chain enforces.
    destinations: dict[str, str] = field(default_factory=dict)
    #: By `open_connections.Chain.id`: whether the filter chain serves HTTP.
    chains: dict[str, bool] = field(default_factory=dict)
    #: By the same ID, for the chains to which `CloseStaleConnections` applies.
    switchovers: dict[str, Switchover] = field(default_factory=dict)
    #: The host and port of each listener, or its path and 0.
    addresses: set[tuple[str, int]] = field(default_factory=set)
    #: By route configuration: the origin of each route of each virtual host.
    origins: dict[Key, list[list[Origin]]] = field(default_factory=dict)
    #: For other resources: the entries from which they are compiled, as text for an operator.
    sources: dict[Key, str] = field(default_factory=dict)
    #: The certificates that share a filter chain with others, and so must not be missing.
    replaceable: set[Key] = field(default_factory=set)
    #: By cluster, for those that get their alternatives once their host names are resolved.
    alternatives: dict[str, Alternatives] = field(default_factory=dict)
    #: The listeners of this part are left out, but their open connections still need its other resources.
    drains: bool = False

    def add(self, kind: str, name: str, body: Json) -> str:
        """Add a resource, and return the scoped name by which others refer to it."""
        name = self.own.scope + name
        body = {key: value for key, value in body.items() if key != "@type"}  # an escape hatch may include it
        if kind == ROUTES:
            hosts = body.get("virtual_hosts", ())
            self.origins[kind, name] = [[route.get(ORIGIN, Origin()) for route in host["routes"]] for host in hosts]
            body |= some(virtual_hosts=[host | {"routes": [*map(_without_origin, host["routes"])]} for host in hosts])
        self.resources[kind, name] = body | {"cluster_name" if kind == ENDPOINTS else "name": name}
        return name

    def also_enforcing(self, key: Key) -> list[Key]:
        """Return the other resources that enforce the intentions of a secret: RBAC filters, or else their listeners."""
        if key[0] != SECRETS or key not in self.sources:
            return []
        filters = [other for other, source in self.sources.items() if source == self.sources[key] and other != key]
        if discovered := [other for other in filters if other in self.resources]:
            return discovered
        listeners = (other for other in self.resources if other[0] == LISTENERS)
        return [other for other in listeners if repr(key[1]) in repr(self.resources[other])]

    def listener(
        self, name: str, at: Address, chains: list[Json], public: Iterable[Address] = (), /, **more: object
    ) -> str:
        """Add a listener, and return its name.

        If other hosts dial it, `public` has all of its addresses, and `::` may accept IPv4 too.
        """
        where: Json = {"pipe": {"path": at.path, "mode": at.mode}} if at.path else address(at.host, at.port)
        if at.host == "::" and implies_ipv4(one.host for one in public if one.port == at.port):
            where["socket_address"]["ipv4_compat"] = True
        self.addresses.add((at.path, 0) if at.path else (where["socket_address"]["address"], at.port))
        # With reuse_port, each worker has its own socket, and any two Envoys could share a port unnoticed.
        body = {"address": where, "enable_reuse_port": False, "filter_chains": chains}
        body["max_connections_to_accept_per_socket_event"] = defaults.ACCEPTS_PER_TURN
        return self.add(LISTENERS, f"{name}:{at.path or f'{at.host}:{at.port}'}", body | some(**more))

    def movable(self, at: Address) -> Json:
        """Return the socket options (SO_REUSEPORT) that let the built-in proxy take over this listener's port.

        See `agent/proxies/envoy/handover.py`. Envoy rejects adding socket options to an existing listener, so they are
        set from the start. They are set both before and after binding, because a socket inherited in a hot restart is
        already bound.
        """
        option = {"level": socket.SOL_SOCKET, "name": socket.SO_REUSEPORT, "int_value": 1}
        options = [option | {"state": state} for state in ("STATE_PREBIND", "STATE_BOUND")]
        return some(socket_options=self.own.setting.shares_ports and not at.path and options)


def some(**fields: object) -> Json:
    """Return the keyword arguments whose values are truthy."""
    return {name: value for name, value in fields.items() if value}


def typed(message: str, **fields: object) -> Json:
    return {"@type": f"type.googleapis.com/envoy.extensions.{message}", **fields}


def extension(message: str, **fields: object) -> Json:
    """Return a named extension config: `filters.http.router.v3.Router` is named `envoy.filters.http.router`."""
    return {"name": "envoy." + message.partition(".v3.")[0], "typed_config": typed(message, **fields)}


def per_route(message: str, **fields: object) -> Json:
    """Return one item of a `typed_per_filter_config`."""
    return {extension(message)["name"]: typed(message, **fields)}


def address(host: str, port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1" if host == "localhost" else host, "port_value": port}}


def duration(ns: int) -> str:
    """Format nanoseconds as a protobuf duration.

    A negative value becomes 0, which means no limit. A positive value is raised to at least 2 ms, Envoy's minimum.
    """
    ms = max(2, min(ns, _DURATION_NS_MAX) // MILLISECOND) if ns > 0 else 0
    return f"{ms // 1000}.{ms % 1000:03}s".replace(".000s", "s")


def share(percent: float) -> Json:
    return {"numerator": round(percent * 10_000), "denominator": "MILLION"}


def regex(pattern: str) -> Json:
    return {"safe_regex": {"regex": pattern}}


def of_header(expression: str) -> Json:
    """Return the matcher for a user's expression, in which a repetition applies to all bytes of a character."""
    return regex(expressions.with_literals(expression, "(?:{})".format))


def header(name: str, value: str, *, adds: bool = False) -> Json:
    action = "APPEND_IF_EXISTS_OR_ADD" if adds else "OVERWRITE_IF_EXISTS_OR_ADD"
    return {"header": {"key": name, "value": value}, "append_action": action} | some(keep_empty_value=not value)


def header_value(text: str) -> str:
    """Escape every `%` in a user's header value that is not part of an allowed variable."""
    return _VARIABLE.sub(lambda found: found[0].ljust(2, "%"), text)


def header_changes(requests: Iterable[Json], responses: Iterable[Json]) -> Json:
    """Return the header mutation fields of a route, a virtual host or a weighted cluster."""
    found: Json = {}
    for side, changes in (("request", list(requests)), ("response", list(responses))):
        removed = {name.lower(): i for i, change in enumerate(changes) for name in change.get("Remove", ())}
        found[f"{side}_headers_to_add"] = [
            header(name, header_value(value), adds=how == "Add")
            for i, change in enumerate(changes)
            for how in ("Add", "Set")
            for name, value in change.get(how, {}).items()
            if removed.get(name.lower(), 0) <= i  # Envoy removes before it adds
        ]
        removal = Protective("request_headers_to_remove") if side == "request" else "response_headers_to_remove"
        found[removal] = [name for change in changes for name in change.get("Remove", ())]
    return some(**found)


def adds_too_many(changes: Json) -> bool:
    """Return whether Envoy rejects a route or a weighted cluster for the number of headers that it adds."""
    return any(len(changes.get(f"{side}_headers_to_add", ())) > ADDED_HEADERS_MAX for side in ("request", "response"))


def value_test(test: Json) -> Json:
    """Convert a config entry's test of a header or query parameter to Envoy's matcher, ignoring `Invert`."""
    if "Present" in test:
        return {"name": test["Name"], "present_match": True}
    plain = {way.lower(): test[way] for way in ("Exact", "Prefix", "Suffix", "Contains") if way in test}
    match = plain | some(ignore_case="IgnoreCase" in test) if plain else of_header(test["Regex"])
    return {"name": test["Name"], "string_match": match}


def header_test(test: Json) -> Json:
    """Convert a config entry's test of a header to Envoy's matcher, in which the Host header is called `:authority`."""
    test = with_ascii_host(test)
    return value_test(test | {"Name": ":authority"} if test["Name"].lower() == "host" else test)


def header_tests(match: Json) -> list[Json]:
    """Return the header matchers for the headers and methods of an HTTP match."""
    tests = [
        header_test(test)
        | some(invert_match="Invert" in test, treat_missing_header_as_empty="Invert" in test and "Present" not in test)
        for test in match.get("Header", ())
    ]
    methods = "|".join(match.get("Methods", ()))
    return [*tests, {"name": ":method", "string_match": regex(methods)}] if methods else tests


def path_test(match: Json) -> Json:
    """Return the path of an HTTP match as a matcher on the `:path` header, which also contains the query."""

    def embedded(token: re.Match[str]) -> str:
        if token[0] in ("$", r"\z"):
            return f"(?:{_QUERY}$)"
        return token[0] if token["quoted"] is None else rf"\Q{token['quoted']}\E"

    whole = expressions.TOKEN.sub(embedded, _path_expression(match)) or re.escape(match.get("PathExact", ""))
    test = regex(f"(?:{whole}){_QUERY}") if whole else {"prefix": match.get("PathPrefix", "/")}
    return {"name": ":path", "string_match": test}


def any_spelling_of_parameter(test: Json) -> Json:
    """Return a header matcher for the requests in which an application may find this `QueryParam`."""
    return {"name": ":path", "string_match": regex(spellings.with_parameter(test))}


def route_matches(match: Json) -> list[Json]:
    """Return Envoy's route matches for an HTTP match: one for each spelling of the names of its query parameters."""
    found = some(path=match.get("PathExact"), prefix=match.get("PathPrefix")) or {"prefix": "/"}
    if expression := _path_expression(match):
        found = regex(expression)
    found |= {"case_sensitive": False} if "CaseInsensitive" in match else {}
    found |= some(headers=header_tests(match))
    tests = [*map(_parameter_test, match.get("QueryParam", ()))]
    names = [_parameter_names(test["name"]) for test in tests]
    return [
        found | some(query_parameters=[test | {"name": its[i % len(its)]} for test, its in zip(tests, names)])
        for i in range(max(map(len, names), default=1))
    ]


def prefix_rewrite(match: Json, path: str) -> Json:
    """Return the fields of a route action that replace the part of the path that `match` has matched with `path`."""
    if "PathRegex" in match or not (literal := _spelled_literal(match)):
        return {"prefix_rewrite": path}
    return {"regex_rewrite": {"pattern": {"regex": f"^{literal}"}, "substitution": path.replace("\\", "\\\\")}}


def _path_expression(match: Json) -> str:
    """Return the regular expression for the path of an HTTP match, or "" if comparing strings is enough."""
    if "PathRegex" in match:
        return spellings.in_expression(match["PathRegex"])
    literal = _spelled_literal(match)
    return literal + r"\C*" if literal and "PathPrefix" in match else literal


def _spelled_literal(match: Json) -> str:
    path = match.get("PathExact") or match.get("PathPrefix", "/")
    return spellings.of_path(path, ignores_case="CaseInsensitive" in match) if spellings.has_several(path) else ""


def _parameter_test(test: Json) -> Json:
    """Return the matcher for a query parameter. Envoy compares it without decoding it."""
    if "Regex" in test:
        return {"name": test["Name"], "string_match": regex(spellings.in_expression(test["Regex"]))}
    if spellings.has_several(test.get("Exact", "")):
        return {"name": test["Name"], "string_match": regex(spellings.of_parameter(test["Exact"]))}
    return value_test(test)


def _parameter_names(name: str) -> list[str]:
    return [one for one in spellings.uniform(name) if len(one.encode()) <= _PARAMETER_BYTES_MAX]


def narrowed(route: Json, *tests: Json) -> Json:
    """Return a copy of the route that also requires these header matchers."""
    return route | {"match": route["match"] | {"headers": [*route["match"].get("headers", ()), *tests]}}


def tcp_proxy(stat: str, cluster: str, **more: object) -> Json:
    """Return a TCP proxy filter. Envoy's one-hour idle timeout is disabled, because the built-in proxy has none."""
    fields = {"stat_prefix": stat, "cluster": cluster, "idle_timeout": "0s"}
    return extension("filters.network.tcp_proxy.v3.TcpProxy", **fields, **some(**more))


def local_reply(condition: Json, *headers: Json) -> Json:
    """Return an Envoy `ResponseMapper` that adds a reason header and `headers` to local replies that match `condition`.

    Envoy applies only the first mapper that matches a reply.
    """
    return {"filter": condition, "headers_to_add": [header(REASON, "%RESPONSE_CODE_DETAILS%"), *headers]}


def status_is(status: int, way: str = "EQ") -> Json:
    return {"status_code_filter": {"comparison": {"op": way, "value": {"default_value": status, "runtime_key": "-"}}}}


def holds(expression: str) -> Json:
    """Return an access log filter for a CEL expression."""
    cel = typed("access_loggers.filters.cel.v3.ExpressionFilter", expression=expression)
    return {"extension_filter": {"name": "cel", "typed_config": cel}}


def has_metadata(namespace: str, key: str, value: Json) -> Json:
    """Return an access log filter for a value in the dynamic metadata."""
    matcher = {"filter": namespace, "path": [{"key": key}], "value": value}
    return {"metadata_filter": {"matcher": matcher, "match_if_key_not_found": False}}


def http_proxy(
    stat: str,
    routes: str,
    config: Json,
    filters: Iterable[Json] = (),
    replies: Iterable[Json] = (),
    router: Json | None = None,
    common_http_protocol_options: Json | None = None,
    allows_resets: bool = False,
    **more: object,
) -> Json:
    """Return an HTTP connection manager. Its routes come by RDS, so that changing them closes no connection."""
    tracing = {k: v for one in config.get("envoy_listener_tracing_json", ()) for k, v in one.items() if k != "@type"}
    settings = defaults.connection_manager(config, common_http_protocol_options or {}, allows_resets=allows_resets)
    settings |= some(tracing=tracing or ("envoy_tracing_json" in config and {"random_sampling": {}}), **more)
    return extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix=stat,
        rds={"route_config_name": routes, "config_source": BY_ADS},
        http_filters=[*filters, extension("filters.http.router.v3.Router", **router or {})],
        local_reply_config={"mappers": [*replies, local_reply(status_is(0, "GE"))]},
        **settings,
    )


def grpc_stats(protocol: str) -> list[Json]:
    """Return a list with the gRPC stats filter if `protocol` is "grpc", else an empty list.

    Per-method stats stay off, because clients could fill Envoy's memory by calling arbitrary method names.
    """
    return [extension("filters.http.grpc_stats.v3.FilterConfig")] if protocol == "grpc" else []


def _without_origin(route: Json) -> Json:
    return {key: value for key, value in route.items() if key != ORIGIN} if ORIGIN in route else route
