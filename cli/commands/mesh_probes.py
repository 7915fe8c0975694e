"""The test traffic of `rostra mesh check`: a TLS handshake, an idle TCP connection, or one GET request.

The CLI opens these connections itself, so that an API client cannot use the check to make the agent connect anywhere.
The CLI connects only to listeners on this host. If the agent runs the proxy, a proxy process must also own the
listener. A test sends no credentials, no request body and no data on a plain TCP connection, and follows no redirect.
"""

from __future__ import annotations

import socket
import ssl
import struct
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from rostra.cli.diagnosis import FAIL, OK, SKIP, Result
from rostra.cli.output import progress
from rostra.runtime.client_tls import client_context, describe
from rostra.wire.address import host_port

RESPONSE_S = 20.0
#: The longest wait for a silent TCP connection.
SILENCE_S = 30.0
#: How many connection attempts the test of a TCP connection waits for. The built-in proxy makes no more.
ATTEMPTS_MAX = 4
#: The agent leaves requests with this User-Agent out of its statistics on trace propagation.
_USER_AGENT = "rostra-mesh-check"
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1", "localhost": "127.0.0.1"}
_SEE_PROXY = "see `rostra proxy status` and the agent's log"


class Listener(NamedTuple):
    """The address of a proxy's listener: a host and port, or the `path` of a Unix socket.

    `is_supervised` is true if the agent runs the proxy.
    """

    host: str = ""
    port: int = 0
    path: str = ""
    is_supervised: bool = True

    def __str__(self) -> str:
        return self.path or host_port(self.host, self.port)


class Request(NamedTuple):
    """A test request: an HTTP GET of `path`, or an idle TCP connection if `path` is empty.

    The TCP test passes if the connection stays open for `attempts` times `connect_timeout_s`. `is_chosen` means that
    the user gave the path. A refused request then counts as a failure, rather than as a reason to try another path.
    """

    path: str = ""
    is_chosen: bool = False
    host: str = ""
    uses_tls: bool = False
    connect_timeout_s: float = 5.0
    attempts: int = ATTEMPTS_MAX


def is_on_this_host(agent_address: str) -> bool:
    """Return whether the agent at this URL runs on the same host as this command."""
    if agent_address.startswith("unix://"):
        return True
    try:
        return any(_is_local(str(at[0])) for *_, at in socket.getaddrinfo(urlsplit(agent_address).hostname, None))
    except (OSError, ValueError):
        return False


def application(at: Listener) -> Result:
    """Connect to the application and disconnect, as a TCP health check does."""
    try:
        _connect(at).close()
    except (OSError, ValueError) as error:
        fix = "start the application, or correct its port in the service definition"
        return Result(FAIL, "application", f"cannot connect to {at}: {_reason(error)}", fix)
    return Result(OK, "application", f"accepts connections on {at}")


def authorization_service(at: Listener, path: str, timeout_s: float) -> Result:
    """Request `path` without credentials: a denial also shows that the server works. For gRPC, `path` is ""."""
    name = "authorization service"
    fix = "start or repair that server: until it responds within its Timeout, the proxy refuses every call"
    try:
        if not path:
            import asyncio

            from rostra.agent.envoy import grpc_authorization

            asyncio.run(grpc_authorization.check(at.host, at.port, min(timeout_s, RESPONSE_S)))
            return Result(OK, name, f"{at} responded to a gRPC check")
        with closing(_connect(at)) as connection:
            connection.settimeout(min(timeout_s, RESPONSE_S))
            http = HTTPConnection(at.host, at.port)
            http.sock = connection
            http.request("GET", path, headers={"User-Agent": _USER_AGENT})
            with http.getresponse() as response:
                found = f"GET {path} at {at} returned {response.status}"
                return Result(OK, name, found) if response.status < 500 else Result(FAIL, name, found, fix)
    except (OSError, HTTPException, ValueError) as error:
        return Result(FAIL, name, f"no response from {at}: {_reason(error)}", fix)


