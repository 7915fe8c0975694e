"""Takes this host's instances out of service while its Consul agent is stopped, because nothing runs their checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from rostra.agent.front.consul import ConsulAgent
from rostra.agent.registration.local import LocalAgent

CHECK_ID = "consul:agent"
PROBE_EVERY_S = 1.0
#: Probes are counted instead of seconds, so that a stall of this process does not look like one of Consul's.
FAILED_PROBES_MAX = 4
_STOPPED = {
    "ID": CHECK_ID,
    "Name": "Consul's agent is stopped",
    "Notes": "It runs this host's checks until `rostra migrate retire`. Start it again.",
    "TTL": "24h",
    "Status": "critical",
}


class Liveness:
    """`copy` refreshes the check results, which must precede the return to service."""

    def __init__(self, local: LocalAgent, consul: ConsulAgent, copy: Callable[[], Awaitable[None]]) -> None:
        self._local = local
        self._consul = consul
        self._copy = copy
        self._failed_probes = 0

    @property
    def problems(self) -> list[str]:
        is_stopped = CHECK_ID in self._local.checks
        return ["Consul's agent is stopped, so this host's instances are critical: start it"] if is_stopped else []

    async def probe(self) -> None:
        self._failed_probes = 0 if await self._consul.is_running() else self._failed_probes + 1
        if CHECK_ID not in self._local.checks:
            if self._failed_probes > FAILED_PROBES_MAX:
                await self._local.register_check(_STOPPED)
        elif not self._failed_probes:
            await self._copy()
            await self.clear()

    async def clear(self) -> None:
        if CHECK_ID in self._local.checks:
            await self._local.deregister_check(CHECK_ID)
