"""A Connect-native service: its certificates, the authorization of its callers, and connections to its upstreams.

The service uses Consul's endpoints for native applications on the local agent. A background thread keeps the leaf
certificate and the roots current. The same thread reauthorizes the connections accepted through `accept` and
`start_server`, and closes those whose source is now denied. If the servers refuse the service's token, the thread
closes all of these connections.
"""

import asyncio
import dataclasses
import os
import random
import socket
import ssl
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple, Self
from urllib.parse import quote
from weakref import WeakSet

from rostra.acl.identity import BadIdentity, ServiceIdentity, parse
from rostra.acl.intention_marks import qualified
from rostra.connect.callers import Callers
from rostra.connect_proxy.mesh_tls import tls_problems, tls_settings
from rostra.connect_proxy.snapshot import Leaf
from rostra.connect_proxy.source import AgentClient, AgentError
from rostra.connect_proxy.tls import TlsError, parse_certificate, restrict, tls_context, trust_also
from rostra.runtime.clients.client_settings import address_from, choose_token
from rostra.runtime.parsing.inputs import InputError
from rostra.wire.conventions.serving import PREFERRED, USABLE

#: An asyncio stream handler that also receives the name of the calling service.
Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter, str], Awaitable[None]]

REFRESH_S = 2.0
INSTANCES_TRIED_MAX = 4
HANDSHAKE_S = 10.0
_AUTHORIZE = "/v1/agent/connect/authorize"


class Refused(ConnectionError):
    """The peer is denied, has the wrong identity or is unreachable, or the request to the agent failed."""


class _Credentials(NamedTuple):
    made_of: tuple[Leaf, tuple[str, ...], dict[str, Any]]  # the leaf, the roots, and the result of `_mesh_settings`
    identity: ServiceIdentity
    server: ssl.SSLContext
    client: ssl.SSLContext


