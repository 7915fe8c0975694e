"""Compile the source of a jwt-provider's keys.

A remote key set is compiled so that Envoy can fetch it. For its own Envoys, the agent reads those resources back with
`remote_sources`, fetches in their place (`agent/proxies/envoy/credentials/key_watches.py`), and inserts the keys with
`insert_keys`.
"""

import base64
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple
from urllib.parse import urlsplit

from rostra.agent.proxies.xds import defaults, invalid_matches, tls
from rostra.agent.proxies.xds.filters import key_formats
from rostra.agent.proxies.xds.protections import Protective, protective
from rostra.agent.proxies.xds.shapes import (
    CLUSTERS,
    ENDPOINTS,
    EXTENSIONS,
    JWT_SUFFIX,
    SECRETS,
    Compiled,
    Key,
    duration,
    some,
)
from rostra.agent.proxies.xds.upstreams.clusters import add_cluster
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.fields import Json, dotted, snake
from rostra.runtime.clients.client_tls import host_bundle
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import MILLISECOND, SECOND

#: Envoy logs each failed fetch, and would repeat it every second.
_REFETCH = "5s"


class KeySource(NamedTuple):
    """The origin of a provider's keys. Keys from one source are never used for another."""

    provider: str
    url: str
    ca_file: str = ""
    ca_pem: str = ""


class FetchSettings(NamedTuple):
    """The settings that can change while the keys are kept. `addresses` are those that `check_targets` allows."""

    addresses: tuple[str, ...]
    interval_s: float
    timeout_s: float
    connect_timeout_s: float
    retries: int
    backoff_s: float
    backoff_max_s: float


def source(compiled: Compiled, name: str, entry: Json) -> Json:
    """Return the fields of an Envoy provider that give it the keys of the jwt-provider `entry`."""
    keys = entry["JSONWebKeySet"]
    for error in key_formats.errors_in(entry):
        field = f"jwt-provider/{entry['Name']}: {dotted(error.path)}"
        result = Problem("the provider verifies no token", REFUSES_SOME)
        compiled.problems.append(invalid_matches.problem(field, error.message, result))
        return protective(local_jwks={"inline_string": key_formats.NOBODYS})
    local = keys.get("Local", {})
    inline = "JWKS" in local and key_formats.local_key_set(local["JWKS"])
    return some(
        **protective(local_jwks=some(inline_string=inline, filename=local.get("Filename"))),
        remote_jwks="Remote" in keys and _remote(compiled, name, keys["Remote"]),
    )


def remote_sources(key: Key, resources: Mapping[Key, Json]) -> dict[KeySource, FetchSettings]:
    """Return the remote key sets of the resource `key`. There are none unless it is a JWT filter."""
    found = {}
    for name, provider in remote_providers(key, resources[key]):
        remote = provider["remote_jwks"]
        if cluster := resources.get((CLUSTERS, remote["http_uri"]["cluster"])):
            assignment = cluster.get("load_assignment") or resources.get((ENDPOINTS, cluster["name"]), {})
            origin = KeySource(name, remote["http_uri"]["uri"], *_trusted(cluster, resources))
            found[origin] = _settings(remote, cluster, assignment)
    return found


def remote_providers(key: Key, body: Json) -> list[tuple[str, Json]]:
    """Return the Envoy providers with remote keys in a resource, each with the name of its jwt-provider entry."""
    if key[0] != EXTENSIONS or not key[1].endswith(JWT_SUFFIX):
        return []
    providers = body["typed_config"].get("providers", {}).items()
    return [(name.partition(" ")[2], one) for name, one in providers if "remote_jwks" in one]


def insert_keys(key: Key, body: Json, key_sets: Mapping[str, str | None]) -> None:
    """Replace the remote key sets in a resource by `key_sets`, which are by provider. Envoy fetches the others."""
    for name, provider in remote_providers(key, body):
        if (keys := key_sets.get(name)) is None:
            provider.pop("jwt_cache_config", None)  # a cached token would outlast its key
        else:
            del provider["remote_jwks"]
            provider[Protective("local_jwks")] = {"inline_string": keys}


def _trusted(cluster: Json, resources: Mapping[Key, Json]) -> tuple[str, str]:
    """Return the CA file and the inline CAs of a cluster from `tls.to_outside`."""
    context = cluster.get("transport_socket", {}).get("typed_config", {}).get("common_tls_context", {})
    if combined := context.get("combined_validation_context"):
        context = resources.get((SECRETS, combined["validation_context_sds_secret_config"]["name"]), {})
    trusted = context.get("validation_context", {}).get("trusted_ca", {})
    pem = trusted.get("inline_string", "")
    with suppress(KeyError, ValueError):
        pem = base64.urlsafe_b64decode(trusted["inline_bytes"] + "==").decode(errors="replace")
    return trusted.get("filename", ""), pem


def _settings(remote: Json, cluster: Json, assignment: Json) -> FetchSettings:
    retry = remote.get("retry_policy", {})
    backoff = {name: _seconds(value) for name, value in retry.get("retry_back_off", {}).items()}
    backoff_s = backoff.get("base_interval") or 1.0
    return FetchSettings(
        addresses=tuple(filter(is_address, _hosts(assignment))),
        interval_s=_seconds(remote["cache_duration"]),
        timeout_s=_seconds(remote["http_uri"]["timeout"]),
        connect_timeout_s=_seconds(cluster["connect_timeout"]),
        retries=retry.get("num_retries", 1) if retry else 0,
        backoff_s=backoff_s,
        backoff_max_s=backoff.get("max_interval") or 10 * backoff_s,
    )


def _hosts(assignment: Json) -> Iterator[str]:
    for group in assignment.get("endpoints", ()):
        for member in group["lb_endpoints"]:
            for one in (member["endpoint"], *member["endpoint"].get("additional_addresses", ())):
                yield one["address"]["socket_address"]["address"]


def _seconds(text: str) -> float:
    return float(text.removesuffix("s"))


def _remote(compiled: Compiled, name: str, remote: Json) -> Json:
    uri = key_formats.ascii_uri(remote["URI"])
    url = urlsplit(uri)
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
        trusted = snake(way.get("TLSCertificates", {}).get("TrustedCA")) or {"filename": host_bundle()}
        settings |= tls.to_outside(tls.add_trusted(compiled, trusted), host)
    issuer = Endpoint(host, url.port or (443 if is_tls else 80))
    cluster = add_cluster(compiled, cluster, ((issuer,),), settings | defaults.pool("http", defaults.NO_REUSE))
    timeout = duration(remote.get("RequestTimeoutMs", 5000) * MILLISECOND)
    backoff = again.get("RetryPolicyBackOff", {})
    if "MaxInterval" in backoff:  # Envoy then requires a base interval that is no longer
        backoff = {"BaseInterval": min(SECOND, backoff["MaxInterval"])} | backoff
    pauses = {key: duration(ns) for key, ns in snake(backoff).items()}
    return some(
        http_uri=protective(uri=uri) | {"cluster": cluster, "timeout": timeout},
        cache_duration=duration(max(1, remote.get("CacheDuration", 600 * SECOND) // SECOND) * SECOND),
        # Only keys that Envoy fetches in the background stay in use after a failed fetch.
        async_fetch={"fast_listener": True, "failed_refetch_duration": _REFETCH},
        retry_policy=some(num_retries=again.get("NumRetries"), retry_back_off=pauses),
    )
