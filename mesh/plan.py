"""Compare two sets of intentions, and list the calls that become allowed or denied.

Every pair of source and destination is compared; `*` stands for all services that no intention names. HTTP requests
cannot be enumerated, so L7 intentions are compared on sample requests derived from their permissions. The result says
when requests other than the samples may be affected too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice, product
from typing import NamedTuple

from rostra.acl.intention import ANY, decide
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import INTENTIONS, EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.intentions import intentions_of
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS, METHODS

#: Maximum sample requests per pair. Each is tested with every method.
_SAMPLES_MAX = 256
#: Stands for the rest of a path.
_MORE = "…"


class Effect(NamedTuple):
    """A change in whether `source` may call `destination`.

    `outcome` is "allowed", "denied", or "changed" if it could be either. `requests` describes the affected HTTP
    requests, and is empty if all traffic is affected.
    """

    source: str
    destination: str
    outcome: str
    requests: str = ""

    def __str__(self) -> str:
        source, destination = (name if name != ANY else "(any other)" for name in self[:2])
        return f"{source} => {destination}{': ' if self.requests else ''}{self.requests}"


class Policy:
    """The intentions of a set of entries, and the local denies that win over them.

    `local_denies` maps each (source, destination) that is denied to the local deny that causes it, as "SRC => DST".
    """

    def __init__(
        self,
        entries: Mapping[EntryKey, Json],
        default_allow: bool,
        local_denies: Mapping[tuple[str, str], str] | None = None,
    ) -> None:
        self._local_denies = {(pair[0], pair[1].lower()): deny for pair, deny in (local_denies or {}).items()}
        self._find, self.default_allow = entries.get, default_allow
        #: By destination in lower case, then by source.
        self.of: dict[str, dict[str, HttpIntention]] = {
            name: {one.source: one for one in intentions_of(entry)}
            for (kind, name), entry in entries.items()
            if kind == INTENTIONS
        }

    def fitting(self, source: str, destination: str) -> list[HttpIntention]:
        """Return the intentions that match this pair, highest precedence first."""
        pairs = dict.fromkeys(product((destination.lower(), ANY), (source, ANY)))
        return [found for to, of in pairs if (found := self.of.get(to, {}).get(of))]

    def local_deny(self, source: str, destination: str) -> str:
        """Return the local deny that matches this pair, as "SRC => DST", or "" if there is none."""
        pairs = product((source, ANY), (destination.lower(), ANY)) if self._local_denies else ()
        return next((self._local_denies[pair] for pair in pairs if pair in self._local_denies), "")

    def speaks_http(self, destination: str) -> bool:
        return protocol_of(destination, self._find)[0] in HTTP_PROTOCOLS

    def ruling(self, source: str, destination: str) -> bool | HttpIntention:
        """Return the decision for all of the pair's traffic, or the L7 intention that decides per request."""
        if self.local_deny(source, destination):
            return False
        allowed, winner = decide(source, destination, self.fitting(source, destination), self.default_allow)
        if isinstance(winner, HttpIntention) and (winner.permissions or winner.jwt) and self.speaks_http(destination):
            return winner._replace(source=source, destination=destination)
        return allowed


def plan(before: Policy, after: Policy) -> Iterator[Effect]:
    """Yield the effects of changing `before` to `after`, sorted by destination and source."""
    was, now = before.of.get(ANY, {}), after.of.get(ANY, {})
    general = was.keys() | now.keys()
    moved = {source for source in general if was.get(source) != now.get(source)}
    for destination in sorted({ANY, *before.of, *after.of}):
        old, new = before.of.get(destination, {}), after.of.get(destination, {})
        # A rule for all sources of this destination overrules each rule for all destinations.
        sources = {ANY, *old, *new, *(general if old.get(ANY) != new.get(ANY) else moved)}
        for source in sorted(sources):
            rulings = before.ruling(source, destination), after.ruling(source, destination)
            if rulings[0] != rulings[1]:
                for outcome, requests in _differences(*rulings, after.default_allow):
                    yield Effect(source, destination, outcome, requests)
                # The built-in proxy denies all connections that need an L7 decision.
                if True in rulings and False not in rulings:
                    outcome = "allowed" if rulings[1] is True else "denied"
                    yield Effect(source, destination, outcome, "all connections, at the built-in proxy")


def _differences(
    old: bool | HttpIntention, new: bool | HttpIntention, default_allow: bool
) -> Iterator[tuple[str, str]]:
    def allows(ruling: bool | HttpIntention, request: HttpRequest) -> bool:
        if isinstance(ruling, bool):
            return ruling
        return decide_request(ruling.source, ruling.destination, request, (ruling,), default_allow).allowed

    intentions = [ruling for ruling in (old, new) if not isinstance(ruling, bool)]
    if not intentions:
        yield "allowed" if new else "denied", ""
        return
    permissions = [permission for one in intentions for permission in one.permissions]
    jwts = [jwt for jwt in (*(one.jwt for one in intentions), *(one.get("JWT") for one in permissions)) if jwt]
    samples = list(islice(_samples([one["HTTP"] for one in permissions], jwts), _SAMPLES_MAX + 1))
    named = {method for one in permissions for method in one["HTTP"].get("Methods", ())}
    groups = [[method] for method in sorted(named)] + [[m for m in METHODS.split() if m not in named] or ["OTHER"]]
    for sample in samples:
        methods: dict[bool, list[str]] = {}
        for group in groups:
            request = sample._replace(method=group[0])
            if (allowed := allows(new, request)) != allows(old, request):
                methods.setdefault(allowed, []).extend(group)
        for allowed, those in methods.items():
            yield "allowed" if allowed else "denied", _told(sample, those)
    if jwts or len(samples) > _SAMPLES_MAX or any(one["HTTP"].keys() & {"PathRegex", "Header"} for one in permissions):
        yield "changed", "other requests may be affected too: review its regular expressions, headers and JWT rules"


def _samples(matches: list[Json], jwts: list[Json]) -> Iterator[HttpRequest]:
    """Yield sample requests: each exact path and prefix, combined with the headers and JWTs that the rules mention."""
    paths = {match.get("PathExact") or match.get("PathPrefix", "/") + _MORE for match in (*matches, {})}
    headers = {repr(one): one for one in map(_headers, ({}, *matches))}
    tokens = {repr(one): one for one in ({}, *(_token(provider) for jwt in jwts for provider in jwt["Providers"]))}
    for token, header, path in product(tokens.values(), headers.values(), sorted(paths)):
        yield HttpRequest("", path, header, token)


def _headers(match: Json) -> dict[str, tuple[str]]:
    return {
        test["Name"].lower(): (
            next((test[way] for way in ("Exact", "Prefix", "Suffix", "Contains") if way in test), ""),
        )
        for test in match.get("Header", ())
    }


def _token(provider: Json) -> dict[str, Json]:
    payload: Json = {}
    for claim in provider.get("VerifyClaims", ()):
        holder: object = payload
        for name in claim["Path"][:-1]:
            holder = holder.setdefault(name, {}) if isinstance(holder, dict) else None
        if isinstance(holder, dict) and isinstance(values := holder.setdefault(claim["Path"][-1], []), list):
            values.append(claim.get("Value", ""))
    return {provider["Name"].lower(): payload}


def _told(request: HttpRequest, methods: list[str]) -> str:
    words = [] if len(methods) >= len(METHODS.split()) else [",".join(methods)]
    words += [request.path, *(f"with {name}: {values[0]}" for name, values in request.headers.items())]
    return " ".join(
        [*words, *(f"with a token of {name} {claims or ''}".strip() for name, claims in request.tokens.items())]
    )
