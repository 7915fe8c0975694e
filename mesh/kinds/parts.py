"""Field types, tables and validation rules that several kinds of entries share."""

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

from rostra.acl.headers import ascii_host
from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.mesh.fields import (
    Cursor,
    Duration,
    Field,
    Json,
    Many,
    MapOf,
    Number,
    Pattern,
    Rule,
    Subfield,
    Switch,
    Table,
    Text,
    Type,
    repeated,
)
from rostra.mesh.support import (
    ALL_PROXIES,
    AS_BLOCK,
    CALLERS,
    CONTROL_PLANE,
    ENVOY_SIDECARS,
    ENVOYS,
    HTTP,
    NO_PROXY,
    RECEIVERS,
    Case,
    Support,
    no_effect,
    protective,
)
from rostra.wire.values.ciphers import CIPHERS
from rostra.wire.values.durations import format_duration

HTTP_PROTOCOLS = ("http", "http2", "grpc")
METHODS = "GET HEAD POST PUT PATCH DELETE CONNECT OPTIONS TRACE"


class _Name(Text):
    """A name. It must be printable, because names end up in logs, certificates and terminals."""

    def read(self, given: object, at: Cursor) -> Any:
        name = super().read(given, at)
        return at.wrong_type("a printable name", name) if name and not name.isprintable() else name


class _Default(Text):
    """A namespace or partition. It accepts only "default", which clients send when the field is unset."""

    def read(self, given: object, at: Cursor) -> Any:
        if given not in ("", "default"):
            at.wrong_type(f'"default" ({str(at.path[-1]).lower()}s are a consul enterprise feature)', given)
        return ""


def _percent_encoded(path: str) -> str:
    return re.sub(r"[^\x00-\x7f]+", lambda text: quote(text[0]), path) if path.isprintable() else path


TEXT = Text()
LONG_TEXT = Text(chars_max=64 << 10)
NAME = _Name(chars_max=255)
#: These two are stored in ASCII, the only form that earlier releases accept.
HOST = _Name(chars_max=255, case=ascii_host)
NEW_PATH = Text(case=_percent_encoded)
SWITCH = Switch()
COUNT = Number()
PORT = Number(0, 65535)
PERCENT = Number(0, 100)
SHARE = Number(0, 100, digits=4)
DURATION = Duration()
TIMEOUT = Duration(negative="")
PROTOCOL = Text("tcp http http2 grpc", 'protocol "{}" is not supported', str.lower)

TENANCY = (
    Field("Namespace", _Default("default"), "There is one namespace.", support=CONTROL_PLANE),
    Field("Partition", _Default("default"), "There is one partition.", support=CONTROL_PLANE),
)


def is_name(text: str) -> bool:
    """Return whether the type NAME accepts this text."""
    return len(text) <= NAME.chars_max and text.isprintable()


def can_be_service(name: str) -> bool:
    """Return whether the name can be the service in a SPIFFE ID."""
    try:
        return name != "*" and bool(ServiceIdentity("mesh.consul", "dc1", name).uri)
    except BadIdentity:
        return False


def needed(name: str, type: Type, help: str, support: Support | None = None) -> Field:
    """Make a required field."""
    return Field(name, type, help, required=f"{name} is required", support=support)


def how_many(value: Json, names: str) -> int:
    """Count how many of the space-separated fields are set."""
    return sum(name in value for name in names.split())


def exactly_one(names: str, message: str = "") -> Rule:
    message = message or f"must set exactly one of: {', '.join(names.split())}"
    return lambda value: () if how_many(value, names) == 1 else (message,)


SAMENESS_GROUP = Subfield(
    "SamenessGroup",
    NAME,
    "Refused: Consul Enterprise only.",
    rule=lambda _: ["SamenessGroup is a Consul Enterprise feature: name each Peer instead"],
)
IN_A_PEER = (*TENANCY, Subfield("Peer", NAME, "The peer that exports the service.", "1.14"), SAMENESS_GROUP)

MESH_GATEWAY = Table(
    Subfield(
        "Mode",
        Text("none local remote", 'Invalid Mesh Gateway Mode: "{}"'),
        "`none` dials the instances, `remote` their site's gateways, and `local` this site's gateways. Default: the "
        "instances and then the gateways, or only the gateways if the other site's have a separate `wan` address."
        " A site whose gateways all dial out is always reached as with `local`.",
    ),
    title="Mesh gateway",
)
LOCALITY = Field(
    "PrioritizeByLocality",
    Table(Subfield("Mode", Text("none failover"), "`failover` prefers the nearest healthy instances.")),
    "Whether callers prefer instances in their own zone and region.",
    "1.17",
    support=Support(CALLERS & ENVOYS),
)
FAILOVER_POLICY = Table(
    Subfield("Mode", Text("sequential order-by-locality"), "`order-by-locality` has no effect.", default="sequential"),
    Subfield("Regions", Many(NAME), "Has no effect."),
    title="Failover policy",
)
FAILOVER_POLICY_SUPPORT = Support(
    NO_PROXY,
    instead="list the targets in order, or use NearestSites",
    cases=(Case("sequential", lambda policy: policy == {"Mode": "sequential"}, Support(CALLERS)),),
)

