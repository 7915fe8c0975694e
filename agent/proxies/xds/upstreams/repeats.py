"""Repeat a request with a safe method (RFC 9110, 9.2.1) at most once after it may have reached an application.

Only the proxy at which a request enters the mesh repeats it. The proxies after it retry only what they could not
deliver, and report a lost connection in the header `x-rostra-unsent`.

Envoy has one retry count for all conditions, and an undelivered request needs a higher one. So the router may retry
that often after a lost connection too, and repeats.lua stops it. That script is an upstream HTTP filter, which Envoy
runs for each attempt. It sees no resets, but learns from a byte counter whether the last attempt was written.

Running the script for every request would cost a fifth of the throughput. It therefore runs only for a retry, and for a
response of the destination's proxy that will cause one.
"""

from functools import cache
from importlib.resources import files

from rostra.agent.proxies.xds import shapes
from rostra.agent.proxies.xds.shapes import LISTENERS, REASON, ROUTES, UNSENT, Compiled, extension, header, typed
from rostra.mesh.fields import Json

_SAFE = shapes.header_tests({"Methods": ("GET", "HEAD", "OPTIONS")})
_SCRIPT = _NAMESPACE = "rostra.repeats"
_COUNTER = "rostra.sent_bytes"
_STAT_PREFIX = "rostra_repeats"
#: Parts of the names of the filters' stats, which the bootstrap excludes. Envoy appends them to the upstream's name
#: without a dot, which corrupts their tags.
STATS = (f"lua.{_STAT_PREFIX}", "composite.filter_delegation_")
#: Envoy sets this header before it applies a route's header changes, and again for each retry. So once the changes
#: remove it, only a retry has it.
_ATTEMPT = "x-envoy-attempt-count"
_IS_ENABLED = {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "config": Json()}
#: Gives the script's response the reason that Envoy would have given for the last attempt.
_LOST = {
    "filter": shapes.has_metadata(_NAMESPACE, "is_lost", {"bool_match": True}),
    "headers_to_add": [header(REASON, "upstream_reset_before_response_started{connection_termination}")],
}


def of_safe_methods(route: Json, policy: Json) -> Json:
    """Return a copy of `route` for safe methods, with a retry policy whose repeats `limit` will count."""
    action = route["route"] | {"retry_policy": policy | {"retriable_request_headers": _SAFE}}
    return shapes.narrowed(route | {"route": action}, *_SAFE)


def limit(compiled: Compiled) -> None:
    """Add the filters to the compiled outbound listeners, and enable them on the routes of `of_safe_methods`."""
    for key, body in compiled.resources.items():
        if key[0] == ROUTES and "virtual_hosts" in body:
            compiled.resources[key] = body | {"virtual_hosts": [*map(_marking_retries, body["virtual_hosts"])]}
        elif key[0] == LISTENERS and body.get("enable_reuse_port") is False:  # escape hatches stay unchanged
            chains = [one | {"filters": [*map(_with_filters, one["filters"])]} for one in body["filter_chains"]]
            compiled.resources[key] = body | {"filter_chains": chains}


def _marking_retries(host: Json) -> Json:
    removed = [*host.get("request_headers_to_remove", ()), _ATTEMPT]
    routes = [*map(_enabled, host["routes"])]
    return host | {"routes": routes, "include_request_attempt_count": True, "request_headers_to_remove": removed}


def _enabled(route: Json) -> Json:
    if "retriable_request_headers" not in route.get("route", {}).get("retry_policy", ()):
        return route
    config = route.get("typed_per_filter_config", {}) | {_COUNTER: _IS_ENABLED, _SCRIPT: _IS_ENABLED}
    return route | {"typed_per_filter_config": config}


def _with_filters(network_filter: Json) -> Json:
    manager = network_filter.get("typed_config", {})
    if "http_filters" not in manager:
        return network_filter
    *others, router = manager["http_filters"]
    router = router | {"typed_config": router["typed_config"] | {"upstream_http_filters": _filters()}}
    replies = manager["local_reply_config"]
    replies = replies | {"mappers": [_LOST, *replies["mappers"]]}
    changes = {"http_filters": [*others, router], "local_reply_config": replies}
    return network_filter | {"typed_config": manager | changes}


@cache
def _filters() -> list[Json]:
    """Return the upstream HTTP filters. They are disabled, and cost nothing, unless a route enables them."""
    sent = {"request_mutations": [{"append": header("x-rostra-sent", "%UPSTREAM_HEADER_BYTES_SENT%")}]}
    counter = extension("filters.http.header_mutation.v3.HeaderMutation", mutations=sent)
    source = {"inline_string": files(__package__).joinpath("repeats.lua").read_text()}
    script = extension(
        "filters.http.lua.v3.Lua", default_source_code=source, clear_route_cache=False, stat_prefix=_STAT_PREFIX
    )
    return [
        _only_if(_COUNTER, counter, _has("Request", _ATTEMPT)),
        _only_if(_SCRIPT, script, _has("Request", _ATTEMPT), _has("Response", UNSENT)),
        extension("filters.http.upstream_codec.v3.UpstreamCodec"),
    ]


def _only_if(name: str, http_filter: Json, *predicates: Json) -> Json:
    """Return a disabled filter that creates `http_filter` as soon as one of the predicates matches."""
    action = {
        "name": name,
        "typed_config": typed("filters.http.composite.v3.ExecuteFilterAction", typed_config=http_filter),
    }
    matchers = [{"predicate": one, "on_match": {"action": action}} for one in predicates]
    config = typed(
        "common.matching.v3.ExtensionWithMatcher",
        extension_config=extension("filters.http.composite.v3.Composite"),
        xds_matcher={"matcher_list": {"matchers": matchers}},
    )
    return {"name": name, "typed_config": config, "disabled": True}


def _has(side: str, name: str) -> Json:
    value = {"@type": f"type.googleapis.com/envoy.type.matcher.v3.Http{side}HeaderMatchInput", "header_name": name}
    is_present = {"safe_regex": {"google_re2": Json(), "regex": ".+"}}
    return {"single_predicate": {"input": {"name": name, "typed_config": value}, "value_match": is_present}}
