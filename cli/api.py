"""The CLI's HTTP client for the agent. It uses http.client, because aiohttp takes 150 ms to import.

`client_for(flags)` takes the address, token and TLS settings from flags and the environment. Every failure is a
`Failed` with one line that names the request, the agent's address and what to do.
"""

import json
import math
import os
import re
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse, IncompleteRead
from urllib.parse import quote, urlencode

from rostra.cli.errors import Failed
from rostra.cli.output import joined, note, tabbed, warn
from rostra.runtime.clients.client_settings import address_from, choose_token, tls_context
from rostra.runtime.consul_version import is_called_consul
from rostra.runtime.network.keepalive import KEEPALIVE_OPTIONS
from rostra.runtime.parsing.inputs import InputError, clean_secret
from rostra.wire.values.address import is_address, split_host_port

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import IO, Any

_DEFAULT_ADDRESS = "127.0.0.1:8500"
_TIMEOUT_S = 70.0
#: A member of the headers that name missing and last known datacenters: name, age and reason.
_DATACENTER_CONDITION = r'([^\s,="]+)=(?:(\d+);reason=)?"((?:[^"\\]|\\.)*)"'
_ESCAPE = r"\\(.)"
_ADDRESS_HINT = "-http-addr or CONSUL_HTTP_ADDR"
_TOKEN_HINT = "give a token with -token or CONSUL_HTTP_TOKEN"  # noqa: S105
#: The part of `X-Rostra-Warning` that names the secondaries which lack a write. `Client` prints it for every command.
_REPLICATION_WARNING = "X-Rostra-Replication-Warning"
#: Size limit of a response that is read into memory.
RESPONSE_BYTES_MAX = 1 << 30

type Query = Mapping[str, str | int | Sequence[str] | None]
type Json = dict[str, Any]


class HttpReply:
    """A whole response of the agent."""

    def __init__(self, status: int, headers: Mapping[str, str], body: bytes) -> None:
        self.status = status
        self.headers = headers
        self.body = body

    @property
    def text(self) -> str:
        return self.body.decode("utf-8", "replace").strip()

    @property
    def warning(self) -> str:
        """Return the agent's warning about the request, without the part that `Client` has printed."""
        printed = self.headers.get(_REPLICATION_WARNING, "")
        return self.headers.get("X-Rostra-Warning", "").removesuffix(printed).removesuffix("; ")

    @property
    def warnings(self) -> list[str]:
        """Return the agent's warnings about a configuration entry or intention that it has written."""
        return list(json.loads(self.headers.get("X-Rostra-Warnings", "[]")))

    def note_warning(self) -> None:
        if self.warning:
            warn(self.warning)

    def note_warnings(self) -> None:
        warn(*self.warnings)


class ApiError(Failed):
    """An error response from the agent, with its HTTP status `code` and its body `text`."""

    def __init__(self, code: int, text: str, token_hint: str = _TOKEN_HINT) -> None:
        hint = ""
        if code == 403 and ("Permission denied" in text or "ACL" in text):  # else a token would not help
            hint = f"; {token_hint}"
        # The agent lists several errors on several lines. Indented, none can pass for a message of its own.
        lines = f"Unexpected response code: {code} ({text}){hint}".split("\n")
        super().__init__(joined(map(tabbed, lines), "\n  "))
        self.code = code
        self.text = text


