"""Compile `MaxRequestBytes` to Envoy's filter that counts a request's body while it streams.

That filter has no settings for a route, and Envoy has it only since 1.40. So a listener has a composite filter, for
which each route names the filter to run. An older Envoy rejects only such a route, which `rejected_parts.py` closes.
"""

from rostra.agent.proxies.xds.filters.predicates import has_header, if_any, lacks_header
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import extension, typed
from rostra.mesh.fields import Json

_NAME = "rostra.body_size"
_COMPOSITE = extension("filters.http.composite.v3.Composite")
HTTP_FILTER = {
    "name": _NAME,
    "typed_config": typed("common.matching.v3.ExtensionWithMatcher", extension_config=_COMPOSITE),
}
#: The filter would count the messages of a WebSocket. Envoy removes `upgrade` from a request that is not one.
_MAY_HAVE_BODY = [
    lacks_header("Request", "upgrade", "(?i)websocket"),
    has_header("Request", "content-length", r"0*[1-9]\C*"),
]


def per_route(size_bytes_max: int) -> Json:
    """Return the `typed_per_filter_config` item that limits the body of a route's requests."""
    limit = extension("filters.http.body_size_limit.v3.BodySizeLimit", max_request_bytes=size_bytes_max)
    matcher = if_any(_MAY_HAVE_BODY, typed("filters.http.composite.v3.ExecuteFilterAction", typed_config=limit))
    return {_NAME: typed("common.matching.v3.ExtensionWithMatcherPerRoute") | protective(xds_matcher=matcher)}


def explained(rejection: str) -> str:
    """Return why Envoy has rejected a route, in the terms of its entry if the cause is this filter."""
    if "body_size_limit" in rejection:
        return "MaxRequestBytes needs Envoy 1.40: upgrade Envoy on this host, or remove the field"
    return rejection
