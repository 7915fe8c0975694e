"""Recognize the agents' own exports among the proxies' records. No I/O.

If the collector is in the mesh, each export passes through proxies. Exporting their records would never end.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from urllib.parse import urlsplit

from rostra.agent.telemetry.formats import TRACES
from rostra.agent.telemetry.outbox import USER_AGENT_PREFIX
from rostra.mesh.fields import Json

_LOOPBACK = "127.0.0.1"


def collector_services(backend: Json, proxies: Iterable[Json]) -> frozenset[str]:
    """Return the destinations of those upstreams of `proxies` that listen at a URL of `backend`."""
    addresses = set()
    for name in TRACES.keys() & backend.keys():
        with suppress(ValueError):  # delivery reports an invalid URL
            url = urlsplit(backend[name])
            addresses.add((_normalized(url.hostname), url.port))
    return frozenset(
        upstream.get("destination_name", "").lower()
        for proxy in proxies
        for upstream in proxy.get("upstreams", ())
        if (_normalized(upstream.get("local_bind_address")), upstream.get("local_bind_port", 0)) in addresses
    )


def is_export(record: Json, collectors: frozenset[str]) -> bool:
    """Return whether an agent has called a collector. A TCP connection has no headers, so each one counts as such."""
    if (record["destination"] or "").lower() not in collectors:
        return False
    return not record.get("protocol") or (record["user_agent"] or "").startswith(USER_AGENT_PREFIX)


def _normalized(host: str | None) -> str:
    return _LOOPBACK if not host or host in ("localhost", "0.0.0.0") else host