class Client:
    """An HTTP client for one agent. It adds the token, datacenter, namespace and `stale` to every request."""

    def __init__(
        self,
        address: str,
        *,
        token: str = "",
        datacenter: str = "",
        namespace: str = "",
        stale: bool = False,
        tls: Mapping[str, str] | None = None,
        token_hint: str = _TOKEN_HINT,
    ) -> None:
        """Create a client. `token_hint` is appended to 403 errors, and says how to give another token."""
        self.address = address
        self.secret = token
        self.datacenter = datacenter
        self._token_hint = token_hint
        #: How the user gives another address, for error messages.
        self.address_hint = _ADDRESS_HINT
        self._always: dict[str, str] = {}
        if datacenter:
            self._always["dc"] = datacenter
        if namespace:
            self._always["ns"] = namespace
        if stale:
            self._always["stale"] = ""
        self._tls = tls or {}
        self.headers = {"Connection": "close", "User-Agent": "rostra-cli"}
        self.timeout_s = _TIMEOUT_S  # how long the agent may stay silent
        #: Whether ACLs have, or may have, removed rows from the last response.
        self.was_filtered = False
        #: Print a note about the first such response. A command that reports it in its own way turns this off.
        self.notes_filtering = True
        #: Print notes about missing datacenters. A command that reports them in its own way turns this off.
        self.notes_datacenters = True
        self._noted_datacenters: set[tuple[str, str]] = set()
        self._replication_warning = ""

    def with_token(self, token: str) -> Client:
        """Return a client for the same agent that uses another token."""
        other = Client(self.address, token=token, tls=self._tls)
        other.timeout_s = self.timeout_s
        other.notes_filtering = self.notes_filtering
        other.headers = self.headers
        return other

    def get(self, path: str, query: Query | None = None) -> Any:
        """Send a GET and return the decoded JSON. Raises ApiError unless the status is 200."""
        return self.decoded(self.request("GET", path, query))

    def get_with_headers(self, path: str, query: Query | None = None) -> tuple[Any, Mapping[str, str]]:
        """Send a GET and return the decoded JSON and the headers. Raises ApiError unless the status is 200."""
        answer = self.request("GET", path, query)
        return self.decoded(answer), answer.headers

    def poll(self, path: str, otherwise: str) -> Iterator[Any]:
        """Yield the JSON at `path` twice a second, to follow a long operation through elections and agent restarts.

        Raises Failed after a minute without a successful response. The text `otherwise` is appended to the error
        message.
        """
        answered = time.monotonic()
        while True:
            try:
                found = self.get(path)
            except Failed as error:
                if time.monotonic() - answered > 60:
                    raise Failed(f"{error}. {otherwise}") from None
            else:
                yield found
                answered = time.monotonic()
            time.sleep(0.5)

    def find(self, path: str, query: Query | None = None) -> Any | None:
        """Send a GET and return the decoded JSON, or None for a 404."""
        answer = self.request("GET", path, query)
        return None if answer.status == 404 else self.decoded(answer)

    def put(self, path: str, body: object = None, query: Query | None = None, *, method: str = "PUT") -> HttpReply:
        """Send `body`: bytes unchanged, anything else as JSON. Raises ApiError unless the status is 2xx."""
        if isinstance(body, bytes):
            data = body
        elif body is None:
            data = b""
        else:
            data = json.dumps(body).encode()
        return self._check_status(self.request(method, path, query, data))

    def is_for_other_datacenter(self) -> bool:
        """Return whether requests are for another datacenter than the agent's. Raises Failed."""
        return bool(self.datacenter) and self.datacenter != self.get(path("catalog", "datacenters"))[0]

    def upload(self, path: str, file: IO[bytes], query: Query | None = None, *, within_s: float) -> HttpReply:
        """PUT a file, and wait up to `within_s` seconds for the response.

        Raises ApiError unless the status is 2xx.
        """
        with self._open_request("PUT", path, query, file, within_s) as (_, response):
            return self._check_status(read_response(response))

    def post(self, path: str, query: Query | None = None) -> Any:
        """Send a POST without a body and return the decoded JSON. Raises ApiError unless the status is 200."""
        return self.decoded(self.request("POST", path, query, b""))

    def request(self, method: str, path: str, query: Query | None = None, body: bytes | None = None) -> HttpReply:
        with self._open_request(method, path, query, body) as (_, response):
            return read_response(response)

    def follow(
        self, path: str, query: Query | None = None, *, timeout_s: float = _TIMEOUT_S, until: float = math.inf
    ) -> Iterator[bytes]:
        """Stream a response body, at most until the monotonic time `until`. Raises ApiError unless the status is 200.

        `timeout_s` is the longest wait for the next chunk.
        """
        with self._open_request("GET", path, query, None) as (sock, response):
            if response.status != 200:
                answer = read_response(response)
                raise ApiError(answer.status, answer.text, self._token_hint)
            # Newer Pythons close the response and its socket as soon as they have read the last byte.
            while not response.isclosed() and (left := until - time.monotonic()) > 0:
                wait_s = min(left, timeout_s)
                sock.settimeout(None if wait_s == math.inf else wait_s)
                try:
                    data = response.read1(1 << 16)
                except TimeoutError:
                    if left <= timeout_s:
                        return
                    raise
                if not data:
                    return
                yield data

    @contextmanager
    def _open_request(
        self, method: str, path: str, query: Query | None, body: bytes | IO[bytes] | None, within_s: float = 0.0
    ) -> Iterator[tuple[socket.socket, HTTPResponse]]:
        if method != "GET" and not is_called_consul():
            self._check_scope(path)
        pairs = [(k, v) for k, v in {**(query or {}), **self._always}.items() if v is not None]
        url = path + (f"?{urlencode(pairs, doseq=True, errors='surrogateescape')}" if pairs else "")
        headers: dict[str, str | bytes] = dict(self.headers)
        if body is not None and not isinstance(body, bytes):
            headers["Content-Length"] = str(os.fstat(body.fileno()).st_size)  # avoids chunked encoding
        if self.secret:
            try:  # http.client would repeat an invalid header in its error
                headers["X-Consul-Token"] = clean_secret(self.secret, "ACL token").encode()
            except InputError as e:
                raise Failed(str(e)) from None
        connection = self._connection()
        try:
            try:
                connection.request(method, url, body, headers)
            except BrokenPipeError, ConnectionResetError:
                if connection.sock is None:
                    raise  # otherwise the agent refused the rest of the body, and its response says why
            sock = connection.sock  # getresponse() clears this for a closing connection
            sock.settimeout(within_s or self.timeout_s)
            response = connection.getresponse()
            self._notice_filtering(response)
            self._notice_datacenters(response)
            self._notice_replication(response)
            yield sock, response
        except (OSError, HTTPException, ValueError) as e:
            raise Failed(self._unreachable(e)) from e
        finally:
            connection.close()

    def _check_scope(self, where: str) -> None:
        """Raise Failed if a change at this path would ignore -namespace or -datacenter, and so act elsewhere."""
        if self._always.get("ns", "default").lower() != "default":
            raise Failed("-namespace is not supported: there are no namespaces; omit the flag")
        may_be_ignored = self.datacenter and where.startswith("/v1/agent/")
        # Unlike the list of datacenters, this route needs no server.
        if may_be_ignored and 'parameter "dc"' in self.request("GET", path("agent", "version")).warning:
            raise Failed(
                f"this command changes only its own agent, which is not in the datacenter {self.datacenter}:"
                f" give the address of an agent in {self.datacenter} with -http-addr"
            )

    def _notice_filtering(self, response: HTTPResponse) -> None:
        """Record whether ACLs filtered a response, and print a note the first time that they do.

        A response to a request without a token is assumed to be filtered.
        """
        is_anonymous = response.getheader("X-Rostra-Anonymous") == "true"
        self.was_filtered = is_anonymous or response.getheader("X-Consul-Results-Filtered-By-ACLs") == "true"
        if self.was_filtered and self.notes_filtering:
            self.notes_filtering = False
            if is_anonymous:
                note("Note: no token was given, so results may be filtered by ACLs; set CONSUL_HTTP_TOKEN or -token")
            else:
                note("Note: results were filtered by ACLs; use a token with more read permissions to see all of them")

    def _notice_datacenters(self, response: HTTPResponse) -> None:
        """Print a note about each datacenter that a response lacks, or has old data of, unless the last one did too."""
        noted, self._noted_datacenters = self._noted_datacenters, set()
        stale = "X-Rostra-Stale-Datacenters"
        for header in ("X-Rostra-Missing-Datacenters", stale):
            members = response.getheader(header)
            found = re.findall(_DATACENTER_CONDITION, members) if members else []
            if header == stale and not found and self.datacenter not in ("", "*"):
                age_s = response.getheader("Age") if response.getheader("X-Consul-KnownLeader") == "false" else None
                found = [(self.datacenter, age_s, "")] if age_s else []
            for name, age_s, reason in found:
                self._noted_datacenters.add((header, name))
                if self.notes_datacenters and (header, name) not in noted:
                    state = f"is as last known {age_s} s ago" if age_s else "is missing"
                    warn(f"datacenter {name} {state}" + (": " + re.sub(_ESCAPE, r"\1", reason) if reason else ""))

    def _notice_replication(self, response: HTTPResponse) -> None:
        """Print the warning that a write has not reached a secondary, unless it repeats the previous one."""
        warning = response.getheader(_REPLICATION_WARNING)
        if warning and warning != self._replication_warning:
            self._replication_warning = warning
            warn(warning)

    def _check_status(self, answer: HttpReply) -> HttpReply:
        if answer.status // 100 != 2:
            raise ApiError(answer.status, answer.text, self._token_hint)
        return answer

    def decoded(self, answer: HttpReply) -> Any:
        """Decode the JSON of a response. Raises ApiError unless the status is 200."""
        if answer.status != 200:
            raise ApiError(answer.status, answer.text, self._token_hint)
        try:
            return json.loads(answer.body)
        except ValueError:
            raise Failed(
                f"{self.address} does not respond like an agent: the response is not JSON ({answer.text[:60]!r})"
            ) from None

    def _connection(self) -> HTTPConnection:
        scheme, _, rest = self.address.partition("://")
        if scheme == "unix":
            return _UnixConnection(rest, self.timeout_s)
        host, port = _host_port(rest, 443 if scheme == "https" else 80)
        if scheme == "https":
            return _tls_connection(host, port, self._tls, self.timeout_s)
        return _TcpConnection(host, port, timeout=self.timeout_s)

    def _unreachable(self, error: Exception) -> str:
        where = f"the agent at {self.address}"
        scheme, _, rest = self.address.partition("://")
        if scheme == "http" and _host_port(rest, 0)[1] == 0 and isinstance(error, OSError):
            return f"cannot reach {where}, port 80: {_reason(error)}; agents use 8500, give the address with its port"
        if isinstance(error, ConnectionRefusedError | FileNotFoundError):
            advice = f"Is it running? Start it, or name another with {self.address_hint}"
            if self.address_hint == _ADDRESS_HINT:
                advice += ". To try Rostra, run 'rostra agent -dev'"
            return f"cannot reach {where}: {_reason(error)}. {advice}"
        if isinstance(error, TimeoutError):
            return f"{where} did not respond in time; give another address with {self.address_hint}"
        if isinstance(error, IncompleteRead):
            return (
                f"{where} cut off its response, for example because it stopped or changed its server."
                " Its log has the reason; repeat the command"
            )
        if isinstance(error, socket.gaierror):
            return f"cannot find {where}: unknown host name; see {self.address_hint}"
        if "SSL" in type(error).__name__:
            return (
                f"TLS with {where} failed: {_reason(error)}; check -ca-file, -client-cert and the scheme of the address"
            )
        # In TLS 1.3 a listener that wants a certificate hangs up only after the handshake.
        hint = (
            "; it may require -client-cert and -client-key" if scheme == "https" and not self._tls.get("cert") else ""
        )
        return f"cannot talk to {where}: {_reason(error)}{hint}"


