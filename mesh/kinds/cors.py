"""The `CORS` filter of an http-route, which has the fields of the Kubernetes Gateway API's `HTTPCORSFilter`."""

import re
from collections.abc import Iterator
from ipaddress import IPv6Address

from rostra.mesh.fields import Field, Json, Many, Number, Subfield, Table, Text
from rostra.mesh.kinds import parts
from rostra.mesh.support import Proxy, Support

ANY = "*"
MAX_AGE_S = 5
_ITEMS_MAX = 64
_LABELS = r"[a-z0-9_-]+(?:\.[a-z0-9_-]+)*"
_ORIGIN = re.compile(rf"(https?)://(\*|(?:\*\.)?{_LABELS}|\[[0-9a-f:]+\])(?::([0-9]{{1,5}}))?")
_DEFAULT_PORTS = {"http": 80, "https": 443}


def serialized(origin: str) -> str:
    """Return an item of `AllowOrigins` as a browser spells it, with its wildcard. Return "" if it is not an origin."""
    found = _ORIGIN.fullmatch(origin.lower()) if origin.isascii() else None
    if found is None:
        return ""
    scheme, host, digits = found.groups()
    port = int(digits or _DEFAULT_PORTS[scheme])
    try:
        host = f"[{IPv6Address(host[1:-1])}]" if host.startswith("[") else host
    except ValueError:
        return ""
    suffix = "" if port == _DEFAULT_PORTS[scheme] else f":{port}"
    return f"{scheme}://{host}{suffix}" if 0 < port < 65536 else ""


def _origins(origins: tuple[str, ...]) -> Iterator[str]:
    for origin in origins:
        if origin != ANY and not serialized(origin):
            yield (
                f"{origin[:64]!r} is not an origin: write http(s)://HOST or http(s)://HOST:PORT in ASCII, without a "
                "path. HOST may be * or begin with *."
            )


def _headers(names: tuple[str, ...]) -> Iterator[str]:
    for name in names:
        yield from [f"{name[:64]!r} is not a valid header name"] if name.startswith(":") else parts.header_name(name)


def _wildcards(cors: Json) -> Iterator[str]:
    for name in ("AllowOrigins", "AllowMethods", "AllowHeaders"):
        if ANY in cors.get(name, ()) and len(cors[name]) > 1:
            yield f'{name} has "*" beside other values: remove either'
    if "AllowCredentials" in cors and ANY in cors.get("ExposeHeaders", ()):
        yield 'with AllowCredentials, browsers ignore "*" in ExposeHeaders: name the headers'


_NAMES = Many(Text(chars_max=256), count_max=_ITEMS_MAX)
CORS = Field(
    "CORS",
    Table(
        Subfield(
            "AllowOrigins",
            _NAMES,
            "Origins whose pages may read responses, such as `https://app.example.com`, `https://*.example.com` or "
            "`*`.",
            rule=_origins,
            required="AllowOrigins needs at least one origin",
        ),
        Subfield("AllowCredentials", parts.SWITCH, "Pages may send cookies, and read the responses."),
        Subfield(
            "AllowMethods",
            Many(Text(f"{parts.METHODS} {ANY}", case=str.upper), count_max=_ITEMS_MAX),
            "Methods besides `GET`, `HEAD` and `POST`.",
        ),
        Subfield("AllowHeaders", _NAMES, "Request headers that pages may set, or `*`.", rule=_headers),
        Subfield("ExposeHeaders", _NAMES, "Response headers that pages may read, or `*`.", rule=_headers),
        Subfield("MaxAge", Number(0, 2**31 - 1), "Seconds for which a browser caches a preflight.", default=MAX_AGE_S),
        rule=_wildcards,
        title="CORS",
    ),
    "The gateway responds to CORS preflights, and sets the CORS headers of responses.",
    "Rostra",
    support=Support(Proxy.API_HTTP),
)
