"""Compile the response filter `Compress` of an http-route.

Envoy flushes the compressor after each piece of a body, so no streamed response is held back. It leaves a response
alone that has a `Content-Encoding` or `Cache-Control: no-transform`.
"""

from rostra.agent.proxies.xds.filters.predicates import has_header, if_any, lacks_header
from rostra.agent.proxies.xds.shapes import extension, typed
from rostra.mesh.fields import Json

#: Event streams and gRPC are missing: their messages are short, and some of their clients cannot decompress a stream.
_TYPES = (
    *(f"text/{name}" for name in ("css", "csv", "html", "javascript", "markdown", "plain", "xml")),
    *(f"application/{name}" for name in ("javascript", "json", "wasm", "xml")),
    *(
        f"application/{name}+json"
        for name in ("geo", "graphql-response", "hal", "ld", "manifest", "problem", "vnd.api")
    ),
    *(f"application/{name}+xml" for name in ("atom", "rss", "xhtml")),
    "image/svg+xml",
)
_SIZE_BYTES_MIN = 1024
#: These headers describe the uncompressed bytes.
_OF_PLAIN_BYTES = ("content-range", "content-digest", "repr-digest", "digest", "content-md5")
#: By the name of the filter. If a client accepts both equally, the first one applies.
_LIBRARIES = {
    "rostra.brotli": extension("compression.brotli.compressor.v3.Brotli"),
    "rostra.gzip": extension("compression.gzip.compressor.v3.Gzip", window_bits=15),
}
#: The `typed_per_filter_config` items that enable the filters.
PER_ROUTE = {
    name: {"@type": "type.googleapis.com/envoy.config.route.v3.FilterConfig", "config": {}} for name in _LIBRARIES
}


def http_filters() -> list[Json]:
    """Return the filters, which run only for routes that have `PER_ROUTE`."""
    responses = {
        "common_config": {"content_type": [*_TYPES], "min_content_length": _SIZE_BYTES_MIN},
        "weaken_etag_on_compress": True,
    }
    found = []
    for position, (name, library) in enumerate(_LIBRARIES.items()):
        compressor = extension(
            "filters.http.compressor.v3.Compressor",
            compressor_library=library,
            response_direction_config=responses,
            choose_first=position == 0,
        )
        config = typed("common.matching.v3.ExtensionWithMatcher", extension_config=compressor, xds_matcher=_skipping())
        found.append({"name": name, "typed_config": config, "disabled": True})
    return found


def _skipping() -> Json:
    """Return the matcher that skips a compressor. By itself, Envoy compresses ranges and bodies of no stated type."""
    reasons = [*(has_header("Response", name) for name in _OF_PLAIN_BYTES), lacks_header("Response", "content-type")]
    return if_any(reasons, typed("filters.common.matcher.action.v3.SkipFilter"))
