"""Ask the servers to import the services that a proxy calls in federated datacenters, for as long as it calls them."""

from __future__ import annotations

import asyncio
from collections.abc import Set
from itertools import groupby

from rostra.agent.cluster.interface import Servers
from rostra.runtime import log as _log
from rostra.runtime.tasks import Tasks
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.imports import IMPORTS_WANT, WANT_EVERY_S, WANT_SERVICES_MAX

_RETRY_FIRST_S = 0.5

_limited = _log.RateLimited(_log.get("agent.proxycfg"), 60.0)


class ImportRequests:
    """The requests of one proxy, made with its token. There is a task only while the proxy wants a service."""

    def __init__(self, tasks: Tasks, servers: Servers, token: str) -> None:
        self._tasks, self._servers, self._caller = tasks, servers, Caller(token)
        self._wanted: Set[tuple[str, str]] = frozenset()
        self._task: asyncio.Task[None] | None = None

    def want(self, wanted: Set[tuple[str, str]]) -> None:
        """Replace the wanted pairs of datacenter and service. Requests that are not repeated expire at the servers."""
        if wanted != self._wanted:
            if self._task is not None:
                self._task.cancel()
            self._wanted = wanted
            self._task = self._tasks.start("imports", self._repeat(sorted(wanted))) if wanted else None

    async def _repeat(self, wanted: list[tuple[str, str]]) -> None:
        by_site = {site: [name for _, name in pairs] for site, pairs in groupby(wanted, key=lambda pair: pair[0])}
        pause_s = _RETRY_FIRST_S
        while True:
            done = [
                await self._ask(site, names[at : at + WANT_SERVICES_MAX])
                for site, names in by_site.items()
                for at in range(0, len(names), WANT_SERVICES_MAX)
            ]
            await asyncio.sleep(WANT_EVERY_S if all(done) else pause_s)
            pause_s = _RETRY_FIRST_S if all(done) else min(2 * pause_s, WANT_EVERY_S / 4)

    async def _ask(self, site: str, services: list[str]) -> bool:
        """Return whether the servers accepted all services. One that the token may not read does not block others."""
        try:
            await self._servers.call(IMPORTS_WANT, {"site": site, "services": services}, caller=self._caller)
        except RostraError as error:
            if isinstance(error, Denied) and len(services) > 1:
                return all([await self._ask(site, [one]) for one in services])
            _limited.warn("cannot import a service", key=site, site=site, service=services[0], error=error.message)
            return False
        return True
