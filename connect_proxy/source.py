"""Fetch the proxy's configuration snapshots from the local agent (or from a file, for tests), in a separate thread.

The thread sends blocking queries, which the agent answers when the snapshot's hash differs from the hash in the query.
While the agent is down, the proxy keeps its last snapshot, and logs one line for the outage and one for the recovery.
If the proxy's token is refused, the agent sends a snapshot that closes all listeners and connections.

Responses are read with the small parser of the HTTP health checks, because http.client would import the email package,
and aiohttp all of asyncio. The host names of listeners are resolved in this thread, because the proxy's event loop
must not block. The names that the proxy dials are followed by `host_names.py`.
"""

import copy
import json
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import Empty
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

from msgspec.structs import replace

from rostra.acl.host_deny import HostDeny
from rostra.connect_proxy.host_denies import with_host_denies
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.snapshot import DOCUMENT_BYTES_MAX, Address, Endpoint, ProxySnapshot, SnapshotError
from rostra.runtime.clients.client_settings import tls_context
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.network import names
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability.tracebacks import describe
from rostra.runtime.parsing.inputs import InputError
from rostra.wire.http.response import Malformed, Response
from rostra.wire.values.address import is_address

WAIT_S: Final = 60
TIMEOUT_S: Final = 10.0
BACKOFF_FIRST_S: Final = 0.25
#: This limits how long a deny that was written during an agent outage is delayed after it.
BACKOFF_MAX_S: Final = 3.0
#: How long to wait for the service's sidecar to be registered: the agent may still be loading its definitions.
UNKNOWN_GRACE_S: Final = 10.0
_HASH: Final = "x-consul-contenthash"
_ORDER: Final = "x-rostra-order"


class AgentError(Exception):
    """A failed request to the agent. The message is for the operator."""


class Gone(AgentError):
    """The proxy is not registered with the agent."""


class Forbidden(AgentError):
    """The servers refuse the proxy's token.

    This is not raised for a 403 that `acl.down_policy` causes, because such a 403 only means that the servers are
    unreachable.
    """


class Unreachable(AgentError):
    """No agent responds at the address."""


