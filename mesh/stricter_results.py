"""Name the intentions that deny requests which Consul, and Rostra up to 0.7, allow.

The permissions are compared by their paths and methods alone. So an intention may be named although its headers,
JWTs or regular expressions leave no such request, but none is missed.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rostra.acl.equivalents import denied_methods
from rostra.acl.headers import canonical_name, compares_values, covers_head, list_separator, needs_every_value
from rostra.acl.intention import ANY, Origin, spelled
from rostra.acl.intention_marks import qualified
from rostra.acl.permission import HttpIntention, plain_path, reads_path
from rostra.mesh.entries import INTENTIONS, EntryKey
from rostra.mesh.fields import Json, Path
from rostra.mesh.plan import Policy
from rostra.wire.values.pattern import literal_prefix

_EVERYTHING: Json = {"Action": "allow", "HTTP": {}}


class StricterResult(NamedTuple):
    """One difference. `path` leads to its source or permission within the service-intentions entry `key`."""

    key: EntryKey
    path: Path
    message: str


def stricter_results(
    entries: Mapping[EntryKey, Json], default_allow: bool | None, origins: Mapping[str, Origin] | None = None
) -> Iterator[StricterResult]:
    """Yield the differences among service-intentions, service-defaults and proxy-defaults entries.

    `default_allow` is None if the default policy is unknown. `origins` is as for `Policy`.
    """
    policy = Policy(entries, default_allow is not False, origins=origins)
    for key, entry in sorted(entries.items()):
        if key[0] != INTENTIONS or not policy.speaks_http(key[1]):
            continue
        for i, source in enumerate(entry["Sources"]):
            name = qualified(source.get("Peer", ""), source["Name"])
            call = f"{name} => {entry['Name']}"
            permissions = source.get("Permissions", ())
            reached = next((j + 1 for j, one in enumerate(permissions) if _is_catch_all(one)), None)
            is_open = bool(permissions) and reached is None and policy.default(name)
            ordered = [*permissions[:reached], *[_EVERYTHING] * is_open]
            for j, permission in enumerate(permissions[:reached]):
                if changes := list(_of_permission(permission, ordered[j + 1 :])):
                    text = f"{call}: since 0.8, Permissions[{j}] {' and '.join(changes)}"
                    yield StricterResult(key, ("Sources", i, "Permissions", j), text)
            for lower in _fallbacks(policy, name, key[1]) if is_open else ():
                condition = ", if the default policy is allow" if default_allow is None else ""
                text = f"{call}: since 0.8, a request that matches no permission gets {lower}{condition}"
                yield StricterResult(key, ("Sources", i), text)


def _is_catch_all(permission: Json) -> bool:
    match = permission["HTTP"]
    return not (reads_path(match) or match.get("Methods") or match.get("Header") or "JWT" in permission)


def _of_permission(permission: Json, later: list[Json]) -> Iterator[str]:
    """Yield the kinds of request that a permission takes from itself or from the `later` ones that allow them."""
    match = permission["HTTP"]
    is_deny = permission["Action"] == "deny"
    lists = sorted({test["Name"] for test in match.get("Header", ()) if _matches_items(test, is_deny)})
    if not is_deny:
        if lists and not (later and _is_catch_all(later[0]) and later[0]["Action"] == "allow"):
            yield f"does not allow a list in {', '.join(lists)} that has an excluded item"
        return
    allows = [one["HTTP"] for one in later if one["Action"] == "allow" and _may_overlap(match, one["HTTP"])]
    if reads_path(match) and not all(_is_within(one, match) for one in allows):
        written = match.get("PathExact") or match.get("PathPrefix") or match["PathRegex"]
        yield f"denies {written} whatever the case or trailing slash"
    methods = match.get("Methods", ())
    adds_head = len(denied_methods(methods)) > len(methods) or any(map(covers_head, match.get("Header", ())))
    if adds_head and any("HEAD" in (one.get("Methods") or ("HEAD",)) for one in allows):
        yield "denies HEAD like GET"
    if lists and allows:
        yield f"denies an item of a list in {', '.join(lists)}"


def _matches_items(test: Json, is_deny: bool) -> bool:
    is_list = compares_values(test) and bool(list_separator(canonical_name(test["Name"])))
    return is_list and "Contains" not in test and not needs_every_value(test, is_deny)


def _may_overlap(deny: Json, allow: Json) -> bool:
    methods = denied_methods(deny.get("Methods", ()))
    if methods and allow.get("Methods") and not {*methods} & {*allow["Methods"]}:
        return False
    denied = _start(deny).lower().removesuffix("/") + "/" * ("PathExact" in deny)
    allowed = _start(allow).lower()
    if "PathExact" in allow:
        allowed = allowed.removesuffix("/") + "/"
    is_below = allowed.startswith(denied) and ("PathExact" not in deny or allowed == denied)
    return is_below or ("PathExact" not in allow and denied.startswith(allowed))


def _is_within(allow: Json, deny: Json) -> bool:
    """Return whether the deny's path, exactly as it is written, has all paths of the allow."""
    if "PathPrefix" in deny:
        return _start(allow).startswith(_start(deny))
    return any(way in deny and deny[way] == allow.get(way) for way in ("PathExact", "PathRegex"))


def _start(match: Json) -> str:
    return plain_path(match.get("PathExact") or match.get("PathPrefix") or literal_prefix(match.get("PathRegex", "")))


def _fallbacks(policy: Policy, source: str, destination: str) -> list[str]:
    """Describe the intentions that can deny the source's unmatched requests. `*` has one for each service it covers."""
    others = policy.of.get(ANY, {}).keys() - policy.of[destination].keys() if source == ANY else ()
    found = []
    for ruling in (policy.ruling(name, destination) for name in (source, *sorted(others))):
        if isinstance(ruling, HttpIntention) and any(
            one["Action"] == "deny" for one in ruling.all_permissions[len(ruling.permissions) :]
        ):
            found.append(f"the deny of {spelled(ruling.fallback)}")
    return list(dict.fromkeys(found))
