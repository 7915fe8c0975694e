"""Warn about valid entries that are probably mistakes: unreachable rules, overly broad rules, and unknown targets.

The response to a write includes the warnings for that entry. `rostra intention lint` checks a set of files.
"""

import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import NamedTuple

from rostra.acl.claims import INTEGER_MAX, text_of
from rostra.acl.equivalents import denied_methods, is_denied_path
from rostra.acl.intention import ANY, Origin, list_warnings
from rostra.acl.intention_marks import qualified, split_source
from rostra.acl.permission import HttpIntention, plain_path
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import GLOBAL, INTENTIONS, EntryKey, Find, expressions_of, services_of
from rostra.mesh.expressions import unicode_feature
from rostra.mesh.fields import Json, Path, dotted
from rostra.mesh.jwt_requirements import claims_of, holders
from rostra.mesh.kinds.parts import HTTP_PROTOCOLS, ROUTE_DEFAULTS, can_be_service
from rostra.mesh.kinds.routing import HASHING, http_match
from rostra.mesh.plan import Policy
from rostra.mesh.proxy_config import warnings
from rostra.mesh.route_defaults import retry_warnings
from rostra.mesh.unapplied import unapplied_in
from rostra.wire.values.ciphers import CIPHERS

ONLY_TCP = "only Envoy inspects requests: on a host without it, sources with Permissions or a JWT are denied"
#: Each rule is compared with this many preceding rules, and with the first catch-all.
_COMPARED_MAX = 32
#: The rule for other fields without effect. `intention lint` omits it, because its findings fail a pipeline.
HARMLESS = "no-effect"
_NAME_FIELDS = frozenset({"Name", "Service", "ServiceSubset", "Peer", "Datacenter"})
#: The blocks whose name fields refer to services or sites. Elsewhere, as for a query parameter, any name may be right.
_BLOCKS_OF_SERVICES = frozenset(
    {"Sources", "Services", "Consumers", "Destination", "Redirect", "Splits", "Targets", "Overrides"}
)


class LintWarning(NamedTuple):
    """One warning about an entry. `rule` is a stable identifier for programs."""

    rule: str
    message: str
    path: Path = ()

    def __str__(self) -> str:
        return f"{dotted(self.path)}: {self.message}" if self.path else self.message


def remarks(
    entry: Json, find: Find, default_allow: bool | None = None, datacenters: Container[str] = ()
) -> Iterator[LintWarning]:
    """Yield the lint warnings for one configuration entry.

    `find` looks up other entries, and must be able to find those in the discovery chain of the entry's service.
    `default_allow` is the cluster's default intention policy, or None if it is unknown. That policy also applies to
    callers from the linked `datacenters`, but not to those from peers.
    """
    if entry["Kind"] in _OF_KIND:
        yield from _OF_KIND[entry["Kind"]](entry, find)
    yield from _mistyped_names(entry)
    yield from _jwt_rules(entry)
    for text in retry_warnings(entry.get(ROUTE_DEFAULTS, {})):
        yield LintWarning("retries", text, (ROUTE_DEFAULTS,))
    for expression, at in expressions_of(entry).items():
        if feature := unicode_feature(expression):
            text = f"Envoy matches bytes, so {feature[:64]} works only for ASCII: list other characters, as in (é|É)"
            yield LintWarning(HARMLESS, text, at.path)
    for one in unapplied_in(entry, find):
        is_essential = one.is_protective or entry["Kind"] == "fault-injection"
        yield LintWarning("not-http" if is_essential else HARMLESS, one.reason, one.setting.path)
    if entry["Kind"] == INTENTIONS and default_allow is not False:
        yield from _left_to_default(entry, find, datacenters, is_known=default_allow is not None)


def entry_warnings(entry: Json, find: Find) -> list[LintWarning]:
    """Return only the warnings about mistyped names, and fields that are not applied, or apply only in part."""
    found = remarks(entry, find) if entry["Kind"] != INTENTIONS else _mistyped_names(entry)
    return [one for one in found if one.rule in ("ignored", "not-http", "widening", "spaces", "list", HARMLESS)]