class AgentClient:
    """An HTTP client for one agent over a keep-alive connection (http, https or unix:///path). Not thread-safe."""

    def __init__(
        self,
        address: str,
        token: str = "",
        *,
        ca_file: str = "",
        ca_path: str = "",
        client_cert: str = "",
        client_key: str = "",
        tls_server_name: str = "",
    ) -> None:
        """Create a client. `address` is `host:port` or a URL, as in CONSUL_HTTP_ADDR."""
        parts = urlsplit(address if "://" in address else f"http://{address}")
        if parts.scheme not in ("http", "https", "unix"):
            raise AgentError(f"-http-addr {address!r}: the scheme must be http, https or unix")
        if parts.scheme == "https":
            default_port = 443
        elif "://" in address:
            default_port = 80
        else:
            default_port = 8500
        try:
            self._port = parts.port or default_port
        except ValueError:
            raise AgentError(f"-http-addr {address!r}: the port is not a number") from None
        self.address = address
        self._host = parts.hostname or "127.0.0.1"
        self._path = parts.netloc + parts.path if parts.scheme == "unix" else ""
        self._is_tls = parts.scheme == "https"
        self._ca_file = ca_file
        self._ca_path = ca_path
        self._server_name = tls_server_name
        self._client_cert = client_cert
        self._client_key = client_key
        self.token = token
        self._socket: socket.socket | None = None

    def get(self, path: str, timeout_s: float = TIMEOUT_S) -> Response:
        """Send a GET and return the response, whatever its status. Raises Unreachable."""
        return self._request("GET", path, b"", timeout_s)

    def ask(self, method: str, path: str, body: object = None) -> Any:
        """Send an idempotent request and return its JSON. Raises AgentError unless the status is 200."""
        answer = self._request(method, path, b"" if body is None else json.dumps(body).encode(), TIMEOUT_S)
        if answer.status == 200:
            with suppress(ValueError):
                return json.loads(answer.tail or b"null")
        text = answer.tail[:300].decode("utf-8", "replace").strip()
        kind = Forbidden if answer.status == 403 and "acl.down_policy" not in text else AgentError
        raise kind(f"the agent answered {answer.status} to {path.partition('?')[0]}: {text}")

    def _request(self, method: str, path: str, body: bytes, timeout_s: float) -> Response:
        was_open = self._socket is not None
        try:
            return self._once(method, path, body, timeout_s)
        except (OSError, AgentError, Malformed) as error:
            self.close()
            if was_open and not isinstance(error, TimeoutError):  # the agent closed the idle connection: retry
                try:
                    return self._once(method, path, body, timeout_s)
                except (OSError, AgentError, Malformed) as second:
                    self.close()
                    error = second
            raise Unreachable(f"no answer from the agent at {self.address}: {_told(error)}") from None

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _once(self, method: str, path: str, body: bytes, timeout_s: float) -> Response:
        deadline = time.monotonic() + timeout_s
        if self._socket is None:
            self._socket = self._connect(min(timeout_s, TIMEOUT_S))
        lines = [f"{method} {path} HTTP/1.1", f"Host: {self._host if not self._path else 'localhost'}", "Accept: */*"]
        if method != "GET":
            lines.append(f"Content-Length: {len(body)}")
        if self.token:
            lines.append(f"X-Consul-Token: {self.token}")
        self._socket.settimeout(timeout_s)
        self._socket.sendall(("\r\n".join(lines) + "\r\n\r\n").encode() + body)
        response = Response(DOCUMENT_BYTES_MAX, unpacks=False, body_bytes_max=DOCUMENT_BYTES_MAX, also=(_HASH, _ORDER))
        while not response.ended:
            if response.step() or response.ended:
                continue
            self._socket.settimeout(max(0.01, deadline - time.monotonic()))
            data = self._socket.recv(65536)
            if data:
                response.feed(data)
            elif response.decided:
                response.end_of_stream()
            else:
                raise AgentError("it closed the connection")
        if not response.is_whole:
            raise AgentError(f"its response is truncated, or larger than {DOCUMENT_BYTES_MAX} bytes")
        if not response.leaves_open:
            self.close()
        return response

    def _connect(self, timeout_s: float) -> socket.socket:
        if self._path:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            sock.settimeout(timeout_s)
            try:
                sock.connect(self._path)
            except OSError:
                sock.close()
                raise
            return sock
        sock = names.connect(self._host, self._port, timeout_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if not self._is_tls:
            return sock
        try:
            context = tls_context(self._ca_file, self._ca_path, self._client_cert, self._client_key, password="")
        except InputError as error:
            sock.close()
            raise AgentError(str(error)) from None
        return context.wrap_socket(sock, server_hostname=self._server_name or self._host)


def read_host_denies(client: AgentClient, service: str, known: list[HostDeny]) -> list[HostDeny]:
    """Return the agent's host denies for a service, or `known` if it does not list them."""
    with suppress(AgentError, LookupError, TypeError):
        rows = client.ask("GET", f"/v1/connect/host-denies?local&destination={quote(service, safe='')}")["Denies"]
        return [HostDeny(row["SourceName"], row["DestinationName"]) for row in rows]
    return known


class Source:
    """Base class of the sources of configuration snapshots.

    A source runs a thread that passes each new snapshot to the callback `use`, until `stop` is called.
    """

    def __init__(self, log: Log, use: Callable[[ProxySnapshot], None]) -> None:
        self._log = log
        self._use = use
        self._is_unresolved = False  # whether a listener of the last snapshot has an unresolved host name
        self._is_stopped = False

    def start(self, failed: Callable[[str], None]) -> None:
        """Start the thread. It calls `failed` with the reason if it gives up."""
        threading.Thread(target=self._run, args=(failed,), name="source", daemon=True).start()

    def stop(self) -> None:
        """Make the thread exit after its current request."""
        self._is_stopped = True

    def _run(self, failed: Callable[[str], None]) -> None:
        raise NotImplementedError

    def _resolved(self, snapshot: ProxySnapshot) -> ProxySnapshot:
        """Return the snapshot as `with_addresses` does, after a short wait for all its new host names."""
        binds = filter(None, (snapshot.public, *(one.bind for one in snapshot.upstreams)))
        names.wait_for_new(snapshot.dialed_names() | {one.host for one in binds})
        return with_addresses(snapshot, self._resolve, self._refused)

    def _resolve(self, host: str) -> str:
        answer = names.recent(host, names.REFRESH_S, names.NEW_NAMES_S)
        if answer.problem:
            self._is_unresolved = True
            self._log.limited("warn", "host name cannot be resolved", host, host=host, error=answer.problem)
        return answer.addresses[0] if answer.addresses else host

    def _refused(self, reason: str) -> None:
        self._log.limited("warn", "address refused by check_targets", reason, reason=reason)


class AgentSource(Source):
    """A source that long-polls the agent for the snapshots of one registered proxy."""

    def __init__(
        self,
        client: AgentClient,
        log: Log,
        use: Callable[[ProxySnapshot], None],
        *,
        proxy_id: str = "",
        sidecar_for: str = "",
        read_token: Callable[[], str] | None = None,
        obey: Callable[[dict[str, Any]], object] | None = None,
        uses: Callable[[ProxySnapshot], bool] = lambda snapshot: True,
    ) -> None:
        """Create a source for the proxy with the ID `proxy_id`, or for the sidecar of the service `sidecar_for`.

        There are three optional callbacks:

        - `read_token` returns the current token. It is called after a 403, because the token may have been rotated.
        - `obey` runs a command from the agent and returns its report (see `agent/proxies/snapshots/proxy_commands.py`).
        - `uses` returns whether the proxy has applied a snapshot. The source reports that to the agent, because a CA
          rotation waits until proxies have applied their new certificates.
        """
        super().__init__(log, use)
        self._client = client
        self._teller = copy.copy(client)  # `_client` is busy long-polling
        self._proxy_id = proxy_id
        self._sidecar_for = sidecar_for
        self._read_token = read_token
        self._obey = obey
        self._order_id = ""
        self._uses = uses
        self._hash = ""
        self._used_hash = ""
        self._complaint = ""
        self._is_closed = False  # by the last snapshot
        self._is_gone = False  # the last response was 404
        self._last: ProxySnapshot | None = None
        self._denies: list[HostDeny] = []  # applied on top of `_last`

    def tell_flows(self, body: dict[str, object]) -> None:
        """Send a report of connection counts to the agent's flow log. Raises AgentError.

        The method has its own HTTP connection, so it can run during a blocking query. Call it from one thread only.
        """
        self._teller.token = self._client.token
        self._teller.ask("PUT", f"/v1/agent/connect/flows/{quote(self._proxy_id, safe='')}", body)

    def _run(self, failed: Callable[[str], None]) -> None:
        backoff = Backoff(BACKOFF_FIRST_S, BACKOFF_MAX_S, jitter=(0.75, 1.25))
        unknown_since: float | None = None
        while not self._is_stopped:
            try:
                if not self._proxy_id:
                    found = sidecars_of(self._services(), self._sidecar_for)
                    if len(found) == 1:
                        self._proxy_id = found[0]
                        self._log.debug("found the sidecar", service=self._sidecar_for, proxy=self._proxy_id)
                    elif found:
                        several = f"has several sidecar proxies ({', '.join(found)}): choose with -proxy-id"
                        failed(f"the service with ID {self._sidecar_for!r} {several}")
                        return
                    else:
                        unknown_since = unknown_since or time.monotonic()
                        if time.monotonic() - unknown_since > UNKNOWN_GRACE_S:
                            failed(none_text(self._sidecar_for))
                            return
                        raise AgentError(none_text(self._sidecar_for))
                self._poll()
                backoff.reset()
                continue
            except AgentError as error:
                self._complain(error)
            except Exception as error:  # this thread must not end: nobody would see it
                self._complain(AgentError(f"internal: {describe(error)}"))
            time.sleep(backoff.next_s())
        self._client.close()
        self._teller.close()

    def _services(self) -> dict[str, Any]:
        answer = self._client.get("/v1/agent/services")
        self._expect_ok(answer)
        try:
            services = json.loads(answer.tail)
        except ValueError:
            raise AgentError("the agent's list of services is not JSON") from None
        return services if isinstance(services, dict) else {}

    def _poll(self) -> None:
        path = f"/v1/agent/connect/proxy/{quote(self._proxy_id, safe='')}"
        query = {"hash": self._hash, "wait": f"{WAIT_S}s"} if self._hash else {}
        query |= {"order": self._order_id} if self._obey else {}
        query |= {"uses": self._used_hash or "none"} if self._used_hash != self._hash else {}
        asked_at = time.monotonic()
        answer = self._client.get(f"{path}?{urlencode(query)}" if query else path, WAIT_S * 17 / 16 + TIMEOUT_S)
        if answer.status >= 500:
            self._follow_host_denies()
        self._expect_ok(answer)
        new_hash = answer.fields.get(_HASH, "")
        if not new_hash or new_hash != self._hash:
            self._is_unresolved = False
            try:
                self._used_hash = new_hash if self._apply(answer.tail) else self._used_hash
            except SnapshotError as error:
                raise AgentError(f"the agent's snapshot cannot be used: {error}") from None
            except Empty:
                return  # the loop is busy or gone: fetch this snapshot again
        self._hash = "" if self._is_unresolved else new_hash  # so it fetches and resolves again
        self._is_gone = False
        if self._obey is not None and _ORDER in answer.fields:
            order = json.loads(answer.fields[_ORDER])
            self._order_id = order["ID"]
            with suppress(Empty, AgentError):  # the agent tells its caller that there was no report
                self._client.ask("PUT", f"{path}?order={quote(self._order_id)}", self._obey(order))
        if self._complaint and not self._is_closed:
            self._complaint = ""
            self._log.info("the agent is reachable again", agent=self._client.address)
        if self._is_unresolved:
            time.sleep(1.0)
        elif time.monotonic() - asked_at < 0.05:
            time.sleep(0.05 if self._hash else 1.0)  # an agent that never blocks must not make us spin

    def _apply(self, document: bytes | bytearray) -> bool:
        """Pass a snapshot to the proxy, and return whether the proxy uses it. Raises SnapshotError or queue.Empty."""
        snapshot = self._resolved(ProxySnapshot.from_json(document))
        self._use(snapshot)
        self._last = snapshot
        self._denies = []
        self._is_closed = snapshot.is_closed
        return self._uses(snapshot)

    def _follow_host_denies(self) -> None:
        """Apply host denies while the agent has no snapshot, as after it has restarted without servers."""
        if self._last is None or self._is_closed:
            return
        denies = read_host_denies(self._client, self._last.service, self._denies)
        if denies != self._denies:
            self._hash = ""  # so that the agent's next snapshot replaces this one
            self._use(with_host_denies(self._last, denies))
            self._denies = denies

    def _expect_ok(self, answer: Response) -> None:
        if answer.status == 200:
            return
        text = answer.tail[:300].decode("utf-8", "replace").strip()
        if answer.status == 403 and self._read_token is not None:
            try:
                self._client.token = self._read_token()
            except OSError as error:
                text += f" (and the token file cannot be read: {error.strerror})"
        raise (Gone if answer.status == 404 else AgentError)(f"the agent answered {answer.status}: {text}")

    def _complain(self, error: AgentError) -> None:
        text = str(error)
        was_gone, self._is_gone = self._is_gone, isinstance(error, Gone)
        if text == self._complaint or (self._is_gone and not was_gone):
            return  # on a first 404, the agent is probably about to stop this deregistered proxy
        self._complaint = text
        going_on = "with the last snapshot" if self._hash and not self._is_closed else "asking again until it answers"
        self._log.warn("no snapshot from the agent", error=text, going_on=going_on)


class FileSource(Source):
    """A source that reads the snapshot from a file, and again whenever the file changes."""

    def __init__(self, path: str, log: Log, use: Callable[[ProxySnapshot], None]) -> None:
        super().__init__(log, use)
        self._path = path

    def _run(self, failed: Callable[[str], None]) -> None:
        seen: tuple[int, int] | None = None
        while not self._is_stopped:
            try:
                status = os.stat(self._path)
                now = (status.st_mtime_ns, status.st_ino)
                if now != seen:
                    seen = now
                    with open(self._path, "rb") as file:
                        self._use(ProxySnapshot.from_json(file.read(DOCUMENT_BYTES_MAX + 1)))
            except (OSError, SnapshotError) as error:
                if seen is None:
                    failed(f"snapshot file {self._path}: {error}")
                    return
                self._log.warn("snapshot file ignored", error=error)
            time.sleep(0.05)


def sidecars_of(services: dict[str, Any], service_id: str) -> list[str]:
    """Return the IDs of the sidecar proxies of `service_id` among an agent's services."""
    proxies = {i: s for i, s in services.items() if isinstance(s, dict) and s.get("Kind") == "connect-proxy"}
    meant = {i: s for i, s in proxies.items() if (s.get("Proxy") or {}).get("DestinationServiceID") == service_id}
    return sorted(str(s.get("ID") or i) for i, s in meant.items())


def none_text(service_id: str) -> str:
    return (
        f"the agent knows no sidecar proxy of the service with ID {service_id!r}: "
        "register the service with Connect.SidecarService, or name the proxy with -proxy-id"
    )


def with_addresses(
    snapshot: ProxySnapshot, resolve: Callable[[str], str], refused: Callable[[str], None]
) -> ProxySnapshot:
    """Return the snapshot with the host names of its listeners resolved to IP addresses.

    Addresses that `snapshot.targets` does not allow the proxy to dial are removed, and `refused` is called with the
    reason. The addresses of a host name are checked when they are dialed.
    """
    known: dict[str, str] = {"localhost": "127.0.0.1"}
    targets = Targets(snapshot.targets)

    def may_dial(address: str) -> bool:
        refusal = targets.refusal(address) if names.is_literal(address) else ""
        if refusal:
            refused(refusal)
        return not refusal

    def address_of(host: str) -> str:
        if host not in known:
            known[host] = host if is_address(host) else resolve(host)
        return known[host]

    def replaced(address: Address | None) -> Address | None:
        return replace(address, host=address_of(address.host)) if address else None

    def allowed(endpoints: tuple[Endpoint, ...]) -> tuple[Endpoint, ...]:
        return tuple(one for one in endpoints if may_dial(one.address))

    local = snapshot.local
    return replace(
        snapshot,
        public=replaced(snapshot.public),
        local=local if local and ((local.path and not snapshot.ports) or may_dial(local.host)) else None,
        upstreams=tuple(
            replace(
                upstream,
                bind_address=address_of(upstream.bind_address),
                endpoints=allowed(upstream.endpoints),
                priorities=tuple(replace(p, endpoints=allowed(p.endpoints)) for p in upstream.priorities),
            )
            for upstream in snapshot.upstreams
        ),
    )


def _told(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, Malformed):
        return "it does not speak HTTP"
    return (error.strerror or str(error)) if isinstance(error, OSError) else str(error)