# Declarations of the fields that registrations have too.
MODE_SUPPORT = Support(
    ALL_PROXIES,
    cases=(Case("transparent", lambda mode: mode == "transparent", Support(ENVOY_SIDECARS, moves=True)),),
)
TRANSPARENT_SUPPORT = Support(ENVOY_SIDECARS, instead='use a sidecar with Mode = "transparent"')
DIALED_DIRECTLY_SUPPORT = no_effect("call the service's virtual address")
EXPOSE_SUPPORT = Support(ENVOY_SIDECARS, moves=True)

# -- HTTP -------------------------------------------------------------------------------------------------------------

ROUTE_DEFAULTS = "RouteDefaults"
#: RFC 9110, 5.6.2.
_TOKEN = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")


def one_line(text: str) -> Iterator[str]:
    """Reject control characters in text that goes into an HTTP request line or header."""
    if re.search(r"[\x00-\x08\x0a-\x1f\x7f]", text):
        yield f"{text[:64]!r} has a control character"


def new_path(path: str) -> Iterator[str]:
    if not re.fullmatch(r"/[!-~]*", path):
        yield f"{path[:64]!r} is not a valid path: begin it with /, and percent-encode spaces and control characters"


def header_name(name: str) -> Iterator[str]:
    if not _TOKEN.fullmatch(name.removeprefix(":")):
        yield f"{name[:64]!r} is not a valid header name"


def is_changeable(header: str) -> bool:
    """Return whether Envoy lets a route set or remove this header."""
    return not header.startswith(":") and header.lower() != "host"


def _changeable(headers: Json | tuple[str, ...]) -> Iterator[str]:
    for name in headers:
        yield from header_name(name)
        if not is_changeable(name):
            yield f'the header "{name[:64]}" cannot be changed'
        yield from one_line(headers[name]) if isinstance(headers, dict) else ()


def tries_fit(retries: Json, timeouts: Json) -> Iterator[str]:
    """Require PerTryTimeout to be shorter than RequestTimeout, so that there is time for a retry."""
    each = retries.get("PerTryTimeout", 0)
    whole = timeouts.get("RequestTimeout", 0)
    if each and not whole:  # otherwise a resolver's timeout would apply, which can change later
        yield "PerTryTimeout requires a RequestTimeout, which limits all attempts together"
    if 0 < whole <= each:
        tries = retries.get("NumRetries", 1) + 1
        yield (
            f"PerTryTimeout must be shorter than the RequestTimeout of {format_duration(whole)}: "
            f"{tries} tries of {format_duration(each)} take {format_duration(tries * each)}"
        )


HEADER_CHANGES = Table(
    Subfield("Add", MapOf(TEXT), "Headers to append, keeping existing values.", rule=_changeable),
    Subfield("Set", MapOf(TEXT), "Headers to set, replacing existing values.", rule=_changeable),
    Subfield("Remove", Many(TEXT), "Names of headers to remove.", rule=_changeable),
    title="Header changes",
)
HEADERS = (
    Field("RequestHeaders", HEADER_CHANGES, "Changes to each request.", "1.11", support=Support(HTTP)),
    Field("ResponseHeaders", HEADER_CHANGES, "Changes to each response.", "1.11", support=Support(HTTP)),
)
_CONDITIONS = (
    "5xx gateway-error reset connect-failure envoy-ratelimited retriable-4xx refused-stream cancelled "
    "deadline-exceeded internal resource-exhausted unavailable"
)
TIMEOUTS = (
    Subfield(
        "RequestTimeout",
        TIMEOUT,
        "Timeout of a request, including retries, until the last byte of the response. Negative: none. If it is unset, "
        "that of the resolver, service-defaults or proxy-defaults applies, in this order, or else none.",
    ),
    Subfield(
        "IdleTimeout",
        TIMEOUT,
        "Timeout while a request transfers no data. Negative: none. If it is unset, that of service-defaults or "
        "proxy-defaults applies, or else none in a sidecar and one hour at a gateway.",
    ),
)
RETRIES = (
    Subfield("NumRetries", COUNT, "Maximum number of retries. 0 disables retries.", keeps_zero=True),
    Subfield("RetryOnConnectFailure", SWITCH, "Failed connections are retried even without it."),
    Subfield(
        "RetryOn", Many(Text(_CONDITIONS, 'contains an invalid retry condition: "{}"')), "Retry on these conditions."
    ),
    Subfield("RetryOnStatusCodes", Many(Number(100, 599)), "Retry on these HTTP status codes."),
    Subfield(
        "PerTryTimeout",
        DURATION,
        "Retry if the response has not started within this time. Requires RequestTimeout.",
        "Rostra",
    ),
)


