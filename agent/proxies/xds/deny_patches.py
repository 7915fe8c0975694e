"""Add host denies to the resources that Envoy has, for an agent that cannot compile them. No I/O.

The input is Envoy's `config_dump`. A patch and its version can be recognized and undone, also by a later agent process.
"""

from collections.abc import Collection, Iterator
from hashlib import blake2b

from rostra.acl.intention import ANY
from rostra.agent.proxies.xds.authorization.rbac import source_suffix
from rostra.agent.proxies.xds.authorization.rules import ALL
from rostra.agent.proxies.xds.filters.limits import SOURCE
from rostra.agent.proxies.xds.filters.open_connections import Chain, decode_chain
from rostra.agent.proxies.xds.shapes import EXTENSIONS, ROUTES, Key
from rostra.agent.proxies.xds.upstreams.routes import refusal
from rostra.mesh.fields import Json

REASON = "host_deny"
#: By kind of resource: its section in `config_dump`, and the key of its body there.
SECTIONS = {ROUTES: ("dynamic_route_configs", "route_config"), EXTENSIONS: ("ecds_filters", "ecds_filter")}


def enforcing(listeners: Json) -> Iterator[tuple[Key, Chain]]:
    """Yield the resource that holds the intentions of each inbound filter chain in the dump of the listeners."""
    states = (
        one.get(state, {}) for one in listeners.get("configs", ()) for state in ("active_state", "draining_state")
    )
    for filter_chain in (one for state in states for one in state.get("listener", {}).get("filter_chains", ())):
        filters = filter_chain.get("filters") or [{}]
        config = filters[-1].get("typed_config", {})
        forms = (
            one["typed_config"].get("log_format", {}).get("json_format", {}) for one in config.get("access_log", ())
        )
        chain = next((decode_chain(form["chain"]) for form in forms if "chain" in form), None)
        if chain is None or not chain.destination:
            continue
        if chain.is_http:
            yield (ROUTES, config["rds"]["route_config_name"]), chain
        for one in filters:
            if any(".rbac." in url for url in one.get("config_discovery", {}).get("type_urls", ())):
                yield (EXTENSIONS, one["name"]), chain


def version_with(version: str, sources: Collection[str]) -> str:
    """Return the version that a resource has once exactly these sources are patched in."""
    protections, bar, own = version.rpartition("|")
    mark = blake2b(repr(sorted(sources)).encode(), digest_size=8).hexdigest() + "+" if sources else ""
    return protections + bar + mark + own.rpartition("+")[2]


def patched(kind: str, dumped: Json, sources: Collection[str]) -> Json:
    """Return a route configuration or RBAC filter that also refuses `sources`. An earlier patch is replaced."""
    body = {key: value for key, value in dumped.items() if key != "@type"}
    names = [ANY] if ANY in sources else sorted(sources)
    if kind == ROUTES:
        first = [refusal(_requests_of(name), 403, REASON) for name in names]
        hosts = [
            host | {"routes": [*first, *(route for route in host.get("routes", ()) if route.get("name") != REASON)]}
            for host in body.get("virtual_hosts", ())
        ]
        return body | {"virtual_hosts": hosts}
    rules = body["typed_config"].get("rules", {"action": "DENY"})
    policies = {name: one for name, one in rules.get("policies", {}).items() if name != REASON}
    if names:
        policies[REASON] = {"principals": [*map(_connections_of, names)], "permissions": [ALL]}
    return body | {"typed_config": body["typed_config"] | {"rules": rules | {"policies": policies}}}


def _requests_of(source: str) -> Json:
    if source == ANY:
        return {"prefix": "/"}
    return {"prefix": "/", "headers": [{"name": SOURCE, "string_match": {"suffix": source_suffix(source)}}]}


def _connections_of(source: str) -> Json:
    return ALL if source == ANY else {"authenticated": {"principal_name": {"suffix": source_suffix(source)}}}