def mesh_handshake(name: str, at: Listener, roots_pem: str, service: str, server_name: str) -> Result:
    """Do a TLS handshake with a mesh listener, and verify its certificate.

    No client certificate is sent, so the proxy forwards nothing to the application.
    """
    if problem := _listener_problem(name, at):
        return problem
    context = client_context(ca_pem=roots_pem)
    context.check_hostname = False  # the identity is a URI
    try:
        with _connect(at) as plain, context.wrap_socket(plain, server_hostname=server_name) as secured:
            names: object = (secured.getpeercert() or {}).get("subjectAltName", ())
    except ssl.SSLCertVerificationError as error:
        fix = "see `rostra connect ca status`, and compare the clocks of this host and of the servers"
        return Result(FAIL, name, f"the certificate on {at} is not valid in the mesh: {describe(error)}", fix)
    except (OSError, ValueError) as error:
        if getattr(error, "reason", "") == "SSLV3_ALERT_HANDSHAKE_FAILURE":
            why = f"{at} does not complete a handshake without a client certificate, as is usual with TLS 1.2"
            return Result(SKIP, name, why, f"run `rostra mesh check` for a caller of {service}")
        return Result(FAIL, name, f"the TLS handshake with {at} failed: {_reason(error)}", _SEE_PROXY)
    assert isinstance(names, tuple)
    identities = [unquote(value).rpartition("/svc/")[2].lower() for kind, value in names if kind == "URI"]
    if service and service.lower() not in identities:
        fix = "give each proxy a port of its own"
        return Result(FAIL, name, f"{at} has the certificate of {', '.join(identities)}, not of {service}", fix)
    return Result(OK, name, f"TLS handshake with {at}: valid mesh certificate of {', '.join(identities)}")


def send(name: str, at: Listener, request: Request, destination: str) -> Result:
    """Send `request` through a listener. `destination` is the service behind the listener, named in the
    suggested fix.
    """
    if problem := _listener_problem(name, at):
        return problem
    fix = f"run `rostra mesh check {destination}` on a host of that service"
    step = f"the connection to {at}"
    progress(f"Testing {name}")
    try:
        with closing(_connect(at)) as plain:
            connection = plain
            secured = ""
            if request.uses_tls:
                step = f"the TLS handshake with {at}"
                # Only the gateway's clients know which CAs to trust, and nothing secret is sent.
                connection = client_context(verify=False).wrap_socket(plain, server_hostname=request.host or None)
            with closing(connection):
                if isinstance(connection, ssl.SSLSocket):
                    expires = _expiry(connection)
                    if expires < datetime.now(UTC):
                        return Result(FAIL, name, f"the certificate on {at} expired on {expires:%Y-%m-%d}", "renew it")
                    secured = f"TLS handshake completed (certificate expires on {expires:%Y-%m-%d}); "
                step = f"the request through {at}"
                result = (_get if request.path else _hold_open)(name, connection, at, request, fix)
                return result._replace(found=secured + result.found)
    except (OSError, HTTPException, ValueError) as error:
        return Result(FAIL, name, f"{step} failed: {_reason(error)}", fix if "request" in step else _SEE_PROXY)


def _hold_open(name: str, connection: socket.socket, at: Listener, request: Request, fix: str) -> Result:
    """Test that a TCP connection stays open.

    A proxy accepts the connection before it dials the upstream, and closes it if all dial attempts fail.
    """
    gives_up_s = request.attempts * request.connect_timeout_s
    wait_s = min(gives_up_s + 1, SILENCE_S)
    connection.settimeout(wait_s)
    try:
        if connection.recv(1):
            return Result(OK, name, f"the application sent data through {at}")
    except ConnectionResetError:
        pass
    except TimeoutError:
        if wait_s <= gives_up_s:
            why = f"the connection through {at} stayed open for {wait_s:g} s, but the proxy may try for longer"
            return Result(SKIP, name, why, fix)
        return Result(OK, name, f"the connection through {at} stayed open for {wait_s:g} s, past all connect timeouts")
    return Result(FAIL, name, f"the connection through {at} was closed without any data", fix)


