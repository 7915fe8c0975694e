"""Authorize inbound connections to the public listener. This module does no I/O.

A peer is identified by the SPIFFE URI of its verified certificate, and must be a service of our trust domain or of a
linked site's. `acl.intention` evaluates the intentions, as on the servers. Open connections are reauthorized with each
new configuration snapshot (`Inbound.decide`), so that a deny, or the removal of an export or link, closes them.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from rostra.acl import intention
from rostra.acl.identity import BadIdentity, ServiceIdentity, is_of_datacenter, parse
from rostra.acl.intention_marks import qualified
from rostra.connect_proxy.session import Dial, Edge, Refusal
from rostra.connect_proxy.snapshot import ProxySnapshot, Rule
from rostra.connect_proxy.tls import PeerCertificate
from rostra.runtime.caches.limited_map import LimitedMap

_DECISIONS_KEPT_MAX: Final = 4096
_UNIDENTIFIED: Final = Edge()
#: The longest that a handshake waits for the outcome of others at `MaxInboundConnections`.
TURN_WAIT_S: Final = 1.0
#: A caller's service, and the trust domain of its site. The trust domain is "" for this site.
Source = tuple[str, str]


class Turn(Enum):
    """The ways to handle the response to a handshake."""

    RESPOND = "respond"
    WAIT = "wait"
    REFUSE = "refuse"


class Decision(NamedTuple):
    """The intentions' decision about one source. `rule` is None if none matched and the default policy applied."""

    allowed: bool
    rule: Rule | None = None
    overruled: tuple[Rule, ...] = ()  # other matching rules, of lower precedence
    edge: Edge = _UNIDENTIFIED
    origin: intention.Origin = intention.HERE
    refusal: str = ""  # the cause, such as NOT_EXPORTED or NOT_LINKED, if no intention was consulted

    @property
    def drain_s(self) -> float:
        """Return how long open connections may continue after this decision denies them."""
        drain_ms = self.rule.drain_ms if self.rule else 0
        return math.inf if drain_ms == intention.KEEP else drain_ms / 1000

    def fields(self) -> dict[str, str | int]:
        """Return log fields that name the deciding intention and those it overruled."""
        rule = self.rule
        fields: dict[str, str | int] = {"site": self.origin.site} if self.origin.site else {}
        if self.refusal:
            return fields | {"intention": "none", "cause": self.refusal}
        if rule is None:
            return fields | {"intention": "none", "default": "allow" if self.allowed else "deny"}
        fields |= {"intention": rule.id or "-", "rule": _spelled(rule)}
        fields["precedence"] = rule.precedence
        if self.overruled:
            fields["overruled"] = ",".join(f"{_spelled(r)}({r.precedence})" for r in self.overruled)
        return fields


def _spelled(rule: Rule) -> str:
    return f"{qualified(rule.peer, rule.source)}=>{rule.destination}:{rule.action}"


def decide(snapshot: ProxySnapshot, source: str, trust_domain: str = "") -> Decision:
    """Evaluate the snapshot's intentions for `source`, with the same code that servers and agents use.

    `trust_domain` is that of the source's site, or "" for this site.
    """
    here = snapshot.service
    those = (source, intention.ANY)
    origin = intention.HERE
    if trust_domain:
        site = next((site for site in snapshot.sites if site.trust_domain == trust_domain), None)
        if site is None:
            return Decision(False, refusal=intention.NOT_LINKED)
        origin = intention.Origin(site.name, site.is_peer, site.name in snapshot.exported_to)
    if snapshot.denial_cause:
        return Decision(False, origin=origin, refusal=snapshot.denial_cause)
    named = (rule for rule in (*snapshot.intentions, *snapshot.peer_intentions) if rule.source in those)
    rules = [rule for rule in named if intention.applies(rule, origin)]
    decision = intention.decide(source, here, rules, snapshot.default_allow, origin)
    winner = decision.winner
    if not isinstance(winner, Rule):
        return Decision(decision.allowed, origin=origin, refusal=intention.NOT_EXPORTED * origin.is_shut_out)
    return Decision(decision.allowed, winner, tuple(rule for rule in rules if rule is not winner), origin=origin)


@dataclass(slots=True, eq=False)
class Inbound:
    """The inbound rules of one snapshot, with a cache of decisions."""

    _snapshot: ProxySnapshot
    _kept: LimitedMap[Source, Decision] = field(default_factory=lambda: LimitedMap(_DECISIONS_KEPT_MAX))

    def source(self, uri: str) -> Source | Refusal:
        """Return the caller that a SPIFFE URI names, or a Refusal unless it is a service of this or a linked site."""
        try:
            identity = parse(uri)
        except BadIdentity:
            return Refusal("not_a_service")
        if not isinstance(identity, ServiceIdentity):
            return Refusal("not_a_service")
        if identity.trust_domain == self._snapshot.trust_domain.lower():
            return identity.service, ""
        for site in self._snapshot.sites:
            if site.trust_domain == identity.trust_domain:
                is_own = is_of_datacenter(identity, site.datacenter)
                return (identity.service, site.trust_domain) if is_own else Refusal("wrong_datacenter")
        return Refusal("wrong_trust_domain")

    def decide(self, source: Source) -> Decision:
        kept = self._kept.get(source)
        if kept is None:
            kept = decide(self._snapshot, *source)
            public = self._snapshot.public
            name = qualified(kept.origin.site, source[0])
            rule = kept.refusal or intention.spelled(kept.rule)
            edge = Edge(name, "allowed" if kept.allowed else "denied", rule, port=public.port if public else 0)
            kept = self._kept[source] = kept._replace(edge=edge)
        return kept

    def has_room(self, admitted: int) -> bool:
        return not 0 < self._snapshot.inbound_connections_max <= admitted

    def local(self, port_name: str = "") -> Dial | None:
        """Return the application's address, or None if there is none.

        `port_name` is the SNI with which the peer selected one of the application's named ports, or "" for the main
        port.
        """
        local = self._snapshot.local
        timeout_s = self._snapshot.local_connect_timeout_ms / 1000
        if local is None:
            return None
        if port_name:
            named = (one.port for one in self._snapshot.ports if one.server_name == port_name)
            return next((Dial(local.host, port, timeout_s) for port in named), None)
        return Dial(local.host, local.port, timeout_s, path=local.path) if local.port or local.path else None