def read_response(response: HTTPResponse) -> HttpReply:
    """Read a whole response. Raises Failed if it exceeds RESPONSE_BYTES_MAX."""
    body = response.read(RESPONSE_BYTES_MAX + 1)
    if len(body) > RESPONSE_BYTES_MAX:
        raise Failed(
            f"the response exceeds {RESPONSE_BYTES_MAX >> 20} MiB: check the agent's address, or request less data"
        )
    return HttpReply(response.status, dict(response.headers), body)


def path(*parts: str) -> str:
    """Join the parts into a path under /v1. Each part is escaped, including its slashes."""
    return "/v1/" + "/".join(quote(part, safe="") for part in parts)


def key_path(key: str) -> str:
    """Return the URL path of a KV key. Slashes stay, and bytes that are not UTF-8 are preserved."""
    return "/v1/kv/" + quote(os.fsencode(key), safe="/~")


def client_for(flags: Mapping[str, Any]) -> Client:
    """Create a client from the HTTP flags and the environment. Raises Failed."""
    for name, what in (("partition", "admin partitions"), ("namespace", "namespaces")):
        variable = f"CONSUL_{name.upper()}"  # if it were ignored, the command would act on other data than was meant
        if os.environ.get(variable, "").lower() not in ("", "default"):
            raise Failed(f"{variable} is not supported: there are no {what}; unset it or set it to default")
    try:
        token = choose_token(os.environ, flags["token"] or "", flags["token-file"] or "")
    except InputError as e:
        raise Failed(str(e)) from None
    if token.warning:
        warn(token.warning)
    tls = {
        "ca_file": flags["ca-file"] or os.environ.get("CONSUL_CACERT", ""),
        "ca_path": flags["ca-path"] or os.environ.get("CONSUL_CAPATH", ""),
        "cert": flags["client-cert"] or os.environ.get("CONSUL_CLIENT_CERT", ""),
        "key": flags["client-key"] or os.environ.get("CONSUL_CLIENT_KEY", ""),
        "server_name": flags["tls-server-name"] or os.environ.get("CONSUL_TLS_SERVER_NAME", ""),
        "verify": os.environ.get("CONSUL_HTTP_SSL_VERIFY", "true"),
    }
    return Client(
        parse_address(flags["http-addr"] or address_from(os.environ) or _DEFAULT_ADDRESS),
        token=token.secret,
        token_hint=_token_hint(flags, token.file),
        datacenter=flags.get("datacenter") or "",
        namespace=flags.get("namespace") or "",
        stale=flags.get("stale", False),
        tls=tls,
    )


