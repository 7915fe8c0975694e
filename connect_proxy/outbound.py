"""Route outbound connections from an upstream's listener to the upstream's endpoints. This module does no I/O.

The balancer picks an endpoint for each connection. If the endpoint is unreachable, fails its handshake or has the wrong
identity, it goes into backoff and the next endpoint is tried, within the limits of `attempts.py`. The peer's verified
certificate must have the identity that the proxy's configuration gives for this upstream, compared case-insensitively.

An upstream that can lead to other sites has several routes, in order of priority, each with its own identity and
balancer. A connection takes the first route that has an endpoint out of backoff. Failover therefore waits for no health
check, and traffic returns to an earlier route when a backoff ends.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

from rostra.acl.intention_marks import qualified
from rostra.connect_proxy.attempts import ATTEMPTS_EACH_MAX, ATTEMPTS_MAX, deadline_s
from rostra.connect_proxy.balance import Balancer, Target
from rostra.connect_proxy.session import ConnectionStats, Dial, Edge, Refusal
from rostra.connect_proxy.snapshot import PORT_SUFFIX, Address, Endpoint, Priority, Upstream, can_be_server_name
from rostra.connect_proxy.tls import PeerCertificate

#: While another route is left: the attempts at the route that is tried first, and at each later one.
FIRST_ROUTE_ATTEMPTS: Final = 4
LATER_ROUTE_ATTEMPTS: Final = 2
#: Concurrent handshakes of one upstream. Further connections wait for their turn: in a burst, thousands of handshakes
#: would share the CPU until all of them time out.
CONNECTING_MAX: Final = 256
#: The part of its deadline that a connection may wait for its turn. The rest is enough for an attempt.
WAITING_SHARE: Final = 0.7
#: How a mesh gateway's refusal of a handshake can end it.
_CLOSED: Final = ("hung_up", "reset")
_ALERT: Final = "refused_by_peer"
#: The SNI for a service whose name is not a valid one, because a peer with `require_sni` needs some name.
_UNNAMED: Final = "unnamed.consul"


class Route:
    """One priority of an upstream: its endpoints, the server name to send, and the identity to expect."""

    __slots__ = ("balancer", "edge", "identity", "priority", "server_name", "service", "session_key")

    def __init__(self, priority: Priority, upstream: Upstream, trust_domain: str, balancer: Balancer) -> None:
        self.priority = priority
        self.balancer = balancer
        self.identity = _comparable(priority.identity)
        self.service = unquote(priority.identity.rpartition("/")[2])  # a resolver may have chosen another one
        own = f"{upstream.name}.default.{upstream.datacenter or 'dc1'}.internal.{trust_domain}"
        self.server_name = _valid_server_name(priority.server_name or own)
        # A resumed session of TLS 1.2 keeps its first server name, so named ports must not share sessions.
        self.session_key = self.identity + (self.server_name if self.server_name.endswith(PORT_SUFFIX) else "")
        subset, found, _ = self.server_name.partition(f".{self.service.lower()}.default.")
        self.edge = Edge(qualified(priority.site, self.service or upstream.name), subset=subset if found else "")
        balancer.update(priority.endpoints, upstream.balancing, upstream.ejection)


class Outbound:
    """The runtime state of one upstream, including its load balancers.

    The object is kept across configuration updates as long as the upstream's name, datacenter and listener stay the
    same.
    """

    __slots__ = (
        "_balancers",
        "_random",
        "connecting",
        "connections",
        "deadline_s",
        "routes",
        "stale",
        "stats",
        "upstream",
        "waiting",
    )

    def __init__(self, upstream: Upstream, trust_domain: str, random: Callable[[], float]) -> None:
        self._random = random
        self._balancers: dict[tuple[str, int], Balancer] = {}
        self.stats = ConnectionStats()
        self.connections = 0  # that are open or being made
        self.connecting: set[OutboundPolicy] = set()
        self.waiting: dict[OutboundPolicy, None] = {}  # for their turn to connect, oldest first
        self.update(upstream, trust_domain)

    def update(self, upstream: Upstream, trust_domain: str) -> None:
        """Apply the upstream's new endpoints, identity and timeout. Open connections are not affected.

        A balancer keeps its load and backoff when the sites change their order.
        """
        only = Priority(upstream.identity, upstream.server_name, upstream.endpoints, upstream.connect_timeout_ms)
        self.upstream = upstream
        self.stale = frozenset((one.address, one.port) for one in upstream.stale)
        before = self._balancers
        self._balancers = {}
        self.routes: list[Route] = []
        for priority in upstream.priorities or (only,):
            key = priority.site, sum(one.priority.site == priority.site for one in self.routes)
            balancer = self._balancers[key] = before.get(key) or Balancer((), self._random)
            self.routes.append(Route(priority, upstream, trust_domain, balancer))
        self.deadline_s = deadline_s(max(one.priority.connect_timeout_ms for one in self.routes) / 1000)

    @property
    def edge(self) -> Edge:
        return self.routes[0].edge

    def is_busy(self) -> bool:
        return len(self.connecting) >= CONNECTING_MAX

    @property
    def is_full(self) -> bool:
        return 0 < self.upstream.connections_max <= self.connections + len(self.waiting)


@dataclass(slots=True, eq=False)
class OutboundPolicy:
    """The policy of one outbound connection: it picks the endpoint to dial, and verifies the peer's identity.

    It implements `session.Policy`. The callback `_failed_at(outbound, endpoint, reason)` logs a failure. The argument
    `endpoint` is None if the upstream has no endpoints.
    """

    dials_first = True
    outbound: Outbound
    _now: Callable[[], float]
    _failed_at: Callable[[Outbound, Endpoint | None, str], None]
    _source: str = ""
    _tried: list[Target] = field(default_factory=list)
    _in_use: Target | None = None
    #: By attempt: the balancer of its route, which stays the same when the upstream is updated.
    _attempts: list[Balancer] = field(default_factory=list)
    #: By route: the mesh gateways that have passed on a refusal, once for each refusal.
    _refusals: dict[Balancer, list[Target]] = field(default_factory=dict)
    _exhausted: tuple[Balancer, ...] = ()
    _route: Route = field(init=False)
    peer_service: str = ""
    edge: Edge = field(init=False)
    tries: int = 1

    def __post_init__(self) -> None:
        self._route = self.outbound.routes[0]
        self.edge = self._route.edge

    @property
    def bind(self) -> Address:
        """The address of the listener that accepted the connection."""
        return self.outbound.upstream.bind

    @property
    def identity(self) -> str:
        """The identity that the connection leads to."""
        return self._route.identity

    @property
    def is_stale(self) -> bool:
        """True if `CloseStaleConnections` applies to the instance that the connection leads to."""
        target = self._in_use
        return target is not None and (target.endpoint.address, target.endpoint.port) in self.outbound.stale

    def admit(self, certificate: PeerCertificate) -> Refusal | None:
        if _comparable(certificate.uri) != self._route.identity:
            return Refusal("wrong_identity")
        self.peer_service = self._route.service
        return None

    def target(self) -> Dial | None:
        now_s = self._now()
        route = self._next_route(now_s)
        target = route.balancer.pick(now_s, self._tried, self._source) if route is not None else None
        if route is None or target is None:
            if not self._attempts:
                self._failed_at(self.outbound, None, "no_endpoint")
            return None
        self._tried.append(target)
        self._in_use = target
        self._attempts.append(route.balancer)
        self.tries = len(self._attempts)
        self.outbound.connections += 1
        self.outbound.connecting.add(self)
        self._route = route
        self.edge = route.edge
        at = target.endpoint
        priority = route.priority
        timeout_s = priority.connect_timeout_ms / 1000
        return Dial(at.address, at.port, timeout_s, route.server_name, route.session_key)

    def _next_route(self, now_s: float) -> Route | None:
        """Return the first route with an available endpoint. If all are in backoff, return the first with an untried
        one. Return None if no attempt is left.
        """
        routes = self.outbound.routes
        if len(self._attempts) >= ATTEMPTS_MAX:
            return None
        if self._exhausted:
            routes = [one for one in routes if one.balancer not in self._exhausted]
        if len(routes) == 1:
            return routes[0]
        within_share = [one for one in routes if self._is_within_share(one.balancer)]
        for usable, at_s in ((within_share, now_s), (within_share, math.inf), (routes, math.inf)):
            for route in usable:
                if route.balancer.has_available(at_s, self._tried):
                    return route
        return None

    def _is_within_share(self, balancer: Balancer) -> bool:
        is_first = balancer in self._attempts[:1]
        return self._attempts.count(balancer) < (FIRST_ROUTE_ATTEMPTS if is_first else LATER_ROUTE_ATTEMPTS)

    def failed(self, reason: str) -> None:
        target = self._in_use
        if target is None:
            return
        self.closed()
        if self._route.priority.gateway_attempts and reason in (*_CLOSED, _ALERT):
            self._gateway_refused(target, has_tried_others=reason == _ALERT)
        else:
            self._route.balancer.failed(target, self._now())
        self._failed_at(self.outbound, target.endpoint, reason)

    def _gateway_refused(self, gateway: Target, *, has_tried_others: bool) -> None:
        """Count an attempt that may have reached the instances behind a mesh gateway.

        Envoy passes on the refusal of one instance, so it is worth another attempt once the other gateways were tried.
        The built-in gateway sends an alert, after it has tried other instances itself.
        """
        balancer = self._route.balancer
        refusals = self._refusals.setdefault(balancer, [])
        refusals.append(gateway)
        has_untried = balancer.has_available(math.inf, self._tried)
        attempts_max = ATTEMPTS_EACH_MAX if has_tried_others else self._route.priority.gateway_attempts
        if len(refusals) >= attempts_max or (has_tried_others and not has_untried):
            self._exhausted += (balancer,)
            for one in set(refusals):
                balancer.failed(one, self._now())
        elif not balancer.has_available(self._now(), self._tried):
            self._tried.remove(gateway)

    def succeeded(self) -> None:
        self.outbound.connecting.discard(self)
        if self._in_use is not None:
            self._route.balancer.succeeded(self._in_use)

    def closed(self) -> None:
        """Release the connection's endpoint, or its place in the queue."""
        self.outbound.waiting.pop(self, None)
        if self._in_use is not None:
            self._route.balancer.released(self._in_use)
            self.outbound.connections -= 1
            self.outbound.connecting.discard(self)
            self._in_use = None


def _comparable(uri: str) -> str:
    """Normalize a SPIFFE URI for comparison: trust domains and catalog service names are case-insensitive."""
    scheme, _, rest = uri.partition("://")
    domain, slash, path = rest.partition("/")
    before, mark, service = path.rpartition("/svc/")
    return f"{scheme.lower()}://{domain.lower()}{slash}{before}{mark}{service.lower() if mark else service}"


def _valid_server_name(wanted: str) -> str:
    """Return the SNI that Consul's proxies send, so that a gateway or Envoy can route by it."""
    name = wanted.lower()
    return name if can_be_server_name(name) else _UNNAMED
