"""Find the requests that miss a gateway's rule with a JWT, and reach its service through a later rule.

A service may take `/ADMIN` for `/admin`, `?a=%31` for `?a=1`, or HEAD for GET (`acl/equivalents.py`). Such a request
keeps the route of the later rule, and needs the JWT of the earlier one.
"""

from collections.abc import Iterator

from rostra.acl.equivalents import denied_methods, is_denied_path
from rostra.acl.permission import plain_path, reads_path
from rostra.agent.proxies.xds import invalid_matches, shapes
from rostra.agent.proxies.xds.authorization import rbac
from rostra.mesh.fields import Json
from rostra.wire.values.pattern import literal_prefix


def narrowed_to(guarded: Json, later: Json, route: Json) -> Iterator[Json]:
    """Yield copies of a route of the HTTP match `later`, for the requests that are equivalent to one of `guarded`."""
    return _narrowed(route, _equivalents(invalid_matches.widened(guarded), later))


def narrowed_to_all(guarded: Json, route: Json) -> Iterator[Json]:
    """Yield copies of a route, for all forms of the requests of an HTTP match whose own rule does not take them."""
    guarded = invalid_matches.widened(guarded)
    return _narrowed(route, rbac.denied_match(guarded) or guarded)


def _narrowed(route: Json, match: Json) -> Iterator[Json]:
    for one in shapes.route_matches(match | {"QueryParam": ()}) if match else ():
        own = dict(route["match"])
        tests = [shapes.path_test(match)]
        if "safe_regex" in one and "prefix" in own and "prefix_rewrite" not in route.get("route", ()):
            # As a test of the header `:path`, the expression could also match part of the query.
            prefix = {"prefix": own.pop("prefix"), "ignore_case": own.pop("case_sensitive", True) is False}
            tests = [{"name": ":path", "string_match": prefix}]
            own["safe_regex"] = one["safe_regex"]
        tests += map(shapes.any_spelling_of_parameter, match.get("QueryParam", ()))
        yield shapes.narrowed(route | {"match": own}, *tests, *one.get("headers", ()))


def _equivalents(guarded: Json, later: Json) -> Json:
    """Return an HTTP match for the equivalent requests, or {}. `later` keeps a path or HEAD that it names itself."""
    start, other = (_start(one).lower().removesuffix("/") for one in (guarded, later))
    if not (start.startswith(other) or other.startswith(start)):
        return {}
    methods = guarded.get("Methods", ())
    adds_head = len(denied_methods(methods)) > len(methods) and "HEAD" not in later.get("Methods", ())
    if reads_path(guarded) and not _names_equivalent_path(later, guarded):
        return rbac.denied_match(guarded) | ({} if adds_head else {"Methods": methods})
    if "QueryParam" in guarded:
        return guarded | ({"Methods": denied_methods(methods)} if adds_head else {})
    return guarded | {"Methods": ("HEAD",)} if adds_head else {}


def _names_equivalent_path(later: Json, guarded: Json) -> bool:
    if "PathRegex" in later or "PathRegex" in guarded:
        return False
    path = _start(later) + "\0" * ("PathPrefix" in later)  # NUL stands for any rest of the path
    return is_denied_path(path, _start(guarded), is_prefix="PathPrefix" in guarded)


def _start(match: Json) -> str:
    return plain_path(match.get("PathExact") or match.get("PathPrefix") or literal_prefix(match.get("PathRegex", "")))
