"""Build the *fallbacks* of a resource that Envoy has rejected, from the last version that it accepted.

That *previous* version may serve only while it has the desired protections, such as JWT requirements, denies and TLS.
Otherwise the changed filter chains, or else the whole resource, are closed. Route configurations and JWT filters have a
narrower fallback, which `rejected_parts.py` builds.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from hashlib import blake2b

from rostra.agent.xds.shapes import CLUSTERS, EXTENSIONS, LISTENERS, ROUTES
from rostra.agent.xds.upstreams import routes
from rostra.mesh.fields import Json

REASON = "configuration_rejected"
#: The fields that protect, at any depth. L4 intentions are absent, because the TLS handshake enforces them too.
_PROTECTIVE = {
    CLUSTERS: {"transport_socket"},
    EXTENSIONS: {"issuer", "audiences", "clock_skew_seconds", "local_jwks", "uri", "forward_payload_header"},
    ROUTES: {"shadow_rules", "redirect", "filter_state"},
    LISTENERS: {
        *("transport_socket", "source_prefix_ranges", "direct_source_prefix_ranges", "on_new_connection"),
        *("normalize_path", "merge_slashes", "path_with_escaped_slashes_action", "headers_with_underscores_action"),
        *("xff_num_trusted_hops", "early_header_mutation_extensions", "ExtAuthz"),
    },
}
#: The fields that select the traffic to which a protection applies.
_SELECTING = {"domains", "match", "filter_chain_match", "filter_chain_matcher", "payload_in_metadata"}


def digest(kind: str, body: Json) -> str:
    """Return a hash of a resource's protections and of the traffic that they apply to, or "" if it has none."""
    if kind not in _PROTECTIVE or not any(_fields(body, _PROTECTIVE[kind])):
        return ""
    text = json.dumps([*_fields(body, _PROTECTIVE[kind] | _SELECTING)], sort_keys=True)  # encoding reorders the keys
    return blake2b(text.encode(), digest_size=8).hexdigest()


def closing(kind: str, rejected: Json, previous: Json) -> Iterator[Json]:
    """Yield the versions that close what `previous` does not protect, the narrowest first. {} is an unknown version."""
    if kind == LISTENERS and previous:
        chains = rejected.get("filter_chains", ())
        yield rejected | {"filter_chains": [_kept_or_closed(one, previous, one) for one in chains]}
        # Envoy may reject the selector of a new chain, or a setting of the listener. The next version has neither.
        if all(one.get("filters") or _counterpart(one, previous) for one in chains):
            kept = previous.get("filter_chains", ())
            wanted = [_counterpart(one, rejected) for one in kept]
            yield previous | {"filter_chains": [_kept_or_closed(old, previous, new) for old, new in zip(kept, wanted)]}
    yield closed(kind, previous or rejected)


def closed(kind: str, body: Json, reason: str = REASON) -> Json:
    """Return a version of a resource that serves nobody. A closed JWT filter verifies no token."""
    found = only(body, "name", "address", "enable_reuse_port", "socket_options")
    if kind == ROUTES:
        found["virtual_hosts"] = [routes.host("closed", [routes.refusal({"prefix": "/"}, 503, reason)])]
    elif kind == LISTENERS:
        found["filter_chains"] = [{}]
    elif kind == EXTENSIONS:
        found["typed_config"] = only(body["typed_config"], "@type")
    return found


def suffices(kind: str, previous: Json, wanted: Json) -> bool:
    """Return whether the previous version of a part of a resource exists, and has the protections of the wanted one."""
    # As JSON, because a stored version has lists in place of tuples.
    protections = {json.dumps([*_fields(one, _PROTECTIVE[kind])], sort_keys=True) for one in (previous, wanted)}
    return bool(previous) and len(protections) == 1


def only(body: Json, *names: str) -> Json:
    return {name: value for name, value in body.items() if name in names}


def _kept_or_closed(chain: Json, previous: Json, wanted: Json) -> Json:
    """Return the previous version of a filter chain if it protects as `wanted` does, or else one without filters."""
    kept = _counterpart(chain, previous)
    return kept if wanted.get("filters") and suffices(LISTENERS, kept, wanted) else _selector(chain)


def _counterpart(chain: Json, listener: Json) -> Json:
    """Return the listener's filter chain that serves the same connections as `chain`, or {}."""
    return next((one for one in listener.get("filter_chains", ()) if _selector(one) == _selector(chain)), {})


def _selector(chain: Json) -> Json:
    return only(chain, "name", "filter_chain_match")


def _fields(value: object, names: set[str]) -> Iterator[tuple[str, object]]:
    """Yield the fields with these names, and the typed messages with these names, at any depth."""
    if isinstance(value, dict):
        is_named = str(value.get("@type")).rpartition(".")[2] in names
        for name, item in sorted(value.items()):
            if is_named or name in names:
                yield name, item
            else:
                yield from _fields(item, names)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _fields(item, names)
