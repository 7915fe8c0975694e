"""One connection through the gateway: read its ClientHello, connect to an endpoint, and relay.

    READING ─ClientHello→ CONNECTING ─ClientHello sent→ WAITING ─first byte of the reply→ RELAYING → CLOSED

If a socket fails in RELAYING, the connection is DELIVERING until the other one has got its last bytes.

Until an endpoint has replied, the client has seen nothing of it. So an endpoint that fails in CONNECTING or WAITING is
replaced by another, which gets the same ClientHello. For a site that dials out, a tunnel's connection takes the place
of a dialled one.
"""

import errno
import os
import select
import socket
import struct
from collections.abc import Container
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import Final, Protocol

from rostra.connect_proxy.balance import Balancer, Target
from rostra.connect_proxy.gateway.hello import (
    HELLO_BYTES_MAX,
    INTERNAL_ERROR,
    UNRECOGNIZED_NAME,
    BadHello,
    Hello,
    HelloReader,
)
from rostra.connect_proxy.gateway.liveness import CHECK_S, is_dead, keep_alive
from rostra.connect_proxy.gateway.pump import Buffers, Pump
from rostra.connect_proxy.gateway.routes import INBOUND, LINK, OUTBOUND, Found
from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.last_bytes import LastBytes, had_finished
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.relay import family_of
from rostra.connect_proxy.snapshot import Endpoint
from rostra.connect_proxy.tunnel.ends import Tunnels
from rostra.connect_proxy.tunnel.pools import Caller
from rostra.connect_proxy.tunnel.protocol import is_tunnel_name
from rostra.wire.conventions.link_routing import proxy_header

ATTEMPTS_MAX: Final = 4
#: How often a ClientHello is passed through a tunnel whose gateway acknowledges it and then does not reply.
PAIRINGS_MAX: Final = 2
_GONE: Final = select.EPOLLHUP | select.EPOLLERR
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: close() sends RST


class State(Enum):
    """The states of a connection."""

    READING = "reading"
    CONNECTING = "connecting"
    WAITING = "waiting"
    RELAYING = "relaying"
    DELIVERING = "delivering"
    CLOSED = "closed"


class Owner(Protocol):
    """The interface through which a connection uses its gateway (`serve.Gateway`)."""

    loop: Loop
    buffers: Buffers
    tunnels: Tunnels
    host_names: HostNames
    handshake_timeout_s: float
    connect_timeout_s: float

    def route(self, connection: Connection) -> Found | str:
        """Return where the connection goes, or the reason why it is refused."""

    def endpoint_failed(self, connection: Connection, endpoint: Endpoint, reason: str) -> None: ...

    def destination_closed(self, connection: Connection) -> None: ...

    def connection_closed(self, connection: Connection, reason: str) -> None: ...


