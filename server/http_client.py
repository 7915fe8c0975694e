"""The blocking HTTP client with which a server calls identity providers and Vault.

An https:// URL is reached through `HTTPS_PROXY`, unless its host is loopback or is listed in `NO_PROXY`. Redirects are
not followed, so that signing keys come only from the configured URL and credentials are sent only to that URL.
"""

from __future__ import annotations

import base64
import ipaddress
import os
from collections.abc import Mapping
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

from rostra import __version__

if TYPE_CHECKING:
    from http.client import HTTPConnection
    from ssl import SSLContext

ANSWER_BYTES_MAX = 1 << 20
FETCH_S = 2.5


class Unreachable(Exception):
    """A provider gave no usable response; the message says why."""


class Tls(NamedTuple):
    """A complete TLS context for `fetch`. `server_name` replaces the URL's host in SNI and in verifying the
    certificate.
    """

    context: SSLContext
    server_name: str = ""


def fetch(
    url: str, trust: str | Tls, headers: Mapping[str, str], posted: str | None = None, timeout_s: float = FETCH_S
) -> tuple[int, bytes]:
    """GET `url`, or POST `posted` to it, and return the response's status and body. Raises Unreachable.

    Blocks; `timeout_s` applies to each socket operation. `trust` is a `Tls`, the PEM of the trusted CAs, or "" for the
    system's CAs.
    """
    from http.client import HTTPException

    where = url[:200]
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise Unreachable(f"{where!r} is not an http:// or https:// address")
        if proxy := proxy_for(parts, os.environ):
            where += f" (through the proxy {proxy.hostname})"
        with closing(_connection(parts, proxy, trust, timeout_s)) as connection:
            target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
            sent = {"User-Agent": f"Rostra/{__version__}", **headers}
            connection.request("GET" if posted is None else "POST", target, posted, sent)
            answer = connection.getresponse()
            body = answer.read(ANSWER_BYTES_MAX + 1)
    except (OSError, ValueError, TypeError, HTTPException) as e:
        raise Unreachable(f"{where}: {e}") from None
    if len(body) > ANSWER_BYTES_MAX:
        raise Unreachable(f"{where}: the response has more than {ANSWER_BYTES_MAX} bytes")
    return answer.status, body


def proxy_for(url: SplitResult, environment: Mapping[str, str]) -> SplitResult | None:
    """Return the proxy to tunnel through for `url`, or None for a direct connection.

    `HTTPS_PROXY` and `NO_PROXY` are interpreted as in Go's HTTP client. Raises ValueError if the proxy's URL is not
    http://.
    """
    address = environment.get("HTTPS_PROXY") or environment.get("https_proxy")
    exceptions = environment.get("NO_PROXY") or environment.get("no_proxy") or ""
    if url.scheme != "https" or not address or url.hostname == "localhost":
        return None
    if any(_matches(url, one.strip().lower()) for one in ("127.0.0.0/8", "::1", *exceptions.split(","))):
        return None
    with suppress(ValueError):  # whose message could show the proxy's password
        proxy = urlsplit(address if "://" in address else f"http://{address}")
        if proxy.scheme == "http" and proxy.hostname and proxy.port != 0:
            return proxy
    raise ValueError(
        "HTTPS_PROXY must be http://[USER:PASSWORD@]HOST[:PORT]; correct it, or list this host in NO_PROXY"
    )


def _matches(url: SplitResult, entry: str) -> bool:
    """Match one entry of NO_PROXY: `*`, an address, a network, `domain` or `.domain` (subdomains only), or `…:port`."""
    host = url.hostname or ""
    name = entry.removesuffix(f":{url.port or 443}").strip("[]")
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False)
    return name in ("*", host) or (bool(name) and host.endswith("." + name.lstrip("*.")))


def _connection(url: SplitResult, proxy: SplitResult | None, trust: str | Tls, timeout_s: float) -> HTTPConnection:
    from http.client import HTTPConnection, HTTPSConnection

    from rostra.runtime.client_tls import client_context

    host = url.hostname or ""
    if url.scheme == "http":
        return HTTPConnection(host, url.port or 80, timeout=timeout_s)
    context, server_name = trust if isinstance(trust, Tls) else Tls(client_context(ca_pem=trust))

    class Connection(HTTPSConnection):
        def connect(self) -> None:
            HTTPConnection.connect(self)  # through the proxy's tunnel, if there is one
            self.sock = context.wrap_socket(self.sock, server_hostname=server_name or host)

    if proxy is None:
        return Connection(host, url.port or 443, timeout=timeout_s, context=context)
    headers = {"Host": f"[{host}]:{url.port or 443}" if ":" in host else f"{host}:{url.port or 443}"}
    if proxy.username is not None:
        credentials = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"
    connection = Connection(proxy.hostname or "", proxy.port or 80, timeout=timeout_s, context=context)
    connection.set_tunnel(host, url.port or 443, headers)
    return connection
