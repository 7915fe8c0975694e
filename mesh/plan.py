"""Compare two sets of intentions, and list the calls that become allowed or denied.

Every pair of source and destination is compared; `*` stands for all services that no intention names. HTTP requests
cannot be enumerated, so L7 intentions are compared on sample requests derived from their permissions. The result says
when requests other than the samples may be affected too.
"""

from collections.abc import Iterator, Mapping
from itertools import islice, product
from typing import NamedTuple

from rostra.acl.claims import text_of
from rostra.acl.equivalents import denied_methods
from rostra.acl.intention import ANY, HERE, Origin, applies, decide
from rostra.acl.intention_marks import qualified, split_source
from rostra.acl.permission import HttpIntention, HttpRequest, decide_request, reads_path, with_fallback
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
        site, service = split_source(self.source)
        source, destination = (name if name != ANY else "(any other)" for name in (service, self.destination))
        source = qualified(site, source)
        return f"{source} => {destination}{': ' if self.requests else ''}{self.requests}"


class Policy:
    """The intentions of a set of entries, and the local denies that win over them.

    `local_denies` maps each (source, destination) that is denied to the local deny that causes it, as "SRC => DST".

    A source at another site is written `peer:NAME/service`. `origins` has what is known about those sites, with None
    for one that is not linked. Any other site is taken for a peer to which every destination is exported.
    """

    def __init__(
        self,
        entries: Mapping[EntryKey, Json],
        default_allow: bool,
        local_denies: Mapping[tuple[str, str], str] | None = None,
        origins: Mapping[str, Origin | None] | None = None,
    ) -> None:
        self._origins = origins or {}
        self._local_denies = {(pair[0], pair[1].lower()): deny for pair, deny in (local_denies or {}).items()}
        self._find = entries.get
        self.default_allow = default_allow
        #: By destination in lower case, then by source. A local source named like a peer's can never match.
        self.of: dict[str, dict[str, HttpIntention]] = {
            name: {
                qualified(one.peer, one.source): one for one in intentions_of(entry) if not split_source(one.source)[0]
            }
            for (kind, name), entry in entries.items()
            if kind == INTENTIONS
        }

    def origin(self, source: str) -> Origin | None:
        """Return the site of a source, or None if it is known not to be linked."""
        site = split_source(source)[0]
        return self._origins.get(site, Origin(site, True, True)) if site else HERE

    def default(self, source: str) -> bool:
        """Return the default policy for a source."""
        origin = self.origin(source)
        return origin is not None and origin.default(self.default_allow)

    def fitting(self, source: str, destination: str) -> list[HttpIntention]:
        """Return the intentions that match this pair: first the one that decides, and then by precedence."""
        site, service = split_source(source)
        origin = self.origin(source)
        if origin is None or origin.is_shut_out:
            return []
        pairs = dict.fromkeys(product((destination.lower(), ANY), (source, service, qualified(site, ANY), ANY)))
        found = [one for to, of in pairs if (one := self.of.get(to, {}).get(of)) and applies(one, origin)]
        if not site:
            return found
        winner = decide(service, destination, found, False, origin).winner
        return [one.for_origin(origin) for one in sorted(found, key=lambda one: one is not winner)]

    def local_deny(self, source: str, destination: str) -> str:
        """Return the local deny that matches this pair, as "SRC => DST", or "" if there is none."""
        pairs = product((split_source(source)[1], ANY), (destination.lower(), ANY)) if self._local_denies else ()
        return next((self._local_denies[pair] for pair in pairs if pair in self._local_denies), "")

    def speaks_http(self, destination: str) -> bool:
        return protocol_of(destination, self._find)[0] in HTTP_PROTOCOLS

    def ruling(self, source: str, destination: str) -> bool | HttpIntention:
        """Return the decision for all of the pair's traffic, or the L7 intention that decides per request."""
        if self.local_deny(source, destination):
            return False
        fitting = self.fitting(source, destination)
        for winner in fitting[:1]:
            if winner.has_http_rules and self.speaks_http(destination):
                call = split_source(source)[1], destination
                lower = with_fallback(winner, *call, fitting, self.default_allow, self.origin(source) or HERE).fallback
                return HttpIntention(source, destination, winner.action, winner.permissions, winner.jwt, fallback=lower)
            return winner.action == "allow"
        return self.default(source)


