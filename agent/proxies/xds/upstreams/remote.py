"""Envoy settings for chains that can lead to other sites, with which failover waits for no health check.

A whole site can vanish without a reset. Its connections must then fail soon, its hosts must be ejected at once, and all
requests that waited for it must be retried at the same time. Chains in one datacenter use only `KEEPALIVE`.
"""

import socket

from rostra.agent.proxies.xds.shapes import duration
from rostra.agent.proxies.xds.traffic import Route
from rostra.mesh.fields import Json
from rostra.wire.values.durations import SECOND

#: Enough for a request to fail at the local hosts and at another site's gateways before it reaches a third site.
NUM_RETRIES = 8
#: The minimum retry concurrency, for the requests that waited for a site that has vanished.
RETRIES_MIN = 1024
#: Closes an idle connection to a silent host after 25 s. `envoy/supervision/resets.py` closes a busy one.
KEEPALIVE: Json = {
    "upstream_connection_options": {
        "tcp_keepalive": {"keepalive_time": 10, "keepalive_interval": 5, "keepalive_probes": 3}
    }
}
#: TCP_USER_TIMEOUT also ends a connection whose receiver reads nothing for that long, unless
#: `envoy/supervision/resets.py` clears it first. It therefore cannot be much shorter.
_UNACKNOWLEDGED_MS = {True: 30_000, False: 10_000}


def ejection(route: Route, given: Json, *, has_alternatives: bool = False) -> Json:
    """Return the outlier detection of a route, except for what the upstream's `PassiveHealthCheck` has `given`.

    Failures to connect eject sooner than error responses do, and all hosts of a route may be ejected.
    """
    found: Json = {
        "split_external_local_origin_errors": True,
        "consecutive_local_origin_failure": given.get("max_failures") or (1 if route.site or has_alternatives else 2),
        "enforcing_consecutive_local_origin_failure": given.get("enforcing_consecutive_5xx", 100),
    }
    usual: Json = {"max_ejection_percent": 100} | (
        {"base_ejection_time": "10s", "interval": "2s"} if route.site else {}
    )
    return found | {name: value for name, value in usual.items() if name not in given}


def keepalive(route: Route, protocol: str) -> Json:
    """Return the socket options that end a dead connection of a route."""
    if not route.site:
        return KEEPALIVE
    is_tcp = protocol == "tcp"
    sooner = {"tcp_keepalive": {"keepalive_time": 4, "keepalive_interval": 2, "keepalive_probes": 3}}
    probes = KEEPALIVE if is_tcp else {"upstream_connection_options": sooner}
    limit = {"level": socket.IPPROTO_TCP, "name": socket.TCP_USER_TIMEOUT, "int_value": _UNACKNOWLEDGED_MS[is_tcp]}
    return probes | {"upstream_bind_config": {"socket_options": [limit | {"state": "STATE_PREBIND"}]}}


def pings(route: Route) -> Json:
    """Return the HTTP/2 keepalive of a route. Unlike TCP's, it passes through mesh gateways."""
    return {"interval": "1s", "timeout": duration(route.connect_timeout_ns + SECOND)} if route.site else {}
