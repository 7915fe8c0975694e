"""Decide whether an HTTP listener normalizes request paths: only if one of its rules reads them.

Normalization lets a rule see the path that the application will use, but it breaks signed URLs. The decision is read
from the compiled routes, so it covers every kind of rule. Envoy has the setting only for a whole filter chain, so the
first rule on paths drains the chain. A draining connection gets the new rules and does not normalize. Intentions deny
its ambiguous paths (rbac.py), and `at_gateway` adds a route that refuses them. So the setting is marked as
protective only for extensions and the mesh entry: if Envoy rejects the new listener, the previous one may serve on.
"""

from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import regex
from rostra.agent.proxies.xds.traffic import Inbound
from rostra.agent.proxies.xds.upstreams import routes
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import API_GATEWAY, INBOUND

#: The keys of a route's match, its action or an RBAC rule with which Envoy compares or rewrites the path.
_OF_MATCHES = frozenset({"path", "safe_regex", "path_separated_prefix"})
_OF_RULES = frozenset({"url_path", "prefix_rewrite", "regex_rewrite"})
#: These routes exempt only the exact path of an ACME challenge, which normalization does not change.
_HTTPS_REDIRECTS = ("https_redirect", "invalid_https_redirect")
_CHANGES_SLASHES = ("REJECT_REQUEST", "UNESCAPE_AND_REDIRECT", "UNESCAPE_AND_FORWARD")
_PARENT_SEGMENT = regex(r"\C*[/\\](?:\.|%2[eE]){2}(?:[/\\]\C*)?")


def at_service(inbound: Inbound, host: Json, settings: Json) -> Json:
    """Return the fields of the HTTP connection manager in front of a service.

    `host` is the service's virtual host, and `settings` the `RequestNormalization` of the mesh entry.
    """
    escaped_slashes = settings.get("PathWithEscapedSlashesAction")
    is_asked_for = "MergeSlashes" in settings or escaped_slashes in _CHANGES_SLASHES
    has_extension = any(one.listeners == INBOUND for one in inbound.extensions("connect-proxy"))
    is_allowed = "InsecureDisablePathNormalization" not in settings
    fields = protective(merge_slashes="MergeSlashes" in settings, path_with_escaped_slashes_action=escaped_slashes)
    if is_asked_for or has_extension:
        return protective(normalize_path=is_allowed) | fields
    return {"normalize_path": is_allowed and _reads_path(host)} | fields


def at_gateway(own: Inbound, table: Json) -> tuple[Json, Json]:
    """Return the route configuration for a port of an ingress or API gateway, and its connection manager's fields."""
    has_extension = bool(own.entry(API_GATEWAY) and own.extensions(API_GATEWAY))
    fields = protective(normalize_path=True) if has_extension else {}
    if not _reads_path(table):
        return table, fields
    refusal = routes.refusal(_PARENT_SEGMENT, 400, "ambiguous_path")
    hosts = [host | {"routes": [refusal, *host["routes"]]} for host in table.get("virtual_hosts", ())]
    return table | {"virtual_hosts": hosts}, fields or {"normalize_path": True}


def _reads_path(value: object) -> bool:
    """Return whether a part of a route configuration compares or rewrites the path."""
    if isinstance(value, list | tuple):
        return any(map(_reads_path, value))
    if not isinstance(value, dict) or ("match" in value and value.get("name") in _HTTPS_REDIRECTS):
        return False
    if value.get("name") == ":path":
        return value.get("string_match") != {"prefix": "/"}
    match = value.get("match")
    if isinstance(match, dict) and (match.get("prefix", "/") != "/" or not _OF_MATCHES.isdisjoint(match)):
        return True
    return not _OF_RULES.isdisjoint(value) or any(map(_reads_path, value.values()))