def plan(before: Policy, after: Policy) -> Iterator[Effect]:
    """Yield the effects of changing `before` to `after`, sorted by destination and source."""
    was = before.of.get(ANY, {})
    now = after.of.get(ANY, {})
    general = was.keys() | now.keys()
    moved = {source for source in general if was.get(source) != now.get(source)}
    for destination in sorted({ANY, *before.of, *after.of}):
        old = before.of.get(destination, {})
        new = after.of.get(destination, {})
        # A rule for all sources of this destination overrules each rule for all destinations.
        sources = {ANY, *old, *new, *(general if old.get(ANY) != new.get(ANY) else moved)}
        named = {*old, *new, *general}
        for source in sorted(sources | _at_sites(named)):
            rulings = before.ruling(source, destination), after.ruling(source, destination)
            if rulings[0] != rulings[1] and not _is_implied(before, after, source, destination, named):
                for outcome, requests in _differences(*rulings, after.default(source)):
                    yield Effect(source, destination, outcome, requests)
                # The built-in proxy denies all connections that need an L7 decision.
                if True in rulings and False not in rulings:
                    outcome = "allowed" if rulings[1] is True else "denied"
                    yield Effect(source, destination, outcome, "all connections, at the built-in proxy")


def _at_sites(named: set[str]) -> set[str]:
    """Return the sources to compare at each site that `named` mentions: its own, the unqualified ones, and `*`."""
    split = [split_source(name) for name in named]
    sites = {site for site, _ in split if site}
    services = {ANY, *(service for site, service in split if not site)}
    return {qualified(*one) for one in (*product(sites, services), *(one for one in split if one[0]))}


def _is_implied(before: Policy, after: Policy, source: str, destination: str, named: set[str]) -> bool:
    """Return whether no intention names this source of another site, and it is treated like that site's `*`."""
    site, service = split_source(source)
    if not site or service == ANY or source in named:
        return False
    others = qualified(site, ANY)

    def rules(policy: Policy, name: str) -> object:
        ruling = policy.ruling(name, destination)
        return ruling if isinstance(ruling, bool) else (ruling.all_permissions, ruling.jwt)

    return all(rules(policy, source) == rules(policy, others) for policy in (before, after))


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
    permissions = [permission for one in intentions for permission in one.all_permissions]
    jwts = [jwt for jwt in (*(one.jwt for one in intentions), *(one.get("JWT") for one in permissions)) if jwt]
    samples = list(islice(_samples([one["HTTP"] for one in permissions], jwts), _SAMPLES_MAX + 1))
    named = {method for one in permissions for method in _methods(one)}
    groups = [[method] for method in sorted(named)] + [[m for m in METHODS.split() if m not in named] or ["OTHER"]]

    def changes(sample: HttpRequest) -> dict[bool, list[str]]:
        methods: dict[bool, list[str]] = {}
        for group in groups:
            request = sample._replace(method=group[0])
            if (allowed := allows(new, request)) != allows(old, request):
                methods.setdefault(allowed, []).extend(group)
        return methods

    has_denied_path = any(one["Action"] == "deny" and reads_path(one["HTTP"]) for one in permissions)
    paths = {sample.path for sample in samples}
    for sample in samples:
        found = [(sample, changes(sample))]
        for path in sorted(_equivalents(sample.path) - paths) if has_denied_path else ():
            # An equivalent path is listed only for a change that the sample itself does not show.
            other = sample._replace(path=path)
            shown = found[0][1]
            found.append((other, {way: its for way, its in changes(other).items() if {*its} - {*shown.get(way, ())}}))
        for request, methods in found:
            for allowed, those in methods.items():
                yield "allowed" if allowed else "denied", _told(request, those)
    if jwts or len(samples) > _SAMPLES_MAX or any(one["HTTP"].keys() & {"PathRegex", "Header"} for one in permissions):
        yield "changed", "other requests may be affected too: review its regular expressions, headers and JWT rules"


def _methods(permission: Json) -> tuple[str, ...]:
    methods = permission["HTTP"].get("Methods", ())
    return denied_methods(methods) if permission["Action"] == "deny" else tuple(methods)


def _equivalents(path: str) -> set[str]:
    """Return a sample path in another case, and with or without a trailing slash, which only denies take for it."""
    stem = path.removesuffix(f"/{_MORE}").removesuffix("/")
    paths = {path} if stem.endswith(_MORE) or not stem else {path, stem, f"{stem}/"}
    return paths | {one.swapcase() for one in paths}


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
            values.append(text_of(claim))
    return {provider["Name"].lower(): payload}


def _told(request: HttpRequest, methods: list[str]) -> str:
    words = [] if len(methods) >= len(METHODS.split()) else [",".join(methods)]
    words += [request.path, *(f"with {name}: {values[0]}" for name, values in request.headers.items())]
    return " ".join(
        [*words, *(f"with a token of {name} {claims or ''}".strip() for name, claims in request.tokens.items())]
    )
