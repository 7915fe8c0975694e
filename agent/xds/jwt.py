"""Compile jwt-provider config entries to Envoy's JWT filter.

The filter rejects no request. It only records each valid token in dynamic metadata, and the RBAC rules of rbac.py then
allow or deny the request. A route with a JWT rule *consumes* the token: it is removed unless its provider forwards it.

The filter is delivered apart from its listener (ECDS), so that changing it closes no connection. A changed filter has
to fetch its keys again. It therefore depends only on the providers, and each route selects one of its requirements.
"""

from __future__ import annotations

import base64
import ssl
from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from typing import NamedTuple
from urllib.parse import urlsplit

from rostra.agent.xds import defaults, tls
from rostra.agent.xds.clusters import add_cluster
from rostra.agent.xds.shapes import BY_ADS, EXTENSIONS, JWT_SUFFIX, ROUTES, Compiled, Key, Own, duration, some, typed
from rostra.agent.xds.traffic import Entries
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.fields import Json, snake
from rostra.wire.durations import MILLISECOND, SECOND

#: The host's CA bundle. Keys are never fetched from an unverified TLS server.
_SYSTEM_ROOTS = {"filename": ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"}
_FILTER = "filters.http.jwt_authn.v3.JwtAuthentication"
#: The requirements that consume no token, and the tokens of all providers. `consume NAME` is for a single provider.
_VERIFY = "verify"
_CONSUME = "consume"
#: Envoy logs each failed fetch, and would repeat it every second.
_REFETCH = "5s"


class Verifier(NamedTuple):
    """The JWT filter of one listener: the name of its resource, and the names of its providers."""

    name: str
    providers: frozenset[str]

    def http_filter(self) -> Json:
        """Return the listener's reference to the filter, which runs only for routes that have `per_route`."""
        rejected = typed(_FILTER, requirement_map={_VERIFY: {}})  # used if Envoy rejects the first version
        source = {"config_source": BY_ADS, "type_urls": [rejected["@type"]], "default_config": rejected}
        return {"name": self.name, "config_discovery": source, "disabled": True}

    def per_route(self, requirements: Iterable[Json] = ()) -> Json:
        """Return the `typed_per_filter_config` item that verifies all tokens, and consumes those of `requirements`."""
        names = names_in(requirements) & self.providers
        if len(names) == 1:
            selected = f"{_CONSUME} {min(names)}"
        elif names:
            selected = _CONSUME
        else:
            selected = _VERIFY
        return {self.name: typed("filters.http.jwt_authn.v3.PerRouteConfig", requirement_name=selected)}


def providers_in(entries: Entries) -> dict[str, Json]:
    return {name: entry for (kind, name), entry in sorted(entries.items()) if kind == "jwt-provider"}


def names_in(requirements: Iterable[Json]) -> set[str]:
    return {provider["Name"].lower() for one in requirements for provider in one["Providers"]}


def payload_header(provider: Json) -> str:
    """Return the header in which a jwt-provider entry forwards verified payloads, or ""."""
    return str(provider.get("Forwarding", {}).get("HeaderName", "")).lower()


def add_filter(compiled: Compiled, stat: str, entries: Mapping[str, Json]) -> Verifier:
    """Add the JWT filter of the listener with the stat prefix `stat`. `entries` has its jwt-providers by name.

    In Envoy, removing the token is a property of the provider. So an entry becomes two providers, of which one
    consumes the token.
    """
    providers: Json = {}
    for name, entry in entries.items():
        provider = _provider(compiled, name, entry)
        providers[f"{_VERIFY} {name}"] = provider | {"forward": True}
        if len(entries) > 1:  # it would clear the payload of another provider
            provider.pop("forward_payload_header", None)
        if "forward" not in provider:
            providers[f"{_CONSUME} {name}"] = provider
    consumed = {_VERIFY: [], _CONSUME: list(entries)} | {f"{_CONSUME} {name}": [name] for name in entries}
    requirements = {key: _requirement(entries, providers, names) for key, names in consumed.items()}
    config = typed(_FILTER, providers=providers, requirement_map=requirements)
    return Verifier(compiled.add(EXTENSIONS, stat + JWT_SUFFIX, {"typed_config": config}), frozenset(entries))


def add_cased_payloads(compiled: Compiled, names: Iterable[str]) -> None:
    """Let extensions also find each payload under its provider's name as written, as in Consul.

    An Envoy provider has only one metadata key, so a name with capitals costs another verification.
    """
    cased = [name for name in names if name != name.lower()]
    for key, body in compiled.resources.items() if cased else ():
        if key[0] != EXTENSIONS or not key[1].endswith(JWT_SUFFIX):
            continue
        providers = body["typed_config"]["providers"]
        requirements = body["typed_config"]["requirement_map"]
        for name in (name for name in cased if f"{_VERIFY} {name.lower()}" in providers):
            copy = providers[f"{_VERIFY} {name.lower()}"] | {"payload_in_metadata": f"jwt_payload_{name}"}
            copy.pop("forward_payload_header", None)
            providers[f"copy {name.lower()}"] = copy
            for selected, steps in requirements.items():
                requirements[selected] = {"requires_all": {"requirements": [_trying([f"copy {name.lower()}"]), steps]}}


def postponed(before: Mapping[Key, Json], after: Mapping[Key, Json]) -> Iterator[Key]:
    """Yield the resources that must reach Envoy after the others, so that no route needs a provider that it lacks.

    Inbound routes, which are named by their stat prefix, wait until a new filter is in use. A filter that loses
    providers waits for its routes.
    """
    for key, body in after.items():
        if key[0] != EXTENSIONS or not key[1].endswith(JWT_SUFFIX):
            continue
        if key not in before:
            yield ROUTES, key[1].removesuffix(JWT_SUFFIX)
        elif body["typed_config"]["requirement_map"].keys() < before[key]["typed_config"]["requirement_map"].keys():
            yield key


def remote_providers(resource: Json) -> dict[str, Json]:
    """Return the `http_uri` of each remote key set in an ECDS resource, by the name of its jwt-provider entry."""
    providers = resource["typed_config"].get("providers", {}).items()
    return {key.partition(" ")[2]: one["remote_jwks"]["http_uri"] for key, one in providers if "remote_jwks" in one}


def failure_counters(own: Own, name: str) -> list[str]:
    """Return the names of the counter of failed fetches of the JWT filter `name`, in Envoy 1.40 and in 1.36."""
    stat = own.stat(name.removeprefix(own.scope).removesuffix(JWT_SUFFIX))
    prefixes = f"http.{stat}", f"extension_config_discovery.http_filter.{name}"
    return [f"{prefix}.jwt_authn.jwks_fetch_failed" for prefix in prefixes]


def _requirement(entries: Mapping[str, Json], providers: Json, consumed: list[str]) -> Json:
    """Return a requirement that every request meets. Each of its steps tries providers until one accepts a token."""
    verifying = [[f"{_VERIFY} {name}"] for name in entries]
    consuming = [[key] for name in consumed if (key := f"{_CONSUME} {name}") in providers]
    # A provider clears its payload header when it is tried. If several share one, the first valid token sets it again.
    by_header: dict[str, list[str]] = {}
    for name in dict.fromkeys([*consumed, *entries]):
        by_header.setdefault(payload_header(entries[name]), []).append(f"{_VERIFY} {name}")
    sharing = [keys for header, keys in by_header.items() if header and len(keys) > 1]
    steps = [*verifying, *sharing, *consuming] if len(entries) > 1 else consuming or verifying
    tries = [_trying(keys) for keys in steps]
    if len(tries) > 1:
        return {"requires_all": {"requirements": tries}}
    if tries:
        return tries[0]
    return {}


def _trying(providers: list[str]) -> Json:
    named = [{"provider_name": key} for key in providers]
    return {"requires_any": {"requirements": [*named, {"allow_missing_or_failed": {}}]}}


def _provider(compiled: Compiled, name: str, entry: Json) -> Json:
    def found_in(where: str) -> list[Json]:
        return [location[where] for location in entry.get("Locations", ()) if where in location]

    keys = entry["JSONWebKeySet"]
    forwarding = entry.get("Forwarding", {})
    local = keys.get("Local", {})
    inline = base64.b64decode(local.get("JWKS", "")).decode(errors="replace")
    return some(
        issuer=entry.get("Issuer"),
        audiences=list(entry.get("Audiences", ())),
        local_jwks=some(inline_string=inline, filename=local.get("Filename")),
        remote_jwks="Remote" in keys and _remote(compiled, name, keys["Remote"]),
        from_headers=[some(name=one["Name"], value_prefix=one.get("ValuePrefix")) for one in found_in("Header")],
        from_params=[one["Name"] for one in found_in("QueryParam")],
        from_cookies=[one["Name"] for one in found_in("Cookie")],
        forward=any("Forward" in one for one in found_in("Header")),
        forward_payload_header=forwarding.get("HeaderName"),
        pad_forward_payload_header="PadForwardPayloadHeader" in forwarding,
        clock_skew_seconds=entry.get("ClockSkewSeconds", 30),
        jwt_cache_config=some(jwt_cache_size=entry.get("CacheConfig", {}).get("Size")),
        payload_in_metadata=f"jwt_payload_{name}",
        header_in_metadata=f"jwt_header_{name}",
    )


def _remote(compiled: Compiled, name: str, remote: Json) -> Json:
    url = urlsplit(remote["URI"])
    way = remote.get("JWKSCluster", {})
    again = remote.get("RetryPolicy", {})
    host = url.hostname or ""
    is_tls = url.scheme == "https"
    cluster = f"jwks_cluster_{name}"
    settings = {
        "connect_timeout": duration(way.get("ConnectTimeout", 5 * SECOND)),
        "alt_stat_name": compiled.own.stat(cluster),
    }
    if trust := way.get("TLSCertificates"):  # other CAs must change the filter, which then discards its keys
        cluster += "~" + blake2b(repr(trust).encode(), digest_size=4).hexdigest()
    if is_tls:
        trusted = snake(way.get("TLSCertificates", {}).get("TrustedCA")) or _SYSTEM_ROOTS
        settings |= tls.to_outside(tls.add_trusted(compiled, trusted), host)
    issuer = Endpoint(host, url.port or (443 if is_tls else 80))
    cluster = add_cluster(compiled, cluster, ((issuer,),), settings | defaults.pool("http", defaults.NO_REUSE))
    timeout = duration(remote.get("RequestTimeoutMs", 5000) * MILLISECOND)
    backoff = again.get("RetryPolicyBackOff", {})
    if "MaxInterval" in backoff:  # Envoy then requires a base interval that is no longer
        backoff = {"BaseInterval": min(SECOND, backoff["MaxInterval"])} | backoff
    pauses = {key: duration(ns) for key, ns in snake(backoff).items()}
    return some(
        http_uri={"uri": remote["URI"], "cluster": cluster, "timeout": timeout},
        cache_duration=duration(max(1, remote.get("CacheDuration", 600 * SECOND) // SECOND) * SECOND),
        # Only keys that Envoy fetches in the background stay in use after a failed fetch.
        async_fetch={"fast_listener": True, "failed_refetch_duration": _REFETCH},
        retry_policy=some(num_retries=again.get("NumRetries"), retry_back_off=pauses),
    )
