"""The kinds service-defaults, proxy-defaults, mesh and exported-services."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from rostra.mesh.fields import Field, Json, Many, Number, Opaque, Table, Text, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.kind import OF_MESH, OF_SERVICE, PUBLIC, Kind
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, PROTOCOL, SWITCH, TEXT, needed

_EXPOSED = Table(
    Field("ListenerPort", PORT, "Port on which the path is served without TLS."),
    Field("Path", TEXT, "The exact path.", rule=parts.absolute("Path")),
    Field("LocalPathPort", PORT, "Port on which the application serves the path."),
    Field("Protocol", Text("http http2", case=str.lower), "Protocol of the listener.", default="http"),
    Field("ParsedFromCheck", SWITCH, "The path was generated from a check.", always=True),
)
_EXPOSE = Table(
    Field("Checks", SWITCH, "Expose the paths of the service's HTTP and gRPC checks."),
    Field("Paths", Many(_EXPOSED), "Other paths to expose."),
    title="Exposed paths",
)
_TRANSPARENT = Table(
    Field("OutboundListenerPort", PORT, "Port to which outbound connections are redirected.", default=15001),
    Field("DialedDirectly", SWITCH, "Callers may dial individual instances. Rostra does not support this."),
    title="Transparent proxy",
)
_EXTENSION = Table(
    needed("Name", NAME, "Such as `builtin/lua`."),
    Field("Required", SWITCH, "Withhold a proxy's update if the extension cannot be applied."),
    Field("Arguments", Opaque(), "Settings of the extension."),
    Field("ConsulVersion", TEXT, "Only with these versions."),
    Field("EnvoyVersion", TEXT, "Only with these versions."),
    title="Envoy extension",
)
_OF_PROXIES = (
    Field("Mode", Text("direct transparent", 'Invalid Proxy Mode: "{}"'), "How traffic reaches the proxy.", "1.10"),
    Field("TransparentProxy", _TRANSPARENT, "Settings for the mode `transparent`.", "1.10"),
    Field(
        "MutualTLSMode",
        Text("strict permissive", 'Invalid MutualTLSMode "{}".'),
        "`strict` requires mutual TLS; `permissive` also accepts plain connections.",
        "1.16",
    ),
    Field("MeshGateway", parts.MESH_GATEWAY, "How connections reach other datacenters and peers.", always=True),
    Field("Expose", _EXPOSE, "HTTP paths that are available without mutual TLS.", always=True),
    Field(
        "EnvoyExtensions",
        Many(_EXTENSION),
        "Extensions that modify Envoy's configuration. Rostra does not support them.",
        "1.15",
    ),
)

# -- service-defaults -------------------------------------------------------------------------------------------------


def _balance(name: str) -> Text:
    return Text("exact_balance", f"invalid value for balance_{name}_connections: {{}}")


UPSTREAM = Table(
    Field("Name", NAME, "Name of the upstream. Only in Overrides."),
    *parts.IN_A_PEER,
    Field("EnvoyListenerJSON", LONG_TEXT, "Replaces Envoy's listener."),
    Field("EnvoyClusterJSON", LONG_TEXT, "Replaces Envoy's cluster."),
    Field("Protocol", PROTOCOL, "Overrides the upstream's protocol."),
    Field("ConnectTimeoutMs", COUNT, "Overrides the resolver's ConnectTimeout."),
    Field("Limits", Table(*parts.LIMITS), "Traffic over these limits is refused."),
    parts.PASSIVE_HEALTH,
    Field("MeshGateway", parts.MESH_GATEWAY, "How connections reach other datacenters and peers.", always=True),
    Field("BalanceOutboundConnections", _balance("outbound"), "Balance connections evenly across Envoy's threads."),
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
    Field("Overrides", Many(UPSTREAM), "Settings for individual upstreams."),
    Field("Defaults", UPSTREAM, "Settings for all upstreams."),
    rule=_upstreams,
)
_NO_ADDRESS = "Destination must contain at least one valid address"
_DESTINATION = Table(
    Field("Addresses", Many(NAME), "IP addresses or host names.", rule=_addresses, required=_NO_ADDRESS),
    Field(
        "Port", Number(0, 65535, "Invalid Port number {}"), "Port of the destination.", required="Invalid Port number 0"
    ),
)
SERVICE_DEFAULTS = Kind(
    "service-defaults",
    "A service's protocol, and the settings of its proxies.",
    Field("Protocol", PROTOCOL, "The service's protocol. Default: that of proxy-defaults, or tcp.", always=True),
    *_OF_PROXIES,
    Field("ExternalSNI", NAME, "TLS server name (SNI) for a service outside the mesh."),
    Field("UpstreamConfig", _UPSTREAMS, "Settings for this service's upstreams.", "1.10"),
    Field("Destination", _DESTINATION, "Location of a service that is not in the catalog.", "1.13"),
    Field("MaxInboundConnections", COUNT, "Maximum inbound connections per instance; 0: no limit.", "1.12"),
    Field("MaxRequestHeadersKB", Number(0, 8192), "Maximum size of a request's headers, in KiB.", "2.0", 60),
    Field("LocalConnectTimeoutMs", COUNT, "Timeout for connecting from the proxy to its application.", "1.13", 5000),
    Field(
        "LocalRequestTimeoutMs", COUNT, "Timeout for the application's response. Default: the caller's timeout.", "1.13"
    ),
    Field(
        "BalanceInboundConnections", _balance("inbound"), "Balance connections evenly across Envoy's threads.", "1.14"
    ),
    Field("RateLimits", Table(parts.INSTANCE_LEVEL), "Rate limits. See also the kind rate-limit.", "1.17"),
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


def _config(config: Json) -> Iterator[str]:
    if "bind_port" in config:
        yield "set bind_port in the service registration: here, all proxies on a host would bind the same port"
    if not re.fullmatch(r"[\w.:-]{0,255}", str(config.get("bind_address", ""))):
        yield "bind_address is not a valid address"
    protocol = config.get("protocol", "")
    if type(protocol) is not str or protocol.lower() not in ("", *PROTOCOL.words.split()):
        yield f'protocol "{protocol!s:.64}" is not supported; it may be tcp, http, http2, grpc'


ACCESS_LOGS = Table(
    Field("Enabled", SWITCH, "Log a line for each request or connection."),
    Field("DisableListenerLogs", SWITCH, "Do not log connections that the listener refuses immediately."),
    Field(
        "Type", Text("stdout stderr file", "invalid access log type: {}"), "Destination of the log.", default="stdout"
    ),
    Field("Path", TEXT, "Log file. Only its base name is used, inside the agent's `access_log_dir`."),
    Field("JSONFormat", TEXT, "A JSON object of Envoy format strings."),
    Field("TextFormat", TEXT, "An Envoy format string."),
    rule=access_log_errors,
    title="Access logs",
)
PROXY_DEFAULTS = Kind(
    "proxy-defaults",
    "Defaults for all proxies. A service-defaults entry or a service definition overrides them.",
    Field("Config", Opaque(), "Keys of `proxy.config`, such as `protocol`.", rule=_config, always=True),
    *_OF_PROXIES,
    Field("AccessLogs", ACCESS_LOGS, "Access logs. See also the kind telemetry.", "1.15"),
    Field("FailoverPolicy", parts.FAILOVER_POLICY, "Default for resolvers that set none.", "1.17"),
    Field(
        "NearestSites",
        SWITCH,
        "Services without a `Failover` of their own fail over to the federated datacenters, nearest first.",
        "Rostra",
    ),
    parts.LOCALITY,
    since="1.5",
    permissions=PUBLIC,
    only_name="global",
)

# -- mesh, exported-services ------------------------------------------------------------------------------------------

_TLS = parts.tls_block(
    Field("ECDHCurves", Many(Text("X25519MLKEM768 X25519 P-256 P-384 P-521")), "Key-exchange groups.", "2.1"),
    title="TLS of the mesh",
)
_SLASHES = "IMPLEMENTATION_SPECIFIC_DEFAULT KEEP_UNCHANGED REJECT_REQUEST UNESCAPE_AND_REDIRECT UNESCAPE_AND_FORWARD"
_NORMALIZATION = Table(
    Field("InsecureDisablePathNormalization", SWITCH, "Pass paths to the application without normalizing them."),
    Field("MergeSlashes", SWITCH, "`//` becomes `/`."),
    Field("PathWithEscapedSlashesAction", Text(_SLASHES), "How to handle `%2F` and `%5C` in paths."),
    Field(
        "HeadersWithUnderscoresAction", Text("ALLOW REJECT_REQUEST DROP_HEADER"), "How to handle header names with `_`."
    ),
)
_HTTP = Table(
    Field("SanitizeXForwardedClientCert", SWITCH, "Do not send `x-forwarded-client-cert` to applications."),
    Field(
        "Incoming",
        Table(Field("RequestNormalization", _NORMALIZATION, "Normalization of paths and headers.")),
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
            Field("MeshDestinationsOnly", SWITCH, "Block connections to destinations outside the mesh.", always=True)
        ),
        "For proxies in the mode `transparent`.",
        always=True,
    ),
    Field("AllowEnablingPermissiveMutualTLS", SWITCH, "Entries may set MutualTLSMode to `permissive`.", "1.16"),
    Field("ValidateClusters", SWITCH, "Envoy refuses routes to clusters that it does not know.", "1.17"),
    Field(
        "TLS",
        Table(Field("Incoming", _TLS, "For inbound traffic."), Field("Outgoing", _TLS, "For outbound traffic.")),
        "TLS settings of the proxies.",
    ),
    Field("HTTP", _HTTP, "Settings for HTTP services.", "1.12"),
    Field(
        "Peering",
        Table(Field("PeerThroughMeshGateways", SWITCH, "Links to peers use only mesh gateways.")),
        "Cluster peering settings.",
        "1.14",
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
    Field("Peer", NAME, "The name of a peering.", alias="PeerName"),
    Field("Partition", NAME, "Consul Enterprise only."),
    Field("SamenessGroup", NAME, "Consul Enterprise only."),
    rule=_consumer,
)
_EXPORTED = Table(
    needed("Name", NAME, "A service, or `*`."),
    *parts.TENANCY,
    needed("Consumers", Many(_CONSUMER), "Who may see the service."),
)
EXPORTED_SERVICES = Kind(
    "exported-services",
    "Which services each peer may see and call. The entry stays in its datacenter, and is never replicated.",
    Field("Services", Many(_EXPORTED, count_max=1024), "The exported services."),
    since="1.13",
    permissions=OF_MESH,
    only_name="default",
)