def _token_hint(flags: Mapping[str, Any], file: str) -> str:
    """Return the hint that is appended to 403 errors, which says how to give another token.

    The hint names only flags and variables that would override the token now in use.
    """
    if file:
        return f"the token file in use is {file}; give another with -token-file"
    if flags["token"]:
        return "give another token with -token"
    if os.environ.get("ROSTRA_HTTP_TOKEN", "").strip():
        return "give another token with -token or ROSTRA_HTTP_TOKEN"
    return _TOKEN_HINT


def parse_address(text: str) -> str:
    """Normalize an agent address to `scheme://rest`. The default scheme is http, or https with CONSUL_HTTP_SSL."""
    scheme, separator, rest = text.partition("://")
    if not separator:
        is_tls = os.environ.get("CONSUL_HTTP_SSL", "").lower() in ("1", "t", "true")
        return f"{'https' if is_tls else 'http'}://{text.rstrip('/')}"
    if scheme not in ("http", "https", "unix"):
        raise Failed(f"{text}: the address of an agent is host:port, http://…, https://… or unix://PATH")
    return text if scheme == "unix" else f"{scheme}://{rest.rstrip('/')}"


def is_port(text: str) -> bool:
    return text.isdecimal() and len(text) <= 20 and int(text) <= 65535