def remarks_among(
    entries: Mapping[EntryKey, Json], default_allow: bool | None = None
) -> Iterator[tuple[Json, LintWarning]]:
    """Yield each warning, with its entry, for a complete set of entries."""
    named = {name for _, name in entries}
    for entry in entries.values():
        for remark in remarks(entry, entries.get, default_allow):
            if remark.rule != HARMLESS:
                yield entry, remark
        for service in services_of(entry):
            if service not in named:
                yield (
                    entry,
                    LintWarning("nowhere", f'it sends traffic to "{service}", which has no configuration entry'),
                )


def unnameable(name: str, at: Path = ()) -> Iterator[LintWarning]:
    """Warn if an intention's source or destination cannot be a service name in a certificate."""
    if name != ANY and not can_be_service(name):
        yield LintWarning("never-matches", f'"{name}" is not a valid service name in a certificate', at)


def padded(name: str, at: Path = ()) -> Iterator[LintWarning]:
    """Warn if a name begins or ends with white space, which is part of the name."""
    if name != name.strip():
        yield LintWarning("spaces", f'"{name}" does not match "{name.strip()}": remove the space around it', at)


def listed_names(name: str, at: Path = ()) -> Iterator[LintWarning]:
    """Warn if a name is evidently a list of names."""
    return (LintWarning("list", text, at) for text in list_warnings(name))


def _mistyped_names(value: object, at: Path = ()) -> Iterator[LintWarning]:
    if isinstance(value, dict):
        for key, inner in value.items():
            if key in _NAME_FIELDS and isinstance(inner, str):
                yield from padded(inner, (*at, key))
                blocks = [step for step in at if isinstance(step, str)]
                if not blocks or blocks[-1] in _BLOCKS_OF_SERVICES:
                    yield from listed_names(inner, (*at, key))
            elif key != "Meta":
                yield from _mistyped_names(inner, (*at, key))
    elif isinstance(value, list | tuple):
        for number, inner in enumerate(value):
            yield from _mistyped_names(inner, (*at, number))


def _intentions(entry: Json, find: Find) -> Iterator[LintWarning]:
    name = entry["Name"]
    sources = entry["Sources"]
    is_http = protocol_of(name, find)[0] in HTTP_PROTOCOLS
    general = (find((INTENTIONS, ANY)) or {}).get("Sources", ()) if name != ANY else ()
    banned = {_source(one) for one in general if one["Action"] == "deny"} - {*map(_source, sources)}
    yield from unnameable(name, ("Name",))
    for i, source in enumerate(sources):
        at = ("Sources", i)
        permissions = source.get("Permissions", ())
        yield from unnameable(source["Name"], at)
        if source["Name"] == ANY and source.get("Action") == "allow" and "JWT" not in entry:
            site = source.get("Peer", "")
            who = f"every service of {site}" if site else "every service"
            yield LintWarning("widening", f"{who} may call {'every other' if name == ANY else name}", at)
            for other in sorted(one for one in banned if split_source(one)[0] == site):
                yield LintWarning("shadowed", f"it overrules {other} => * (deny)", at)
        if not is_http and source.get("Action") != "deny" and (permissions or "JWT" in entry):
            yield LintWarning(
                "not-http",
                f"all connections are denied because {name} uses tcp: set Protocol in its service-defaults",
                at,
            )
        if "OpenConnections" in source and source.get("Action") == "allow":
            yield LintWarning("never-matches", "OpenConnections applies only to a deny intention", at)
        yield from _unreachable([*map(_match_of, permissions)], (*at, "Permissions"))


def _jwt_rules(entry: Json) -> Iterator[LintWarning]:
    for at, holder in holders(entry):
        if "AllowPreflight" in holder["JWT"] and not _matches_options(entry, at, holder):
            text = "no preflight matches this rule: add OPTIONS to its methods"
            yield LintWarning("never-matches", text, (*at, "JWT", "AllowPreflight"))
        for below, claim in claims_of(holder):
            if claim["Path"][-1] in ("scope", "scp") and "Value" in claim:
                text = (
                    "Value compares the whole string, so it misses a token with several scopes: use Word for one scope"
                )
                yield LintWarning("whole-scope", text, (*at, *below))
            if re.fullmatch("-?[0-9]{16,19}", text_of(claim)) and abs(int(text_of(claim))) > INTEGER_MAX:
                text = f"it matches only a string, because a numeric claim may be at most {INTEGER_MAX}"
                yield LintWarning(HARMLESS, text, (*at, *below))


