"""Recognizes the HTTP requests that a foreign web page makes through a user's browser.

A page has two ways to reach a port that only its user can reach:

- A *cross-origin* request. The browser hides the response, but a POST still has its effect.
- *DNS rebinding*. The page's own name resolves to loopback, so the browser takes the port for the page's origin.

Each test here relies only on headers that a page cannot remove or, where their value matters, cannot set.
"""

import socket
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress

from rostra.wire.values.address import is_address, split_optional_port

HOSTS_FILE = "/etc/hosts"
#: The web UI sends this header. A page of another origin can do so only after a preflight has allowed it.
WEB_UI_HEADER = "x-rostra-web-ui"
#: The body of a refusal by a listener that has no tokens.
REBOUND = b"a browser has reached loopback under an unknown name: use localhost, or list the name in /etc/hosts\n"
#: The public DNS does not delegate these domains.
_PRIVATE_DOMAINS = ("localhost", "localdomain", "local", "internal", "home.arpa")
_HOSTS_CHARS_MAX = 64 << 10

#: A request's headers. The mapping ignores case, or has names in lower case.
Headers = Mapping[str, str]


def is_browser(headers: Headers) -> bool:
    """Return whether a browser has sent the request.

    On plain HTTP, a page's read has neither `Origin` nor `Sec-Fetch-Site`, and some browsers let the page choose the
    user agent. The page cannot remove the four headers of the last test. Node's `fetch` sends those too, but it also
    sends `Sec-Fetch-Mode`, which a page cannot add.
    """
    if "origin" in headers or "sec-fetch-site" in headers:
        return True
    if "sec-fetch-mode" in headers:
        return False
    user_agent = headers.get("user-agent", "")
    if user_agent.startswith("Mozilla/") and ("AppleWebKit/" in user_agent or "Gecko/" in user_agent):
        return True
    return all(name in headers for name in ("accept", "accept-encoding", "accept-language", "connection"))


def foreign_origin(method: str, headers: Headers, allowed: Container[str]) -> str:
    """Return the origin of the page that has made a cross-origin request, or "". A link is no such request.

    `allowed` has origins in lower case, or "*". The result is "null" if the browser does not name the page.
    """
    origin = headers.get("origin", "").lower()
    site = headers.get("sec-fetch-site")
    if site is None:  # a reverse proxy may have replaced Host
        hosts = (headers.get("host", ""), headers.get("x-forwarded-host", "").partition(",")[0])
        is_own = not origin or WEB_UI_HEADER in headers or any(_is_origin_of(origin, host) for host in hosts)
    else:
        is_own = site in ("same-origin", "none") or (method == "GET" and headers.get("sec-fetch-dest") == "document")
    origin = origin or "/".join(headers.get("referer", "").lower().split("/")[:3]) or "null"
    return "" if is_own or origin in allowed or "*" in allowed else origin


def rebindable_name(headers: Headers, ports: Container[int], own_domains: Iterable[str] = ()) -> str:
    """Return the name in `Host` if an untrusted DNS server may have resolved it, or "".

    `ports` are those at which clients reach the listener. A request for another port has passed a reverse proxy.
    Call this for a browser's plain HTTP on loopback, and pass a name on to `is_local_name`.
    """
    host, port = split_optional_port(headers.get("host", "").lower())
    name = host.removesuffix(".")
    port = port or "80"
    if "." not in name or is_address(name) or not (port.isdecimal() and len(port) <= 5 and int(port) in ports):
        return ""
    is_own = any(f".{name}".endswith(f".{domain}") for domain in (*_PRIVATE_DOMAINS, *own_domains))
    return "" if is_own else name


def is_local_name(name: str) -> bool:
    """Return whether this host resolves a lower-case name without DNS. This reads a file."""
    with suppress(OSError), open(HOSTS_FILE, errors="replace") as file:
        lines = file.read(_HOSTS_CHARS_MAX).lower().splitlines()
        if any(name in line.partition("#")[0].split() for line in lines):
            return True
    return name == socket.gethostname().lower()


def headers_in(head: bytes) -> dict[str, str]:
    """Return the headers of a request's head, by their names in lower case."""
    lines = (line.partition(":") for line in head.decode("latin-1").split("\r\n")[1:])
    return {name.lower(): value.strip() for name, _, value in lines}


def is_rebound(headers: Headers, port: int) -> bool:
    """Return whether a request that was received on a loopback port may follow DNS rebinding. This may read a file."""
    name = rebindable_name(headers, (port,)) if is_browser(headers) else ""
    return bool(name) and not is_local_name(name)


def _is_origin_of(origin: str, host: str) -> bool:
    scheme, _, authority = origin.partition("://")
    default_port = ":443" if scheme == "https" else ":80"
    return bool(authority) and authority == host.lower().removesuffix(default_port)
