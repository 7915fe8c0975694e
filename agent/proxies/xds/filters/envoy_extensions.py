"""Add the filters of `builtin/ext-authz` and `builtin/lua` to compiled listeners.

If an extension that protects cannot be compiled, its filter chains close every connection.
"""

import re
from typing import NamedTuple

from rostra.agent.proxies.xds import defaults, proxy_protocol, shapes
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.authorization.rules import FILTER
from rostra.agent.proxies.xds.filters import jwt, limits, older_connections, scripts
from rostra.agent.proxies.xds.protections import protective_filter
from rostra.agent.proxies.xds.shapes import LISTENERS, AppliedExtension, Compiled, duration, extension, some
from rostra.agent.proxies.xds.traffic import Outbound, Traffic
from rostra.agent.proxies.xds.upstreams import clusters, routes
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh import expressions
from rostra.mesh.authorizers import Recursion
from rostra.mesh.fields import Json, snake
from rostra.mesh.kinds.extensions import API_GATEWAY, INBOUND, Authorizer, Extension
from rostra.runtime.network.targets import Targets
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem

#: The namespace of the dynamic metadata that has the caller's identity, and its keys by group of `_SPIFFE_ID`.
_IDENTITY = "consul"
_IDENTITY_KEYS = ("trust-domain", "namespace", "datacenter", "service")
#: Any other value, such as the list from a certificate with several URIs, leaves all groups empty.
_SPIFFE_ID = r"^(?:spiffe://([^/,]+)/ns/([^/,]+)/dc/([^/,]+)/svc/([^/,]+)|\C*)$"
#: The variables that a header for the authorization server may have, besides those of `shapes.header_value`.
_VARIABLE = re.compile(
    r"%(?:DOWNSTREAM_(?:PEER|LOCAL)_(?:URI_SAN|DNS_SAN|SUBJECT)|REQUESTED_SERVER_NAME"
    r"|DOWNSTREAM_PEER_(?:ISSUER|SERIAL|FINGERPRINT_256|CERT)"
    r"|REQ\(:?[\w-]+(?:\?:?[\w-]+)?\)|DYNAMIC_METADATA\([\w.-]+(?::[\w.-]+)*\))%",
    re.ASCII,
)
_PERCENT = re.compile(r"%%|%([A-Z][A-Z0-9_]{2,})(?:\([^%)]*\))?(?::\d+)?%|%")
#: The number of such variables in one extension. Each can copy a whole header.
_VARIABLES_MAX = 16
_CYCLE = "its authorization service is in turn authorized by this service: remove one of these builtin/ext-authz"
_NEEDS_HATCHES = (
    "builtin/lua needs proxy.escape_hatches in the agent's configuration, because a script can read keys. "
    "With that setting, it runs once the sidecar has moved to its own Envoy"
)
#: Arguments that are fields of Envoy's filters under the same name.
_OF_BOTH_FILTERS = ("BootstrapMetadataLabelsKey", "IncludePeerCertificate", "FailureModeAllow")
_OF_HTTP_FILTER = ("ClearRouteCache", "WithRequestBody")


class Extensions(NamedTuple):
    """A proxy's extensions, and the upstreams to their authorization services."""

    items: tuple[Extension, ...]
    upstreams: tuple[Outbound, ...]
    may_run_scripts: bool
    recursion: Recursion
    jwt_providers: tuple[str, ...]

    @classmethod
    def of(cls, traffic: Traffic) -> Extensions:
        upstreams = tuple(one for one in traffic.outbound if one.authorizer)
        own = traffic.own
        items = own.extensions(traffic.kind)
        providers = tuple(entry["Name"] for entry in jwt.providers_in(own.entries).values()) if items else ()
        return cls(items, upstreams, traffic.may_run_scripts, own.recursion, providers)


class _Closed(Exception):
    """The filter chain must serve nobody. The message says why."""


def extend(compiled: Compiled, extensions: Extensions) -> None:
    jwt.add_cased_payloads(compiled, extensions.jwt_providers)
    for key, body in list(compiled.resources.items()):
        if key[0] != LISTENERS or body.get("enable_reuse_port") is not False:  # leave escape hatches unchanged
            continue
        direction = body.get("traffic_direction", "").lower()
        if direction and (own := [one for one in extensions.items if one.listeners in (direction, API_GATEWAY)]):
            extended = (
                _for_unlisted(compiled, extensions, own, chain)
                if proxy_protocol.is_for_unlisted(body, chain)
                else _extended_chain(compiled, extensions, own, chain)
                for chain in body["filter_chains"]
            )
            compiled.resources[key] = body | {"filter_chains": list(extended)}


