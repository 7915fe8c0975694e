"""The test traffic of `rostra mesh check`: a TLS handshake, an idle TCP connection, a GET request or a gRPC call.

The CLI opens these connections itself, so that an API client cannot use the check to make the agent connect anywhere.
The CLI connects only to listeners on this host. If the agent runs the proxy, a proxy process must also own the
listener. A test sends no credentials, no content and no data on a plain TCP connection, and follows no redirect.
"""

import re
import select
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from rostra.cli.api import Json
from rostra.cli.commands.service_mesh.probe_http1 import http1_defect
from rostra.cli.commands.service_mesh.probe_http2 import NotHttp2, exchange
from rostra.cli.diagnosis import FAIL, OK, SKIP, Result
from rostra.cli.output import progress
from rostra.connect_proxy.attempts import ATTEMPTS_MAX, deadline_s
from rostra.runtime.clients.client_tls import client_context, describe
from rostra.wire.values.address import host_port
from rostra.wire.values.shell import shell_words

RESPONSE_S = 20.0
#: The longest wait for a silent TCP connection.
SILENCE_S = 30.0
#: The agent leaves requests with this User-Agent out of its statistics on trace propagation.
_REFUSED_HOST = "the route is bound, but its ClientNetworks refuse this host"
_FROM_LISTED = "test it from a client that the lists admit"
_USER_AGENT = "rostra-mesh-check"
_LOOPBACK_OF = {"0.0.0.0": "127.0.0.1", "::": "::1", "localhost": "127.0.0.1"}
_SEE_PROXY = "see `rostra proxy status` and the agent's log"
#: How long to wait for the start of a response's body, which may be a stream of rare events.
BODY_S = 3.0
#: Matches the result for a response that Envoy cannot parse.
MALFORMED = re.compile("protocol_error|body is cut off")
_GRPC_METHOD = "/grpc.health.v1.Health/Check"
_EMPTY_GRPC_MESSAGE = bytes(5)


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
    """A test request: a GET or a gRPC call of `path`, or an idle TCP connection if `path` is empty.

    The TCP test passes if the connection stays open for `attempts` times `connect_timeout_s`, or until the proxy's
    deadline. `is_chosen` means that the user gave the path. A refused request then counts as a failure, rather than as
    a reason to try another path.
    """

    path: str = ""
    is_chosen: bool = False
    host: str = ""
    uses_tls: bool = False
    connect_timeout_s: float = 5.0
    attempts: int = ATTEMPTS_MAX
    protocol: str = "http"
    #: A listener that accepts the PROXY protocol dials only after the first bytes. The header claims no address.
    sends_proxy_header: bool = False
    #: Asks the proxy whether it has reached an instance, which ends the TCP test early.
    is_relayed: Callable[[], bool] | None = None


def is_on_this_host(agent_address: str) -> bool:
    """Return whether the agent at this URL runs on the same host as this command."""
    if agent_address.startswith("unix://"):
        return True
    try:
        return any(_is_local(str(at[0])) for *_, at in socket.getaddrinfo(urlsplit(agent_address).hostname, None))
    except OSError, ValueError:
        return False


def is_unexplained(result: Result) -> bool:
    """Return whether a failed test shows no cause, so that its fix only says where to look next."""
    if re.search("connection.refused|no_healthy_upstream", result.found.lower()):
        return False
    return result.fix == _SEE_PROXY or "`rostra mesh check" in result.fix


def application_of(settings: Json) -> Listener:
    """Return the address at which a sidecar with these `Proxy` settings reaches its application."""
    port = settings.get("LocalServicePort", 0)
    host = settings.get("LocalServiceAddress") or "127.0.0.1"
    return Listener(host, port, settings.get("LocalServiceSocketPath", ""))


def application(at: Listener) -> Result:
    """Connect to the application and disconnect, as a TCP health check does."""
    try:
        _connect(at).close()
    except (OSError, ValueError) as error:
        fix = "start the application, or correct its port in the service definition"
        other = at._replace(host={"127.0.0.1": "::1", "::1": "127.0.0.1"}.get(at.host, ""))
        if other.host and not at.path and _owner(other) is not None:
            fix = f'a program listens on {other}: set local_service_address = "localhost" to try both addresses'
        return Result(FAIL, "application", f"cannot connect to {at}: {_reason(error)}", fix)
    return Result(OK, "application", f"accepts connections on {at}")