def _matches_options(entry: Json, at: Path, holder: Json) -> bool:
    """Return whether the permission or route rule of a JWT requirement can match the method OPTIONS."""
    if at[:1] == ("Rules",):
        return any(one.get("Method", "OPTIONS") == "OPTIONS" for one in entry["Rules"][at[1]].get("Matches", ({},)))
    return "OPTIONS" in holder.get("HTTP", {}).get("Methods", ("OPTIONS",))


def _source(source: Json) -> str:
    return qualified(source.get("Peer", ""), source["Name"])


def _match_of(permission: Json) -> Json:
    """Return all conditions of a permission, with its `Action`."""
    return {**permission["HTTP"], **{name: permission[name] for name in ("Action", "JWT") if name in permission}}


def _left_to_default(entry: Json, find: Find, datacenters: Container[str], *, is_known: bool) -> Iterator[LintWarning]:
    """Warn about L7 intentions that probably let unmatched requests through by mistake.

    Under default allow, that is probably unintended in two cases: all permissions are "allow" and there is no deny to
    fall back to, or the list ends with a deny and takes precedence over a deny intention.

    `is_known` is true if the default policy is known to be allow, and false if the policy is unknown. If the policy is
    unknown, only the second case is reported, because the first case is normal under default deny.
    """
    name = entry["Name"]
    everything = _Demands.of({})
    if protocol_of(name, find)[0] not in HTTP_PROTOCOLS:
        return
    general = {_source(one): one.get("Action") for one in (find((INTENTIONS, ANY)) or {}).get("Sources", ())}
    own = {_source(one): one.get("Action") for one in entry["Sources"]}
    related = {
        key: one for key in (GLOBAL, ("service-defaults", name.lower()), (INTENTIONS, ANY)) if (one := find(key))
    }
    origins = {one["Peer"]: Origin(one["Peer"]) for one in entry["Sources"] if "Peer" in one}
    policy = Policy(related | {(INTENTIONS, name.lower()): entry}, True, origins=origins)
    for i, source in enumerate(entry["Sources"]):
        permissions = source.get("Permissions", ())
        if (
            not permissions
            or ("Peer" in source and source["Peer"] not in datacenters)
            or any(_Demands.of(_match_of(one)).covers(everything) for one in permissions)
        ):
            continue
        ruling = policy.ruling(_source(source), name)
        if isinstance(ruling, HttpIntention) and ruling.fallback:
            continue
        overruled = _overruled_deny(source["Name"], name, own, general) if permissions[-1]["Action"] == "deny" else ""
        if overruled or (is_known and all(one["Action"] == "allow" for one in permissions)):
            why = "the default policy is allow, so" if is_known else "if the default policy is allow,"
            despite = f" ({overruled} (deny) does not apply to it)" if overruled else ""
            fix = 'end the list with { Action = "deny", HTTP = { PathPrefix = "/" } }'
            message = f"{why} a request that matches no permission is allowed{despite}: {fix}"
            yield LintWarning("default-allow", message, ("Sources", i, "Permissions"))


def _overruled_deny(source: str, destination: str, own: Json, general: Json) -> str:
    """Return the deny intention that would apply without `source => destination`, or "".

    `own` and `general` map each source to its action, for this destination and for `*`.
    """
    if source == ANY:
        denied = (name for name, action in general.items() if action == "deny" and (name == ANY or name not in own))
        return next((f"{name} => {ANY}" for name in denied), "")
    for name, target, actions in ((ANY, destination, own), (source, ANY, general), (ANY, ANY, general)):
        if name in actions:
            return f"{name} => {target}" if actions[name] == "deny" else ""
    return ""


def _router(entry: Json, find: Find) -> Iterator[LintWarning]:
    routes = entry.get("Routes", ())
    yield from _unreachable([http_match(route) for route in routes], ("Routes",))
    for i, route in enumerate(routes):
        for text in retry_warnings(route.get("Destination", {})):
            yield LintWarning("retries", text, ("Routes", i, "Destination"))


