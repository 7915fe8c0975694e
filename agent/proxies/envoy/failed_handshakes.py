"""Remember why terminating gateways have lately failed to complete a TLS handshake with an external server.

The source is Envoy's access log (`agent/proxies/xds/observability/flows.py`).
"""

import re
import time

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import log as _log
from rostra.wire.conventions.refused_traffic import Problem
from rostra.wire.values.text import printable

REMEMBERED_S = 300.0
_ENTRIES_MAX = 256
_NOISE = re.compile(r"TLS.error(.end)?|\d+:SSL.routines:OPENSSL.internal|\|")
#: Envoy logs a space as `_`. Those within the names of its error codes stay.
_SPACE = re.compile(r"(?<![A-Z])_|_(?![A-Z])")
_REMEDY = "Compare the service's CAFile, SNI and CertFile in the gateway's entry with the server's settings"

log = _log.get("agent.proxies")


class FailedHandshakes:
    def __init__(self) -> None:
        #: The latest reason and its time, by lower-case gateway and by service.
        self._latest: LimitedMap[tuple[str, str], tuple[str, float]] = LimitedMap(_ENTRIES_MAX)

    def add(self, gateway: str, service: str, failure: str) -> None:
        """Record a failure in Envoy's words."""
        parts = _SPACE.sub(" ", _NOISE.sub("", failure)).split(":")
        reason = printable(": ".join(filter(None, map(str.strip, parts))), 300)
        key = gateway.lower(), service
        _, previous_at = self._latest.get(key) or ("", -REMEMBERED_S)
        if time.monotonic() - previous_at >= REMEMBERED_S:
            log.warn("TLS handshake with an external server failed", gateway=gateway, service=service, reason=reason)
        self._latest[key] = reason, time.monotonic()

    def problems_of(self, gateway: str) -> list[Problem]:
        lately = f"in the last {REMEMBERED_S / 60:.0f} minutes"
        return sorted(
            Problem(f"a TLS handshake with the server of {service} failed {lately}: {reason}. {_REMEDY}")
            for (its, service), (reason, at) in self._latest.items()
            if its == gateway.lower() and time.monotonic() - at < REMEMBERED_S
        )