def malformed_response(at: Listener, request: Request) -> Iterator[Result]:
    """Send `request` directly to an application, if it is on this host. Yield a failure if the response is invalid."""
    defect = ""
    with suppress(OSError, HTTPException, ValueError):
        if not at.path and at.host != "localhost":
            at = at._replace(host=str(socket.getaddrinfo(at.host, None)[0][4][0]))
        if at.path or _is_local(at.host):
            defect = _defect(at, request._replace(uses_tls=False))
    if defect:
        fix = "correct the application's response, or the service's Protocol"
        yield Result(FAIL, "application", f"the response of {at} to {request.path} is malformed: {defect}", fix)


def _defect(at: Listener, request: Request) -> str:
    with closing(_connect(at)) as connection:
        if request.protocol == "http":
            _send_get(connection, at, request)
            with connection.makefile("rb") as response:
                return http1_defect(response)
        try:
            _over_http2(connection, at, request)
        except NotHttp2 as error:
            return str(error)
    return ""


def authorization_service(at: Listener, path: str, timeout_s: float) -> Result:
    """Request `path` without credentials: a denial also shows that the server works. For gRPC, `path` is ""."""
    name = "authorization service"
    fix = "start or repair that server: until it responds within its Timeout, the proxy refuses every call"
    try:
        if not path:
            import asyncio

            from rostra.agent.proxies.envoy.monitoring import grpc_authorization

            with closing(_connect(at)) as connection:
                host = connection.getpeername()[0]
            asyncio.run(grpc_authorization.check(host, at.port, min(timeout_s, RESPONSE_S)))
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
    context.checks_name = False  # the identity is a URI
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
    fix = f"run `rostra mesh check {shell_words(destination)}` on a host of that service"
    progress(f"Testing {name}")
    result = _send(name, at, request, fix)
    if request.protocol == "http2" and result.status == FAIL and "reset" in result.found:
        # Some gRPC servers reset every other kind of request.
        second = _send(name, at, request._replace(protocol="grpc"), fix)
        result = second if second.status == OK else result
    if result.status == FAIL and MALFORMED.search(result.found):
        fix = (
            "the response is malformed: run"
            f" `rostra mesh check -path={shell_words(request.path)} {shell_words(destination)}` on a host of that"
            " service, or request it with `curl -i --raw` if the service has no sidecar"
        )
        return result._replace(fix=fix)
    return result


def refused_host(name: str, at: Listener) -> Result:
    """Return the result for a TCP listener that would close this host's connection."""
    return Result(SKIP, name, f"the connection through {at} was not tested: {_REFUSED_HOST}", _FROM_LISTED)


def source_of(at: Listener) -> str:
    """Return the address from which this host connects to a listener, or "" if it has no route there."""
    with suppress(OSError):
        host = _LOOPBACK_OF.get(at.host, at.host)
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as unused:
            unused.connect((host, at.port))  # this sends nothing
            return str(unused.getsockname()[0]).partition("%")[0]
    return ""


def _send(name: str, at: Listener, request: Request, fix: str) -> Result:
    step = f"the connection to {at}"
    try:
        with closing(_connect(at)) as plain:
            if request.sends_proxy_header:
                plain.sendall(b"PROXY UNKNOWN\r\n")
            connection = plain
            secured = ""
            if request.uses_tls:
                step = f"the TLS handshake with {at}"
                # Only the gateway's clients know which CAs to trust, and nothing secret is sent.
                context = client_context(verify=False)
                if request.path and request.protocol != "http":
                    context.set_alpn_protocols(["h2"])
                connection = context.wrap_socket(plain, server_hostname=request.host or None)
            with closing(connection):
                if isinstance(connection, ssl.SSLSocket):
                    expires = _expiry(connection)
                    if expires < datetime.now(UTC):
                        return Result(FAIL, name, f"the certificate on {at} expired on {expires:%Y-%m-%d}", "renew it")
                    secured = f"TLS handshake completed (certificate expires on {expires:%Y-%m-%d}); "
                step = f"the request through {at}"
                result = (_call if request.path else _hold_open)(name, connection, at, request, fix)
                return result._replace(found=secured + result.found)
    except (OSError, HTTPException, ValueError) as error:
        return Result(FAIL, name, f"{step} failed: {_reason(error)}", fix if "request" in step else _SEE_PROXY)


def _hold_open(name: str, connection: socket.socket, at: Listener, request: Request, fix: str) -> Result:
    """Test that a TCP connection stays open.

    A proxy accepts the connection before it dials the upstream, and closes it if all dial attempts fail.
    """
    gives_up_s = min(request.attempts * request.connect_timeout_s, deadline_s(request.connect_timeout_s))
    wait_s = min(gives_up_s + 1, SILENCE_S)
    deadline = time.monotonic() + wait_s
    if request.is_relayed:
        while time.monotonic() < deadline and _is_silent(connection):
            if request.is_relayed() and _is_silent(connection):  # a denial follows the handshake
                return Result(OK, name, f"the connection through {at} has reached an instance")
    connection.settimeout(max(deadline - time.monotonic(), 0.01))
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


