"""Remember which limits this host's proxies have reached lately, for `proxy status` and `mesh check`.

The sources are the flows of both proxies, and Envoy's counters (`agent/proxies/envoy/monitoring/limit_stats.py`).
"""

import time
from collections.abc import Collection

from rostra.mesh.fields import Json
from rostra.mesh.proxy_limits import Limit
from rostra.runtime.observability import log as _log
from rostra.wire.conventions.refused_traffic import Problem

REMEMBERED_S = 300.0
#: Beyond this many, the oldest are forgotten.
_ENTRIES_MAX = 1024

log = _log.get("agent.proxies")


class ReachedLimits:
    def __init__(self) -> None:
        #: When each was last reached, oldest first, by lower-case service, limit and upstream.
        self._reached_at: dict[tuple[str, Limit, str], float] = {}

    def add(self, service: str, limit: Limit, upstream: str = "") -> None:
        """Record that the proxy of `service` has just reached a limit, its own or that of an upstream."""
        self._expire()
        key = service.lower(), limit, upstream.lower()
        if self._reached_at.pop(key, None) is None:
            log.warn("proxy reached a limit", service=service, limit=limit.name, upstream=upstream, fix=limit.fix)
        self._reached_at[key] = time.monotonic()
        if len(self._reached_at) > _ENTRIES_MAX:
            del self._reached_at[next(iter(self._reached_at))]

    def of(self, service: str) -> list[Json]:
        """Return the `LimitsReached` of a service's proxies."""
        self._expire()
        return [
            {"Limit": limit.name, "Upstream": upstream, "Reason": _reason(limit, upstream), "Fix": limit.fix}
            for its, limit, upstream in self._reached_at
            if its == service.lower()
        ]

    def problems_of(self, service: str, limits: Collection[Limit], effect: str) -> list[Problem]:
        """Return a problem with this effect for each of `limits` that was reached."""
        names = {limit.name for limit in limits}
        reached = (one for one in self.of(service) if one["Limit"] in names)
        return sorted(Problem(f"{one['Reason']}; {one['Fix']}", effect) for one in reached)

    def _expire(self) -> None:
        expired_at = time.monotonic() - REMEMBERED_S
        while (oldest := next(iter(self._reached_at), None)) and self._reached_at[oldest] < expired_at:
            del self._reached_at[oldest]


def _reason(limit: Limit, upstream: str) -> str:
    where = f" for {upstream}" if upstream else ""
    return f'the limit "{limit.name}"{where} was reached in the last {REMEMBERED_S / 60:.0f} minutes: {limit.effect}'