def _resolver(entry: Json, find: Find) -> Iterator[LintWarning]:
    balancer = entry.get("LoadBalancer", {})
    if balancer.get("Policy") in HASHING and "HashPolicies" not in balancer:
        yield LintWarning("no-hash", "without HashPolicies, instances are chosen at random", ("LoadBalancer",))
    if entry.get("Redirect", {}).get("Service", entry["Name"]).lower() != entry["Name"].lower():
        for field in sorted(entry.keys() - {"Kind", "Name", "Meta", "Redirect"}):
            yield LintWarning("unreachable", "it has no effect, because Redirect takes precedence", (field,))


def _terminating(entry: Json, find: Find) -> Iterator[LintWarning]:
    for i, service in enumerate(entry.get("Services", ())):
        if "CAFile" in service and "SNI" not in service:
            yield LintWarning("widening", "without SNI, any certificate of that CA is accepted", ("Services", i))
        if "SNI" in service and "CAFile" not in service:
            yield LintWarning("widening", "without CAFile, the gateway connects in plain text", ("Services", i))


def _api_gateway(entry: Json, find: Find) -> Iterator[LintWarning]:
    for i in listeners_without_tls(entry):
        yield LintWarning("widening", "without a certificate, it serves plain text", ("Listeners", i))


def _proxy_defaults(entry: Json, find: Find) -> Iterator[LintWarning]:
    return (LintWarning("ignored", text) for text in warnings({"config": entry.get("Config")}))


def _service_defaults(entry: Json, find: Find) -> Iterator[LintWarning]:
    given = entry.get("UpstreamConfig", {})
    for settings in (given.get("Defaults", {}), *given.get("Overrides", ())):
        hatches = {name: value for name, value in settings.items() if name.endswith("JSON")}
        yield from (LintWarning("ignored", text) for text in warnings({"upstreams": [{"config": hatches}]}))


def _ingress(entry: Json, find: Find) -> Iterator[LintWarning]:
    for i in listeners_without_tls(entry):
        yield LintWarning("widening", "without TLS.Enabled, it serves plain text", ("Listeners", i))


def listeners_without_tls(gateway: Json) -> Iterator[int]:
    """Yield the position of each listener that has TLS settings, its own or its gateway's, and serves plain text."""
    general = gateway.get("TLS", {})
    for i, listener in enumerate(gateway.get("Listeners", ())):
        if gateway["Kind"] == "api-gateway":
            if general.keys() - {"SDS"} and "CertResource" not in general.get("SDS", {}) and not listener.get("TLS"):
                yield i
            continue
        levels = [holder.get("TLS", {}) for holder in (gateway, listener, *listener["Services"])]
        has_tls = any("Enabled" in tls or "CertResource" in tls.get("SDS", ()) for tls in levels)
        if any(levels) and not has_tls and listener.get("TLS") != {}:
            yield i


def tls_conflicts(block: Json) -> Iterator[str]:
    """Yield a message for each reason why the `TLS` block of the mesh entry allows no handshake."""
    ends = [block.get(direction, {}) for direction in ("Incoming", "Outgoing")]
    is_before_1_3 = any(end.get("TLSMaxVersion", "TLS_AUTO") not in ("TLS_AUTO", "TLSv1_3") for end in ends)
    suites = [name for name in CIPHERS if all(name in end.get("CipherSuites", CIPHERS) for end in ends)]
    curves = [set(end.get("ECDHCurves", ())) for end in ends]
    lacking = {
        "TLS version": is_before_1_3 and any(end.get("TLSMinVersion") == "TLSv1_3" for end in ends),
        "cipher suite for the mesh's ECDSA keys": is_before_1_3 and not any("ECDSA" in name for name in suites),
        "curve": all(curves) and not set.intersection(*curves),
    }
    for setting in filter(lacking.get, lacking):
        yield f"all calls fail, because TLS.Incoming and TLS.Outgoing have no {setting} in common: allow one in both"


def _mesh(entry: Json, find: Find) -> Iterator[LintWarning]:
    return (LintWarning("never-matches", text) for text in tls_conflicts(entry.get("TLS", {})))


