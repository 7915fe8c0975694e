"""Decide which of the connections and streams that Envoy reports must be closed. No I/O.

Each report (`agent/proxies/xds/filters/open_connections.py`) is authorized again with its proxy's current
configuration. No table of connections is kept, so a lost report or a restart of the agent only delays a reset until the
next report.
"""

import math
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from rostra.acl import intention
from rostra.acl.claims import PREFLIGHT_HEADERS
from rostra.acl.intention_marks import qualified
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request, with_fallback
from rostra.agent.proxies.envoy.supervision.sockets import Ends, parse_address
from rostra.agent.proxies.xds.filters.envoy_extensions import Extensions
from rostra.agent.proxies.xds.filters.open_connections import Chain, decode_chain, protections_of
from rostra.agent.proxies.xds.traffic import Traffic
from rostra.connect_proxy.hot_restart import DRAIN_S
from rostra.connect_proxy.inbound import Inbound
from rostra.connect_proxy.session import Refusal
from rostra.connect_proxy.snapshot import ProxySnapshot
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, INGRESS, TERMINATING
from rostra.runtime import fast_json
from rostra.runtime.caches.limited_map import LimitedMap

#: The limit on the callers that are draining. Further callers get no drain time.
DRAINING_MAX = 65_536
#: A caller without a report for this long has no connections left.
FORGET_S = 10.0
#: The limits on cached decisions: about the peers of one proxy, and about the requests of all proxies.
PEERS_MAX = 4096
REQUESTS_MAX = 65_536
#: What a line in an unknown format can raise.
MALFORMED = (ValueError, LookupError, TypeError, AttributeError)


class Cause(NamedTuple):
    """Why connections are closed, as fields for the process log."""

    proxy: str
    reason: str
    source: str = ""


class Configuration(NamedTuple):
    """A proxy's current configuration. `chains` is that of `Compiled`."""

    snapshot: ProxySnapshot
    traffic: Traffic
    chains: Mapping[str, bool]
    #: The same for the other Envoys of a moving sidecar, in which its chains have other IDs.
    other_chains: tuple[Mapping[str, bool], ...] = ()
    compiled_s: float = math.inf


class _RequestRules(NamedTuple):
    """The L7 intention that decides about one caller. Equal rules have an equal `version`."""

    winner: HttpIntention
    default_allow: bool
    version: int


class _Denial(NamedTuple):
    """The decision to close one peer's connections on one chain, or only those with a request that `rules` deny."""

    cause: Cause
    drain_s: float = 0
    is_of_upstream: bool = False
    rules: _RequestRules | None = None


def parse_reports(lines: bytes) -> list[Json]:
    """Parse lines of JSON, and skip the malformed ones."""
    reports = []
    for line in lines.splitlines():
        try:
            reports.append(fast_json.loads(line))
        except ValueError:  # bytes that are not UTF-8, raw or as octal escapes, must not hide a caller
            with suppress(ValueError):
                reports.append(fast_json.loads(re.sub(r"(\\\\)|\\(?=\d)", r"\1", line.decode(errors="replace"))))
    return reports


def ends_of(report: Json, *, of_upstream: bool = False) -> Ends:
    """Return the addresses of the accepted socket, or of the dialed one. Raises one of `MALFORMED`.

    An accepted Unix socket has no address of its own, so the dialed socket stands in for it.
    """
    if of_upstream or report["local"].startswith(("/", "@")):
        return parse_address(report["from"]), parse_address(report["to"])
    return parse_address(report["local"]), parse_address(report["remote"])


def other_sockets(reports: Iterable[Json]) -> dict[Ends, Ends]:
    """Map each socket of the reported TCP connections to its other one. Envoy would close that in order."""
    found: dict[Ends, Ends] = {}
    for report in reports:
        with suppress(*MALFORMED):
            if not decode_chain(report["chain"]).is_http:
                accepted = ends_of(report)
                dialed = ends_of(report, of_upstream=True)
                found |= {accepted: dialed, dialed: accepted}
    return found


def peer_name(snapshot: ProxySnapshot, uri: str) -> str:
    """Return the service of a SPIFFE ID, with its site. Return "" unless it is a service of this or a linked site."""
    source = Inbound(snapshot).source(uri)
    if isinstance(source, Refusal):
        return ""
    site = next((site.name for site in snapshot.sites if site.trust_domain == source[1]), "")
    return qualified(site, source[0])


