"""Route outbound connections from an upstream's listener to the upstream's endpoints. This module does no I/O.

The balancer picks an endpoint for each connection. If the endpoint is unreachable, fails its handshake or has the wrong
identity, it goes into backoff and the next endpoint is tried, up to ATTEMPTS_MAX attempts. The peer's verified
certificate must have the identity that the proxy's configuration gives for this upstream, compared case-insensitively.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import unquote

from rostra.connect_proxy.balance import Balancer, Target
from rostra.connect_proxy.session import ConnectionStats, Dial, Edge, Refusal
from rostra.connect_proxy.snapshot import PORT_SUFFIX, Endpoint, Upstream
from rostra.connect_proxy.tls import PeerCertificate

ATTEMPTS_MAX: Final = 4
#: The SNI for a service whose name is not a valid one, because a peer with `require_sni` needs some name.
_UNNAMED: Final = "unnamed.consul"


class Outbound:
    """The runtime state of one upstream, including its load balancer.

    The object is kept across configuration updates as long as the upstream's name, datacenter and listener stay the
    same.
    """

    __slots__ = (
        "balancer",
        "connections",
        "edge",
        "identity",
        "server_name",
        "service",
        "session_key",
        "stats",
        "upstream",
    )

    def __init__(self, upstream: Upstream, trust_domain: str, random: Callable[[], float]) -> None:
        self.balancer = Balancer((), random)
        self.stats = ConnectionStats()
        self.connections = 0  # that are open or being made
        self.update(upstream, trust_domain)

    def update(self, upstream: Upstream, trust_domain: str) -> None:
        """Apply the upstream's new endpoints, identity and timeout. Open connections are not affected."""
        self.upstream = upstream
        self.identity = _comparable(upstream.identity)
        self.service = unquote(upstream.identity.rpartition("/")[2])  # a resolver may have chosen another one
        self.server_name = _server_name(upstream, trust_domain)
        # A resumed session of TLS 1.2 keeps its first server name, so named ports must not share sessions.
        self.session_key = self.identity + (self.server_name if self.server_name.endswith(PORT_SUFFIX) else "")
        subset, found, _ = self.server_name.partition(f".{self.service.lower()}.default.")
        self.edge = Edge(self.service or upstream.name, subset=subset if found else "")
        self.balancer.update(upstream.endpoints, upstream.balancing, upstream.ejection)

    @property
    def is_full(self) -> bool:
        return 0 < self.upstream.connections_max <= self.connections


@dataclass(slots=True, eq=False)
class OutboundPolicy:
    """The policy of one outbound connection: it picks the endpoint to dial, and verifies the peer's identity.

    It implements `session.Policy`. The callback `_failed_at(outbound, endpoint, reason)` logs a failure. The argument
    `endpoint` is None if the upstream has no endpoints.
    """

    dials_first = True
    _outbound: Outbound
    _now: Callable[[], float]
    _failed_at: Callable[[Outbound, Endpoint | None, str], None]
    _source: str = ""
    _tried: list[Target] = field(default_factory=list)
    _in_use: Target | None = None
    peer_service: str = ""
    edge: Edge = field(init=False)
    tries: int = 1

    def __post_init__(self) -> None:
        self.edge = self._outbound.edge

    def admit(self, certificate: PeerCertificate) -> Refusal | None:
        if _comparable(certificate.uri) != self._outbound.identity:
            return Refusal("wrong_identity")
        self.peer_service = self._outbound.service
        return None

    def target(self) -> Dial | None:
        if len(self._tried) >= ATTEMPTS_MAX:
            return None
        target = self._outbound.balancer.pick(self._now(), self._tried, self._source)
        if target is None:
            if not self._tried:
                self._failed_at(self._outbound, None, "no_endpoint")
            return None
        self._tried.append(target)
        self._in_use, self.tries = target, len(self._tried)
        self._outbound.connections += 1
        endpoint, outbound = target.endpoint, self._outbound
        timeout_s = outbound.upstream.connect_timeout_ms / 1000
        return Dial(endpoint.address, endpoint.port, timeout_s, outbound.server_name, outbound.session_key)

    def failed(self, reason: str) -> None:
        target = self._in_use
        if target is None:
            return
        self.closed()
        self._outbound.balancer.failed(target, self._now())
        self._failed_at(self._outbound, target.endpoint, reason)

    def succeeded(self) -> None:
        if self._in_use is not None:
            self._outbound.balancer.succeeded(self._in_use)

    def closed(self) -> None:
        """Release the connection's endpoint, if it has one."""
        if self._in_use is not None:
            self._outbound.balancer.released(self._in_use)
            self._outbound.connections -= 1
            self._in_use = None


def _comparable(uri: str) -> str:
    """Normalize a SPIFFE URI for comparison: trust domains and catalog service names are case-insensitive."""
    scheme, _, rest = uri.partition("://")
    domain, slash, path = rest.partition("/")
    before, mark, service = path.rpartition("/svc/")
    return f"{scheme.lower()}://{domain.lower()}{slash}{before}{mark}{service.lower() if mark else service}"


def _server_name(upstream: Upstream, trust_domain: str) -> str:
    """Return the SNI that Consul's proxies send, so that a gateway or Envoy can route by it."""
    own = f"{upstream.name}.default.{upstream.datacenter or 'dc1'}.internal.{trust_domain}"
    name = (upstream.server_name or own).lower()
    labels = name.split(".")
    fits = len(name) <= 253 and all(0 < len(label) <= 63 for label in labels)
    return name if fits and name.isascii() and name.replace(".", "").replace("-", "").isalnum() else _UNNAMED
