"""The kinds service-intentions (L4 and L7 authorization) and jwt-provider."""

import base64
import re
from collections.abc import Iterator
from typing import Any

from rostra.acl.intention import ANY, KEEP, precedence
from rostra.acl.intention_marks import qualified, split_source
from rostra.acl.permission import HttpIntention, connection_action
from rostra.mesh.fields import Cursor, Duration, Field, Json, Many, Subfield, Table, Text, Unread
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.kind import OF_MESH, Kind
from rostra.mesh.kinds.parts import COUNT, LONG_TEXT, NAME, SWITCH, TEXT, exactly_one, how_many, needed
from rostra.mesh.support import (
    ALL_PROXIES,
    AS_BLOCK,
    HTTP,
    NO_PROXY,
    RECEIVERS,
    Case,
    Proxy,
    Support,
    no_effect,
    protective,
)
from rostra.wire.values.durations import HOUR, MILLISECOND, format_duration, parse_duration

#: Limited because each source stores a copy of the entry's JWT requirement.
SOURCES_MAX = 2048
_JWT_CHARS_MAX = 2048
_JWT_COPIES_CHARS_MAX = 256 << 10
_NO_ACTION = "Action must be set to 'allow' or 'deny'"
_ACTION = Text("allow deny", _NO_ACTION)
_OF_REQUESTS = Support(RECEIVERS & HTTP, denies=RECEIVERS & ~HTTP, protects=RECEIVERS)
#: The proxies that verify JWTs.
_VERIFIERS = (RECEIVERS & HTTP) | Proxy.API_HTTP


def intentions_of(entry: Json) -> list[HttpIntention]:
    """Return one intention for each source of a service-intentions entry."""
    found = []
    for source in entry["Sources"]:
        action = source.get("Action", "")
        permissions = source.get("Permissions", ())
        jwt = entry.get("JWT", {}) if action != "deny" else {}
        one = HttpIntention(source["Name"], entry["Name"], connection_action(action, jwt), permissions, jwt)
        if "Peer" in source:
            one = one._replace(peer=source["Peer"], drain_ms=drain_ms(source.get("OpenConnections", "")))
        found.append(one)
    return found


def with_sources(entry: Json | None, *, of_peers: bool) -> Json | None:
    """Return a service-intentions entry with only the sources that have, or lack, a `Peer`. None if there are none."""
    sources = tuple(one for one in (entry or {}).get("Sources", ()) if ("Peer" in one) == of_peers)
    return entry | {"Sources": sources} if entry and sources else None


def providers_of(entry: Json) -> set[str]:
    """Return the names of the jwt-providers that a service-intentions entry refers to."""
    holders = [entry, *(each for source in entry.get("Sources", ()) for each in source.get("Permissions", ()))]
    return {provider["Name"] for holder in holders for provider in holder.get("JWT", {}).get("Providers", ())}


def drain_ms(open_connections: str) -> int:
    """Parse `OpenConnections`, which says what happens to open connections when an intention denies them.

    Return 0 to close them immediately, `KEEP` to leave them open, or the drain time in milliseconds. Raises ValueError.
    """
    if open_connections in ("", "close", "keep"):
        return KEEP if open_connections == "keep" else 0
    ns = parse_duration(open_connections)
    if not 0 <= ns <= 24 * HOUR:
        raise ValueError(open_connections)
    return ns // MILLISECOND


def open_connections(ms: int) -> str:
    """Convert a drain time from `drain_ms` back to the value of `OpenConnections`. The default, 0, gives ""."""
    if ms == KEEP:
        return "keep"
    if ms:
        return format_duration(ms * MILLISECOND)
    return ""


class _OpenConnections(Text):
    def read(self, given: object, at: Cursor) -> Any:
        try:
            return open_connections(drain_ms(super().read(given, at) or ""))
        except ValueError:
            return at.wrong_type('"close", "keep", or a duration of up to "24h"', given)


def _header(test: Json) -> Iterator[str]:
    if how_many(test, "Present Exact Prefix Suffix Contains Regex") != 1:
        yield "HTTP.Header should only contain one of Present, Exact, Prefix, Suffix, Contains, or Regex"
    if "IgnoreCase" in test and how_many(test, "Present Regex"):
        yield "HTTP.Header should set one of Exact, Prefix, Suffix, or Contains when using IgnoreCase"


def _http(match: Json) -> Iterator[str]:
    if not match:
        yield "HTTP should not be empty"
    yield from (f"HTTP {problem}" for problem in parts.one_path(match))