@dataclass(eq=False)
class Authorizer:
    """Decides which of the reported connections must be closed.

    `configuration_of` returns a proxy's configuration, or None while that is unknown. `why_closed` returns the reason
    why a chain's proxy must have no connections at all, or "".
    """

    configuration_of: Callable[[str], Configuration | None]
    why_closed: Callable[[Chain], str]
    #: By chain and peer's URI: when the peer was denied, and when it was last reported.
    _draining: dict[tuple[Chain, str], tuple[float, float]] = field(default_factory=dict)
    _rules: dict[str, _Rules] = field(default_factory=dict)
    _requests: LimitedMap[int, bool] = field(default_factory=lambda: LimitedMap(REQUESTS_MAX))

    def denied(self, reports: Iterable[Json], now_s: float) -> dict[Ends, Cause]:
        """Return the connections that must be closed now. Malformed reports are skipped."""
        found: dict[Ends, Cause] = {}
        denials: dict[tuple[str, str], _Denial | None] = {}
        for report in reports:
            try:
                key = report["chain"], report.get("caller") or report.get("callee") or "-"
                if key not in denials:
                    denials[key] = self._denial(decode_chain(key[0]), key[1], now_s)
                denial = denials[key]
                if denial and not (denial.rules and self._allows(denial.rules, report)):
                    found[ends_of(report, of_upstream=denial.is_of_upstream)] = denial.cause
            except MALFORMED:
                continue
        return found

    def forget(self, proxy_ids: Container[str], now_s: float) -> None:
        """Forget all proxies other than `proxy_ids`, and the callers that have no connections left."""
        self._rules = {proxy_id: rules for proxy_id, rules in self._rules.items() if proxy_id in proxy_ids}
        self._draining = {key: times for key, times in self._draining.items() if now_s - times[1] < FORGET_S}

    def _denial(self, chain: Chain, uri: str, now_s: float) -> _Denial | None:
        """Return the denial that is due for a peer. `uri` is "-" without mutual TLS, and during the handshake."""
        if reason := self.why_closed(chain):
            return _Denial(Cause(chain.proxy_id, reason))
        current = self.configuration_of(chain.proxy_id)
        if current is None or current.snapshot.service.lower() != chain.service.lower():
            return None
        rules = self._rules.get(chain.proxy_id)
        if (
            rules is None
            or rules.current.chains is not current.chains
            or rules.current.other_chains != current.other_chains
        ):
            rules = self._rules[chain.proxy_id] = _Rules(current)
        denial = rules.denial(chain, uri)
        since_s = self._draining.pop((chain, uri), (min(current.compiled_s, now_s),))[0]
        if denial and denial.drain_s and len(self._draining) < DRAINING_MAX:
            self._draining[chain, uri] = since_s, now_s
            if now_s < since_s + denial.drain_s:
                return None
        return denial

    def _allows(self, rules: _RequestRules, report: Json) -> bool:
        if "path" not in report:
            return rules.default_allow or _allows_some(rules.winner)
        if not report["tries"]:  # Envoy has yet to authorize it, and may be fetching the keys for its token
            return True
        request = report["method"], report["path"], report["jwt"]
        key = hash((rules.version, request))
        is_allowed = self._requests.get(key)
        if is_allowed is None:
            is_allowed = self._requests[key] = _may_allow(rules, *request)
        return is_allowed


