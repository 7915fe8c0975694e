"""Build the *fallbacks* of a resource that Envoy has rejected, from the last version that it accepted.

That *previous* version may serve only while it has the desired protections, which the compiler has marked
(`protections.py`). Otherwise the changed filter chains, or else the whole resource, are closed. Route configurations
and JWT filters have a narrower fallback, which `rejected_parts.py` builds.
"""

import json
from collections.abc import Container, Iterator
from hashlib import blake2b

from rostra.agent.proxies.xds.protections import Protective, marked, marked_paths
from rostra.agent.proxies.xds.shapes import EXTENSIONS, LISTENERS, ROUTES, SECRETS
from rostra.agent.proxies.xds.tls import ACCEPTED
from rostra.agent.proxies.xds.upstreams import routes
from rostra.mesh.fields import Json

REASON = "configuration_rejected"
_NOBODY = {"san_type": "URI", "matcher": {"exact": "nobody"}}
#: The fields that select the traffic to which a protection applies.
_SELECTING = {"domains", "match", "filter_chain_match", "filter_chain_matcher", "payload_in_metadata"}


def digest(body: Json) -> str:
    """Return a hash of a resource's protections and of the traffic that they apply to, or "" if it has none."""
    if not any(_fields(body)):
        return ""
    text = json.dumps([*_fields(body, _SELECTING)], sort_keys=True)  # encoding reorders the keys
    return blake2b(text.encode(), digest_size=8).hexdigest()


def closing(kind: str, rejected: Json, previous: Json) -> Iterator[Json]:
    """Yield the versions that close what `previous` does not protect, the narrowest first. {} is an unknown version."""
    if kind == LISTENERS and previous:
        chains = rejected.get("filter_chains", ())
        yield rejected | {"filter_chains": [_kept_or_closed(one, previous, one) for one in chains]}
        # Envoy may reject the selector of a new chain, or a setting of the listener. The next version has neither.
        old_settings, new_settings = (without(listener, "filter_chains") for listener in (previous, rejected))
        has_same_settings = _protections(old_settings) == _protections(new_settings)
        if has_same_settings and all(_serves(one) or _counterpart(one, previous) for one in chains):
            kept = previous.get("filter_chains", ())
            wanted = [_counterpart(one, rejected) for one in kept]
            yield previous | {"filter_chains": [_kept_or_closed(old, previous, new) for old, new in zip(kept, wanted)]}
    yield _accepting_common_callers(previous, rejected) if kind == SECRETS else closed(kind, previous or rejected)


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


def suffices(previous: Json, wanted: Json) -> bool:
    """Return whether the previous version of a part of a resource exists, and has the protections of the wanted one."""
    return bool(previous) and _protections(previous) == _protections(wanted)


def marked_like(previous: Json, wanted: Json) -> Json:
    """Return a previous version with marks. One that release 0.6.0 stored has none, and gets those of `wanted`."""
    if any(marked_paths(previous)):
        return previous
    names = {path[-1] for path in marked_paths(wanted)}
    return marked(previous, lambda path, _value: path[-1] in names)


def only(body: Json, *names: str) -> Json:
    return {name: value for name, value in body.items() if name in names}


def without(body: Json, *names: str) -> Json:
    return {name: value for name, value in body.items() if name not in names}


def _accepting_common_callers(previous: Json, rejected: Json) -> Json:
    """Return a validation context that accepts only the callers that both versions list."""
    before = previous.get("validation_context", {}).get(ACCEPTED, ())
    common = [one for one in rejected["validation_context"][ACCEPTED] if one in before]
    secret = previous or rejected
    return secret | {"validation_context": secret["validation_context"] | {ACCEPTED: common or [_NOBODY]}}


def _serves(chain: Json) -> bool:
    """Return whether a filter chain passes connections on. Only those that refuse clients select by their address."""
    return bool(chain.get("filters")) and "source_prefix_ranges" not in chain.get("filter_chain_match", ())


def _kept_or_closed(chain: Json, previous: Json, wanted: Json) -> Json:
    """Return the previous version of a filter chain if it protects as `wanted` does, or else one without filters."""
    kept = _counterpart(chain, previous)
    return kept if wanted.get("filters") and suffices(kept, wanted) else _selector(chain)


def _counterpart(chain: Json, listener: Json) -> Json:
    """Return the listener's filter chain that serves the same connections as `chain`, or {}."""
    return next((one for one in listener.get("filter_chains", ()) if _selector(one) == _selector(chain)), {})


def _selector(chain: Json) -> Json:
    return only(chain, "name", "filter_chain_match")


def _protections(body: Json) -> str:
    return json.dumps([*_fields(body)], sort_keys=True)  # a stored version has lists in place of tuples


def _fields(value: object, also: Container[str] = ()) -> Iterator[tuple[str, object]]:
    """Yield the fields that protect, and those whose names are in `also`, at any depth."""
    if isinstance(value, dict):
        for name, item in sorted(value.items()):
            if isinstance(name, Protective) or name in also:
                yield name, item
            else:
                yield from _fields(item, also)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _fields(item, also)
