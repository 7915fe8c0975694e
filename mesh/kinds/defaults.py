"""What holds for a service, for all proxies, and for the mesh as a whole."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

from rostra.mesh.fields import Block, Field, Json, Many, Number, Opaque, Text, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.kind import OF_MESH, OF_SERVICE, PUBLIC, Kind
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, PORT, PROTOCOL, SWITCH, TEXT, needed

_EXPOSED = Block(
    Field("ListenerPort", PORT, "Where it can be asked without a certificate."),
    Field("Path", TEXT, "The whole path.", rule=parts.absolute("Path")),
    Field("LocalPathPort", PORT, "Where the application answers it."),
    Field("Protocol", Text("http http2", case=str.lower), "Of that listener.", default="http"),
    Field("ParsedFromCheck", SWITCH, "It comes from a check.", always=True),
)
_EXPOSE = Block(
    Field("Checks", SWITCH, "The paths of the service's HTTP and gRPC checks."),
    Field("Paths", Many(_EXPOSED), "Further paths."),
    title="Exposed paths",
)
_TRANSPARENT = Block(
    Field("OutboundListenerPort", PORT, "To where connections are redirected.", default=15001),
    Field("DialedDirectly", SWITCH, "Others may dial single instances."),
    title="Transparent proxy",
)
_EXTENSION = Block(
    needed("Name", NAME, "Such as `builtin/lua`."),
    Field("Required", SWITCH, "A proxy gets no update to which it cannot be applied."),
    Field("Arguments", Opaque(), "Its settings."),
    Field("ConsulVersion", TEXT, "Only with these versions."),
    Field("EnvoyVersion", TEXT, "Only with these versions."),
    title="Envoy extension",
)
_OF_PROXIES = (
    Field("Mode", Text("direct transparent", 'Invalid Proxy Mode: "{}"'), "How traffic reaches the proxy.", "1.10"),
    Field("TransparentProxy", _TRANSPARENT, "For the mode `transparent`.", "1.10"),
    Field("MutualTLSMode", Text("strict permissive", 'Invalid MutualTLSMode "{}".'), "Whether TLS is a must.", "1.16"),
    Field("MeshGateway", parts.MESH_GATEWAY, "The way to other datacenters.", always=True),
    Field("Expose", _EXPOSE, "What can be asked from outside of the mesh.", always=True),
    Field("EnvoyExtensions", Many(_EXTENSION), "Changes to what Envoy is given.", "1.15"),
)

# -- service-defaults -------------------------------------------------------------------------------------------------


def _balance(name: str) -> Text:
    return Text("exact_balance", f"invalid value for balance_{name}_connections: {{}}")


UPSTREAM = Block(
    Field("Name", NAME, "The upstream; in Overrides only."),
    *parts.ELSEWHERE,
    Field("EnvoyListenerJSON", LONG_TEXT, "Replaces Envoy's listener."),
    Field("EnvoyClusterJSON", LONG_TEXT, "Replaces Envoy's cluster."),
    Field("Protocol", PROTOCOL, "In place of the upstream's own."),
    Field("ConnectTimeoutMs", COUNT, "In place of the resolver's ConnectTimeout."),
    Field("Limits", Block(*parts.LIMITS), "What is above them is refused."),
    parts.PASSIVE_HEALTH,
    Field("MeshGateway", parts.MESH_GATEWAY, "The way to other datacenters.", always=True),
    Field("BalanceOutboundConnections", _balance("outbound"), "Among Envoy's threads."),
    title="Upstream settings",
)


def _upstreams(config: Json) -> Iterator[str]:
    if "Name" in config.get("Defaults", ()):
        yield "error in upstream defaults: Name must be empty"
    names = [override.get("Name", "") for override in config.get("Overrides", ())]
    for name in names:
        if name in ("", "*"):
            problem = "Wildcard name is not supported" if name else "Name is required"
            yield f"error in upstream override for {name}: {problem}"
    for name in repeated(map(str.lower, filter(None, names))):
        yield f"error in upstream override for {name}: it is there twice"


def _addresses(addresses: tuple[str, ...]) -> Iterator[str]:
    for address in repeated(addresses):
        yield f"Duplicate address '{address}' is not allowed"
    for address in addresses:
        if not re.fullmatch(r"[A-Za-z0-9_.-]+|[0-9A-Fa-f:.]+", address):
            yield f"Destination address '{address}' is invalid: it is no IP address and no host name"


def _service_defaults(entry: Json) -> Iterator[str]:
    if "UpstreamConfig" in entry and "Destination" in entry:
        yield "UpstreamConfig and Destination are mutually exclusive for service defaults"


_UPSTREAMS = Block(
    Field("Overrides", Many(UPSTREAM), "For single upstreams."),
    Field("Defaults", UPSTREAM, "For all."),
    rule=_upstreams,
)
_NO_ADDRESS = "Destination must contain at least one valid address"
_DESTINATION = Block(
    Field("Addresses", Many(NAME), "IP addresses or host names.", rule=_addresses, required=_NO_ADDRESS),
    Field("Port", Number(0, 65535, "Invalid Port number {}"), "Its port.", required="Invalid Port number 0"),
)
SERVICE_DEFAULTS = Kind(
    "service-defaults",
    "What a service speaks, and how its proxies behave.",
    Field("Protocol", PROTOCOL, "Without it, that of proxy-defaults, or tcp.", always=True),
    *_OF_PROXIES,
    Field("ExternalSNI", NAME, "The name by which a service outside of the mesh is asked for."),
    Field("UpstreamConfig", _UPSTREAMS, "How this service calls others.", "1.10"),
    Field("Destination", _DESTINATION, "Where a service outside of the catalog is.", "1.13"),
    Field("MaxInboundConnections", COUNT, "For each instance; 0: no limit.", "1.12"),
    Field("MaxRequestHeadersKB", Number(0, 8192), "Of one request.", "2.0", 60),
    Field("LocalConnectTimeoutMs", COUNT, "From the proxy to its application.", "1.13", 5000),
    Field("LocalRequestTimeoutMs", COUNT, "For the application's answer; by default the caller decides.", "1.13"),
    Field("BalanceInboundConnections", _balance("inbound"), "Among Envoy's threads.", "1.14"),
    Field("RateLimits", Block(parts.INSTANCE_LEVEL), "See also the kind rate-limit.", "1.17"),
    since="1.5",
    rights=OF_SERVICE,
    rule=_service_defaults,
)

# -- proxy-defaults ---------------------------------------------------------------------------------------------------


def access_log_faults(logs: Json) -> Iterator[str]:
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
        yield "bind_port belongs into a registration: all proxies of a host would take this port"
    if not re.fullmatch(r"[\w.:-]{0,255}", str(config.get("bind_address", ""))):
        yield "bind_address is no address"
    protocol = config.get("protocol", "")
    if type(protocol) is not str or protocol.lower() not in ("", *PROTOCOL.words.split()):
        yield f'protocol "{protocol!s:.64}" is not supported; it may be tcp, http, http2, grpc'


ACCESS_LOGS = Block(
    Field("Enabled", SWITCH, "A line for each request or connection."),
    Field("DisableListenerLogs", SWITCH, "None for connections that are refused at once."),
    Field("Type", Text("stdout stderr file", "invalid access log type: {}"), "Where to.", default="stdout"),
    Field("Path", TEXT, "The file. Only its name counts: it is in the agent's `access_log_dir`."),
    Field("JSONFormat", TEXT, "An object of Envoy's format strings."),
    Field("TextFormat", TEXT, "A format string of Envoy."),
    rule=access_log_faults,
    title="Access logs",
)
PROXY_DEFAULTS = Kind(
    "proxy-defaults",
    "What holds for all proxies, unless a service or a registration says otherwise.",
    Field("Config", Opaque(), "Keys of `proxy.config`, such as `protocol`.", rule=_config, always=True),
    *_OF_PROXIES,
    Field("AccessLogs", ACCESS_LOGS, "See also the kind telemetry.", "1.15"),
    Field("FailoverPolicy", parts.FAILOVER_POLICY, "For resolvers that name none.", "1.17"),
    parts.LOCALITY,
    since="1.5",
    rights=PUBLIC,
    only_name="global",
)

# -- mesh, exported-services ------------------------------------------------------------------------------------------

_TLS = parts.tls_block(
    Field("ECDHCurves", Many(Text("X25519MLKEM768 X25519 P-256 P-384 P-521")), "For the exchange of keys.", "2.1"),
    title="TLS of the mesh",
)
_SLASHES = "IMPLEMENTATION_SPECIFIC_DEFAULT KEEP_UNCHANGED REJECT_REQUEST UNESCAPE_AND_REDIRECT UNESCAPE_AND_FORWARD"
_NORMALIZATION = Block(
    Field("InsecureDisablePathNormalization", SWITCH, "Paths reach the application as they came."),
    Field("MergeSlashes", SWITCH, "`//` becomes `/`."),
    Field("PathWithEscapedSlashesAction", Text(_SLASHES), "For `%2F` and `%5C`."),
    Field("HeadersWithUnderscoresAction", Text("ALLOW REJECT_REQUEST DROP_HEADER"), "For such names."),
)
_HTTP = Block(
    Field("SanitizeXForwardedClientCert", SWITCH, "Applications are not told their caller's certificate."),
    Field(
        "Incoming", Block(Field("RequestNormalization", _NORMALIZATION, "Of paths and headers.")), "Inbound.", "1.20"
    ),
)
MESH = Kind(
    "mesh",
    "What holds for the whole mesh, and no service can change.",
    Field(
        "TransparentProxy",
        Block(Field("MeshDestinationsOnly", SWITCH, "Nothing else can be reached.", always=True)),
        "For proxies in the mode `transparent`.",
        always=True,
    ),
    Field("AllowEnablingPermissiveMutualTLS", SWITCH, "Entries may set MutualTLSMode to `permissive`.", "1.16"),
    Field("ValidateClusters", SWITCH, "Envoy refuses routes to clusters that it does not know.", "1.17"),
    Field("TLS", Block(Field("Incoming", _TLS, "Inbound."), Field("Outgoing", _TLS, "Outbound.")), "Of proxies."),
    Field("HTTP", _HTTP, "For services that speak HTTP.", "1.12"),
    Field("Peering", Block(Field("PeerThroughMeshGateways", SWITCH, "Also the servers.")), "For peers.", "1.14"),
    since="1.10",
    rights=PUBLIC,
    only_name="mesh",
)


def _consumer(consumer: Json) -> Iterator[str]:
    yield from parts.exactly_one("Peer Partition SamenessGroup")(consumer)
    if "*" in consumer.values():
        yield "exporting to all is not supported: name each consumer"


_CONSUMER = Block(
    Field("Peer", NAME, "Another cluster.", alias="PeerName"),
    Field("Partition", NAME, "Of Consul Enterprise."),
    Field("SamenessGroup", NAME, "Of Consul Enterprise."),
    rule=_consumer,
)
_EXPORTED = Block(
    needed("Name", NAME, "A service, or `*`."), *parts.TENANCY, needed("Consumers", Many(_CONSUMER), "Who may see it.")
)
EXPORTED_SERVICES = Kind(
    "exported-services",
    "Which services other clusters may see.",
    Field("Services", Many(_EXPORTED, count_max=1024), "Each with its consumers."),
    since="1.13",
    rights=OF_MESH,
    only_name="default",
    is_obeyed=False,
)