class _Rules:
    """The decisions of one configuration, which are cached."""

    def __init__(self, current: Configuration) -> None:
        self.current = current
        traffic = current.traffic
        served = [one.inbound for one in traffic.linked] if traffic.kind == TERMINATING else [traffic.own]
        self._served = {one.service.lower(): one for one in served}
        self._extensions = Extensions.of(traffic).items
        self._denials = LimitedMap[tuple[Chain, str], _Denial | None](PEERS_MAX)

    def denial(self, chain: Chain, uri: str) -> _Denial | None:
        if (chain, uri) not in self._denials:
            self._denials[chain, uri] = self._decide(chain, uri)
        return self._denials[chain, uri]

    def _decide(self, chain: Chain, uri: str) -> _Denial | None:
        snapshot, traffic, chains, other_chains, _ = self.current
        chains = next((one for one in (chains, *other_chains) if chain.id in one), chains)
        required = protections_of(self._extensions, chain.direction, chains.get(chain.id, chain.is_http))
        if not set(required) <= set(chain.protections):
            return _Denial(Cause(chain.proxy_id, "a new extension must check the connection"))
        if chain.destination:
            return None if uri == "-" else self._of_caller(chain, uri)
        if uri.lower() in snapshot.blocked:
            return _Denial(Cause(chain.proxy_id, "a local deny blocks calls to the upstream"), is_of_upstream=True)
        if Inbound(snapshot).source(uri) == Refusal("wrong_trust_domain"):
            return _Denial(Cause(chain.proxy_id, "the upstream's site is not linked"), is_of_upstream=True)
        # No intention applies to a gateway's clients or to plaintext. Only the chain itself permitted that traffic.
        if chain.id not in chains and (uri == "-" or traffic.kind in (INGRESS, API)):
            return _Denial(Cause(chain.proxy_id, "the listener no longer accepts such connections"), DRAIN_S)
        return None

    def _of_caller(self, chain: Chain, uri: str) -> _Denial | None:
        snapshot = self.current.snapshot
        inbound = self._served.get(chain.destination.lower())
        if inbound is None:
            return _Denial(Cause(chain.proxy_id, f"the gateway no longer serves {chain.destination}"))
        # Envoy joins a certificate's URIs with commas. An identity has exactly one URI.
        source = Refusal("not_a_service") if "," in uri else Inbound(replace(snapshot, sites=inbound.sites)).source(uri)
        if isinstance(source, Refusal):
            return _Denial(Cause(chain.proxy_id, source.reason))
        service, trust_domain = source
        origin = inbound.origin(trust_domain) if trust_domain else intention.HERE
        allowed, winner = intention.decide(service, inbound.service, inbound.intentions, snapshot.default_allow, origin)
        if allowed:
            return None
        reason = intention.NOT_EXPORTED if origin.is_shut_out else f"denied by {intention.spelled(winner)}"
        cause = Cause(chain.proxy_id, reason, qualified(origin.site, service))
        if not isinstance(winner, HttpIntention):
            return _Denial(cause)
        if chain.is_http and winner.for_origin(origin).has_http_rules:
            winner = with_fallback(winner, service, inbound.service, inbound.intentions, snapshot.default_allow, origin)
            rules = winner._replace(peer=""), origin.default(snapshot.default_allow)
            return _Denial(cause, rules=_RequestRules(*rules, hash(repr(rules))))
        return _Denial(cause, math.inf if winner.drain_ms == intention.KEEP else winner.drain_ms / 1000)


def _allows_some(winner: HttpIntention) -> bool:
    return not winner.permissions or any(one["Action"] == "allow" for one in winner.permissions)


def _may_allow(rules: _RequestRules, method: str, path: str, jwt: str) -> bool:
    """Return whether the rules allow a request, if all that Envoy has not reported about it is in its favor.

    Envoy reports no headers, and cuts off long tokens.
    """
    winner = rules.winner
    tokens = _tokens_in(jwt)

    def decidable(permissions: tuple[Json, ...]) -> Iterator[Json]:
        for one in permissions:
            known = one | {"HTTP": {key: test for key, test in one["HTTP"].items() if key != "Header"}}
            if tokens is None:
                known.pop("JWT", None)
            if one["Action"] == "allow" or known == one:
                yield known

    otherwise = "allow" if rules.default_allow or not winner.permissions else "deny"
    # The fallback stays separate, because its paths refuse no ambiguous path that the winner allows.
    rest = (*decidable(winner.all_permissions[len(winner.permissions) :]), {"Action": otherwise, "HTTP": {}})
    winner = winner._replace(
        permissions=tuple(decidable(winner.permissions)) or rest,
        jwt={} if tokens is None else winner.jwt,
        fallback=winner._replace(permissions=rest, fallback=None),
    )
    request = HttpRequest(method, path, dict.fromkeys(PREFLIGHT_HEADERS, ("unknown",)), tokens or {})
    return decide_request(winner.source, winner.destination, request, [winner], rules.default_allow).allowed


def _tokens_in(metadata: str) -> dict[str, Json] | None:
    """Return the payloads in the JWT filter's metadata by provider, or None if the text is cut off."""
    try:
        found = {} if metadata.strip() == "-" else fast_json.loads(metadata)
    except ValueError:
        return None
    prefix = "jwt_payload_"
    return {key.removeprefix(prefix).lower(): payload for key, payload in found.items() if key.startswith(prefix)}
