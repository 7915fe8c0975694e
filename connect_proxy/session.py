"""The state machine of one proxied connection, inbound or outbound. This module does no I/O.

    inbound   ACCEPTED ─identified→ AUTHORIZED (dials the application) ─connected→ RELAYING → CLOSED
    outbound  ACCEPTED (dials an endpoint) ─connected→ CONNECTED ─identified→ RELAYING → CLOSED

`relay.py` owns the sockets and copies the bytes. It reports each event by calling a method such as `connected`, and
performs the actions that the method returns. Each direction of a connection ends separately. The connection closes when
both directions have ended and been flushed, or when either socket breaks. A `Policy` from `inbound.py` or `outbound.py`
authorizes the peer and chooses the address to dial.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple, Protocol

from rostra.connect_proxy.tls import PeerCertificate


class State(Enum):
    """The states of a proxied connection."""

    ACCEPTED = "accepted"
    CONNECTED = "connected"
    AUTHORIZED = "authorized"
    RELAYING = "relaying"
    CLOSED = "closed"


class Side(Enum):
    """The two sockets of a proxied connection: PLAIN leads to the application, and SECURE to the peer proxy."""

    PLAIN = "plain"
    SECURE = "secure"


class Dial(NamedTuple):
    """Action: connect to this address, dropping any previous attempt.

    `server_name` is the SNI to send. TLS sessions with the peer are cached under `identity`.
    """

    host: str
    port: int
    timeout_s: float
    server_name: str = ""
    identity: str = ""
    path: str = ""  # a Unix socket, instead of host and port


class Identify(NamedTuple):
    """Action: start the TLS handshake on the dialed connection."""


class Relay(NamedTuple):
    """Action: start copying bytes in both directions."""


class Finish(NamedTuple):
    """Action: send the data that is buffered for one socket, and half-close that socket.

    Afterwards, call `ProxiedConnection.flushed`.
    """

    side: Side


class Close(NamedTuple):
    """Action: close both sockets. With `abort`, both sides must see a reset rather than an orderly close."""

    reason: str
    abort: bool


Action = Dial | Identify | Relay | Finish | Close


class Refusal(NamedTuple):
    """The reason why a peer was refused, as a short constant for counters."""

    reason: str


class Edge(NamedTuple):
    """The peer service of a connection, for the flow log. Only an inbound connection has a `decision`."""

    peer: str = ""
    decision: str = ""
    rule: str = ""
    subset: str = ""
    port: int = 0


@dataclass(slots=True, eq=False)
class ConnectionStats:
    """The counters of one listener (see stats.py). `up` and `down` are bytes to the mesh and from it."""

    accepted: int = 0
    relayed: int = 0
    dials_failed: int = 0
    no_endpoint: int = 0
    over_limit: int = 0
    up: int = 0
    down: int = 0


class Policy(Protocol):
    """The behaviour that differs between inbound and outbound connections. Each connection has its own policy."""

    #: True for outbound: we dial the peer. False for inbound: the peer has connected and must identify itself.
    dials_first: bool

    peer_service: str  # at the other end of the mesh, once it is admitted
    edge: Edge
    tries: int

    def admit(self, certificate: PeerCertificate) -> Refusal | None:
        """Return None to accept the peer, or a Refusal to reject it. The method may log and count the refusal."""

    def target(self) -> Dial | None:
        """Return the address to dial, or None if no address is left. After a failed dial, return the next address."""

    def failed(self, reason: str) -> None:
        """Record that the connection attempt to the most recent address has failed."""

    def succeeded(self) -> None:
        """Record that the connection to the most recent address is established."""

    def closed(self) -> None:
        """Release the connection's state. A further call does nothing."""


_NONE: Final[tuple[Action, ...]] = ()


@dataclass(slots=True, eq=False)
class ProxiedConnection:
    """The state machine of one connection. Each event method returns the actions to perform."""

    _policy: Policy
    state: State = State.ACCEPTED
    certificate: PeerCertificate | None = None
    _ended: set[Side] = field(default_factory=set)  # sides that will send us nothing more
    _flushed: set[Side] = field(default_factory=set)  # sides that were sent everything, including EOF

    def accepted(self) -> tuple[Action, ...]:
        """Handle a newly accepted connection."""
        return self._dial("no_endpoint") if self._policy.dials_first else _NONE

    def connected(self) -> tuple[Action, ...]:
        """Handle a successful dial."""
        if self.state is State.ACCEPTED and self._policy.dials_first:
            self.state = State.CONNECTED
            return (Identify(),)
        if self.state is State.AUTHORIZED:
            return self._relay()
        return _NONE

    def identified(self, certificate: PeerCertificate) -> tuple[Action, ...]:
        """Handle a completed handshake, given the peer's verified certificate."""
        if self.state not in (State.ACCEPTED, State.CONNECTED):
            return _NONE
        refusal = self._policy.admit(certificate)
        if refusal is not None:
            return self.dial_failed(refusal.reason) if self.state is State.CONNECTED else self._close(refusal.reason)
        self.certificate = certificate
        if self.state is State.CONNECTED:
            return self._relay()
        self.state = State.AUTHORIZED
        return self._dial("no_local_application")

    def dial_failed(self, reason: str) -> tuple[Action, ...]:
        """Handle a dial that was refused, timed out, failed its handshake or reached the wrong identity."""
        if self.state in (State.RELAYING, State.CLOSED):
            return _NONE
        self._policy.failed(reason)
        if self.state is State.CONNECTED:
            self.state = State.ACCEPTED
        return self._dial(reason)

    def offer_refused(self, at: Dial) -> tuple[Action, ...]:
        """Dial the same address again, because the peer refused the TLS key exchange group that was offered.

        The new handshake offers all groups. The refusal does not count as a failure of the endpoint.
        """
        if self.state is not State.CONNECTED:
            return _NONE
        self.state = State.ACCEPTED
        return (at,)

    def unidentified(self, reason: str) -> tuple[Action, ...]:
        """Handle a failed handshake."""
        return self.dial_failed(reason) if self._policy.dials_first else self.broken("handshake")

    def ended(self, side: Side) -> tuple[Action, ...]:
        """Handle EOF from `side` by half-closing the other side."""
        if self.state is not State.RELAYING or side in self._ended:
            return _NONE
        self._ended.add(side)
        return (Finish(Side.SECURE if side is Side.PLAIN else Side.PLAIN),)

    def flushed(self, side: Side) -> tuple[Action, ...]:
        """Record that one side was flushed and half-closed. Close the connection once both sides are."""
        self._flushed.add(side)
        if self.state is State.RELAYING and len(self._flushed) == 2:
            return self._close("done", abort=False)
        return _NONE

    def broken(self, reason: str) -> tuple[Action, ...]:
        """Abort the connection after a reset, truncation, protocol error, timeout or new deny intention."""
        return self._close(reason) if self.state is not State.CLOSED else _NONE

    def _dial(self, reason_if_none: str) -> tuple[Action, ...]:
        target = self._policy.target()
        return (target,) if target is not None else self._close(reason_if_none)

    def _relay(self) -> tuple[Action, ...]:
        self._policy.succeeded()
        self.state = State.RELAYING
        return (Relay(),)

    def _close(self, reason: str, *, abort: bool = True) -> tuple[Action, ...]:
        self.state = State.CLOSED
        self._policy.closed()
        return (Close(reason, abort),)
