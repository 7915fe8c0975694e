"""Compile the source of a jwt-provider's keys."""

from __future__ import annotations

import base64
import ssl
from hashlib import blake2b
from urllib.parse import urlsplit

from rostra.agent.xds import defaults, tls
from rostra.agent.xds.clusters import add_cluster
from rostra.agent.xds.shapes import JWT_SUFFIX, Compiled, Own, duration, some
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.fields import Json, snake
from rostra.wire.durations import MILLISECOND, SECOND

#: The host's CA bundle. Keys are never fetched from an unverified TLS server.
_SYSTEM_ROOTS = {"filename": ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"}
#: Envoy logs each failed fetch, and would repeat it every second.
_REFETCH = "5s"


def source(compiled: Compiled, name: str, entry: Json) -> Json:
    """Return the fields of an Envoy provider that give it the keys of the jwt-provider `entry`."""
    keys = entry["JSONWebKeySet"]
    local = keys.get("Local", {})
    inline = base64.b64decode(local.get("JWKS", "")).decode(errors="replace")
    return some(
        local_jwks=some(inline_string=inline, filename=local.get("Filename")),
        remote_jwks="Remote" in keys and _remote(compiled, name, keys["Remote"]),
    )


def remote_providers(resource: Json) -> dict[str, Json]:
    """Return the `http_uri` of each remote key set in an ECDS resource, by the name of its jwt-provider entry."""
    providers = resource["typed_config"].get("providers", {}).items()
    return {key.partition(" ")[2]: one["remote_jwks"]["http_uri"] for key, one in providers if "remote_jwks" in one}


def failure_counters(own: Own, name: str) -> list[str]:
    """Return the names of the counter of failed fetches of the JWT filter `name`, in Envoy 1.40 and in 1.36."""
    stat = own.stat(name.removeprefix(own.scope).removesuffix(JWT_SUFFIX))
    prefixes = f"http.{stat}", f"extension_config_discovery.http_filter.{name}"
    return [f"{prefix}.jwt_authn.jwks_fetch_failed" for prefix in prefixes]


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
