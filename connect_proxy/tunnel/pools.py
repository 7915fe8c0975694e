"""The reachable end of tunnels: authenticates dialling gateways, keeps their idle connections, and pairs callers."""

import os
import socket
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from rostra.connect_proxy.log import Log
from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.tls import PeerCertificate, TlsError
from rostra.connect_proxy.tunnel.control import Control
from rostra.connect_proxy.tunnel.protocol import (
    ACKNOWLEDGEMENT,
    CONNECT_S,
    CONTROL_SUFFIX,
    HEARTBEAT,
    HEARTBEAT_S,
    IDLE_SUFFIX,
    POOL_MAX,
    REFUSAL,
    TICKET,
    TICKET_BYTES,
)
from rostra.connect_proxy.tunnel.sites import SiteContexts, TunnelSite

#: The size of a pool at rest. It doubles when a caller finds it empty, and halves after `SHRINK_S` without that.
POOL_MIN = 8
SHRINK_S = 30.0
#: The limit per site on control connections.
TUNNELS_MAX = 16
#: The limit per site on idle and requested connections.
SITE_POOL_MAX = 512
#: The limit per site on callers that wait for a connection.
WAITING_MAX = 1024
#: The limit on unfinished handshakes of control connections. Beyond it, the host with the most loses its oldest.
HANDSHAKES_MAX: Final = 64
#: No handshake begins while this many steps wait for the loop, which accepts connections faster than it runs steps.
BACKLOG_MAX: Final = 4 * HANDSHAKES_MAX
#: An idle connection is replaced after this long, before a NAT or a firewall forgets it.
IDLE_S: Final = 25.0
#: How long a dialling gateway may take to acknowledge a caller, before another connection is tried.
ACKNOWLEDGE_S: Final = 1.0
#: How long a caller waits for a working connection in all.
PAIR_S: Final = 4.0
#: For this long after a site has become known, callers wait for its gateways to connect instead of being refused.
FIRST_CONTACT_S: Final = 3.0
_LATE_S: Final = 3 * HEARTBEAT_S

#: Gets the connection on which the ClientHello was acknowledged, or None and the reason for the failure.
Paired = Callable[[socket.socket | None, str], None]


@dataclass(slots=True, eq=False)
class Caller:
    """A caller that waits to be paired."""

    hello: bytes
    done: Paired
    until: float
    is_cancelled: bool = False


@dataclass(slots=True, eq=False)
class _SitePool:
    site: TunnelSite
    known_at: float
    tunnels: list[_Tunnel] = field(default_factory=list)
    waiting: dict[Caller, None] = field(default_factory=dict)  # oldest first


