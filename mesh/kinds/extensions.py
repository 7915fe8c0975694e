"""The field `EnvoyExtensions`, and the arguments of `builtin/ext-authz` and `builtin/lua`.

Servers store `Arguments` without looking at them, as earlier releases did. Agents decode them with `read_extension`.
"""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from rostra.mesh.fields import (
    Cursor,
    Decoder,
    Duration,
    Field,
    Json,
    Many,
    Number,
    Opaque,
    Path,
    Pattern,
    Subfield,
    Table,
    Text,
)
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.parts import NAME, SWITCH, TEXT, exactly_one, needed
from rostra.mesh.support import (
    ALL_PROXIES,
    API_GATEWAYS,
    AS_BLOCK,
    ENVOY_SIDECARS,
    HTTP,
    NO_PROXY,
    Case,
    Support,
    no_effect,
)
from rostra.wire.values.durations import SECOND

EXT_AUTHZ = "builtin/ext-authz"
LUA = "builtin/lua"
#: The listeners that an extension modifies: a sidecar's public listener, those of its upstreams, or an API gateway's.
INBOUND = "inbound"
OUTBOUND = "outbound"
API_GATEWAY = "api-gateway"

_LOOPBACK = re.compile(r"(?:[a-zA-Z]+://)?(localhost|127\.0\.0\.1|\[::1\]|::1|):([1-9][0-9]{0,4})")


def _on_loopback(uri: str) -> Iterator[str]:
    if not (found := _LOOPBACK.fullmatch(uri)) or int(found[2]) > 65535:
        yield "URI must be localhost:PORT, 127.0.0.1:PORT or [::1]:PORT; name any other server as a Service"


def _service_name(name: str) -> Iterator[str]:
    if not parts.can_be_service(name):
        yield f'"{name}" cannot be the name of a service in the mesh'


def _filter_named(options: Json) -> Iterator[str]:
    if options.get("Location", "").endswith("Match") and "FilterName" not in options:
        yield f"Location {options['Location']} needs a FilterName"


_PROXY_TYPE = Field("ProxyType", Text(f"connect-proxy {API_GATEWAY}"))
_DIRECTION = Text(f"{INBOUND} {OUTBOUND}")
_SERVICE = Table(Field("Name", NAME, required="Name is required", rule=_service_name), parts.TENANCY)
_TARGET = Table(
    Field("Service", _SERVICE),
    Field("URI", TEXT, rule=_on_loopback),
    Field("Timeout", Duration()),
    rule=exactly_one("Service URI"),
)
_HEADERS = Many(
    Table(
        Field("Key", TEXT, required="Key is required", rule=parts.header_name),
        Field("Value", TEXT, rule=parts.one_line),
    )
)
_MATCHERS = Many(
    Table(
        *(Field(name, TEXT) for name in ("Contains", "Exact", "Prefix", "Suffix")),
        Field("SafeRegex", Pattern()),
        Field("IgnoreCase", SWITCH),
        rule=exactly_one("Contains Exact Prefix Suffix SafeRegex"),
    )
)
_RESPONSE = Table(
    Field("AllowedUpstreamHeaders", _MATCHERS),
    Field("AllowedUpstreamHeadersToAppend", _MATCHERS),
    Field("AllowedClientHeaders", _MATCHERS),
    Field("AllowedClientHeadersOnSuccess", _MATCHERS),
    Field("DynamicMetadataFromHeaders", _MATCHERS),
)
_HTTP_SERVICE = Table(
    needed("Target", _TARGET, ""),
    Field("Timeout", Duration()),
    Field("PathPrefix", TEXT, rule=parts.new_path),
    Field("AuthorizationRequest", Table(Field("AllowedHeaders", _MATCHERS), Field("HeadersToAdd", _HEADERS))),
    Field("AuthorizationResponse", _RESPONSE),
)
_GRPC_SERVICE = Table(
    needed("Target", _TARGET, ""),
    Field("Timeout", Duration()),
    Field("Authority", NAME),
    Field("InitialMetadata", _HEADERS),
)
_BODY = Table(
    needed("MaxRequestBytes", Number(0, 16 << 20), ""),
    Field("AllowPartialMessage", SWITCH),
    Field("PackAsBytes", SWITCH),
)
#: The error statuses that Envoy's API can name.
_STATUSES = {*range(400, 418), 421, 422, 423, 424, 426, 428, 429, 431, *range(500, 509), 510, 511}


def _error_status(status: int) -> Iterator[str]:
    if status not in _STATUSES:
        yield f"StatusOnError must be a standard 4xx or 5xx status, not {status}"


