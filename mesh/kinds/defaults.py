"""The kinds service-defaults, proxy-defaults, mesh and exported-services."""

import json
import re
from collections.abc import Iterator

from rostra.mesh import proxy_config
from rostra.mesh.fields import Field, Json, Many, Number, Opaque, Subfield, Table, Text, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.extensions import ENVOY_EXTENSIONS
from rostra.mesh.kinds.kind import OF_MESH, OF_SERVICE, PUBLIC, Kind
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, PROTOCOL, SWITCH, TEXT, needed
from rostra.mesh.support import (
    ALL_PROXIES,
    AS_BLOCK,
    CALLERS,
    CONTROL_PLANE,
    ENVOY_SIDECARS,
    ENVOYS,
    HTTP,
    RECEIVERS,
    SIDECARS,
    TERMINATING_GATEWAYS,
    Case,
    Support,
    no_effect,
    protective,
)
from rostra.wire.values.durations import format_duration

_EXPOSED = Table(
    Subfield("ListenerPort", PORT, "Port on which the path is served without TLS."),
    Subfield("Path", TEXT, "The exact path.", rule=parts.absolute("Path")),
    Subfield(
        "LocalPathPort",
        PORT,
        "The application's port. Only a registration may name one other than `local_service_port`.",
    ),
    Subfield("Protocol", Text("http http2", case=str.lower), "Protocol toward the application.", default="http"),
    Subfield("ParsedFromCheck", SWITCH, "The path was generated from a check.", always=True),
)
_EXPOSE = Table(
    Subfield("Checks", SWITCH, "Expose the paths of the service's HTTP and gRPC checks."),
    Subfield("Paths", Many(_EXPOSED), "Other paths to expose."),
    title="Exposed paths",
)
_TRANSPARENT = Table(
    Subfield("OutboundListenerPort", PORT, "Port to which outbound connections are redirected.", default=15001),
    Field(
        "DialedDirectly",
        SWITCH,
        "Callers may dial individual instances. Rostra does not support this.",
        support=parts.DIALED_DIRECTLY_SUPPORT,
    ),
    title="Transparent proxy",
)
_OF_PROXIES = (
    Field(
        "Mode",
        Text("direct transparent", 'Invalid Proxy Mode: "{}"'),
        "How traffic reaches the proxy.",
        "1.10",
        support=parts.MODE_SUPPORT,
    ),
    Field(
        "TransparentProxy",
        _TRANSPARENT,
        "Settings for the mode `transparent`.",
        "1.10",
        support=parts.TRANSPARENT_SUPPORT,
    ),
    Field(
        "MutualTLSMode",
        Text("strict permissive", 'Invalid MutualTLSMode "{}".'),
        "`strict` requires mutual TLS; `permissive` also accepts plain connections in the mode `transparent`.",
        "1.16",
        support=Support(
            ALL_PROXIES, cases=(Case("permissive", lambda mode: mode == "permissive", parts.TRANSPARENT_SUPPORT),)
        ),
    ),
    Field(
        "MeshGateway",
        parts.MESH_GATEWAY,
        "How connections reach other datacenters and peers.",
        always=True,
        support=CONTROL_PLANE,
    ),
    Field(
        "Expose",
        _EXPOSE,
        "HTTP paths that are available without mutual TLS.",
        always=True,
        support=parts.EXPOSE_SUPPORT,
    ),
    ENVOY_EXTENSIONS,
)
_TIMEOUT_NS_MIN = 1_000_000


def _long_enough(defaults: Json) -> Iterator[str]:
    for field in parts.TIMEOUTS:
        if 0 < (ns := defaults.get(field.name, 0)) < _TIMEOUT_NS_MIN:
            yield (
                f"{field.name}: {format_duration(ns)} is below 1ms;"
                ' a number means nanoseconds, so write a unit, as in "15s"'
            )


_ROUTE_DEFAULTS = Table(
    *parts.TIMEOUTS,
    *(field for field in parts.RETRIES if field.name != "PerTryTimeout"),
    rule=_long_enough,
    unsupported={"PerTryTimeout": "set it on a route, beside that route's RequestTimeout"},
    title="Route defaults",
)

# -- service-defaults -------------------------------------------------------------------------------------------------


def _as_key(key: str) -> Support | None:
    """Return the declaration of the key of a proxy's or an upstream's `config` that a field sets."""
    return (proxy_config.UPSTREAM.by_name | proxy_config.PROXY.by_name)[key].support


def _balance(name: str) -> Text:
    return Text("exact_balance", f"invalid value for balance_{name}_connections: {{}}")