def _source(source: Json) -> Iterator[str]:
    name = source.get("Name", "")
    if ANY in name and name != ANY:
        yield "Name: wildcard character '*' cannot be used with partial values"
    if (given := how_many(source, "Action Permissions")) != 1:
        yield "Action must be omitted if Permissions are specified" if given else _NO_ACTION


def _peer(name: str) -> Iterator[str]:
    if not re.fullmatch(r"[A-Za-z0-9_.-]{1,64}", name):
        yield "Peer must be the name of one peer or linked datacenter, without a wildcard"
    elif name != name.lower():  # no link has such a name, so a deny would match nobody
        yield f'Peer must be in lower case: write "{name.lower()}"'


def _intentions(entry: Json) -> Iterator[str]:
    seen = set()
    for i, source in enumerate(entry.get("Sources", ())):
        peer = source.get("Peer", "")
        name = source.get("Name", "")
        if name and (peer, name.lower()) in seen:
            yield f'Sources[{i}] defines "{qualified(peer, name)}" more than once'
        seen.add((peer, name.lower()))
        if entry.get("Name") == ANY and "Permissions" in source:
            yield f"Sources[{i}].Permissions cannot be specified on intentions with wildcarded destinations"
    if entry.get("Name") == ANY and "JWT" in entry:
        yield "JWT cannot be specified on intentions with wildcarded destinations"
    if len(repr(entry.get("JWT"))) > (most := min(_JWT_CHARS_MAX, _JWT_COPIES_CHARS_MAX // (len(seen) or 1))):
        yield f"JWT exceeds maximum length {most} for {len(seen)} sources"


def _claim(claim: Json) -> Iterator[str]:
    if "Word" in claim and "Value" in claim:
        yield "a claim may have Value or Word, but not both"
    if "Word" in claim and not re.fullmatch(r"\S+", claim["Word"]):
        yield "Word must be one word without white space: add an item to VerifyClaims for each word"


def _permission(permission: Json) -> Iterator[str]:
    if permission.get("Action") == "deny" and "AllowPreflight" in permission.get("JWT", ()):
        yield "JWT.AllowPreflight cannot be used in a deny: set it in a permission that allows"


_CLAIM = Table(
    needed("Path", Many(TEXT, count_max=16), "Path of the claim within the payload.", AS_BLOCK),
    Subfield("Value", TEXT, "The claim must be this whole string, boolean or integer, or a list that contains it."),
    Subfield(
        "Word",
        TEXT,
        "Like `Value`, but it may also be one of the space-separated words of a string, such as `scope`.",
        "Rostra",
        keeps_zero=True,
    ),
    rule=_claim,
)
_PROVIDER = Table(
    Subfield("Name", NAME, "Name of a jwt-provider entry.", required="JWT provider name is required"),
    Subfield("VerifyClaims", Many(_CLAIM, count_max=16), "Required claims. All must match."),
)
JWT = Table(
    needed("Providers", Many(_PROVIDER, count_max=16), "A JWT from any one of these providers is accepted.", AS_BLOCK),
    Subfield("AllowPreflight", SWITCH, "CORS preflights meet this requirement without a JWT.", "Rostra"),
    title="JWT requirement",
)
_HEADER = Table(
    *parts.HEADER_TESTS,
    Subfield("Contains", TEXT, "A substring of the value.", "1.20"),
    Subfield("IgnoreCase", SWITCH, "Compare the value case-insensitively.", "1.20"),
    rule=_header,
)
_HTTP = Table(
    *parts.PATHS,
    Subfield("Header", Many(_HEADER), "All of these conditions must match."),
    parts.METHOD_LIST,
    rule=_http,
)
_PERMISSION = Table(
    Subfield("Action", _ACTION, "Allow or deny matching requests.", required=_NO_ACTION),
    needed("HTTP", _HTTP, "Conditions on the request. All must match.", AS_BLOCK),
    Field("JWT", JWT, "Match only requests with such a JWT.", "1.16", support=_OF_REQUESTS),
    rule=_permission,
)
_LEGACY = ("LegacyID", "LegacyMeta", "LegacyCreateTime", "LegacyUpdateTime")
SITE_IN_NAME = "put the site in Peer, and only the service in Name"
_WITH_SITE = Case(
    "peer:SITE/SERVICE",
    lambda name: bool(split_source(name)[0]),
    Support(NO_PROXY, protects=ALL_PROXIES, instead=SITE_IN_NAME),
)
SOURCE = Table(
    needed("Name", NAME, "A service, or `*`.", Support(ALL_PROXIES, cases=(_WITH_SITE,))),
    Field(
        "Peer",
        NAME,
        "The peer or federated datacenter that the source is at. Default: this federation.",
        "1.13",
        rule=_peer,
        support=protective(RECEIVERS),
    ),
    *parts.TENANCY,
    parts.SAMENESS_GROUP,
    Subfield("Action", _ACTION, "Allow or deny all traffic from this source."),
    Field(
        "Permissions",
        Many(_PERMISSION, "Permissions[{}]."),
        "L7 rules. The first match applies, or else [a wider deny or the default](intentions.md#unmatched-requests).",
        support=_OF_REQUESTS,
    ),
    Subfield(
        "Type", Text("consul", "Type must be set to 'consul'"), "Type of the source.", default="consul", always=True
    ),
    Subfield("Description", Text(chars_max=512), "Free text for operators."),
    Field(
        "OpenConnections",
        _OpenConnections(chars_max=32),
        "Effect of a deny on open connections: `close`, `keep`, or a drain time such as `30s`.",
        "Rostra",
        "close",
        support=Support(RECEIVERS),
    ),
    *(Subfield(name, Unread(), "Set by the servers.") for name in ("Precedence", *_LEGACY)),
    rule=_source,
)
INTENTIONS = Kind(
    "service-intentions",
    "The intentions for one destination, or for all with the name `*`. The same data as `/v1/connect/intentions`.",
    Field(
        "Sources",
        Many(SOURCE, "Sources[{}].", SOURCES_MAX),
        "The callers.",
        required="At least one source is required",
        support=protective(RECEIVERS),
    ),
    Field("JWT", JWT, "Every request from the listed sources needs such a JWT.", "1.16", support=_OF_REQUESTS),
    since="1.9",
    permissions=(lambda can, name: can.intention_read(name), lambda can, name: can.intention_write(name)),
    rule=_intentions,
    takes_wildcard=True,
)


def ranked(shown: Json) -> Json:
    """Add `Precedence` to each source of a rendered entry, and sort the sources by it, highest first."""
    sources = [source | {"Precedence": precedence(source["Name"], shown["Name"])} for source in shown["Sources"]]
    return shown | {
        "Sources": sorted(sources, key=lambda source: (-source["Precedence"], source.get("Peer", ""), source["Name"]))
    }


# -- jwt-provider -----------------------------------------------------------------------------------------------------


def _base64(text: str) -> Iterator[str]:
    try:
        base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        yield "JWKS must be valid base64 encoded string"


def _uri(text: str) -> Iterator[str]:
    if not re.fullmatch(r"https?://[^\s/]\S*", text):
        yield f"Remote JWKS URI is invalid: it must begin with https:// or http://, uri: {text}"


def _back_off(times: Json) -> Iterator[str]:
    if "MaxInterval" in times and times["MaxInterval"] < times.get("BaseInterval", 0):
        yield "retry policy backoff's MaxInterval should be greater or equal to BaseInterval"


_NS = Duration(as_number=True)
_LOCAL = Table(
    Subfield("JWKS", LONG_TEXT, "The key set, base64-encoded.", rule=_base64),
    Subfield("Filename", TEXT, "A file on each proxy's host."),
    rule=exactly_one("JWKS Filename", "must specify exactly one of String or filename for local keyset"),
)
_BACK_OFF = Table(
    Subfield("BaseInterval", _NS, "Initial backoff.", default="1s"),
    Subfield("MaxInterval", _NS, "Maximum backoff. Default: ten times BaseInterval."),
    rule=_back_off,
)
_TRUSTED = Table(
    Subfield("Filename", TEXT, "A file on each proxy's host."),
    Subfield(
        "EnvironmentVariable",
        TEXT,
        "An environment variable of an Envoy that you start yourself. One that the agent runs has none.",
    ),
    Subfield("InlineString", LONG_TEXT, "In PEM format."),
    Subfield("InlineBytes", LONG_TEXT, "In PEM format, base64-encoded."),
    rule=exactly_one("Filename EnvironmentVariable InlineString InlineBytes"),
)
_INSTANCE = Table(
    Subfield("InstanceName", TEXT, "Name of the provider instance."),
    Subfield("CertificateName", TEXT, "Name of the certificate."),
)
_CERTIFICATES = Table(
    Field(
        "CaCertificateProviderInstance",
        _INSTANCE,
        "CAs from an Envoy certificate provider.",
        support=Support(NO_PROXY, protects=_VERIFIERS, instead="use TrustedCA"),
    ),
    Field("TrustedCA", _TRUSTED, "CAs from one of these sources.", support=protective(_VERIFIERS)),
    rule=exactly_one("CaCertificateProviderInstance TrustedCA"),
)
_DISCOVERY = Text("STRICT_DNS STATIC LOGICAL_DNS EDS ORIGINAL_DST", 'unsupported jwks cluster discovery type: "{}"')
_CLUSTER = Table(
    Field(
        "DiscoveryType",
        _DISCOVERY,
        "Envoy's discovery type for the key server.",
        default="STRICT_DNS",
        support=no_effect("remove it, because the type follows from the URI"),
    ),
    Subfield("ConnectTimeout", _NS, "Timeout for connecting to the key server.", default="5s"),
    Subfield("TLSCertificates", _CERTIFICATES, "CAs that verify the key server."),
)
_RETRY = Table(
    Subfield("NumRetries", COUNT, "Maximum number of retries."),
    Subfield("RetryPolicyBackOff", _BACK_OFF, "Backoff between retries."),
)
_REMOTE = Table(
    Subfield("URI", TEXT, "URL of the key set.", rule=_uri, required="Remote JWKS URI is required"),
    Subfield("RequestTimeoutMs", COUNT, "Timeout of one fetch."),
    Subfield("CacheDuration", _NS, "Time between fetches, in whole seconds.", default="10m"),
    Subfield("FetchAsynchronously", SWITCH, "Fetch the key set in the background. Proxies always do."),
    Subfield("UseSNI", SWITCH, "Send the host name (SNI). Proxies always do."),
    Subfield("RetryPolicy", _RETRY, "Retries of failed fetches."),
    Subfield("JWKSCluster", _CLUSTER, "Settings for connecting to the key server."),
)
_KEYS = Table(
    Subfield("Local", _LOCAL, "A key set that is given inline or in a file."),
    Subfield("Remote", _REMOTE, "A key set that is fetched from a URL."),
    rule=exactly_one("Local Remote"),
)
_NAMED = Subfield("Name", TEXT, "Name to look for.", rule=parts.one_line, required="Name is required")
_IN_HEADER = Table(
    _NAMED,
    Subfield("ValuePrefix", TEXT, "Text before the JWT, such as `Bearer `.", rule=parts.one_line),
    Subfield("Forward", SWITCH, "Also forward the JWT to the application. This applies to all headers in `Locations`."),
)
_LOCATION = Table(
    Subfield("Header", _IN_HEADER, "In a header."),
    Subfield("QueryParam", Table(_NAMED), "In a query parameter."),
    Subfield("Cookie", Table(_NAMED), "In a cookie."),
    rule=exactly_one("Header QueryParam Cookie", "must set exactly one of: JWT location header, query param or cookie"),
)
_FORWARDING = Table(
    Subfield(
        "HeaderName",
        TEXT,
        "Header that carries the payload.",
        rule=parts.header_name,
        required="Header name required for forwarding config",
    ),
    Subfield("PadForwardPayloadHeader", SWITCH, "Add base64 padding to the payload."),
)
JWT_PROVIDER = Kind(
    "jwt-provider",
    "An issuer of JWTs that intentions and gateways can require.",
    Field("Issuer", TEXT, "Required value of the claim `iss`.", support=protective(_VERIFIERS)),
    needed("JSONWebKeySet", _KEYS, "The public keys that verify signatures.", protective(_VERIFIERS)),
    Field(
        "Audiences",
        Many(TEXT),
        "The claim `aud` must contain one of these values. Envoy ignores a leading `https://` and a trailing `/`.",
        support=protective(_VERIFIERS),
    ),
    Field(
        "Locations",
        Many(_LOCATION),
        "Where to find the JWT. Default: `Authorization` or `access_token`.",
        support=Support(_VERIFIERS),
    ),
    Field("Forwarding", _FORWARDING, "Forward the verified payload to the application.", support=Support(_VERIFIERS)),
    Field(
        "ClockSkewSeconds",
        COUNT,
        "Tolerated clock skew, in seconds. 0 counts as unset.",
        default=30,
        support=Support(_VERIFIERS),
    ),
    Field(
        "CacheConfig",
        Table(Subfield("Size", COUNT, "Maximum number of cached JWTs.")),
        "Cache of verified JWTs.",
        support=Support(_VERIFIERS),
    ),
    since="1.16",
    permissions=OF_MESH,
)
