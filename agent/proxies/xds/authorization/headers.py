"""Compile the header matches of L7 intentions to RBAC rules. Repeated headers are treated as acl/headers.py defines.

For a repeated header, Envoy's RBAC matches either the joined value or any single value, depending on Envoy's version.
It cannot require that all values match. So the Lua filter headers.lua runs before RBAC. It joins the repeated headers
into one, which RBAC's header matcher then sees. It also tests each single value, and records the results in dynamic
metadata for the RBAC rules to read.
"""

from collections.abc import Iterable
from functools import cache
from hashlib import blake2b
from importlib.resources import files

from rostra.acl import headers
from rostra.agent.proxies.xds import shapes
from rostra.agent.proxies.xds.authorization.rules import all_of, any_of, metadata, negated
from rostra.mesh.fields import Json

_FILTER = _NAMESPACE = "rostra.headers"
_IS_SET = {"present_match": True}
_IS_HEAD = {"header": {"name": ":method", "string_match": {"exact": "HEAD"}}}


def http_filter() -> Json:
    """Return the Lua filter that runs headers.lua. It is disabled, and costs nothing, unless a route configures it."""
    return shapes.extension("filters.http.lua.v3.Lua", clear_route_cache=False) | {"name": _FILTER, "disabled": True}


def per_route(tests: Iterable[Json]) -> Json:
    """Return the `typed_per_filter_config` item that makes headers.lua evaluate the header matches in `tests`.

    Return {} if none of the matches compares header values.
    """
    by_name: dict[str, dict[str, Json]] = {}
    for test in map(headers.with_ascii_host, filter(headers.compares_values, tests)):
        comparisons = by_name.setdefault(headers.canonical_name(test["Name"]), {})
        comparisons |= {one["id"]: one for one in _comparisons(test)}
    if not by_name:
        return {}
    context = {
        "values_max": headers.VALUES_MAX,
        "regex_values_max": headers.REGEX_VALUES_MAX,
        "headers": [
            {"name": _in_envoy(name), "separator": headers.separator(name), "is_merged": headers.is_merged(name)}
            | shapes.some(list_separator=headers.list_separator(name))
            for name in sorted(by_name)
        ],
    } | {f"tests of {_in_envoy(name)}": [*its.values()] for name, its in by_name.items() if its}
    return {_FILTER: shapes.typed("filters.http.lua.v3.LuaPerRoute", source_code=_script(), filter_context=context)}


def rule(test: Json, is_deny: bool) -> Json:
    """Return the RBAC rule for one header match of an intention's permission. `is_deny` is true if the permission
    denies.
    """
    test = headers.with_ascii_host(test)
    found = {"header": shapes.header_test(test)}
    if headers.compares_values(test) and headers.needs_every_value(test, is_deny):
        found = all_of([found, _every_value(test)])
    elif headers.compares_values(test):
        found = any_of([found, _some_value(test), _some_part(test)])
    found = negated(found) if "Invert" in test else found
    return any_of([found, _IS_HEAD]) if is_deny and headers.covers_head(test) else found


def has_too_many_values(name: str) -> Json:
    """Return the RBAC rule that matches a header with more than VALUES_MAX distinct values."""
    return _recorded(name, ["too_many"], _IS_SET)


def _some_value(test: Json) -> Json:
    """Return a rule that matches if the header is repeated and at least one of its values passes the test."""
    if "Regex" in test:
        matcher = {"list_match": {"one_of": {"string_match": shapes.of_header(test["Regex"])}}}
        return _recorded(test["Name"], ["values"], matcher)
    return any_of([_recorded(test["Name"], ["matched", one["id"]], _IS_SET) for one in _comparisons(test)])


def _some_part(test: Json) -> Json:
    """Return a rule that matches if an item of the header's list, or a spelling of the host, passes the test."""
    of_host = headers.host_test(test)
    key = "host spellings" if of_host else f"items of {headers.canonical_name(test['Name'])}"
    matcher = {"string_match": shapes.value_test(of_host or test)["string_match"]}
    return metadata(_NAMESPACE, [key], {"list_match": {"one_of": matcher}})


def _every_value(test: Json) -> Json:
    """Return a rule that matches if the header is not repeated, or all of its values pass the test."""
    name = test["Name"]
    if "Regex" in test:
        matcher = {"string_match": shapes.of_header(test["Regex"])}
        each = [_recorded(name, [f"value{i + 1}"], matcher) for i in range(headers.REGEX_VALUES_MAX)]
        return any_of([negated(_recorded(name, ["is_repeated"], _IS_SET)), all_of(each)])
    return all_of([negated(_recorded(name, ["missed", one["id"]], _IS_SET)) for one in _comparisons(test)])


def _comparisons(test: Json) -> list[Json]:
    """Return the string comparisons that headers.lua must evaluate for one header match.

    The list has one item, or is empty for a `Regex` match.
    """
    ignore_case = "IgnoreCase" in test
    return [
        {
            "id": blake2b(repr((way, test[way], ignore_case)).encode(), digest_size=8).hexdigest(),
            "way": way,
            "text": test[way].encode().lower().decode() if ignore_case else test[way],
            "ignore_case": ignore_case,
        }
        for way in headers.COMPARISONS
        if way in test
    ]


def _recorded(name: str, path: list[str], matcher: Json) -> Json:
    return metadata(_NAMESPACE, [_in_envoy(headers.canonical_name(name)), *path], matcher)


def _in_envoy(name: str) -> str:
    return ":authority" if name == "host" else name


@cache
def _script() -> Json:
    return {"inline_string": files(__package__).joinpath("headers.lua").read_text()}