_CONFIG = Table(
    Field("GrpcService", _GRPC_SERVICE),
    Field("HttpService", _HTTP_SERVICE),
    Field("BootstrapMetadataLabelsKey", NAME),
    Field("AllowedHeaders", _MATCHERS),
    Field("DisallowedHeaders", _MATCHERS),
    Field("FailureModeAllow", SWITCH),
    Field("ClearRouteCache", SWITCH),
    Field("IncludePeerCertificate", SWITCH),
    Field("MetadataContextNamespaces", Many(NAME)),
    Field("StatPrefix", NAME),
    Field("StatusOnError", Number(), rule=_error_status),
    Field("WithRequestBody", _BODY),
    rule=exactly_one("GrpcService HttpService"),
)
_LOCATION = Text("First Last BeforeFirstMatch AfterFirstMatch BeforeLastMatch AfterLastMatch")
_ARGUMENTS = {
    EXT_AUTHZ: Table(
        _PROXY_TYPE,
        Field("ListenerType", _DIRECTION),
        Field("InsertOptions", Table(Field("Location", _LOCATION), Field("FilterName", NAME), rule=_filter_named)),
        needed("Config", _CONFIG, ""),
    ),
    LUA: Table(_PROXY_TYPE, needed("Listener", _DIRECTION, ""), needed("Script", Text(chars_max=65536), "")),
}


class Authorizer(NamedTuple):
    """An authorization server: a service of the mesh, or else a loopback address."""

    protocol: str
    timeout_ns: int
    path_prefix: str
    service: str = ""
    host: str = ""
    port: int = 0


class Extension(NamedTuple):
    """A supported extension with valid, decoded arguments."""

    name: str
    is_required: bool
    arguments: Json
    #: It comes from proxy-defaults.
    is_default: bool = False

    @property
    def listeners(self) -> str:
        if self.arguments.get("ProxyType") == API_GATEWAY:
            return API_GATEWAY
        return str(self.arguments.get("Listener") or self.arguments.get("ListenerType", INBOUND))

    @property
    def authorizer(self) -> Authorizer | None:
        if self.name != EXT_AUTHZ:
            return None
        config = self.arguments["Config"]
        given = config.get("GrpcService") or config["HttpService"]
        target = given["Target"]
        protocol = "grpc" if "GrpcService" in config else "http"
        timeout_ns = given.get("Timeout") or target.get("Timeout", SECOND)
        found = Authorizer(protocol, timeout_ns, given.get("PathPrefix", ""))
        if "Service" in target:
            return found._replace(service=target["Service"]["Name"])
        host, _, port = target["URI"].rpartition(":")
        return found._replace(host=host.rpartition("/")[2].strip("[]") or "127.0.0.1", port=int(port))

    @property
    def fails_closed(self) -> bool:
        """Whether a call is refused if the script or the authorization server fails."""
        return "FailureModeAllow" not in self.arguments["Config"] if self.name == EXT_AUTHZ else self.is_required

    @property
    def is_protective(self) -> bool:
        return self.is_required or self.fails_closed

    @property
    def closes_tcp(self) -> bool:
        """Whether a TCP listener must serve nobody, because it cannot run this extension.

        An extension that covers many listeners may be meant only for those with HTTP. A script always is, because it
        needs `Required` to fail closed. Authorization is, unless it has `Required`.
        """
        if "GrpcService" in self.arguments.get("Config", ()):
            return False
        is_of_one_listener = self.listeners == INBOUND and not self.is_default
        return self.is_protective if is_of_one_listener else self.is_required and self.name == EXT_AUTHZ

    @property
    def label(self) -> str:
        """The name of its case in the table of support."""
        if self.authorizer:
            variant = self.authorizer.protocol
        elif self.is_required:
            variant = "required"
        else:
            variant = "optional"
        return f"{self.name}, {variant}, {self.listeners}"


def read_extension(stored: Json) -> Extension:
    """Decode an item of `EnvoyExtensions`. Raises ValueError, which says what to change."""
    table = _ARGUMENTS.get(stored.get("Name", ""))
    if table is None:
        raise ValueError(f"use {EXT_AUTHZ} or {LUA}")
    decoder = Decoder([])
    arguments = table.read(stored.get("Arguments", {}), Cursor(decoder, ("Arguments",)))
    list(decoder.compile_patterns())
    if decoder.errors:
        raise ValueError("; ".join(map(str, decoder.errors[:3])))
    return Extension(stored["Name"], "Required" in stored, arguments)


def expressions_in(entry: Json) -> dict[str, Cursor]:
    """Return the regular expressions in the arguments of an entry's extensions, each with its position."""
    decoder = Decoder([])
    for i, stored in enumerate(entry.get("EnvoyExtensions", ())):
        if table := _ARGUMENTS.get(stored["Name"]):
            table.read(stored.get("Arguments", {}), Cursor(decoder, ("EnvoyExtensions", i, "Arguments")))
    return decoder.patterns


