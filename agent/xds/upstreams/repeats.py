"""Repeat a request with a safe method (RFC 9110, 9.2.1) at most once after it may have reached an application.

Only the proxy at which a request enters the mesh repeats it. The proxies after it retry only what they could not
deliver, and report a lost connection in the header `x-rostra-unsent`.

Envoy has one retry count for all conditions, and an undelivered request needs a higher one. So the router may retry
that often after a lost connection too, and repeats.lua stops it. That script is an upstream HTTP filter, which Envoy
runs for each attempt. It sees no resets, but learns from a byte counter whether the last attempt was written.
"""

from __future__ import annotations

from functools import cache
from importlib.resources import files

from rostra.agent.xds import shapes
from rostra.agent.xds.shapes import LISTENERS, REASON, ROUTES, Compiled, extension, header
from rostra.mesh.fields import Json

_SAFE = shapes.header_tests({"Methods": ("GET", "HEAD", "OPTIONS")})
_SCRIPT = _NAMESPACE = "rostra.repeats"
_COUNTER = "rostra.sent_bytes"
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
            hosts = [host | {"routes": [*map(_enabled, host["routes"])]} for host in body["virtual_hosts"]]
            compiled.resources[key] = body | {"virtual_hosts": hosts}
        elif key[0] == LISTENERS and body.get("enable_reuse_port") is False:  # escape hatches stay unchanged
            chains = [one | {"filters": [*map(_with_filters, one["filters"])]} for one in body["filter_chains"]]
            compiled.resources[key] = body | {"filter_chains": chains}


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
    script = extension("filters.http.lua.v3.Lua", default_source_code=source, clear_route_cache=False)
    return [
        counter | {"name": _COUNTER, "disabled": True},
        script | {"name": _SCRIPT, "disabled": True},
        extension("filters.http.upstream_codec.v3.UpstreamCodec"),
    ]