def _get(name: str, connection: socket.socket, at: Listener, request: Request, fix: str) -> Result:
    http = HTTPConnection(request.host or at.host or "localhost", at.port or 80)
    http.sock = connection
    http.request("GET", request.path, headers={"User-Agent": _USER_AGENT})
    with http.getresponse() as response:
        host = f" (Host: {request.host})" if request.host else ""
        found = f"GET {request.path}{host} returned {response.status}"
        return _judge(name, found, response.status, response.headers, request, fix)


def _judge(name: str, found: str, status: int, headers: HTTPMessage, request: Request, fix: str) -> Result:
    rule = headers["x-rostra-denied"]
    reason = headers["x-rostra-reason"] or ""
    # A policy that refuses the default path may be intended, but the rest of the path is then untested.
    refused = FAIL if request.is_chosen else SKIP
    if rule:
        fix = "give an allowed path with -path, or see `rostra intention explain`"
        return Result(refused, name, f"{found}: denied by {rule}, so it did not reach the application", fix)
    if (
        reason.startswith(("route_not_found", "rbac_access_denied", "jwt_authn", "ext_authz_denied", "lua_response"))
        and status < 500
    ):
        fix = "give a path with -path that has a route and needs no JWT or other credentials"
        return Result(refused, name, f"{found} from a proxy ({reason}), so it did not reach the application", fix)
    if reason == "lua_response":
        fix = "a Lua script of the caller or the destination failed: Envoy's log on that host has the error"
    if reason:
        return Result(FAIL, name, f"{found} from a proxy: {reason}", fix)
    if status >= 500 and status != 501:  # 501: it does not implement GET
        fix = "the mesh delivered the request; see the application's log, or give another path with -path"
        return Result(FAIL, name, f"{found} from the application", fix)
    return Result(OK, name, f"{found} from the application")


def _listener_problem(name: str, at: Listener) -> Result | None:
    """Check that a proxy on this host listens on the given address.

    Return None if so. Otherwise return a failed or skipped test result that describes the problem.
    """
    from rostra.agent.doctor.host import foreign_program

    pid = _owner(at)
    if pid is None and at.is_supervised:
        return Result(FAIL, name, f"nothing listens on {at}", _SEE_PROXY)
    if pid is None:
        why = f"nothing listens on {at} here, and the agent does not run this proxy"
        return Result(SKIP, name, why, "start the proxy, or run this command in its network namespace")
    if pid and at.is_supervised and (program := foreign_program(pid)):
        fix = "stop that program, or give the listener another port"
        return Result(FAIL, name, f"{at} is in use by {program} (pid {pid}), not by the proxy", fix)
    return None


def _owner(at: Listener) -> int | None:
    """Return the PID of the process that listens on the given address.

    Return 0 if this user may not see the process, and None if nothing listens there.
    """
    from rostra.agent.doctor.host import listeners

    if at.path:
        with suppress(OSError), _connect(at) as connection:
            return int(struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0])
        return None
    host = _LOOPBACK_OF.get(at.host, at.host)
    found = [one for one in listeners([at.port]) if one.protocol == "tcp" and one.host in (host, "0.0.0.0", "::")]
    return max(found, key=lambda one: one.host == host).pid if found and _is_local(host) else None


def _is_local(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except (OSError, ValueError, TypeError):
        return False
    return True


def _connect(at: Listener) -> socket.socket:
    if not at.path:
        return socket.create_connection((_LOOPBACK_OF.get(at.host, at.host), at.port), RESPONSE_S)
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(RESPONSE_S)
        connection.connect(at.path)
    except OSError:
        connection.close()
        raise
    return connection


def _expiry(connection: ssl.SSLSocket) -> datetime:
    from cryptography import x509

    return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"").not_valid_after_utc


def _reason(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        return describe(error)
    return (getattr(error, "strerror", None) or str(error) or type(error).__name__).lower()