def _of_exports(entry: Json, find: Find) -> Iterator[LintWarning]:
    for i, service in enumerate(entry.get("Services", ())):
        for j, consumer in enumerate(service.get("Consumers", ())):
            if "Peer" in consumer and not re.fullmatch(r"[a-z0-9_-]{1,64}", consumer["Peer"]):
                text = (
                    f'"{consumer["Peer"]}" matches nobody: the name of a peer has lower case letters, digits, - and _'
                )
                yield LintWarning("ignored", text, ("Services", i, "Consumers", j, "Peer"))


_OF_KIND: dict[str, Callable[[Json, Find], Iterator[LintWarning]]] = {
    "exported-services": _of_exports,
    INTENTIONS: _intentions,
    "mesh": _mesh,
    "proxy-defaults": _proxy_defaults,
    "service-defaults": _service_defaults,
    "ingress-gateway": _ingress,
    "service-router": _router,
    "service-resolver": _resolver,
    "terminating-gateway": _terminating,
    "api-gateway": _api_gateway,
}


def _unreachable(matches: Sequence[Json], at: Path) -> Iterator[LintWarning]:
    covered = dict(_covered([_Demands.of(match) for match in matches]))
    for i, match in enumerate(matches):
        if "?" in match.get("PathExact", "") + match.get("PathPrefix", ""):
            yield LintWarning(
                "never-matches", "it never matches, because a path does not include the query string (`?`)", (*at, i)
            )
        if i in covered:
            yield LintWarning("unreachable", f"{at[-1]}[{covered[i]}] already matches all of these requests", (*at, i))


def covering_rules(permissions: Sequence[Json]) -> Iterator[tuple[int, int]]:
    """Yield the position of each unreachable permission, with that of the one which matches its requests first.

    A permission for all requests is omitted: authors end any list with one.
    """
    demands = [_Demands.of(_match_of(one)) for one in permissions]
    return (pair for pair in _covered(demands) if not demands[pair[0]].covers(_Demands.of({})))


def _covered(demands: Sequence[_Demands]) -> Iterator[tuple[int, int]]:
    catch_all = [i for i, one in enumerate(demands) if one.covers(_Demands.of({}))][:1]
    for i, later in enumerate(demands):
        for earlier in sorted({*catch_all, *range(max(0, i - _COMPARED_MAX), i)}):
            if earlier < i and demands[earlier].covers(later):
                yield i, earlier
                break


class _Demands(NamedTuple):
    """The conditions of an HTTP match, normalized for fast comparison."""

    prefix: str
    is_any_case: bool
    methods: frozenset[str]
    tests: frozenset[str]
    is_exact: bool
    is_deny: bool

    @classmethod
    def of(cls, match: Json) -> _Demands:
        tests = [(name, test) for name in ("Header", "QueryParam") for test in match.get(name, ())]
        tests += [(name, match[name]) for name in ("JWT", "PathRegex") if name in match]
        tests = [test for test in tests if test not in (("PathRegex", ".*"), ("PathRegex", "/.*"))]
        prefix = plain_path(match.get("PathExact") or match.get("PathPrefix") or "/")
        is_any_case = "CaseInsensitive" in match or prefix == "/"
        methods = frozenset(match.get("Methods", ()))
        is_deny = match.get("Action") == "deny"
        return cls(prefix, is_any_case, methods, frozenset(map(repr, tests)), "PathExact" in match, is_deny)

    def covers(self, later: _Demands) -> bool:
        """Return whether this match certainly accepts every request that `later` accepts as it is written."""
        methods = frozenset(denied_methods([*self.methods])) if self.is_deny else self.methods
        has_methods = not methods or frozenset() < later.methods <= methods
        if self.is_deny:  # no rule has a NUL, so it stands for any rest of the path
            has_paths = is_denied_path(
                later.prefix + "\0" * (not later.is_exact), self.prefix, is_prefix=not self.is_exact
            )
        elif self.is_exact:
            has_paths = later.is_exact and later.prefix == self.prefix and self.is_any_case >= later.is_any_case
        else:
            has_paths = later.prefix.startswith(self.prefix) and self.is_any_case >= later.is_any_case
        return has_methods and has_paths and self.tests <= later.tests