#: A callback `refused(certificate, reason, decision)` that logs and counts a refusal.
Refused = Callable[[PeerCertificate, str, Decision | None], None]


@dataclass(slots=True, eq=False)
class InboundConnections:
    """The open connections to the public listener, and the current rules for authorizing them.

    Each connection is represented by its `InboundPolicy`. The rules are replaced with each configuration update. A deny
    intention that arrives during a handshake therefore already applies to that connection.
    """

    refused: Refused
    local_failed: Callable[[str], None]  # logs and counts a failure to dial the application
    unidentified: dict[InboundPolicy, None] = field(default_factory=dict)  # oldest first
    by_source: dict[Source, dict[InboundPolicy, None]] = field(default_factory=dict)
    rules: Inbound = field(init=False)
    admitted: int = 0  # excludes unidentified peers, which could otherwise exhaust the limit
    #: The unidentified peers that have got the response to their handshake, and so cannot try another instance.
    answered: set[InboundPolicy] = field(default_factory=set)
    _denied_since: dict[Source, float] = field(default_factory=dict)

    def denied(self, now_s: float) -> list[tuple[Source, Decision, float]]:
        """Return the connected sources that are now denied, each with its decision and its remaining drain time."""
        denied = {source: d for source in self.by_source if not (d := self.rules.decide(source)).allowed}
        since = self._denied_since = {source: self._denied_since.get(source, now_s) for source in denied}
        return [(source, d, since[source] + d.drain_s - now_s) for source, d in denied.items()]


class InboundPolicy:
    """The policy of one connection to the public listener: it authorizes the peer, and gives the application's address.

    It implements `session.Policy`.
    """

    __slots__ = ("_dialled", "_guests", "_port_name", "_source", "edge", "peer_service")
    dials_first = False
    tries = 1

    def __init__(self, guests: InboundConnections) -> None:
        self._guests = guests
        self._dialled = False
        self._port_name = ""
        self._source: Source = "", ""
        self.peer_service = ""  # the admitted peer's service, as `peer:SITE/SERVICE` if it is at another site
        self.edge = _UNIDENTIFIED
        guests.unidentified[self] = None

    def turn(self, waited_s: float) -> Turn:
        """Decide about the response to the peer's handshake, which has been ready for `waited_s`.

        Once it has the response, a caller tries no other instance. So the response waits while the handshakes in
        progress may fill the limit. It does not wait for long, because anybody can begin a handshake and stall it.
        """
        guests = self._guests
        if self in guests.answered:
            return Turn.RESPOND
        if not guests.rules.has_room(guests.admitted):
            return Turn.REFUSE
        if waited_s < TURN_WAIT_S and not guests.rules.has_room(guests.admitted + len(guests.answered)):
            return Turn.WAIT
        guests.answered.add(self)
        return Turn.RESPOND

    def admit(self, certificate: PeerCertificate) -> Refusal | None:
        guests = self._guests
        guests.unidentified.pop(self, None)
        guests.answered.discard(self)
        source = guests.rules.source(certificate.uri)
        if isinstance(source, Refusal):
            guests.refused(certificate, source.reason, None)
            return source
        decision = guests.rules.decide(source)
        self.edge = decision.edge
        if not decision.allowed:
            guests.refused(certificate, "denied", decision)
            return Refusal("denied")
        if not guests.rules.has_room(guests.admitted):
            guests.refused(certificate, "over_limit", None)
            return Refusal("over_limit")
        guests.admitted += 1
        self._source = source
        self.peer_service = decision.edge.peer
        self._port_name = certificate.port_name
        guests.by_source.setdefault(source, {})[self] = None
        return None

    def target(self) -> Dial | None:
        if self._dialled:
            return None
        self._dialled = True
        return self._guests.rules.local(self._port_name)

    def failed(self, reason: str) -> None:
        self._guests.local_failed(reason)

    def succeeded(self) -> None:
        pass

    def closed(self) -> None:
        self._guests.unidentified.pop(self, None)
        self._guests.answered.discard(self)
        others = self._guests.by_source.get(self._source)
        if others is not None and self in others:
            del others[self]
            self._guests.admitted -= 1
            if not others:
                del self._guests.by_source[self._source]
