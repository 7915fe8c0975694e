"""Parse the URL of an HTTP check as Go's client does, so that any URL that works with Consul also works here.

Brackets around an IPv4 address are accepted, ports must be numbers, and a relative Location is resolved against the URL
that sent it. Passwords and the values of the query are masked in all messages.
"""

import re
from urllib.parse import quote, unquote, urljoin

from msgspec import Struct

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*):")
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")
_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2}).{0,2}")
_AUTHORITY = re.compile(r"(//)([^/?#]*)")
_LENIENT = re.compile(r"((?:[A-Za-z][A-Za-z0-9+.-]*:)?//)?([^/?#]*)")
_PORTS = {"http": 80, "https": 443}


class Url(Struct, frozen=True):
    scheme: str
    user: str | None
    password: str
    host: str
    port: int
    #: host and port as they were written, for the Host header
    place: str
    #: path and query as they are sent
    target: str
    origin: str


def masked(url: str) -> str:
    """Replace the password, the query's values and the fragment of a URL with `***`, even if the URL is malformed."""
    scheme, info, place, query = _split(url)
    return scheme + _masked_info(info) + place + _masked_query(query)


def without_secrets(text: str, url: str) -> str:
    """Mask the credentials and the query of `url` where `text` repeats them, as an error page may."""
    _, info, _, query = _split(url)
    return text.replace(query, _masked_query(query)).replace(info, _masked_info(info))


def _split(url: str) -> tuple[str, str, str, str]:
    """Split a URL into `scheme://`, `user:password@`, host and path, and `?query#fragment`. Each may be empty."""
    found = _LENIENT.match(url)
    assert found is not None
    scheme, authority = found.groups("")
    rest = url[len(scheme) :]
    _, colon, port = authority.rpartition("]")[2].rpartition(":")
    is_password_cut = colon and "@" not in authority and not port.isdigit()  # by a slash or question mark in it
    info = rest[: (rest if is_password_cut else authority).rfind("@") + 1]
    rest = rest[len(info) :]
    place = re.split("[?#]", rest, maxsplit=1)[0]
    return scheme, info, place, rest[len(place) :]


def _masked_info(info: str) -> str:
    """Mask the password. A user name without one is usually a token."""
    user, colon, _ = info.partition(":")
    return f"{user}:***@" if colon else info and "***@"


def _masked_query(query: str) -> str:
    query, _, fragment = query.partition("#")
    pairs = (one.partition("=") for one in query[1:].split("&"))
    shown = (f"{name}={value and '***'}" if equals else name and "***" for name, equals, value in pairs)
    return query[:1] + "&".join(shown) + (fragment and "#***")


def parse(url: str) -> Url:
    """Parse a URL. Raises ValueError with the messages of Go's parser and client."""
    if _CONTROL.search(url):
        raise _unreadable(url, "net/url: invalid control character in URL")
    rest = url.partition("#")[0]
    scheme = _SCHEME.match(rest)
    if scheme is None and ":" in rest.partition("/")[0]:
        raise _unreadable(url, "first path segment in URL cannot contain colon")
    name = scheme[1].lower() if scheme else ""
    rest = rest[scheme.end() :] if scheme else rest
    authority = _AUTHORITY.match(rest)
    if authority is not None:
        rest = rest[authority.end() :]
    info, at, place = (authority[2] if authority else "").rpartition("@")
    for part in (info, rest.partition("?")[0]):
        if bad := _BAD_ESCAPE.search(part):
            raise _unreadable(url, f'invalid URL escape "{bad[0]}"')
    host, port = _host_and_port(url, place)
    if name not in _PORTS:
        raise ValueError(f'unsupported protocol scheme "{name}"')
    if not host:
        raise ValueError("http: no Host in request URL")
    if port and int(port) > 65535:
        raise ValueError(f"dial tcp: address {port}: invalid port")
    user, _, password = info.partition(":")
    if not rest.startswith("/"):
        rest = "/" + rest
    return Url(
        scheme=name,
        user=unquote(user) if at else None,
        password=unquote(password),
        host=host,
        port=int(port) if port else _PORTS[name],
        place=place,
        target="".join(c if "!" <= c <= "~" else quote(c) for c in rest),
        origin=f"{name}://{info}{at}{place}",
    )


def _host_and_port(url: str, place: str) -> tuple[str, str]:
    if place.startswith("["):
        host, bracket, port = place[1:].partition("]")
        if not bracket:
            raise _unreadable(url, "missing ']' in host")
        host = host.replace("%25", "%")
    else:
        host, colon, port = place.rpartition(":")
        host, port = (host, colon + port) if colon else (port, "")
    if port and not re.fullmatch(r":[0-9]*", port):
        shown = port if place in masked(url) else ":***"  # the start of a password with a slash in it
        raise _unreadable(url, f'invalid port "{shown}" after host')
    return host, port[1:]


def _unreadable(url: str, reason: str) -> ValueError:
    return ValueError(f'parse "{masked(url)}": {reason}')


def joined(base: Url, location: str) -> str:
    """Resolve the Location header of a response from `base` to an absolute URL."""
    if _SCHEME.match(location):
        return location
    if location.startswith("//"):
        return f"{base.scheme}:{location}"
    return base.origin + urljoin(base.target, location)