def _host_port(text: str, default: int) -> tuple[str, int]:
    if text.endswith("]") or ":" not in text:
        return text.strip("[]"), default
    host, port = split_host_port(text)
    if not is_port(port):
        raise Failed(f"{text}: {port!r} is not a port; the address of an agent is host:port")
    return host, int(port)


def _reason(error: Exception) -> str:
    text = getattr(error, "strerror", None) or str(error) or type(error).__name__
    return str(text)[:1].lower() + str(text)[1:]


class _TcpConnection(HTTPConnection):
    """A connection whose timeout also applies to the name lookup, on which a lock's renewal may depend."""

    def connect(self) -> None:
        if is_address(self.host):
            self.sock = _connect_to_address(self.host, self.port, self.timeout)
        else:
            from rostra.runtime.network import names

            self.sock = names.connect(self.host, self.port, self.timeout)
        for option in (*KEEPALIVE_OPTIONS, (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)):
            self.sock.setsockopt(*option)


def _connect_to_address(host: str, port: int, timeout_s: float | None) -> socket.socket:
    """Connect to an IP address. `socket.create_connection` would import the IDNA codec, and call the resolver."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    try:
        sock.settimeout(timeout_s)
        sock.connect((host, port))
    except BaseException:
        sock.close()
        raise
    return sock


class _UnixConnection(HTTPConnection):
    def __init__(self, path: str, timeout_s: float) -> None:
        super().__init__("localhost", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


def _tls_connection(host: str, port: int, tls: Mapping[str, str], timeout_s: float) -> HTTPConnection:
    import ssl

    try:
        context = tls_context(tls["ca_file"], tls["ca_path"], tls["cert"], tls["key"])
    except InputError as e:
        raise Failed(f"cannot use the certificates given: {e}") from e
    if tls["verify"].lower() in ("0", "f", "false"):
        context.verify_mode = ssl.CERT_NONE

    class TlsConnection(_TcpConnection):
        default_port = 443

        def connect(self) -> None:
            super().connect()
            self.sock = context.wrap_socket(self.sock, server_hostname=tls["server_name"] or host)

    return TlsConnection(host, port, timeout=timeout_s)