def _is_silent(connection: socket.socket) -> bool:
    """Return whether a connection stays open and without data for half a second."""
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return not poller.poll(500)


def _call(name: str, connection: socket.socket, at: Listener, request: Request, fix: str) -> Result:
    if request.protocol == "http":
        with _send_get(connection, at, request).getresponse() as response:
            headers = {key.lower(): value for key, value in reversed(response.getheaders())}
            status = response.status
            connection.settimeout(BODY_S)
            try:
                response.read1(1)
            except TimeoutError:
                pass
            except OSError, HTTPException:
                return Result(FAIL, name, f"GET {request.path} returned {status}, but its body is cut off", fix)
    else:
        headers = _over_http2(connection, at, request)
        status = int(headers[":status"])
    found = f"the gRPC call {_grpc_method(request)}" if request.protocol == "grpc" else f"GET {request.path}"
    found += f" (Host: {request.host})" if request.host else ""
    if "grpc-status" not in headers:
        return _judge(name, f"{found} returned {status}", status, headers, request, fix)
    from grpclib.const import Status

    code = Status(int(headers["grpc-status"]))
    # A call without a message may get any status from a working application. Envoy turns its own 500 into UNKNOWN.
    has_failed = code is Status.UNAVAILABLE or (code is Status.UNKNOWN and "x-rostra-reason" in headers)
    return _judge(name, f"{found} returned {code.name}", 503 if has_failed else status, headers, request, fix)


def _send_get(connection: socket.socket, at: Listener, request: Request) -> HTTPConnection:
    http = HTTPConnection(request.host or at.host or "localhost", at.port or 80)
    http.sock = connection
    http.request("GET", request.path, headers={"User-Agent": _USER_AGENT})
    return http


def _grpc_method(request: Request) -> str:
    return request.path if request.is_chosen else request.path.rstrip("/") + _GRPC_METHOD


def _over_http2(connection: socket.socket, at: Listener, request: Request) -> dict[str, str]:
    headers = {
        ":method": "GET",
        ":scheme": "https" if request.uses_tls else "http",
        ":authority": request.host or ("localhost" if at.path else str(at)),
        ":path": request.path,
        "user-agent": _USER_AGENT,
    }
    body = b""
    if request.protocol == "grpc":
        headers |= {":method": "POST", ":path": _grpc_method(request)}
        headers |= {"content-type": "application/grpc", "te": "trailers"}
        if headers[":path"].endswith(_GRPC_METHOD):  # a message would make any other method run
            body = _EMPTY_GRPC_MESSAGE
    return exchange(connection, headers, body, RESPONSE_S)


def _judge(name: str, found: str, status: int, headers: dict[str, str], request: Request, fix: str) -> Result:
    rule = headers.get("x-rostra-denied")
    reason = headers.get("x-rostra-reason", "")
    if status == 308 and reason == "direct_response":
        return Result(OK, name, f"{found}, a redirect to HTTPS: {headers.get('location')}")
    # A policy that refuses the default path may be intended, but the rest of the path is then untested.
    refused = FAIL if request.is_chosen else SKIP
    if rule:
        fix = "give an allowed path with -path, or see `rostra intention explain`"
        if headers.get("www-authenticate", "").startswith("Bearer"):
            fix = "this call has no token: give a public path with -path, or see `rostra intention explain -jwt`"
        return Result(refused, name, f"{found}: denied by {rule}, so it did not reach the application", fix)
    if reason.startswith("rbac_access_denied_matched_policy[client_network"):
        return Result(refused, name, f"{found}: {_REFUSED_HOST}", _FROM_LISTED)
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
    from rostra.cli.doctor.host import foreign_program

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
    from rostra.cli.doctor.host import listeners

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
    except OSError, ValueError, TypeError:
        return False
    return True


def _connect(at: Listener) -> socket.socket:
    if not at.path:
        try:
            return socket.create_connection((_LOOPBACK_OF.get(at.host, at.host), at.port), RESPONSE_S)
        except ConnectionRefusedError:
            if at.host == "localhost":  # as the proxies do
                with suppress(OSError):
                    return socket.create_connection(("::1", at.port), RESPONSE_S)
            raise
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
