"""The kinds for ingress, terminating and API gateways, and for their routes and certificates."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from rostra.mesh.fields import Cursor, Field, Json, Many, Number, Path, Pattern, Subfield, Table, Text, repeated
from rostra.mesh.kinds import cors, parts, restrictions
from rostra.mesh.kinds.intentions import JWT
from rostra.mesh.kinds.kind import OF_GATEWAY, OF_MESH, Kind
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, SWITCH, TENANCY, TEXT, how_many, needed
from rostra.mesh.support import (
    API_GATEWAYS,
    AS_BLOCK,
    HTTP,
    INGRESS_GATEWAYS,
    TERMINATING_GATEWAYS,
    Proxy,
    Support,
    never_required,
    no_effect,
    protective,
)

_LABEL = re.compile(r"[A-Za-z0-9_-]{1,63}")
_SDS = Subfield(
    "SDS",
    Table(
        Subfield("ClusterName", NAME, "Envoy cluster of the SDS server."),
        Subfield("CertResource", NAME, "Name of the certificate on that server."),
        title="Secret discovery",
    ),
    "A certificate from your own SDS server.",
)
_SERVICE_TLS = Subfield("TLS", Table(_SDS), "A certificate for the service's host names.")


def _host(host: str) -> Iterator[str]:
    name = re.sub(r":[0-9]+$", "", host).removeprefix("*.").removesuffix(".")
    if host == "*":
        return
    if "*" in name:
        yield f'Host "{host}" is not valid, a wildcard specifier is only allowed as the leftmost label'
    elif not all(map(_LABEL.fullmatch, name.split("."))):
        yield f'Host "{host}" must be a valid DNS hostname'


# -- ingress-gateway --------------------------------------------------------------------------------------------------


def _ingress_listener(listener: Json) -> Iterator[str]:
    port = listener.get("Port", 0)
    services = listener.get("Services", ())
    is_tcp = "Protocol" not in listener
    on = f"(listener on port {port})"
    if not services:
        yield f"No service declared for listener with port {port}"
    if is_tcp and len(services) > 1:
        yield f"Multiple services per listener are only supported for protocol = 'http' {on}, 'http2' and 'grpc'"
    for service in services:
        name = service.get("Name", "")
        if is_tcp and name == "*":
            yield f"Wildcard service name is only valid for protocol = 'http' {on}"
        if is_tcp and "Hosts" in service:
            yield f"Associating hosts to a service is not supported for the tcp protocol {on}"
        if is_tcp and (service.get("RequestHeaders") or service.get("ResponseHeaders")):
            yield f"header modifiers are only valid for http, http2 and grpc protocols {on}"
        if not name:
            yield f"Service name cannot be blank {on}"
        if name == "*" and "Hosts" in service:
            yield f"Associating hosts to a wildcard service is not supported {on}"
        if "CertResource" in service.get("TLS", {}).get("SDS", ()) and "Hosts" not in service:
            yield f"A service specifying TLS.SDS.CertResource must have at least one item in Hosts {on}"
    for name in repeated(service.get("Name", "").lower() for service in services):
        yield f"Service {name} cannot be added multiple times {on}"
    for host in repeated(host.lower() for service in services for host in service.get("Hosts", ())):
        yield f"Hosts must be unique within a specific listener {on}: {host}"


def _ingress(entry: Json) -> Iterator[str]:
    listeners = entry.get("Listeners", ())
    for port in repeated(listener.get("Port", 0) for listener in listeners):
        yield f"port {port} declared on two listeners"
    for listener in listeners:
        for service in listener.get("Services", ()):
            levels = [holder.get("TLS", {}) for holder in (entry, listener, service)]
            if "*" in service.get("Hosts", ()) and any("Enabled" in tls for tls in levels):
                yield (
                    "Host '*' is not allowed when TLS is enabled, "
                    "all hosts must be valid DNS records to add as a DNSSAN"
                )
            if {name for tls in levels for name in tls.get("SDS", ())} == {"CertResource"}:
                yield f"TLS.SDS.ClusterName is required if CertResource is set (port {listener.get('Port')})"


_INGRESS_TLS = parts.tls_block(
    Field(
        "Enabled",
        SWITCH,
        "Serve TLS with a certificate from the mesh CA.",
        always=True,
        support=protective(INGRESS_GATEWAYS),
    ),
    _SDS,
    title="TLS of an ingress",
)
_INGRESS_SERVICE = Table(
    Subfield("Name", NAME, "A service, or `*` for the services with that protocol and a `NAME-sidecar-proxy`."),
    Subfield(
        "Hosts",
        Many(parts.HOST),
        "Host names to match. Default: `NAME.ingress.*`.",
        rule=lambda hosts: (problem for host in hosts for problem in _host(host)),
        always=True,
    ),
    *TENANCY,
    _SERVICE_TLS,
    *parts.HEADERS,
    *parts.LIMITS,
    parts.PASSIVE_HEALTH,
)
_UNSUPPORTED = "protocol must be 'tcp', 'http', 'http2', or 'grpc'. '{}' is an unsupported protocol"
_INGRESS_LISTENER = Table(
    needed("Port", PORT, "Port to listen on.", AS_BLOCK),
    Subfield(
        "Protocol",
        Text(parts.PROTOCOL.words, _UNSUPPORTED, str.lower),
        "Protocol of the listener's services.",
        "",
        "tcp",
        always=True,
    ),
    Subfield(
        "TLS",
        _INGRESS_TLS,
        "Overrides the gateway's TLS settings. `Enabled = false` has an effect only if it is the block's only field.",
        "1.11",
    ),
    Subfield(
        "Services",
        Many(_INGRESS_SERVICE),
        "Services behind the listener. A tcp listener has one. If a gateway has a service twice, its first limits"
        " apply.",
    ),
    rule=_ingress_listener,
)
INGRESS = Kind(
    "ingress-gateway",
    "Lets clients outside the mesh reach services in it.",
    Field("TLS", _INGRESS_TLS, "TLS settings for all listeners.", always=True, support=Support(INGRESS_GATEWAYS)),
    Field(
        "Defaults",
        Table(*(replace(limit, always=limit.since != "Rostra") for limit in parts.LIMITS), parts.PASSIVE_HEALTH),
        "Default limits for all services.",
        "1.13",
        support=Support(INGRESS_GATEWAYS),
    ),
    Field(
        "Listeners",
        Many(_INGRESS_LISTENER),
        "One listener for each port.",
        always=True,
        support=Support(INGRESS_GATEWAYS),
    ),
    since="1.8",
    permissions=OF_GATEWAY,
    rule=_ingress,
    services=lambda entry: (s["Name"] for listener in entry.get("Listeners", ()) for s in listener["Services"]),
)

# -- terminating-gateway ----------------------------------------------------------------------------------------------


def _linked(service: Json) -> Iterator[str]:
    if how_many(service, "CertFile KeyFile") and how_many(service, "CAFile CertFile KeyFile") < 3:
        yield f'Service "{service.get("Name")}" must have a CertFile, CAFile, and KeyFile specified for TLS origination'


def _linked_once(services: tuple[Json, ...]) -> Iterator[str]:
    for name in repeated(service.get("Name", "").lower() for service in services):
        yield f'Service "{name}" was specified more than once within a namespace'


_LINKED = Table(
    Subfield("Name", NAME, "A service, or `*`.", required="Service name cannot be blank."),
    *TENANCY,
    Field(
        "CAFile",
        TEXT,
        "CA file that verifies the service. Setting it enables TLS.",
        support=protective(TERMINATING_GATEWAYS),
    ),
    Subfield("CertFile", TEXT, "Client certificate that the gateway presents."),
    Subfield("KeyFile", TEXT, "Private key of that certificate."),
    Field(
        "SNI",
        NAME,
        "Server name to send and verify. It needs `CAFile`.",
        support=protective(TERMINATING_GATEWAYS),
    ),
    Field(
        "DisableAutoHostRewrite",
        SWITCH,
        "Keep the caller's Host header. Otherwise it becomes the instance's host name, or else `SNI`, with the port.",
        "1.19",
        support=Support(HTTP),
    ),
    rule=_linked,
)
TERMINATING = Kind(
    "terminating-gateway",
    "Lets services in the mesh reach services that have no proxy.",
    Field(
        "Services",
        Many(_LINKED),
        "Services behind the gateway.",
        rule=_linked_once,
        always=True,
        support=Support(TERMINATING_GATEWAYS),
    ),
    since="1.8",
    permissions=OF_GATEWAY,
)

# -- api-gateway and what belongs to it -------------------------------------------------------------------------------


def _api_listener(listener: Json) -> Iterator[str]:
    if not re.fullmatch(r"[A-Za-z0-9-]+", name := listener.get("Name", "")):
        yield f'listener name "{name}" is invalid: it must consist of one or more letters, digits and dashes'
    if listener.get("Protocol") == "tcp" and "Hostname" in listener:
        yield "hostname specification is not supported when using TCP"
    if how_many(listener.get("TLS", {}), "SDS Certificates") > 1:
        yield "TLS.SDS and TLS.Certificates cannot both be set"


def _api_gateway(entry: Json) -> Iterator[str]:
    general = entry.get("TLS", {})
    for i, listener in enumerate(entry.get("Listeners", ())):
        own = listener.get("TLS", {})
        sds = general.get("SDS", {}) | own.get("SDS", {})
        if "Certificates" in own:
            continue
        if "CertResource" not in sds and (own or "Enabled" in general):
            yield (
                f"Listeners[{i}]: TLS needs Certificates or an SDS.CertResource; otherwise the listener would serve "
                "plain text"
            )
        elif "CertResource" in general.get("SDS", ()) and "ClusterName" not in sds:
            yield f"Listeners[{i}]: TLS.SDS.ClusterName is required if CertResource is set"


def _api_listeners(listeners: tuple[Json, ...]) -> Iterator[str]:
    for name in repeated(listener.get("Name", "") for listener in listeners):
        yield f'found multiple listeners with the name "{name}"'
    on_port: dict[int, Json] = {}
    for listener in listeners:
        first = on_port.setdefault(listener.get("Port", 0), listener)
        if any(first.get(name) != listener.get(name) for name in ("Hostname", "Protocol")):
            yield f'listeners "{first.get("Name")}" and "{listener.get("Name")}" cannot be merged'


def _overruled_on_port(gateway: Json, path: Path) -> str:
    """Return an error if an earlier listener of the same port decides the setting at `path`, and has another value."""
    listener = gateway["Listeners"][path[1]]
    sharing = [one for one in gateway["Listeners"] if one["Port"] == listener["Port"]]
    if path[2] == "TLS":
        first = next(one for one in sharing if one.get("TLS"))
        default = gateway.get("TLS", {}).get(f"TLS{path[3]}") or gateway.get("TLS", {}).get(path[3])
        is_same = first["TLS"].get(path[3], default) == listener["TLS"][path[3]]
    else:
        first = sharing[0]
        is_same = first.get(path[2]) == listener[path[2]]
    return (
        ""
        if is_same
        else f'the listener "{first["Name"]}" decides it for port {first["Port"]}: give both the same value'
    )


def _reference(kinds: str, what: str) -> Table:
    kind = Text(kinds, f'unsupported {what} kind: "{{}}"')
    return Table(
        Subfield("Kind", kind, "Kind of the referenced entry.", default=kinds.split()[0], always=True),
        Subfield("Name", NAME, "Name of the referenced entry.", required=f"{what} reference must have a name"),
        Subfield("SectionName", NAME, "Only in `Parents`: one listener's name. Default: all."),
        *TENANCY,
    )


_CERTIFICATES = Many(_reference("inline-certificate file-system-certificate", "certificate"))
_POLICY = Table(
    Field(
        "JWT",
        JWT,
        "Requests need such a JWT.",
        support=Support(Proxy.API_HTTP, protects=API_GATEWAYS, instead='give the listener Protocol = "http"'),
    )
)
_API_LISTENER = Table(
    Subfield("Name", NAME, "Required. Routes refer to the listener by it."),
    Field(
        "Hostname",
        parts.HOST,
        "Only requests for this host; it may begin with `*.`.",
        rule=_host,
        support=Support(HTTP),
    ),
    needed("Port", Number(0, 65535, "listener port {} not in the range 1-65535"), "Port to listen on.", AS_BLOCK),
    needed(
        "Protocol",
        Text(parts.PROTOCOL.words, 'unsupported listener protocol "{}"', str.lower),
        "Protocol of the listener's routes.",
        AS_BLOCK,
    ),
    Field(
        "MaxRequestHeadersKB",
        Number(0, 8192),
        "Maximum size of a request's headers, in KiB.",
        "2.0",
        60,
        support=Support(HTTP, protects=HTTP, is_required=never_required, obstacle=_overruled_on_port),
    ),
    Subfield(
        "TLS",
        parts.tls_block(
            Field("Certificates", _CERTIFICATES, "Certificates to present.", support=protective(API_GATEWAYS)),
            _SDS,
            prefix="",
            support=Support(API_GATEWAYS, protects=API_GATEWAYS, obstacle=_overruled_on_port),
        ),
        "TLS toward clients.",
    ),
    Subfield("Default", _POLICY, "Policy for routes that set none.", "1.17"),
    Subfield("Override", _POLICY, "Policy that routes cannot override.", "1.17"),
    rule=_api_listener,
)
_API_TLS = parts.tls_block(Subfield("Enabled", SWITCH, "Refuse a listener that has no certificate."), _SDS)
_LIMITS = Table(*parts.LIMITS, parts.PASSIVE_HEALTH)
_EXT_AUTHZ = {
    "ExtAuthz": "builtin/ext-authz checks all routes of a gateway, so serve exempt routes from another gateway"
}
_NO_LISTENER = "api gateway must have at least one listener"
API_GATEWAY = Kind(
    "api-gateway",
    "Accepts clients from outside the mesh. http-route and tcp-route entries route their traffic.",
    Field(
        "Listeners",
        Many(_API_LISTENER),
        "The gateway's listeners.",
        rule=_api_listeners,
        required=_NO_LISTENER,
        support=Support(API_GATEWAYS),
    ),
    Field(
        "TLS",
        _API_TLS,
        "Defaults for all listeners. With an `SDS.CertResource`, all of them use TLS.",
        "2.0",
        support=Support(API_GATEWAYS),
    ),
    Field(
        "Defaults", _LIMITS, "Limits of each service, unless its route sets them.", "2.0", support=Support(API_GATEWAYS)
    ),
    since="1.15",
    permissions=OF_GATEWAY,
    rule=_api_gateway,
    unsupported=_EXT_AUTHZ,
)


class _Test(Table):
    """A match condition of an http-route. `Match` selects how `Value` is compared."""

    def __init__(self, ways: str, *more: Field) -> None:
        way = Subfield("Match", Text(ways, 'match type "{}" is not supported'), "Required comparison type.")
        super().__init__(way, *more, Subfield("Value", TEXT, "Value to compare with."))
        self._is_of_path = not more

    def read(self, given: object, at: Cursor) -> Json | None:
        test: Json | None = super().read(given, at)
        if test:
            way = test.get("Match")
            value = test.get("Value", "")
            if way is None:
                at.reject("Match is required")
            elif way == "regex":
                Pattern().read(value, at.below("Value"))
            elif self._is_of_path and not value.startswith("/"):
                at.reject(f"Path, {way} type match doesn't start with '/': \"{value}\"")
        return test


def _hostnames(hosts: tuple[str, ...]) -> Iterator[str]:
    for host in hosts:
        yield from [f'host "{host}" must not be a wildcard'] if "*" in host else _host(host)


_PARENTS = Field(
    "Parents",
    Many(_reference("api-gateway", "parent")),
    "The gateways to which the route is attached.",
    rule=lambda parents: ("route parents must be unique" for _ in repeated(tuple(p.items()) for p in parents)),
    support=Support(API_GATEWAYS),
)
_HEADER = _Test(
    "present exact prefix suffix regex", parts.NAMED, Subfield("Invert", SWITCH, "Invert the condition.", "2.1")
)
_MATCH = Table(
    Subfield(
        "Method",
        Text(parts.METHODS, 'Method contains an invalid method "{}"', str.upper),
        "Default: any method. A `CONNECT` request matches no rule, and gets 404.",
    ),
    Subfield("Path", _Test("exact prefix regex"), "Default: any value matches."),
    Subfield("Headers", Many(_HEADER, "Headers[{}], "), "All of these conditions must match."),
    Subfield(
        "Query", Many(_Test("present exact regex", parts.NAMED), "Query[{}], "), "All of these conditions must match."
    ),
)
_HEADER_FILTERS = Subfield("Headers", Many(parts.HEADER_CHANGES), "Header changes, applied in order.")
_SHARED_FILTERS = (
    _HEADER_FILTERS,
    Subfield(
        "URLRewrite",
        Table(
            Subfield(
                "Path",
                parts.NEW_PATH,
                "Replaces the matched prefix, which then matches only whole segments. With `exact` or `regex`, it "
                "replaces the whole path.",
                rule=parts.new_path,
            )
        ),
        "Rewrites the path.",
    ),
    Subfield("RetryFilter", Table(*parts.RETRIES), "Retries.", "1.17"),
    Subfield("TimeoutFilter", Table(*parts.TIMEOUTS), "Timeouts.", "1.17"),
    Field("JWT", JWT, "Requests need such a JWT.", "1.17", support=protective(Proxy.API_HTTP)),
)
_RULE_FILTERS = (
    cors.CORS,
    restrictions.client_networks(Proxy.API_HTTP, "Others get 403."),
    restrictions.MAX_REQUEST_BYTES,
)
COMPRESS = "Compress"


def _tries_fit(filters: Json) -> Iterable[str]:
    return parts.tries_fit(filters.get("RetryFilter", {}), filters.get("TimeoutFilter", {}))


_FILTERS_OF_RULE = (
    Subfield(
        "Filters",
        restrictions.RestrictingTable(
            _SHARED_FILTERS, _RULE_FILTERS, rule=_tries_fit, title="Request filters", unsupported=_EXT_AUTHZ
        ),
        "Filters for requests.",
    ),
    Subfield(
        "ResponseFilters",
        Table(_HEADER_FILTERS, Subfield(COMPRESS, SWITCH, "Compress text with Brotli or gzip.", "Rostra")),
        "Filters for responses.",
        "1.18",
    ),
)
_FILTERS_OF_SERVICE = (
    Subfield(
        "Filters",
        restrictions.RestrictingTable(
            _SHARED_FILTERS,
            rule=_tries_fit,
            title="Request filters of a service",
            unsupported=_EXT_AUTHZ | {one.name: "set it in the rule's Filters" for one in _RULE_FILTERS},
        ),
        "Filters for requests. With several services, only the rule may set rewrites, retries and timeouts.",
    ),
    Subfield(
        "ResponseFilters",
        Table(_HEADER_FILTERS, unsupported={COMPRESS: "set it in the rule's ResponseFilters"}),
        "Filters for responses.",
        "1.18",
    ),
)
_BACKEND = (needed("Name", NAME, "A service.", AS_BLOCK), *TENANCY)
_HTTP_BACKEND = Table(
    *_BACKEND,
    Subfield("Weight", COUNT, "Weight relative to the rule's other services.", default=1, always=True, keeps_zero=True),
    *_FILTERS_OF_SERVICE,
    Subfield(
        "Limits",
        _LIMITS,
        "Traffic over `MaxConnections` is queued, and traffic over the other limits is refused. If a gateway has "
        "a service twice, its first limits apply.",
        "2.1",
    ),
    Field("TLS", _SERVICE_TLS.type, _SERVICE_TLS.help, support=no_effect("add the certificate to the listener's TLS")),
)


def _backends(services: tuple[Json, ...]) -> Iterator[str]:
    own = (how_many(one.get("Filters", {}), "URLRewrite RetryFilter TimeoutFilter") for one in services)
    if len(services) > 1 and any(own):
        yield "with several services, URLRewrite, RetryFilter and TimeoutFilter must be set in the rule's Filters"


_RULE = Table(
    Subfield(
        "Matches", Many(_MATCH, "Match[{}], "), "The rule applies if any of these matches. Default: all requests."
    ),
    *_FILTERS_OF_RULE,
    Subfield("Services", Many(_HTTP_BACKEND), "Where matching requests are sent.", rule=_backends),
)
HTTP_ROUTE = Kind(
    "http-route",
    "Sends requests from an api-gateway to services.",
    _PARENTS,
    Field(
        "Hostnames",
        Many(parts.HOST),
        "Host names to match. Default: the listener's.",
        rule=_hostnames,
        support=Support(Proxy.API_HTTP),
    ),
    Field("Rules", Many(_RULE, "Rule[{}], "), "Routing rules.", support=Support(Proxy.API_HTTP)),
    since="1.15",
    permissions=OF_MESH,
    services=lambda entry: (service["Name"] for rule in entry.get("Rules", ()) for service in rule.get("Services", ())),
)
_TCP_BACKEND = Table(
    *_BACKEND,
    Subfield("Limits", _LIMITS, "They override the gateway's `Defaults`.", "2.0"),
    Subfield("TLS", Table(_SDS), "The listener uses TLS with this certificate instead of its own.", "2.0"),
)
TCP_ROUTE = Kind(
    "tcp-route",
    "Sends connections from an api-gateway to a service.",
    _PARENTS,
    Field(
        "Services",
        Many(_TCP_BACKEND, count_max=1),
        "The destination service. At most one is allowed.",
        support=Support(Proxy.API_TCP),
    ),
    Field(
        "Filters",
        restrictions.RestrictingTable(restrictions.client_networks(Proxy.API_TCP, "The gateway disconnects others.")),
        "Filters for connections.",
        "Rostra",
        support=Support(Proxy.API_TCP),
    ),
    since="1.15",
    permissions=OF_MESH,
    services=lambda entry: (service["Name"] for service in entry.get("Services", ())),
)


def filter_of_level_12(entry: Json) -> str:
    """Name a filter of a route that servers and agents below feature level 12 do not know, or return ""."""
    if entry["Kind"] == TCP_ROUTE.name and "Filters" in entry:
        return "Filters"
    newer = (*(one.name for one in _RULE_FILTERS), COMPRESS)
    rules = entry.get("Rules", ()) if entry["Kind"] == HTTP_ROUTE.name else ()
    names = (name for rule in rules for side in ("Filters", "ResponseFilters") for name in rule.get(side, ()))
    return next((name for name in names if name in newer), "")


INLINE_CERTIFICATE = Kind(
    "inline-certificate",
    "A certificate for an api-gateway. Its private key is stored in the Raft log and in snapshots, so "
    "prefer file-system-certificate.",
    needed("Certificate", LONG_TEXT, "In PEM format, followed by its chain.", Support(API_GATEWAYS)),
    needed("PrivateKey", LONG_TEXT, "In PEM format.", Support(API_GATEWAYS)),
    since="1.15",
    permissions=(OF_MESH[1], OF_MESH[1]),  # reading the entry reveals the private key
)
FILE_CERTIFICATE = Kind(
    "file-system-certificate",
    "A certificate for an api-gateway, in files on the gateway's host.",
    needed("Certificate", TEXT, "The path of the certificate.", Support(API_GATEWAYS)),
    needed("PrivateKey", TEXT, "The path of its key.", Support(API_GATEWAYS)),
    since="1.19",
    permissions=OF_MESH,
)