class Pools:
    """The tunnels that end at this gateway."""

    def __init__(self, loop: Loop, log: Log) -> None:
        self.loop = loop
        self.log = log
        self.tickets: dict[str, _Tunnel] = {}  # by the ticket in hexadecimal
        self.handshakes: dict[Control, str] = {}  # with the client's address; oldest first
        #: Counters by (site, event). The site is "" for a connection that is not authenticated.
        self.events: Counter[tuple[str, str]] = Counter()
        self._pools: dict[str, _SitePool] = {}
        self._contexts: SiteContexts | None = None
        self.deadline_s = 0.0

    def configure(self, contexts: SiteContexts | None, sites: Iterable[TunnelSite]) -> None:
        """Accept tunnels from these sites only, and close those of any other site or gateway."""
        before = self._pools
        self._pools = {}
        self._contexts = contexts
        for site in sites:
            pool = before.pop(site.name) if site.name in before else _SitePool(site, self.loop.now)
            self._pools[site.name] = pool
            pool.site = site
        for pool in before.values():
            pool.site = replace(pool.site, identities=())
            pool.known_at = float("-inf")
        for pool in (*before.values(), *self._pools.values()):
            for tunnel in [one for one in pool.tunnels if one.identity not in pool.site.identities]:
                tunnel.control.close("it is no longer a gateway of a linked site that dials out")
            self.serve(pool)
        if not self._pools:
            self.loop.relieve(self)
            for control in list(self.handshakes):
                control.close("no linked site dials out")
        elif not self.deadline_s:
            self.loop.expect(self, HEARTBEAT_S)

    def accept(self, sock: socket.socket, host: str, server_name: str, received: bytes) -> None:
        """Take over a connection with a tunnel's server name. The socket must not be registered with the loop."""
        if server_name.endswith(IDLE_SUFFIX):
            ticket = server_name.removesuffix(IDLE_SUFFIX)
            if (tunnel := self.tickets.pop(ticket, None)) is not None:
                tunnel.add(ticket, sock)
            else:
                self.refused(host, "unknown_ticket", "its ticket is unknown: each gateway needs its own WAN address")
                sock.close()
            return
        domain = server_name.removesuffix(CONTROL_SUFFIX)
        pool = next((one for one in self._pools.values() if one.site.trust_domain == domain), None)
        try:
            if pool is None or self._contexts is None:
                raise TlsError("unknown_site", "no linked site with its trust domain has a gateway that dials out")
            if self.loop.slow_steps >= BACKLOG_MAX:
                raise TlsError("too_many_handshakes", "too many handshakes are waiting")
            contexts = self._contexts.of(pool.site)
        except TlsError as error:
            sock.close()
            self.refused(host, error.reason, str(error))
            return
        if len(self.handshakes) >= HANDSHAKES_MAX:
            counts = Counter(self.handshakes.values())
            max(self.handshakes, key=lambda one: counts[self.handshakes[one]]).close("too many unfinished handshakes")
        tunnel = _Tunnel(self, pool, host)
        tunnel.control = Control(self.loop, sock, contexts, contexts.accept(host), tunnel)
        self.handshakes[tunnel.control] = host
        tunnel.control.start(received)

    def pair(self, site: str, hello: bytes, done: Paired) -> Caller:
        """Send a caller's ClientHello to a gateway of `site`, and call `done` once, possibly before returning.

        To give up, set `is_cancelled` of the result. `done` is then not called.
        """
        caller = Caller(hello, done, self.loop.now + PAIR_S)
        pool = self._pools.get(site)
        if pool is None:
            done(None, "no_tunnel")
        elif len(pool.waiting) >= WAITING_MAX:
            self._fail(pool, caller, "tunnel_busy", f"{WAITING_MAX} callers are already waiting")
        else:
            pool.waiting[caller] = None
            self.serve(pool)
            if caller in pool.waiting:
                self.events[site, "waited"] += 1
                for tunnel in pool.tunnels:
                    tunnel.grow()
        return caller

    def serve(self, pool: _SitePool) -> None:
        """Give the waiting callers idle connections, oldest first, and request replacements."""
        now = self.loop.now
        usable = [one for one in pool.tunnels if one.is_responsive] or pool.tunnels
        while pool.waiting:
            caller = next(iter(pool.waiting))
            tunnel = max(usable, key=_readiness, default=None)
            is_hopeless = tunnel is None and now - pool.known_at > FIRST_CONTACT_S
            if not (caller.is_cancelled or is_hopeless or now >= caller.until or (tunnel and tunnel.idle)):
                break
            del pool.waiting[caller]
            if caller.is_cancelled:
                continue
            if tunnel is None:
                self._fail(pool, caller, "no_tunnel", "none of its gateways is connected: see their process logs")
            elif now >= caller.until:
                self._fail(pool, caller, "tunnel_timeout", f"its gateways gave no connection within {PAIR_S:g} s")
            else:
                tunnel.offer(caller)
        for tunnel in pool.tunnels:
            tunnel.refill()

    def expired(self) -> None:
        """Expire callers and tickets. The loop calls this periodically while any linked site dials out."""
        self.loop.expect(self, HEARTBEAT_S)
        for pool in list(self._pools.values()):
            for tunnel in pool.tunnels:
                tunnel.expire()
            self.serve(pool)

    def has_site(self, site: str) -> bool:
        return site in self._pools

    @property
    def idle_count(self) -> int:
        return sum(len(tunnel.idle) for pool in self._pools.values() for tunnel in pool.tunnels)

    def gauges(self) -> dict[str, dict[str, int]]:
        """Return each site's numbers of control connections, idle connections and waiting callers."""
        return {
            name: {
                "tunnels": len(pool.tunnels),
                "idle": sum(len(one.idle) for one in pool.tunnels),
                "waiting": len(pool.waiting),
            }
            for name, pool in list(self._pools.items())
        }

    def refused(self, host: str, event: str, reason: str) -> None:
        self.events["", event] += 1
        self.log.limited("warn", "refused a tunnel", event, peer=host, reason=reason)

    def _fail(self, pool: _SitePool, caller: Caller, event: str, reason: str) -> None:
        site = pool.site.name
        self.events[site, event] += 1
        self.log.limited("warn", "cannot reach a site that dials out", f"{site} {event}", site=site, reason=reason)
        caller.done(None, event)


def _readiness(tunnel: _Tunnel) -> tuple[bool, float]:
    return bool(tunnel.idle), -tunnel.used_at


