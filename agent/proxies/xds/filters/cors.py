"""Compile the `CORS` filter of an http-route.

A preflight has neither the method nor the headers of the request that it announces, so each rule gets routes of its own
for preflights. Envoy's CORS filter responds to all of them, but runs only for a route that names a cluster.
"""

import re
from collections.abc import Iterator

from rostra.agent.proxies.xds import invalid_matches, shapes
from rostra.agent.proxies.xds.shapes import extension, header, per_route, regex, some
from rostra.mesh.fields import Json
from rostra.mesh.kinds.cors import ANY, MAX_AGE_S, serialized

HTTP_FILTER = extension("filters.http.cors.v3.Cors")
_POLICY = "filters.http.cors.v3.CorsPolicy"
#: The name of the routes for preflights, and of their cluster, which does not exist.
_PREFLIGHT = "cors_preflight"
#: An application's own values would let origins read a response that the rule does not allow.
_OF_RESPONSES = ("access-control-allow-origin", "access-control-allow-credentials", "access-control-expose-headers")
#: The headers that a preflight has just like its request.
_COPIED = ("host", ":authority", "origin", "referer", "user-agent")
#: The headers that a request may have although its preflight does not announce them.
_UNANNOUNCED = re.compile(r"accept(-.*)?|content-(language|length|type)|cookie|range|sec-.*|:.*")


def applied(route: Json, cors: Json) -> Json:
    """Return a copy of `route` whose responses have the CORS headers of `cors`."""
    policy = _policy(cors) | some(expose_headers=",".join(cors.get("ExposeHeaders", ())))
    return route | {
        "typed_per_filter_config": route.get("typed_per_filter_config", {}) | per_route(_POLICY, **policy),
        "response_headers_to_remove": [*route.get("response_headers_to_remove", ()), *_OF_RESPONSES],
        "response_headers_to_add": [*route.get("response_headers_to_add", ()), header("vary", "Origin", adds=True)],
    }


def preflights(match: Json, cors: Json) -> Iterator[Json]:
    """Yield the routes that respond to the preflights of the requests that match a rule."""
    match = invalid_matches.widened(match)
    allowing = _policy(cors) | some(
        allow_methods=",".join(cors.get("AllowMethods", ())),
        allow_headers=",".join(cors.get("AllowHeaders", ())),
        max_age=str(cors.get("MaxAge", MAX_AGE_S)),
    )
    methods = "|".join(match.get("Methods", ())) or r"\C+"
    announces = {"name": "access-control-request-method", "string_match": regex(methods)}
    headers = [found for test in match.get("Header", ()) for found in _in_preflight(test)]
    for one in shapes.route_matches(match | {"Methods": ("OPTIONS",), "Header": headers}):
        route = {"name": _PREFLIGHT, "match": one, "route": {"cluster": _PREFLIGHT}}
        for origins, policy in ((_origins(cors), allowing), (regex(r"\C+"), {})):
            config = {"typed_per_filter_config": per_route(_POLICY, **policy, forward_not_matching_preflights=False)}
            yield shapes.narrowed(route | config, announces, {"name": "origin", "string_match": origins})


def is_preflight(route: Json) -> bool:
    """Return whether a route is one of `preflights`."""
    return route.get("name") == _PREFLIGHT


def _policy(cors: Json) -> Json:
    return some(allow_origin_string_match=[_origins(cors)], allow_credentials="AllowCredentials" in cors)


def _origins(cors: Json) -> Json:
    if ANY in cors["AllowOrigins"]:
        return regex(r"\C+")
    patterns = (re.escape(serialized(one)).replace(r"\*", "[a-z0-9_.-]+") for one in cors["AllowOrigins"])
    return regex("|".join(patterns))


def _in_preflight(test: Json) -> list[Json]:
    """Return the tests that a preflight passes if its request may pass the header match `test`."""
    name = test["Name"].lower()
    if name in _COPIED:
        return [test]
    if "Invert" in test or _UNANNOUNCED.fullmatch(name):
        return []
    return [{"Name": "access-control-request-headers", "Regex": rf"(?i)(?:.*, *)?{re.escape(name)}(?: *,.*)?"}]