def _for_unlisted(compiled: Compiled, extensions: Extensions, own: list[Extension], chain: Json) -> Json:
    """Extend a chain so that no extension sees the addresses in a PROXY header."""
    if chain.get("filters") and any(one.authorizer and one.authorizer.protocol == "grpc" for one in own):
        chain = proxy_protocol.refusing_any_change(compiled.own, chain)
    unclaimed = [
        one._replace(arguments=one.arguments | {"Script": proxy_protocol.unclaimed_script(one.arguments["Script"])})
        if "Script" in one.arguments
        else one
        for one in own
    ]
    return _extended_chain(compiled, extensions, unclaimed, chain)


def _extended_chain(compiled: Compiled, extensions: Extensions, own: list[Extension], chain: Json) -> Json:
    if not chain.get("filters"):
        return chain
    *first, last = chain["filters"]
    is_http = "http_filters" in last["typed_config"]
    filters = list(last["typed_config"]["http_filters"] if is_http else chain["filters"])
    protective = [one.name for one in own if one.authorizer or one.is_required]
    if protective and "rds" in last["typed_config"]:
        marks = tuple(f"rostra.{name}.{protective[:i].count(name)}" for i, name in enumerate(protective))
        compiled.required_marks[last["typed_config"]["rds"]["route_config_name"]] = marks
        first.append(older_connections.marking_filter(marks))
    is_inbound = own[0].listeners == INBOUND
    http_stat = last["typed_config"]["stat_prefix"] if is_http else ""
    try:
        if is_inbound and extensions.recursion.has_cycle:
            raise _Closed(_CYCLE)
        for one in own:
            if one.closes_tcp and not is_http and not _is_outside_mesh(compiled, last):
                raise _Closed(f'{one.name} needs Protocol = "http", and they use tcp')
            if added := _filter(compiled, extensions, one, http_stat):
                filters.insert(_position(compiled, filters, one.arguments.get("InsertOptions", {})), added)
    except _Closed as reason:
        compiled.problems.append(Problem(f"its {own[0].listeners} listeners are closed: {reason}", REFUSES_SOME))
        if is_inbound:
            compiled.public_refusal = compiled.problems[-1].text
        return chain | {"filters": []}
    if is_http and is_inbound:
        filters.insert(0, _identity_filter())
    if is_http:
        filters = [*first, last | {"typed_config": last["typed_config"] | {"http_filters": filters}}]
    return chain | {"filters": filters}


def _is_outside_mesh(compiled: Compiled, tcp_proxy: Json) -> bool:
    """Return whether a filter relays the plain connections of permissive mode, or those that leave the mesh."""
    stats = map(compiled.own.stat, ("permissive_public_listener", "upstream.original-destination"))
    return tcp_proxy["typed_config"].get("stat_prefix") in stats


def _identity_filter() -> Json:
    """Return the filter that writes the caller's identity to dynamic metadata.

    Envoy overwrites the header that it reads with the URI of the caller's certificate, before any filter runs.
    """
    rules = []
    for group, key in enumerate(_IDENTITY_KEYS, 1):
        rewrite = {"pattern": {"regex": _SPIFFE_ID}, "substitution": rf"\{group}"}
        pair = {"metadata_namespace": _IDENTITY, "key": key, "regex_value_rewrite": rewrite}
        rules.append({"header": limits.SOURCE, "on_header_present": pair})
    return extension("filters.http.header_to_metadata.v3.Config", request_rules=rules)


def _position(compiled: Compiled, filters: list[Json], options: Json) -> int:
    """Return where `InsertOptions` puts a filter. It is never behind the last one, which forwards the traffic."""
    location = options.get("Location", "BeforeFirstMatch" if "FilterName" in options else "Last")
    last = len(filters) - 1
    if not location.endswith("Match"):
        return 0 if location == "First" else last
    matches = [i for i, one in enumerate(filters) if options["FilterName"] in (one["name"], _name_in_consul(one))]
    if not matches:
        compiled.notes.append(f"InsertOptions: there is no filter {options['FilterName']}, so authorization comes last")
        return last
    if options["FilterName"] == FILTER:  # two filters do the work of Consul's one
        return matches[-1] + 1 if location.startswith("After") else matches[0]
    match = matches[0] if "First" in location else matches[-1]
    return min(last, match + 1 if location.startswith("After") else match)


def _name_in_consul(one: Json) -> str:
    if "config_discovery" in one:  # it has the name of its ECDS resource
        return str(extension(one["config_discovery"]["type_urls"][0].partition("envoy.extensions.")[2])["name"])
    return FILTER if one["name"] == rbac.ENFORCING_FILTER else str(one["name"])