def extensions_in(entries: Iterable[Json]) -> tuple[Extension, ...]:
    """Return the extensions of these entries that can be applied. The table of support reports the others."""
    return tuple(
        one._replace(is_default=entry.get("Kind") == "proxy-defaults")
        for entry in entries
        for one in filter(None, map(_if_valid, entry.get("EnvoyExtensions", ())))
    )


def is_authorization(stored: Json) -> bool:
    """Return whether an item of `EnvoyExtensions` is meant to authorize calls, even if its name is misspelt."""
    return "auth" in stored["Name"].lower() or _if_valid(stored | {"Name": EXT_AUTHZ}) is not None


def _if_valid(stored: Json) -> Extension | None:
    try:
        return read_extension(stored)
    except ValueError:
        return None


def _why_invalid(entry: Json, path: Path) -> str:
    try:
        read_extension(entry["EnvoyExtensions"][path[1]])
    except ValueError as error:
        return str(error)
    return ""


def _is_required(stored: Json) -> bool:
    return "Required" in stored


def _why_no_sidecar(entry: Json, path: Path) -> str:
    if "Destination" not in entry:
        return ""
    return "a terminating gateway serves a Destination and runs no extensions, so give the callers an outbound one"


def _case(name: str, variant: str, listeners: str) -> Case:
    label = f"{name}, {variant}, {listeners}"

    def matches(stored: Json) -> bool:
        extension = _if_valid(stored)
        return extension is not None and extension.label == label

    is_at_gateway = listeners == API_GATEWAY
    proxies = API_GATEWAYS if is_at_gateway else ENVOY_SIDECARS
    protocol = {"grpc": "", "http": ' with Protocol = "http" (TCP needs a GrpcService)'}.get(
        variant, ' with Protocol = "http"'
    )
    where = "an API gateway" if is_at_gateway else "a sidecar's Envoy"
    at_gateway = "" if is_at_gateway else f'; an API gateway needs ProxyType = "{API_GATEWAY}"'
    if variant == "optional":
        protects = NO_PROXY
    elif is_at_gateway:
        protects = API_GATEWAYS
    else:
        protects = ALL_PROXIES
    support = Support(
        proxies if variant == "grpc" else proxies & HTTP,
        moves=variant == "grpc" and not is_at_gateway,
        protects=protects,
        is_required=_is_required,
        instead=f"with this ProxyType, it needs {where}{protocol}{at_gateway}",
        obstacle=_why_no_sidecar,
        listeners="upstreams" if listeners == OUTBOUND else "",
    )
    return Case(label, matches, support)


CASES = {
    case.label: case
    for name, variant in ((EXT_AUTHZ, "grpc"), (EXT_AUTHZ, "http"), (LUA, "required"), (LUA, "optional"))
    for case in (_case(name, variant, listeners) for listeners in (INBOUND, OUTBOUND, API_GATEWAY))
}
_INSTEAD = f"use {EXT_AUTHZ} or {LUA}, with valid arguments"
_UNUSABLE = Case(
    "other, required",
    lambda stored: "Required" in stored or stored.get("Name") == EXT_AUTHZ,
    Support(NO_PROXY, protects=ALL_PROXIES, is_required=_is_required, instead=_INSTEAD, obstacle=_why_invalid),
)
_ANY_VERSION = no_effect("remove it: the extension applies with every version")
_EXTENSION = Table(
    needed("Name", NAME, f"`{EXT_AUTHZ}` or `{LUA}`.", AS_BLOCK),
    Subfield(
        "Required",
        SWITCH,
        "Refuse the entry if the extension is invalid, and fail closed if its script cannot run. "
        "`builtin/ext-authz` behaves so in either case. "
        "[TCP listeners](envoy-extensions.md#tcp-listeners) can close if an extension needs HTTP.",
    ),
    Subfield("Arguments", Opaque(), "[Settings of the extension](envoy-extensions.md)."),
    Field("ConsulVersion", TEXT, "Only with these versions.", support=_ANY_VERSION),
    Field("EnvoyVersion", TEXT, "Only with these versions.", support=_ANY_VERSION),
    title="Envoy extension",
)
ENVOY_EXTENSIONS = Field(
    "EnvoyExtensions",
    Many(_EXTENSION),
    "External authorization and Lua scripts. Those of proxy-defaults come first.",
    "1.15",
    support=Support(NO_PROXY, instead=_INSTEAD, obstacle=_why_invalid, cases=(*CASES.values(), _UNUSABLE)),
)