def absolute(name: str) -> Rule:
    return lambda path: () if path.startswith("/") else (f"{name} doesn't start with '/': \"{path}\"",)


PATHS = (
    Subfield("PathExact", TEXT, "The exact path.", rule=absolute("PathExact")),
    Subfield("PathPrefix", TEXT, "A prefix of the path.", rule=absolute("PathPrefix")),
    Subfield("PathRegex", Pattern(), "Must match the whole path."),
)
METHOD_LIST = Subfield(
    "Methods",
    Many(Text(METHODS, 'Methods contains an invalid method "{}"', str.upper)),
    "HTTP methods to match. Default: all. HTTP listeners do not forward `CONNECT` requests.",
    rule=lambda methods: (f'Methods contains "{method}" more than once' for method in repeated(methods)),
)
#: Envoy accepts at most 1,024 bytes.
NAMED = Subfield(
    "Name", Text(chars_max=256), "Name to look for.", rule=one_line, required="missing required Name field"
)
_PRESENT = Subfield("Present", SWITCH, "Matches if it is present, with any value.")
_EXACT = Subfield("Exact", TEXT, "The exact value.")
_REGEX = Subfield("Regex", Pattern(), "Must match the whole value.")
HEADER_TESTS = (
    NAMED,
    _PRESENT,
    _EXACT,
    Subfield("Prefix", TEXT, "A prefix of the value."),
    Subfield("Suffix", TEXT, "A suffix of the value."),
    _REGEX,
    Subfield("Invert", SWITCH, "Invert the condition."),
)


def one_path(match: Json) -> Iterator[str]:
    if how_many(match, "PathExact PathPrefix PathRegex") > 1:
        yield "should only contain at most one of PathExact, PathPrefix, or PathRegex"


_HEADER = Table(
    *HEADER_TESTS,
    rule=exactly_one(
        "Present Exact Prefix Suffix Regex", "should only contain one of Present, Exact, Prefix, Suffix, or Regex"
    ),
)
_PARAMETER = Table(
    *(NAMED, _PRESENT, _EXACT, _REGEX),
    rule=exactly_one("Present Exact Regex", "should only contain one of Present, Exact, or Regex"),
)
_HTTP_MATCH = Table(
    *PATHS,
    Subfield("CaseInsensitive", SWITCH, "PathExact and PathPrefix ignore case.", "1.17"),
    Subfield("Header", Many(_HEADER, "Header[{}] "), "All of these conditions must match."),
    Subfield("QueryParam", Many(_PARAMETER, "QueryParam[{}] "), "All of these conditions must match."),
    METHOD_LIST,
    rule=one_path,
    title="HTTP match",
)
MATCH = Subfield(
    "Match",
    Table(Subfield("HTTP", _HTTP_MATCH, "Conditions on the request. All must match.")),
    "The requests to match. Default: all.",
)

# -- limits -----------------------------------------------------------------------------------------------------------


def _limit(name: str, words: str, help: str, support: Support) -> Field:
    return Field(
        name,
        Number(message=f"max {words} cannot be negative, nor above 4294967295"),
        help,
        keeps_zero=True,
        support=support,
    )


def _percentage(name: str, spelled: str, help: str, default: int) -> Field:
    message = f"passive health check {spelled} must be a percentage between 0 and 100"
    return Subfield(name, Number(0, 100, message), help, default=default, keeps_zero=True)


def _time(spelled: str) -> Duration:
    return Duration(f"passive health check {spelled} cannot be negative", as_number=True)