UPSTREAM = Table(
    Subfield("Name", NAME, "Name of the upstream. Only in Overrides."),
    *parts.IN_A_PEER,
    Field("EnvoyListenerJSON", LONG_TEXT, "Replaces Envoy's listener.", support=_as_key("envoy_listener_json")),
    Field(
        "EnvoyClusterJSON",
        LONG_TEXT,
        "Replaces Envoy's cluster, except for its TLS. Ignored with several targets or another site.",
        support=_as_key("envoy_cluster_json"),
    ),
    Field("Protocol", PROTOCOL, "Overrides the upstream's protocol.", support=_as_key("protocol")),
    Subfield("ConnectTimeoutMs", COUNT, "Overrides the resolver's ConnectTimeout."),
    Subfield(
        "Limits",
        Table(*parts.LIMITS, unsupported={"PassiveHealthCheck": "set it beside Limits"}),
        "Traffic over these limits is refused, but Envoy queues traffic over `MaxConnections`.",
    ),
    parts.PASSIVE_HEALTH,
    Subfield("MeshGateway", parts.MESH_GATEWAY, "How connections reach other datacenters and peers.", always=True),
    Field(
        "BalanceOutboundConnections",
        _balance("outbound"),
        "Balance connections evenly across Envoy's threads.",
        support=_as_key("balance_outbound_connections"),
    ),
    title="Upstream settings",
)


def _upstreams(config: Json) -> Iterator[str]:
    if "Name" in config.get("Defaults", ()):
        yield "error in upstream defaults: Name must be empty"
    if "Peer" in config.get("Defaults", ()):
        yield "error in upstream defaults: Peer must be empty"
    names = [override.get("Name", "") for override in config.get("Overrides", ())]
    for name in names:
        if name in ("", "*"):
            problem = "Wildcard name is not supported" if name else "Name is required"
            yield f"error in upstream override for {name}: {problem}"
    named = (one for one in config.get("Overrides", ()) if "Name" in one)
    for name, _ in repeated((one["Name"].lower(), one.get("Peer")) for one in named):
        yield f"error in upstream override for {name}: it is specified twice"


def _addresses(addresses: tuple[str, ...]) -> Iterator[str]:
    for address in repeated(addresses):
        yield f"Duplicate address '{address}' is not allowed"
    for address in addresses:
        if not re.fullmatch(r"[A-Za-z0-9_.-]+|[0-9A-Fa-f:.]+", address):
            yield f"Destination address '{address}' is invalid: it must be an IP address or a host name"


def _service_defaults(entry: Json) -> Iterator[str]:
    if "UpstreamConfig" in entry and "Destination" in entry:
        yield "UpstreamConfig and Destination are mutually exclusive for service defaults"


_UPSTREAMS = Table(
    Subfield("Overrides", Many(UPSTREAM), "Settings for individual upstreams."),
    Subfield("Defaults", UPSTREAM, "Settings for all upstreams."),
    rule=_upstreams,
)
_NO_ADDRESS = "Destination must contain at least one valid address"
_DESTINATION = Table(
    Subfield("Addresses", Many(parts.HOST), "IP addresses or host names.", rule=_addresses, required=_NO_ADDRESS),
    Subfield(
        "Port", Number(0, 65535, "Invalid Port number {}"), "Port of the destination.", required="Invalid Port number 0"
    ),
)
SERVICE_DEFAULTS = Kind(
    "service-defaults",
    "A service's protocol, and the settings of its proxies.",
    Field(
        "Protocol",
        PROTOCOL,
        "The service's protocol. Default: that of proxy-defaults, or tcp.",
        always=True,
        support=_as_key("protocol"),
    ),
    *_OF_PROXIES,
    Field(
        "ExternalSNI",
        NAME,
        "TLS server name (SNI) that callers send. They still require the service's mesh certificate.",
        support=CONTROL_PLANE,
    ),
    Field(
        "UpstreamConfig",
        _UPSTREAMS,
        "Settings for this service's upstreams.",
        "1.10",
        support=Support(SIDECARS, listeners="upstreams"),
    ),
    Field(
        parts.ROUTE_DEFAULTS,
        _ROUTE_DEFAULTS,
        "Timeouts and retries of the requests to this service, unless a route or its resolver sets them.",
        "Rostra",
        support=Support(HTTP),
    ),
    Field(
        "Destination",
        _DESTINATION,
        "Location of a service that is not in the catalog.",
        "1.13",
        support=protective(ENVOY_SIDECARS | TERMINATING_GATEWAYS),
    ),
    Field(
        "MaxInboundConnections",
        COUNT,
        "Maximum inbound connections per instance. 0 counts as unset: a sidecar then has the limit of "
        "proxy-defaults, or none.",
        "1.12",
        support=Support(RECEIVERS, protects=ALL_PROXIES, instead=proxy_config.LIMIT_THE_SERVICES),
    ),
    Field(
        "MaxRequestHeadersKB",
        Number(0, 8192),
        "Maximum size of a request's headers, in KiB.",
        "2.0",
        60,
        support=_as_key("max_request_headers_kb"),
    ),
    Field(
        "LocalConnectTimeoutMs",
        COUNT,
        "Timeout for connecting from the proxy to its application.",
        "1.13",
        5000,
        support=_as_key("local_connect_timeout_ms"),
    ),
    Field(
        "LocalRequestTimeoutMs",
        COUNT,
        "Timeout for the application's response. Default: the caller's timeout.",
        "1.13",
        support=_as_key("local_request_timeout_ms"),
    ),
    Field(
        "BalanceInboundConnections",
        _balance("inbound"),
        "Balance connections evenly across Envoy's threads.",
        "1.14",
        support=_as_key("balance_inbound_connections"),
    ),
    Field(
        "RateLimits",
        Table(parts.INSTANCE_LEVEL),
        "Rate limits. The `InstanceLevel` of a rate-limit entry replaces them.",
        "1.17",
        support=Support(HTTP),
    ),
    since="1.5",
    permissions=OF_SERVICE,
    rule=_service_defaults,
)