class Service:
    """A service that takes part in the mesh without a proxy.

    The token needs `service:write` on the service `name`. The agent's address and the token default to the variables
    that the CLI reads, such as CONSUL_HTTP_ADDR, CONSUL_HTTP_TOKEN_FILE and CONSUL_HTTP_TOKEN. The constructor blocks
    until the agent responds, and raises Refused on failure. Close the service, or use it in a `with`.
    """

    def __init__(self, name: str, *, http_addr: str = "", token: str = "") -> None:
        self.name = name
        self._address = http_addr or address_from(os.environ) or "127.0.0.1:8500"
        try:
            chosen = choose_token(os.environ, token, flag="token")
        except InputError as error:
            raise Refused(str(error)) from None
        if chosen.warning:
            print(f"rostra.connect: warning: {chosen.warning}", file=sys.stderr)
        self._token = chosen.secret
        self._closed = threading.Event()
        self._callers = Callers(lambda uri: self._request(_AUTHORIZE, {"Target": name, "ClientCertURI": uri}))
        self._servers: WeakSet[ssl.SSLContext] = WeakSet()
        self._now = self._fetch(None)
        threading.Thread(target=self._refresh, name=f"leaf of {name}", daemon=True).start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop renewing certificates and reauthorizing callers. Open connections stay open, even if denied later."""
        self._closed.set()

    # -- for frameworks that take a context -----------------------------------------------------------------------

    def ssl_context(self, *, server_side: bool = True) -> ssl.SSLContext:
        """Return a TLS context for a server or a client.

        A handshake proves only that the peer belongs to the mesh. After each handshake, a server must therefore call
        `authorize`, and a client must call `verify`. A server context picks up renewed certificates. A client must get
        a new context for each connection.
        """
        return self._now.server if server_side else self._now.client

    def authorize(self, connection: ssl.SSLSocket | ssl.SSLObject) -> str:
        """Return the name of the calling service. Raises Refused unless the intentions allow it.

        The name of a caller from a linked site is `peer:SITE/SERVICE`.
        """
        peer = _identity(connection)
        told = self._ask(_AUTHORIZE, {"Target": self.name, "ClientCertURI": peer.uri})
        if told["Authorized"] is not True:
            raise Refused(f"{peer.service} may not call {self.name}: {told['Reason']}")
        return qualified(told.get("SourcePeer", ""), peer.service)

    def verify(self, connection: ssl.SSLSocket | ssl.SSLObject, upstream: str) -> None:
        """Raise Refused unless the server at the other end is the service `upstream`."""
        peer = _identity(connection)
        if peer.uri.lower() != dataclasses.replace(self._now.identity, service=upstream).uri.lower():
            raise Refused(f"{peer.uri} responded instead of {upstream}")

    # -- with sockets ---------------------------------------------------------------------------------------------

    def accept(self, accepted: socket.socket) -> tuple[ssl.SSLSocket, str]:
        """Do the TLS handshake on an accepted socket, and authorize the peer.

        Return the TLS socket and the name of the calling service. On failure, close the socket and raise OSError.
        """
        timeout_s = accepted.gettimeout()
        accepted.settimeout(HANDSHAKE_S)
        secure = self.ssl_context().wrap_socket(accepted, server_side=True)
        try:
            secure.settimeout(timeout_s)
            source = self.authorize(secure)
            self._callers.add(secure, _identity(secure).uri, _shut_down)
            return secure, source
        except OSError:
            secure.close()
            raise

    def dial(self, upstream: str, timeout_s: float = HANDSHAKE_S) -> ssl.SSLSocket:
        """Open a TLS connection to a healthy instance of `upstream`. Raises Refused if no instance can be reached.

        If intentions deny the connection, the upstream closes it after the handshake.
        """
        problem = "it has no healthy instance in the mesh"
        for address in self._instances(upstream):
            secure = None
            try:
                plain = socket.create_connection(address, timeout_s)
                secure = self.ssl_context(server_side=False).wrap_socket(
                    plain, server_hostname=self._server_name(upstream)
                )
                self.verify(secure, upstream)
                return secure
            except OSError as error:
                problem = f"{address[0]}: {error!r}"
                if secure is not None:
                    secure.close()
        raise Refused(f"{upstream} cannot be reached: {problem}")

    # -- with asyncio ---------------------------------------------------------------------------------------------

    async def start_server(self, handler: Handler, host: str, port: int) -> asyncio.Server:
        """Start an asyncio server that calls `handler` for each authorized connection, and closes the connection
        afterwards.
        """

        async def admit(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):
                try:
                    secure = writer.get_extra_info("ssl_object")
                    loop = asyncio.get_running_loop()
                    source = await asyncio.to_thread(self.authorize, secure)
                    self._callers.add(writer, _identity(secure).uri, partial(_abort, loop))
                except Refused:
                    return
                await handler(reader, writer, source)

        return await asyncio.start_server(admit, host, port, ssl=self.ssl_context(), ssl_handshake_timeout=HANDSHAKE_S)

    async def open_connection(self, upstream: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect as `dial` does, and return asyncio streams."""
        problem = "it has no healthy instance in the mesh"
        for address in await asyncio.to_thread(self._instances, upstream):
            writer = None
            name = self._server_name(upstream)
            try:
                async with asyncio.timeout(HANDSHAKE_S):
                    reader, writer = await asyncio.open_connection(*address, ssl=self._now.client, server_hostname=name)
                self.verify(writer.get_extra_info("ssl_object"), upstream)
                return reader, writer
            except OSError as error:
                problem = f"{address[0]}: {error!r}"
                if writer is not None:
                    writer.close()
        raise Refused(f"{upstream} cannot be reached: {problem}")

    # -- from the agent -------------------------------------------------------------------------------------------

    def _instances(self, upstream: str) -> list[tuple[str, int]]:
        where = f"/v1/health/connect/{quote(upstream, safe='')}?passing&cached&mesh="  # Consul applies `passing`
        rows = self._ask(where + PREFERRED) or self._ask(where + USABLE)
        drawn = random.sample(rows, min(len(rows), INSTANCES_TRIED_MAX))
        return [(row["Service"]["Address"] or row["Node"]["Address"], row["Service"]["Port"]) for row in drawn]

    def _server_name(self, upstream: str) -> str:
        own = self._now.identity
        return f"{upstream[:63]}.default.{own.datacenter}.internal.{own.trust_domain}"

    def _refresh(self) -> None:
        while not self._closed.wait(REFRESH_S):
            self._callers.close_denied()
            with suppress(Refused, TlsError):  # the current leaf is valid for hours; retry next time
                self._now = self._fetch(self._now)

    def _fetch(self, known: _Credentials | None) -> _Credentials:
        leaf = self._ask(f"/v1/agent/connect/ca/leaf/{quote(self.name, safe='')}")
        roots = tuple(root["RootCert"] for root in self._ask("/v1/agent/connect/ca/roots")["Roots"])
        made_of = Leaf(leaf["CertPEM"], leaf["PrivateKeyPEM"]), roots, self._mesh_settings(known)
        if known is not None and known.made_of == made_of:
            return known
        server = tls_context(ssl.PROTOCOL_TLS_SERVER, *made_of[:2])
        trust_also(server, made_of[2].get("Anchors", ()))
        server.sni_callback = lambda connection, *_: setattr(connection, "context", self._now.server)
        client = tls_context(ssl.PROTOCOL_TLS_CLIENT, *made_of[:2])
        tls = made_of[2].get("TLS", {})
        restrict(client, tls_settings(tls, "Outgoing"))
        # A framework keeps its first context, which chooses the version before `sni_callback` replaces it.
        self._servers.add(server)
        for context in list(self._servers) if known and tls != known.made_of[2].get("TLS", {}) else [server]:
            restrict(context, tls_settings(tls, "Incoming"))
        for problem in tls_problems(tls):
            print(f"rostra.connect: warning: {problem}", file=sys.stderr)
        return _Credentials(made_of, _service(leaf["ServiceURI"]), server, client)

    def _mesh_settings(self, known: _Credentials | None) -> dict[str, Any]:
        """Return the `Anchors` of linked sites, and the `TLS` of the mesh. Consul's agent has neither."""
        try:
            return dict(self._request("/v1/agent/connect/ca/site-roots", None))
        except AgentError:
            return known.made_of[2] if known else {}

    def _ask(self, path: str, body: object = None) -> Any:
        try:
            return self._request(path, body)
        except AgentError as error:
            raise Refused(str(error)) from None

    def _request(self, path: str, body: object) -> Any:
        with closing(AgentClient(self._address, self._token, ca_file=os.environ.get("CONSUL_CACERT", ""))) as client:
            return client.ask("GET" if body is None else "POST", path, body)


def _shut_down(secure: ssl.SSLSocket) -> None:
    """Shut down only the TCP connection: SSLSocket.shutdown would drop the TLS state under a reading thread."""
    socket.socket.shutdown(secure, socket.SHUT_RDWR)


def _abort(loop: asyncio.AbstractEventLoop, writer: asyncio.StreamWriter) -> None:
    loop.call_soon_threadsafe(writer.transport.abort)


def _identity(connection: ssl.SSLSocket | ssl.SSLObject) -> ServiceIdentity:
    certificate = parse_certificate(connection.getpeercert() or {})
    if certificate.not_after_s < time.time():  # a resumed session brings the certificate of its first handshake
        raise Refused("the peer has no certificate, or one that has expired")
    return _service(certificate.uri)


def _service(uri: str) -> ServiceIdentity:
    with suppress(BadIdentity):
        if isinstance(identity := parse(uri), ServiceIdentity):
            return identity
    raise Refused(f"the certificate names no service of the mesh: {uri!r}")