class _Tunnel:
    """One control connection and its pool."""

    control: Control

    def __init__(self, pools: Pools, pool: _SitePool, host: str) -> None:
        self.pools = pools
        self.pool = pool
        self._host = host
        self.identity = ""
        self.idle: dict[_Connection, None] = {}  # oldest first
        self.used_at = 0.0
        self.failed_at = float("-inf")
        self._requested: dict[str, float] = {}  # when each unused ticket was sent
        self._size = POOL_MIN
        self._resized_at = 0.0

    @property
    def is_responsive(self) -> bool:
        """True unless its heartbeats are late, or it has been silent since it failed a caller."""
        return self.control.heard_at > max(self.failed_at, self.pools.loop.now - _LATE_S)

    def identified(self, control: Control, certificate: PeerCertificate) -> None:
        pools = self.pools
        pool = self.pool
        if certificate.uri.lower() not in pool.site.identities:
            control.send(REFUSAL)
            control.close(f"{certificate.uri[:256]!r} is not a gateway of {pool.site.name} that dials out")
            return
        del pools.handshakes[control]
        self.identity = certificate.uri.lower()
        pool.tunnels.append(self)
        if len(pool.tunnels) > TUNNELS_MAX:
            pool.tunnels[0].control.close(f"a site may have at most {TUNNELS_MAX} tunnels to one gateway")
        pools.log.limited("info", "accepted a tunnel", self._host, site=pool.site.name, peer=self._host)
        control.send(HEARTBEAT)
        self.refill()

    def received(self, control: Control, kind: bytes, ticket: bytes) -> None:
        """Ignore the message, which only shows that the other gateway is alive."""

    def closed(self, control: Control, reason: str) -> None:
        pools = self.pools
        site = self.pool.site.name
        if not self.identity:
            del pools.handshakes[control]
            pools.refused(self._host, "not_authenticated", reason)
            return
        self.pool.tunnels.remove(self)
        pools.events[site, "lost"] += 1
        pools.log.limited("info", "a tunnel has closed", self._host, site=site, peer=self._host, reason=reason)
        for ticket in self._requested:
            del pools.tickets[ticket]
        self._requested.clear()
        for connection in list(self.idle):
            connection.discard()
        pools.serve(self.pool)

    def add(self, ticket: str, sock: socket.socket) -> None:
        del self._requested[ticket]
        self.idle[_Connection(self, sock)] = None
        self.pools.serve(self.pool)

    def offer(self, caller: Caller) -> None:
        self.used_at = self.pools.loop.now
        next(iter(self.idle)).offer(caller)

    def grow(self) -> None:
        self._size = min(POOL_MAX, 2 * self._size)
        self._resized_at = self.pools.loop.now
        self.refill()

    def refill(self) -> None:
        size = min(self._size, SITE_POOL_MAX // len(self.pool.tunnels))
        tickets = tuple(os.urandom(TICKET_BYTES) for _ in range(size - len(self.idle) - len(self._requested)))
        for ticket in tickets:
            self._requested[ticket.hex()] = self.pools.loop.now
            self.pools.tickets[ticket.hex()] = self
        if tickets:
            self.control.send(TICKET, tickets)

    def expire(self) -> None:
        """Withdraw the tickets whose connections have not arrived, and shrink a pool that has been large enough."""
        now = self.pools.loop.now
        for ticket in [ticket for ticket, sent_at in self._requested.items() if now - sent_at > CONNECT_S]:
            del self._requested[ticket], self.pools.tickets[ticket]
        if now - self._resized_at > SHRINK_S:
            self._size = max(POOL_MIN, self._size // 2)
            self._resized_at = now


class _Connection:
    """A connection of a pool, from its arrival until it is acknowledged or discarded."""

    def __init__(self, tunnel: _Tunnel, sock: socket.socket) -> None:
        self._tunnel = tunnel
        self._sock = sock
        self._loop = tunnel.pools.loop
        self._caller: Caller | None = None
        self.deadline_s = 0.0
        self._loop.add(sock.fileno(), self._on_event)
        self._loop.expect(self, IDLE_S - len(tunnel.idle) % POOL_MIN)  # staggered, so that a pool never runs empty

    def offer(self, caller: Caller) -> None:
        del self._tunnel.idle[self]
        self._caller = caller
        try:
            is_sent = self._sock.send(caller.hello) == len(caller.hello)
        except OSError:
            is_sent = False
        self._loop.expect(self, ACKNOWLEDGE_S if is_sent else 0.001)

    def expired(self) -> None:
        """Discard the connection, and let its caller try another one."""
        tunnel = self._tunnel
        caller = self._caller
        self.discard()
        if caller is not None:
            tunnel.failed_at = self._loop.now
            tunnel.pools.events[tunnel.pool.site.name, "retried"] += 1
            # Whatever broke this connection, such as a restarted NAT, has probably broken those of the same age.
            for other in list(tunnel.idle):
                other.discard()
            tunnel.pool.waiting = {caller: None, **tunnel.pool.waiting}
        tunnel.pools.serve(tunnel.pool)

    def discard(self) -> None:
        self._tunnel.idle.pop(self, None)
        self._loop.relieve(self)
        self._loop.forget(self._sock.fileno())
        self._sock.close()

    def _on_event(self, _mask: int) -> None:
        try:
            data = self._sock.recv(1)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if self._caller is None:
            self.discard()  # the periodic refill replaces it, so a gateway that closes each one causes no busy loop
        elif data != ACKNOWLEDGEMENT:
            self.expired()
        elif self._caller.is_cancelled:
            self.discard()
        else:
            self._loop.relieve(self)
            self._loop.remove(self._sock.fileno())
            self._tunnel.pools.events[self._tunnel.pool.site.name, "paired"] += 1
            self._caller.done(self._sock, "")