# -- proxy-defaults ---------------------------------------------------------------------------------------------------


def access_log_errors(logs: Json) -> Iterator[str]:
    if logs.get("Type") == "file" and "Path" not in logs:
        yield "path must be specified when using file type access logs"
    if logs.get("Type") != "file" and "Path" in logs:
        yield "path is only valid for file type access logs"
    if "JSONFormat" in logs and "TextFormat" in logs:
        yield "cannot specify both access log JSONFormat and TextFormat"
    try:
        json.loads(logs.get("JSONFormat", "{}"))
    except (ValueError, RecursionError) as error:
        yield f"invalid access log json for JSON format: {error}"


def config_errors(config: Json) -> Iterator[str]:
    if "bind_port" in config:
        yield "set bind_port in the service registration: here, all proxies on a host would bind the same port"
    if not re.fullmatch(r"[\w.:-]{0,255}", str(config.get("bind_address", ""))):
        yield "bind_address is not a valid address"
    protocol = config.get("protocol", "")
    if type(protocol) is not str or protocol.lower() not in ("", *PROTOCOL.words.split()):
        yield f'protocol "{protocol!s:.64}" is not supported; it may be tcp, http, http2, grpc'


ACCESS_LOGS = Table(
    Subfield("Enabled", SWITCH, "Log a line for each request or connection."),
    Field(
        "DisableListenerLogs",
        SWITCH,
        "Do not log connections that the listener refuses immediately.",
        support=Support(ENVOYS),
    ),
    Subfield(
        "Type", Text("stdout stderr file", "invalid access log type: {}"), "Destination of the log.", default="stdout"
    ),
    Subfield(
        "Path",
        TEXT,
        "File name inside the agent's `access_log_dir`. proxy-defaults ignores a directory; telemetry refuses it.",
    ),
    Subfield("JSONFormat", TEXT, "A JSON object of format strings like `TextFormat`."),
    Subfield("TextFormat", TEXT, "A format string with [some of Envoy's operators](telemetry.md#access-log-formats)."),
    rule=access_log_errors,
    title="Access logs",
)
PROXY_DEFAULTS = Kind(
    "proxy-defaults",
    "Defaults for all proxies. A service-defaults entry or a service definition overrides them.",
    Field(
        "Config",
        Opaque(),
        "Keys of `proxy.config`, such as `protocol`.",
        rule=config_errors,
        always=True,
        support=Support(ALL_PROXIES),
        keys=proxy_config.PROXY,
    ),
    *_OF_PROXIES,
    Field(
        "AccessLogs",
        ACCESS_LOGS,
        "Access logs. See also the kind telemetry.",
        "1.15",
        support=Support(CALLERS | RECEIVERS),
    ),
    Field(
        "FailoverPolicy",
        parts.FAILOVER_POLICY,
        "Accepted for compatibility. Targets are tried in the listed order, but sites whose link is down come last.",
        "1.17",
        support=parts.FAILOVER_POLICY_SUPPORT,
    ),
    Field(
        "NearestSites",
        SWITCH,
        "Services without a `Failover` of their own fail over to up to 16 federated datacenters, nearest first.",
        "Rostra",
        support=Support(CALLERS),
    ),
    Field(
        parts.ROUTE_DEFAULTS,
        _ROUTE_DEFAULTS,
        "Timeouts and retries of all requests, unless a route, a resolver or the destination's service-defaults sets "
        "them. This `RequestTimeout` does not apply to gRPC calls.",
        "Rostra",
        support=Support(CALLERS & HTTP, listeners="upstreams"),
    ),
    parts.LOCALITY,
    since="1.5",
    permissions=PUBLIC,
    only_name="global",
)