def _filter(compiled: Compiled, extensions: Extensions, one: Extension, http_stat: str) -> Json | None:
    """Return the extension's filter, or None if it does not apply to this chain. Raises _Closed.

    `http_stat` is the stat prefix of an HTTP chain, and "" for TCP.
    """
    if authorizer := one.authorizer:
        if not http_stat and authorizer.protocol != "grpc":
            return None
        cluster, has_endpoints = _add_cluster(compiled, extensions, authorizer)
        added = _authorization(compiled, one.arguments["Config"], authorizer, cluster, bool(http_stat))
        stat = f"http.{http_stat}." * bool(http_stat) + f"ext_authz.{added['typed_config']['stat_prefix']}"
        compiled.extensions.append(AppliedExtension(one, stat, cluster, has_endpoints))
        return protective_filter(added)
    if not http_stat:
        return None
    if extensions.may_run_scripts:
        name = scripts.name_of(one)
        compiled.extensions.append(AppliedExtension(one, f"http.{http_stat}.lua.{name}", compiled.own.scope + name))
        return scripts.add_filter(compiled, one)
    if one.is_required:
        raise _Closed(_NEEDS_HATCHES)
    compiled.notes.append(f"a script is skipped: {_NEEDS_HATCHES}")
    return None


def _add_cluster(compiled: Compiled, extensions: Extensions, authorizer: Authorizer) -> tuple[str, bool]:
    """Add the cluster of an authorization server. Return its name, and whether it has an endpoint."""
    if not authorizer.service:
        family = "6" if ":" in authorizer.host else "4"
        name = f"local_ext_authz_{authorizer.protocol}{family}_{authorizer.port}"
        settings = defaults.application_pool(authorizer.protocol, {}) | defaults.unlimited()
        is_allowed = bool(clusters.fixed_addresses(Targets(compiled.own.targets), authorizer.host))
        return clusters.add_cluster(
            compiled, name, ((Endpoint(authorizer.host, authorizer.port),),), settings
        ), is_allowed
    for upstream in extensions.upstreams:
        if (upstream.name.lower(), upstream.authorizer) == (authorizer.service.lower(), authorizer.protocol):
            legs = routes.legs_of(upstream, routes.steps_of(upstream)[-1].node)
            resolver = max(legs, key=lambda leg: leg.weight).resolver
            return clusters.add_resolver(compiled, upstream, resolver), clusters.healthy(upstream, resolver) > 0
    raise _Closed(f"the authorization service {authorizer.service} has no discovery chain")


def _authorization(compiled: Compiled, config: Json, authorizer: Authorizer, cluster: str, is_http: bool) -> Json:
    copied = (*_OF_BOTH_FILTERS, *_OF_HTTP_FILTER) if is_http else _OF_BOTH_FILTERS
    fields = snake({name: config[name] for name in copied if name in config})
    stat = config.get("StatPrefix", "response")
    timeout = duration(authorizer.timeout_ns)
    allowed = config.get("AllowedHeaders", ())
    if grpc := config.get("GrpcService"):
        target = {"cluster_name": cluster, "authority": grpc.get("Authority", "localhost")}
        metadata = _headers(compiled, grpc.get("InitialMetadata", ()))
        fields["grpc_service"] = some(envoy_grpc=target, timeout=timeout, initial_metadata=metadata)
    else:
        request = config["HttpService"].get("AuthorizationRequest", {})
        response = config["HttpService"].get("AuthorizationResponse", {})
        allowed = (*allowed, *request.get("AllowedHeaders", ()))
        fields["http_service"] = some(
            server_uri={"uri": "http://localhost", "cluster": cluster, "timeout": timeout},
            path_prefix=authorizer.path_prefix,
            authorization_request=some(headers_to_add=_headers(compiled, request.get("HeadersToAdd", ()))),
            authorization_response=snake({name: _matchers(given) for name, given in response.items()}),
        )
    if not is_http:
        return extension("filters.network.ext_authz.v3.ExtAuthz", stat_prefix=compiled.own.stat(stat), **fields)
    fields |= some(
        allowed_headers=_matchers(allowed), disallowed_headers=_matchers(config.get("DisallowedHeaders", ()))
    )
    fields["metadata_context_namespaces"] = [*config.get("MetadataContextNamespaces", ()), _IDENTITY]
    status = {"code": config.get("StatusOnError", 403)}
    return extension("filters.http.ext_authz.v3.ExtAuthz", stat_prefix=stat, status_on_error=status, **fields)


def _headers(compiled: Compiled, given: tuple[Json, ...]) -> list[Json]:
    """Return the headers for an authorization server, in whose values only the allowed variables take effect."""
    allowance = iter(range(_VARIABLES_MAX, 0, -1))

    def escaped(found: re.Match[str]) -> str:
        if _VARIABLE.fullmatch(found[0]) and next(allowance, 0):
            return found[0]
        text = shapes.header_value(found[0])
        if found[1] and text != found[0]:
            compiled.notes.append(f"builtin/ext-authz sends %{found[1]}% as literal text: see envoy-extensions.md")
        return text

    return [{"key": one["Key"].lower(), "value": _PERCENT.sub(escaped, one.get("Value", ""))} for one in given]


def _matchers(given: tuple[Json, ...]) -> Json:
    """Return matchers for header names. These are ASCII, so `widened` does not change what an expression matches."""
    return some(
        patterns=[
            shapes.regex(expressions.widened(one["SafeRegex"])) if "SafeRegex" in one else snake(one) for one in given
        ]
    )