LIMITS = (
    _limit("MaxConnections", "connections", "Maximum open connections per proxy; 0: no limit.", AS_BLOCK),
    _limit("MaxPendingRequests", "pending requests", "Maximum requests waiting for a connection.", Support(ENVOYS)),
    _limit("MaxConcurrentRequests", "concurrent requests", "Maximum active requests.", Support(HTTP)),
    Field(
        "RetryBudgetPercent",
        PERCENT,
        "Maximum percentage of active requests that are retries. 32 retries are always allowed.",
        "Rostra",
        20,
        keeps_zero=True,
        support=Support(HTTP),
    ),
)
PASSIVE_HEALTH = Subfield(
    "PassiveHealthCheck",
    Table(
        Field(
            "Interval",
            _time("interval"),
            "Interval between ejection checks. Default for other sites: `2s`.",
            default="10s",
            support=Support(ENVOYS),
        ),
        Subfield(
            "MaxFailures",
            COUNT,
            "Consecutive failures that eject an instance. With targets at other sites, Envoy's default for failed "
            "connections is 1 there, and 2 locally for HTTP.",
            default=5,
        ),
        _percentage(
            "EnforcingConsecutive5xx",
            "enforcing_consecutive_5xx",
            "Probability, in percent, that these failures cause an ejection.",
            100,
        ),
        _percentage(
            "MaxEjectionPercent",
            "max_ejection_percent",
            "Maximum percentage of ejected instances (default with "
            "Envoy: 50, or 100 with two instances, localities, failover or other sites)."
            " One can be ejected despite this limit, but the built-in"
            " proxy never ejects the last.",
            10,
        ),
        Subfield(
            "BaseEjectionTime",
            _time("base_ejection_time"),
            "Duration of the first ejection. Later ones grow up to 5 minutes. Envoy's default for other sites: `10s`.",
            default="30s",
        ),
        Field(
            "Consecutive5xx",
            COUNT,
            "Consecutive 5xx responses that eject an instance. It overrides `MaxFailures`, except for failed "
            "connections with targets at other sites. 0: they eject none.",
            "2.1",
            keeps_zero=True,
            guards_zero=False,
            support=Support(ENVOYS),
        ),
        Field(
            "ConsecutiveGatewayFailure",
            COUNT,
            "Consecutive 502, 503 or 504 responses that eject an instance. Requires "
            "EnforcingConsecutiveGatewayFailure. 0: they eject none.",
            "2.1",
            keeps_zero=True,
            guards_zero=False,
            support=Support(ENVOYS),
        ),
        Field(
            "EnforcingConsecutiveGatewayFailure",
            PERCENT,
            "Probability, in percent, that those responses cause an ejection.",
            "2.1",
            keeps_zero=True,
            guards_zero=False,
            support=Support(ENVOYS),
        ),
        title="Passive health check",
    ),
    "When to eject a failing instance temporarily.",
)
RATE_SUPPORT = Support(
    HTTP, protects=ALL_PROXIES, instead='let Envoy serve it with Protocol = "http", or use MaxInboundConnections'
)
_BURST = Subfield("RequestsMaxBurst", COUNT, "Maximum burst. Default: RequestsPerSecond.")
_RATED_ROUTE = Table(
    *PATHS,
    Subfield("Header", Many(_HEADER, "Header[{}] ", 8), "All of these conditions must match.", "Rostra"),
    needed("RequestsPerSecond", COUNT, "Maximum rate per instance.", AS_BLOCK),
    _BURST,
    rule=exactly_one("PathExact PathPrefix PathRegex"),
    title="Rate of a path",
)
RATE = (
    Subfield("RequestsPerSecond", COUNT, "Maximum rate per instance."),
    _BURST,
    Subfield(
        "Routes",
        Many(_RATED_ROUTE, count_max=32),
        "Limits for specific paths. The first match applies instead of the rate above.",
    ),
)
INSTANCE_LEVEL = Field(
    "InstanceLevel", Table(*RATE, title="Rate"), "Limit for all callers together.", support=RATE_SUPPORT
)

# -- TLS --------------------------------------------------------------------------------------------------------------

_TLS_VERSION = Text("TLS_AUTO TLSv1_0 TLSv1_1 TLSv1_2 TLSv1_3")
_TLS_SUPPORT = protective(CALLERS | RECEIVERS)


def tls_block(*more: Field, prefix: str = "TLS", title: str = "", support: Support = _TLS_SUPPORT) -> Table:
    """Make a table of TLS versions and cipher suites. The version fields start with `prefix`."""

    def rule(tls: Json) -> Iterator[str]:
        low, high = (tls.get(prefix + end, "TLS_AUTO") for end in ("MinVersion", "MaxVersion"))
        low = low.replace("TLS_AUTO", "TLSv1_2")
        if high != "TLS_AUTO" and high < low:
            yield f"configuring max version {high} less than the configured min version {low} is invalid"
        if low == "TLSv1_3" and "CipherSuites" in tls:
            yield "configuring CipherSuites is only applicable to connections negotiated with TLS 1.2 or earlier"

    return Table(
        *more,
        Field(prefix + "MinVersion", _TLS_VERSION, "Minimum TLS version.", support=support),
        Field(prefix + "MaxVersion", _TLS_VERSION, "Maximum TLS version.", support=support),
        Field(
            "CipherSuites",
            Many(Text(" ".join(CIPHERS), 'unsupported cipher suite "{}"')),
            "Cipher suites for TLS 1.2 and older.",
            support=support,
        ),
        rule=rule,
        title=title,
    )