# -- mesh, exported-services ------------------------------------------------------------------------------------------

_TLS = parts.tls_block(
    Field(
        "ECDHCurves",
        Many(Text("X25519MLKEM768 X25519 P-256 P-384 P-521")),
        "Key-exchange groups. The built-in proxy uses one NIST curve that both directions list, preferably P-256.",
        "2.1",
        support=protective(CALLERS | RECEIVERS),
    ),
    title="TLS of the mesh",
)
_SLASHES = "IMPLEMENTATION_SPECIFIC_DEFAULT KEEP_UNCHANGED REJECT_REQUEST UNESCAPE_AND_REDIRECT UNESCAPE_AND_FORWARD"
_NORMALIZATION = Table(
    Subfield("InsecureDisablePathNormalization", SWITCH, "Pass paths to the application without normalizing them."),
    Field("MergeSlashes", SWITCH, "`//` becomes `/`.", support=protective(RECEIVERS & HTTP)),
    Field(
        "PathWithEscapedSlashesAction",
        Text(_SLASHES),
        "How to handle `%2F` and `%5C` in paths.",
        support=protective(RECEIVERS & HTTP),
    ),
    Field(
        "HeadersWithUnderscoresAction",
        Text("ALLOW REJECT_REQUEST DROP_HEADER"),
        "How to handle header names with `_`.",
        support=protective(RECEIVERS & HTTP),
    ),
)
_HTTP = Table(
    Subfield("SanitizeXForwardedClientCert", SWITCH, "Do not send `x-forwarded-client-cert` to applications."),
    Subfield(
        "Incoming",
        Table(Subfield("RequestNormalization", _NORMALIZATION, "Normalization of paths and headers.")),
        "For inbound traffic.",
        "1.20",
    ),
)
MESH = Kind(
    "mesh",
    "Mesh-wide settings that no service can override.",
    Field(
        "TransparentProxy",
        Table(
            Field(
                "MeshDestinationsOnly",
                SWITCH,
                "Block connections to destinations outside the mesh.",
                always=True,
                support=protective(ENVOY_SIDECARS),
            )
        ),
        "For proxies in the mode `transparent`.",
        always=True,
        support=parts.TRANSPARENT_SUPPORT,
    ),
    Field(
        "AllowEnablingPermissiveMutualTLS",
        SWITCH,
        "Entries may set MutualTLSMode to `permissive`.",
        "1.16",
        support=CONTROL_PLANE,
    ),
    Field(
        "ValidateClusters",
        SWITCH,
        "Envoy refuses routes to clusters that it does not know.",
        "1.17",
        support=no_effect("remove it, because the agent sends each route with its clusters"),
    ),
    Field(
        "TLS",
        Table(
            Field("Incoming", _TLS, "For inbound traffic.", support=Support(RECEIVERS)),
            Field("Outgoing", _TLS, "For outbound traffic.", support=Support(CALLERS)),
        ),
        "TLS settings of the proxies.",
        support=Support(CALLERS | RECEIVERS),
    ),
    Field("HTTP", _HTTP, "Settings for HTTP services.", "1.12", support=Support(RECEIVERS & HTTP)),
    Field(
        "Peering",
        Table(Subfield("PeerThroughMeshGateways", SWITCH, "Links to peers use only mesh gateways.")),
        "Cluster peering settings.",
        "1.14",
        support=CONTROL_PLANE,
    ),
    since="1.10",
    permissions=PUBLIC,
    only_name="mesh",
)


def _consumer(consumer: Json) -> Iterator[str]:
    yield from parts.exactly_one("Peer Partition SamenessGroup")(consumer)
    if "*" in consumer.values():
        yield "a wildcard consumer is not supported: name each consumer"


_CONSUMER = Table(
    Subfield("Peer", NAME, "The name of a peering.", alias="PeerName"),
    Field("Partition", NAME, "Consul Enterprise only.", support=no_effect("name each Peer")),
    Field("SamenessGroup", NAME, "Consul Enterprise only.", support=no_effect("name each Peer")),
    rule=_consumer,
)
_EXPORTED = Table(
    needed("Name", NAME, "A service, or `*`.", AS_BLOCK),
    *parts.TENANCY,
    needed("Consumers", Many(_CONSUMER), "Who may see the service.", AS_BLOCK),
)
EXPORTED_SERVICES = Kind(
    "exported-services",
    "Which services each peer may see and call. The entry stays in its datacenter, and is never replicated.",
    Field("Services", Many(_EXPORTED, count_max=1024), "The exported services.", support=CONTROL_PLANE),
    since="1.13",
    permissions=OF_MESH,
    only_name="default",
)