class Connection:
    """A client's socket, and the socket to its destination. The event loop calls it when one of them is ready."""

    def __init__(self, owner: Owner, client: socket.socket, host: str, *, is_tunnelled: bool = False) -> None:
        self.is_tunnelled = is_tunnelled  # the client's socket is a tunnel's connection, which this gateway has dialled
        self._owner = owner
        self._client = client
        self.host = host
        self.state = State.READING
        self.hello = Hello("", b"")
        self.found: Found | None = None
        self.deadline_s = 0.0
        self._reader = HelloReader()
        self._server: socket.socket | None = None
        self._header = b""  # the PROXY header, for a link
        self._unsent = b""  # of the header and the ClientHello
        self._tried: list[Target] = []
        self._target: Target | None = None
        self._addresses: tuple[str, ...] = ()  # of the target: the one being dialed, and those not yet tried
        self._pumps: tuple[Pump, ...] = ()
        self._caller: Caller | None = None
        self._pairings = 0
        self._was_refused = False  # an endpoint was reachable, and has refused
        self._last_bytes: LastBytes | None = None

    def start(self) -> None:
        self._owner.loop.expect(self, self._owner.handshake_timeout_s)
        self._owner.loop.add(self._client.fileno(), self._on_client)

    @property
    def moved(self) -> tuple[int, int]:
        """Return the bytes relayed from the client, and to it."""
        return (self._pumps[0].moved, self._pumps[1].moved) if self._pumps else (0, 0)

    def leads_to(self, instances: Container[tuple[object, str, int]]) -> bool:
        """Return whether the connection's cluster, address and port are among `instances`."""
        at = self._target and self._target.endpoint
        return bool(at and self.found and (self.found.cluster, at.address, at.port) in instances)

    def expired(self) -> None:
        """Handle the deadline of the current state. The loop calls this."""
        if self.state is State.READING:
            self.close("hello_timeout")
        elif self._server is None or self.state is not State.RELAYING:
            self._failed("timeout")
        elif is_dead(self._client) or is_dead(self._server):
            self.close("dead")
        else:
            self._owner.loop.expect(self, CHECK_S)

    def close(self, reason: str) -> None:
        """Close both sockets. A connection that was still relaying is reset, so that neither side takes it as ended."""
        if self.state is State.CLOSED:
            return
        is_reset = self.state in (State.RELAYING, State.DELIVERING) and reason != "done"
        self.state = State.CLOSED
        self._owner.loop.relieve(self)
        if self._last_bytes is not None:
            self._last_bytes.stop()
        for pump in self._pumps:
            pump.stop()
        for sock in (self._client, self._server) if is_reset else ():
            if sock is not None:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        if self._caller is not None:
            self._caller.is_cancelled = True
        self._drop_server()
        self._owner.loop.forget(self._client.fileno())
        self._client.close()
        self._owner.connection_closed(self, reason)

    # -- the client's ClientHello -------------------------------------------------------------------------------------

    def _on_client(self, mask: int) -> None:
        if self.state is State.READING:
            self._read_hello()
        elif self.state is State.RELAYING:
            self._pumps[0].on_event(mask)
        elif mask & _GONE:
            self.close("client_left")

    def _read_hello(self) -> None:
        reader = self._reader
        hello = None
        try:
            while hello is None:
                if not (data := self._client.recv(HELLO_BYTES_MAX - len(reader.received))):
                    raise ConnectionResetError
                hello = reader.feed(data)
        except BlockingIOError:
            return
        except OSError:
            self.close("truncated_hello" if reader.received else "no_data")  # a TCP health check sends no data
            return
        except BadHello as error:
            self.close(str(error))
            return
        self.hello = hello
        if is_tunnel_name(hello.server_name) and not self.is_tunnelled:
            self._hand_over()
            return
        found = self._owner.route(self)
        if isinstance(found, str):
            with suppress(OSError):
                self._client.send(UNRECOGNIZED_NAME)
            self.close(found)
            return
        self.found = found
        if found.direction == LINK:
            try:
                self._header = proxy_header(self._client.getpeername(), self._client.getsockname())
            except OSError:  # the client has reset the connection
                self.close("client_left")
                return
        self._dial()

    def _hand_over(self) -> None:
        """Give the socket to the tunnels, because the client is a gateway that dials out."""
        owner = self._owner
        self.state = State.CLOSED
        owner.loop.relieve(self)
        owner.loop.remove(self._client.fileno())
        owner.connection_closed(self, "tunnel")
        owner.tunnels.pools.accept(self._client, self.host, self.hello.server_name, bytes(self._reader.received))

    # -- the destination ----------------------------------------------------------------------------------------------

    @property
    def _balancer(self) -> Balancer:
        assert self.found is not None
        return self.found.cluster.balancer

    def _dial(self) -> None:
        owner = self._owner
        balancer = self._balancer
        found = self.found
        assert found is not None
        if found.direction == OUTBOUND and not balancer.targets and owner.tunnels.pools.has_site(found.site):
            self._pair(found.site)
            return
        target = self._target = balancer.pick(owner.loop.now, self._tried) if len(self._tried) < ATTEMPTS_MAX else None
        if target is None:
            if self._was_refused and found.direction == INBOUND:
                with suppress(OSError):  # a reply keeps a gateway before this one from trying these instances again
                    self._client.send(INTERNAL_ERROR)
            self.close("endpoints_failed" if self._tried else "no_endpoint")
            return
        self._tried.append(target)
        self.state = State.CONNECTING
        try:
            self._addresses = owner.host_names.addresses_of(target.endpoint.address, target.endpoint.port)
        except OSError as error:
            self._addresses = ()
            self._failed(error.strerror or str(error))
        else:
            self._connect(self._addresses[0], target.endpoint.port)

    def _connect(self, address: str, port: int) -> None:
        owner = self._owner
        self._unsent = self._header + self._reader.received
        try:
            sock = self._server = socket.socket(family_of(address, ""), socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            keep_alive(sock)
            if (code := sock.connect_ex((address, port))) not in (0, errno.EINPROGRESS):
                raise OSError(code, os.strerror(code))
        except OSError as error:
            self._failed(error.strerror or str(error))
            return
        owner.loop.add(sock.fileno(), self._on_server)
        owner.loop.expect(self, owner.connect_timeout_s)

    def _pair(self, site: str) -> None:
        if self._pairings >= PAIRINGS_MAX:
            self.close("endpoints_failed")
            return
        self.state = State.CONNECTING
        self._unsent = b""
        self._pairings = self._pairings + 1
        self._owner.loop.relieve(self)  # the pool has its own deadline
        self._caller = self._owner.tunnels.pools.pair(site, bytes(self._reader.received), self._paired)

    def _paired(self, sock: socket.socket | None, reason: str) -> None:
        if sock is None:
            self.close(reason)
            return
        self._server = sock
        self.state = State.WAITING
        keep_alive(sock)
        self._owner.loop.add(sock.fileno(), self._on_server)
        self._owner.loop.expect(self, self._owner.handshake_timeout_s)

    def _on_server(self, mask: int) -> None:
        if self.state is State.RELAYING:
            self._pumps[1].on_event(mask)
            return
        assert self._server is not None
        try:
            if self._unsent:  # this also reports a failed connect
                self._unsent = self._unsent[self._server.send(self._unsent) :]
            if self.state is State.CONNECTING:
                self.state = State.WAITING
                self._owner.loop.expect(self, self._owner.handshake_timeout_s)
            if self._unsent or mask == select.EPOLLOUT:
                return
            if not self._server.recv(1, socket.MSG_PEEK):
                raise ConnectionResetError(errno.ECONNRESET, "closed without a reply")
        except BlockingIOError:
            return
        except OSError as error:
            self._was_refused |= isinstance(error, ConnectionError)
            self._failed(error.strerror or str(error))
            return
        if self._target is not None:
            self._balancer.succeeded(self._target)
        self._relay(self._server)

    def _failed(self, reason: str) -> None:
        """Try the endpoint's next address, or else the next endpoint.

        An endpoint that accepted and then closed is not avoided: the client may be the cause.
        """
        if (target := self._target) is not None:  # a tunnel has none
            if self.state is State.CONNECTING and self._addresses:
                self._owner.host_names.failed(self._addresses[0], target.endpoint.port)
                self._addresses = self._addresses[1:]
                if self._addresses:
                    self._close_server()
                    self._connect(self._addresses[0], target.endpoint.port)
                    return
            if self.state is State.CONNECTING or reason == "timeout":
                self._balancer.failed(target, self._owner.loop.now)
            self._owner.endpoint_failed(self, target.endpoint, reason)
        self._drop_server()
        self._dial()

    def _close_server(self) -> None:
        if self._server is not None:
            self._owner.loop.forget(self._server.fileno())
            self._server.close()
        self._server = None

    def _drop_server(self) -> None:
        self._close_server()
        if self._target is not None:
            self._balancer.released(self._target)
        self._target = None

    # -- relaying -----------------------------------------------------------------------------------------------------

    def _relay(self, server: socket.socket) -> None:
        loop = self._owner.loop
        buffers = self._owner.buffers
        client = self._client
        keep_alive(client)
        up = Pump(loop, buffers, client, server, self._pump_ended, self._socket_failed)
        down = Pump(loop, buffers, server, client, self._pump_ended, self._socket_failed)
        self._pumps = (up, down)
        up.reverse = down
        down.reverse = up
        up.moved = len(self._reader.received)
        self.state = State.RELAYING
        self._reader = HelloReader()
        loop.expect(self, CHECK_S)
        down.run()
        up.run()

    def _socket_failed(self, failed: socket.socket, code: int | None) -> None:
        if self.state is not State.RELAYING or self._server is None:
            return
        loop = self._owner.loop
        is_client = failed is self._client
        chunks = self._pumps[0 if is_client else 1].rest(has_finished=had_finished(failed, code))
        for pump in self._pumps:
            pump.stop()
        self.state = State.DELIVERING
        loop.relieve(self)
        loop.remove(failed.fileno())
        sink = self._server if is_client else self._client
        self._last_bytes = LastBytes(loop, sink, chunks, partial(self.close, "reset"), is_proxy=True)

    def _pump_ended(self) -> None:
        if all(pump.is_done for pump in self._pumps):
            self.close("done")
        elif self._pumps[1].is_done:
            self._owner.destination_closed(self)
