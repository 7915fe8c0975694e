"""The HTTP client for identity providers, Vault and Envoy's admin API.

Each request runs aiohttp on an event loop of its own, in the caller's thread. So neither the import of aiohttp on first
use nor the parsing of a large response delays the main event loop.

An https:// URL is reached through `HTTPS_PROXY`, unless its host is loopback or is listed in `NO_PROXY`. Redirects are
not followed, so that signing keys come only from the configured URL and credentials are sent only to that URL.
"""

import asyncio
import ipaddress
import os
import socket
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import ExitStack, suppress
from ssl import SSLContext, SSLError
from typing import Any, NamedTuple
from urllib.parse import SplitResult, unquote, urlsplit

from rostra import __version__
from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.network import event_loop, names

RESPONSE_BYTES_MAX = 1 << 20
HEADER_BYTES_MAX = 64 << 10
_HEADERS = {"User-Agent": f"Rostra/{__version__}", "Accept-Encoding": "identity"}


class Unreachable(Exception):
    """A service gave no usable response; the message says why."""


class ConnectionFailed(Unreachable):
    """The connection could not be opened, or was closed early. A retry may succeed."""


class NotConnected(ConnectionFailed):
    """No connection was opened, so the service has received nothing."""


class Direct(NamedTuple):
    """The addresses that `fetch` tries for a host name, without a lookup and without `HTTPS_PROXY`."""

    addresses: Sequence[str]
    connect_timeout_s: float

    async def resolve(self, host: str, port: int = 0, family: int = 0) -> list[dict[str, object]]:
        """Return the addresses as a resolver of aiohttp does."""
        common = {"hostname": host, "port": port, "proto": 0, "flags": socket.AI_NUMERICHOST}
        families = {one: socket.AF_INET6 if ":" in one else socket.AF_INET for one in self.addresses}
        return [common | {"host": address, "family": its} for address, its in families.items()]


class Tls(NamedTuple):
    """A complete TLS context for `fetch`. `server_name` replaces the URL's host in SNI and in verifying the
    certificate.
    """

    context: SSLContext
    server_name: str = ""


class Fetched(NamedTuple):
    status: int
    body: bytes
    location: str


def fetch(
    url: str,
    trust: str | Tls,
    headers: Mapping[str, str],
    posted: str | None = None,
    *,
    timeout_s: float,
    bytes_max: int = RESPONSE_BYTES_MAX,
    unix_socket: str = "",
    direct: Direct | None = None,
) -> Fetched:
    """GET `url`, or POST `posted` to it, within `timeout_s`. Blocks, so call it in a thread. Raises Unreachable.

    `trust` is a `Tls`, the PEM of the trusted CAs, or "" for the system's CAs.
    """
    import aiohttp

    async def send(options: dict[str, Any]) -> Fetched:
        # ThreadedResolver calls the loop's `getaddrinfo`, even if aiodns is installed.
        resolver: Any = direct or aiohttp.ThreadedResolver()
        if direct:
            options["timeout"] = aiohttp.ClientTimeout(sock_connect=direct.connect_timeout_s)
        connector = (
            aiohttp.UnixConnector(unix_socket)
            if unix_socket
            else aiohttp.TCPConnector(
                resolver=resolver,
                use_dns_cache=False,  # the cache resolves in another task, which would hide the lookup from a timeout
                # The loop may end before a TLS connection has closed its socket.
                socket_factory=lambda info: sockets.enter_context(socket.socket(*info[:3])),
            )
        )
        method = "GET" if posted is None else "POST"
        async with (
            asyncio.timeout(timeout_s),
            aiohttp.ClientSession(
                connector=connector, auto_decompress=False, max_field_size=HEADER_BYTES_MAX
            ) as client,
            client.request(method, headers={**_HEADERS, **headers}, data=posted, **options) as response,
        ):
            pieces = []
            async for piece in response.content.iter_any():
                if response.content.total_bytes > bytes_max:
                    raise ValueError(f"the response has more than {bytes_max} bytes")
                pieces.append(piece)
            return Fetched(response.status, b"".join(pieces), response.headers.get("Location", ""))

    where = url[:200]
    kind = Unreachable
    try:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or " " in parts.path + parts.query:
            raise Unreachable(f"{where!r} is not an http:// or https:// address")
        if proxy := proxy_for(parts, {} if direct else os.environ):
            where += f" (through the proxy {proxy.hostname})"
        with ExitStack() as sockets:
            return _run(send(_request_options(parts, proxy, trust)))
    except TimeoutError as error:
        reason = f"{names.failed_lookup(error) or 'timed out'} after {timeout_s:.1f} s"
        if direct and isinstance(error, aiohttp.ConnectionTimeoutError):
            reason = f"no connection after {direct.connect_timeout_s:.1f} s"
            kind = NotConnected
    except aiohttp.ClientHttpProxyError as error:
        reason = f"the proxy responds with status {error.status}"
    except (OSError, ValueError, TypeError) as error:
        reason = str(error.__cause__ or error).strip() or "the connection was closed"
        if isinstance(error, OSError) and not isinstance(error.__cause__ or error, SSLError):
            kind = NotConnected if isinstance(error, aiohttp.ClientConnectorError) else ConnectionFailed
    except (aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:  # whose messages could leak the response
        reason = "the response is incomplete, or is not HTTP"
        if isinstance(error, aiohttp.ClientConnectionError | aiohttp.ClientPayloadError):
            kind = ConnectionFailed
    raise kind(f"{where}: {reason}")


def _run(request: Coroutine[object, object, Fetched]) -> Fetched:
    """Run a request. The errors that `fetch` translates lose their tracebacks."""
    import aiohttp

    try:
        return event_loop.run(request)
    except (OSError, ValueError, TypeError, aiohttp.ClientError, aiohttp.http.HttpProcessingError) as error:
        cause: BaseException | None = error
        while cause is not None:  # the cycle between an error and its task would keep a whole event loop in memory
            cause = cause.with_traceback(None).__context__
        raise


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


def _request_options(url: SplitResult, proxy: SplitResult | None, trust: str | Tls) -> dict[str, Any]:
    from aiohttp import encode_basic_auth
    from yarl import URL

    # Send the path and query unchanged, because they may be signed.
    target = URL(f"{URL(url.geturl()).origin()}{url.path}?{url.query}", encoded=True)
    options: dict[str, Any] = {"url": target, "allow_redirects": False}
    if url.scheme == "https":
        tls = trust if isinstance(trust, Tls) else Tls(client_context(ca_pem=trust))
        options |= {"ssl": tls.context, "server_hostname": tls.server_name or None}
    if proxy:
        options["proxy"] = URL(proxy.geturl()).origin()
        if proxy.username is not None:
            credentials = encode_basic_auth(unquote(proxy.username), unquote(proxy.password or ""))
            options["proxy_headers"] = {"Proxy-Authorization": credentials}
    return options
